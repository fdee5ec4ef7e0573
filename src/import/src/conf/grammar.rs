//! Parses mosquitto's config files: a name, a space, and the rest of the line as value. `include_dir` adds more files.

use super::container::Container;
use super::table::names_path;
use nightjar_config::access;
use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Size limit for a config file, in case the path is wrong.
const MAX_FILE_BYTES: u64 = 16 << 20;

/// File and line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Location {
    pub(crate) file: Arc<Path>,
    pub(crate) line: usize,
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.file.display(), self.line)
    }
}

/// An option in a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Line {
    pub(crate) location: Location,
    pub(crate) name: String,
    /// The text after the name, trimmed.
    pub(crate) rest: String,
    /// The files that an `include_dir` adds.
    pub(crate) included: Vec<Vec<Line>>,
}

/// An error and its location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConfError {
    pub(crate) location: Option<Location>,
    pub(crate) what: String,
}

impl fmt::Display for ConfError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.location {
            Some(location) => write!(f, "{location}: {}", self.what),
            None => f.write_str(&self.what),
        }
    }
}

/// Reads the lines of the main file and of all included files.
pub(crate) fn read(path: &Path, container: &Container, wrong: &mut Vec<ConfError>) -> Vec<Line> {
    read_file(path, true, container, wrong)
}

fn read_file(path: &Path, main: bool, container: &Container, wrong: &mut Vec<ConfError>) -> Vec<Line> {
    let bytes = match read_bytes(path) {
        Ok(bytes) => bytes,
        Err(what) => {
            wrong.push(ConfError { location: None, what: format!("{}: {what}", path.display()) });
            return Vec::new();
        }
    };
    let name: Arc<Path> = path.into();
    let mut lines = Vec::new();
    for (number, bytes) in bytes.split(|&byte| byte == b'\n').enumerate() {
        let location = Location { file: Arc::clone(&name), line: number + 1 };
        match parse_line(bytes, location.clone()) {
            Ok(Some(line)) if names_path(&line.name) => {
                lines.push(Line { rest: container.path_here(line.rest), ..line })
            }
            Ok(Some(line)) => lines.push(line),
            Ok(None) => continue,
            Err(what) => wrong.push(ConfError { location: Some(location), what }),
        }
        if let Some(line) = lines.last_mut()
            && line.name == "include_dir"
            // In other files mosquitto ignores it.
            && main
        {
            read_includes(line, container, wrong);
        }
    }
    lines
}

fn read_bytes(path: &Path) -> Result<Vec<u8>, String> {
    let found = fs::metadata(path).map_err(|error| access::explain(path, "read", &error))?;
    if !found.is_file() {
        return Err("expected a file".to_owned());
    }
    if found.len() > MAX_FILE_BYTES {
        return Err(format!("expected a config file, found one of {} bytes", found.len()));
    }
    let bytes = fs::read(path).map_err(|error| access::explain(path, "read", &error))?;
    // Comments may be in any encoding: only a text with a byte-order mark is decoded as a whole.
    let has_mark = [&[0xff, 0xfe][..], &[0xfe, 0xff], &[0xef, 0xbb, 0xbf]].iter().any(|mark| bytes.starts_with(mark));
    if has_mark { access::decode_text(bytes).map(String::into_bytes) } else { Ok(bytes) }
}

/// Only a `#` in the first column starts a comment; anywhere else it belongs to the value.
fn parse_line(bytes: &[u8], location: Location) -> Result<Option<Line>, String> {
    if bytes.starts_with(b"#") {
        return Ok(None);
    }
    let text = std::str::from_utf8(bytes).map_err(|_| "expected text in UTF-8".to_owned())?;
    let text = text.trim_end_matches('\r').trim_start_matches(' ');
    let (name, rest) = text.split_once(' ').unwrap_or((text, ""));
    if name.is_empty() {
        return Ok(None);
    }
    let rest = rest.trim_matches([' ', '\t']).to_owned();
    Ok(Some(Line { location, name: name.to_owned(), rest, included: Vec::new() }))
}

fn read_includes(line: &mut Line, container: &Container, wrong: &mut Vec<ConfError>) {
    let mut refuse = |what: String| wrong.push(ConfError { location: Some(line.location.clone()), what });
    if line.rest.is_empty() {
        return refuse("include_dir: expected a folder, found nothing".to_owned());
    }
    match included_files(&container.resolve(&line.rest)) {
        Ok(files) => line.included = files.iter().map(|path| read_file(path, false, container, wrong)).collect(),
        Err(what) => refuse(format!("include_dir: {}: {what}", line.rest)),
    }
}

/// The files in a folder that mosquitto includes, in its order.
fn included_files(folder: &Path) -> Result<Vec<PathBuf>, String> {
    let failed = |error: std::io::Error| access::explain(folder, "read", &error);
    let mut names = Vec::new();
    for entry in fs::read_dir(folder).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        if name.len() > ".conf".len() && name.as_encoded_bytes().ends_with(b".conf") {
            names.push(name);
        }
    }
    names.sort_by(|one, other| mosquitto_order(one.as_encoded_bytes(), other.as_encoded_bytes()));
    Ok(names.into_iter().map(|name| folder.join(name)).collect())
}

/// mosquitto's order: ignores case, upper case first among equals.
fn mosquitto_order(one: &[u8], other: &[u8]) -> std::cmp::Ordering {
    let pair = |&byte: &u8| (byte.to_ascii_uppercase(), byte);
    one.iter().map(pair).cmp(other.iter().map(pair))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn read_all(path: &Path) -> (Vec<Line>, Vec<String>) {
        let mut wrong = Vec::new();
        let lines = read(path, &Container::of(path, Path::new("")), &mut wrong);
        (lines, wrong.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn lines_have_a_name_and_a_value() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("m.conf");
        fs::write(&path, b"# a comment \xff\n\n  listener 1883  \r\n   \nremote_password a # b\t\nlog_type\n").unwrap();
        let (lines, wrong) = read_all(&path);
        assert_eq!(wrong, [""; 0]);
        let short: Vec<_> = lines.iter().map(|line| (line.location.line, &*line.name, &*line.rest)).collect();
        assert_eq!(short, [(3, "listener", "1883"), (5, "remote_password", "a # b"), (6, "log_type", "")]);
    }

    #[test]
    fn invalid_utf8_is_reported_with_its_line() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("m.conf");
        fs::write(&path, b"port 1883\nuser \xff\n").unwrap();
        assert_eq!(read_all(&path).1, [format!("{}:2: expected text in UTF-8", path.display())]);
        assert!(read_all(folder.path()).1[0].ends_with(": expected a file"));
        assert!(read_all(&folder.path().join("none")).1[0].contains("is not there"));
    }

    #[test]
    fn include_dir_uses_mosquittos_order_and_does_not_nest() {
        let folder = tempfile::tempdir().unwrap();
        let inner = folder.path().join("conf.d");
        fs::create_dir(&inner).unwrap();
        for name in ["b.conf", "B.conf", "a.conf", "A.conf", "C.conf", ".conf", "x.txt", "ab.conf"] {
            fs::write(inner.join(name), format!("user {name}\n")).unwrap();
        }
        fs::write(inner.join("z.conf"), "include_dir /tmp\n").unwrap();
        let path = folder.path().join("m.conf");
        fs::write(&path, format!("port 1\ninclude_dir {}\nport 2\n", inner.display())).unwrap();
        let (lines, wrong) = read_all(&path);
        assert_eq!(lines.len(), 3);
        let users: Vec<_> = lines[1].included.iter().flatten().map(|line| &*line.rest).collect();
        assert_eq!(users[..6], ["A.conf", "a.conf", "ab.conf", "B.conf", "b.conf", "C.conf"]);
        assert_eq!(wrong, [""; 0]);
        assert!(lines[1].included.iter().flatten().all(|line| line.included.is_empty()));
    }
}

//! Parses mosquitto's config files: a name, a space, and the rest of the line as value. `include_dir` adds more files.

use super::container::ContainerPaths;
use super::table::is_path_option;
use nightjar_config::access;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, fs};

/// The file and line number of an option.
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

/// A line of a config file that holds an option.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Line {
    pub(crate) location: Location,
    pub(crate) name: String,
    /// The text after the option's name, trimmed.
    pub(crate) value_text: String,
    /// For an `include_dir` line, the lines of each included file.
    pub(crate) included_lines: Vec<Vec<Line>>,
}

/// An error in a mosquitto config file, and its location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConfError {
    pub(crate) location: Option<Location>,
    pub(crate) problem: String,
}

impl fmt::Display for ConfError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.location {
            Some(location) => write!(f, "{location}: {}", self.problem),
            None => f.write_str(&self.problem),
        }
    }
}

/// Reads the lines of the main file and of all included files.
pub(crate) fn read_config_lines(path: &Path, container: &ContainerPaths, errors: &mut Vec<ConfError>) -> Vec<Line> {
    read_file(path, true, container, errors)
}

fn read_file(path: &Path, main: bool, container: &ContainerPaths, errors: &mut Vec<ConfError>) -> Vec<Line> {
    let text = match access::read_text_limited(path, access::MAX_CONFIG_BYTES) {
        Ok(text) => text,
        Err(what) => {
            errors.push(ConfError { location: None, problem: format!("{}: {what}", path.display()) });
            return Vec::new();
        }
    };
    let name: Arc<Path> = path.into();
    let mut lines = Vec::new();
    for (number, text) in text.lines().enumerate() {
        let Some(mut line) = parse_line(text, Location { file: Arc::clone(&name), line: number + 1 }) else { continue };
        if is_path_option(&line.name) {
            line.value_text = container.host_path(line.value_text);
        }
        // Like mosquitto, follow `include_dir` only in the main file.
        if line.name == "include_dir" && main {
            read_includes(&mut line, container, errors);
        }
        lines.push(line);
    }
    lines
}

/// Parses one line. Only a whole line can be a comment: a `#` after the name belongs to the value.
fn parse_line(text: &str, location: Location) -> Option<Line> {
    let text = text.trim_start();
    if text.is_empty() || text.starts_with('#') {
        return None;
    }
    let (name, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    let rest = rest.trim_matches([' ', '\t']).to_owned();
    Some(Line { location, name: name.to_owned(), value_text: rest, included_lines: Vec::new() })
}

fn read_includes(line: &mut Line, container: &ContainerPaths, errors: &mut Vec<ConfError>) {
    let mut refuse = |what: String| errors.push(ConfError { location: Some(line.location.clone()), problem: what });
    if line.value_text.is_empty() {
        return refuse("include_dir: expected a directory, found nothing".to_owned());
    }
    match included_files(&container.resolve_path(&line.value_text)) {
        Ok(files) => line.included_lines = files.iter().map(|path| read_file(path, false, container, errors)).collect(),
        Err(what) => refuse(format!("include_dir: {}: {what}", line.value_text)),
    }
}

/// The files in a directory that mosquitto includes, in its order.
fn included_files(dir: &Path) -> Result<Vec<PathBuf>, String> {
    let failed = |error: std::io::Error| access::explain(dir, "read", &error);
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        if name.len() > ".conf".len() && name.as_encoded_bytes().ends_with(b".conf") {
            names.push(name);
        }
    }
    names.sort_by(|one, other| compare_like_mosquitto(one.as_encoded_bytes(), other.as_encoded_bytes()));
    Ok(names.into_iter().map(|name| dir.join(name)).collect())
}

/// Compares file names as mosquitto does: alphabetically, with each upper-case letter just before its lower-case form.
fn compare_like_mosquitto(one: &[u8], other: &[u8]) -> std::cmp::Ordering {
    let pair = |&byte: &u8| (byte.to_ascii_uppercase(), byte);
    one.iter().map(pair).cmp(other.iter().map(pair))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn read_lines_and_errors(path: &Path) -> (Vec<Line>, Vec<String>) {
        let mut errors = Vec::new();
        let lines = read_config_lines(path, &ContainerPaths::for_config_file(path, Path::new("")), &mut errors);
        (lines, errors.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn lines_have_a_name_and_a_value() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("m.conf");
        fs::write(&path, b"# a comment \xff\n\n  listener 1883  \r\n   \nremote_password a # b\t\nlog_type\n").unwrap();
        let (lines, errors) = read_lines_and_errors(&path);
        assert_eq!(errors, [""; 0]);
        let short: Vec<_> = lines.iter().map(|line| (line.location.line, &*line.name, &*line.value_text)).collect();
        assert_eq!(short, [(3, "listener", "1883"), (5, "remote_password", "a # b"), (6, "log_type", "")]);
    }

    #[test]
    fn invalid_utf8_is_reported_with_its_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("m.conf");
        fs::write(&path, b"port 1883\nuser \xff\n").unwrap();
        let why = "expected text in UTF-8, found another encoding, such as Latin-1 or UTF-16, in line 2: save the file \
                   as UTF-8";
        assert_eq!(read_lines_and_errors(&path).1, [format!("{}: {why}", path.display())]);
        assert!(read_lines_and_errors(dir.path()).1[0].contains(", expected a file"));
        assert!(read_lines_and_errors(&dir.path().join("none")).1[0].contains("does not exist"));
    }

    #[test]
    fn include_dir_uses_mosquittos_order_and_does_not_nest() {
        let dir = tempfile::tempdir().unwrap();
        let inner = dir.path().join("conf.d");
        fs::create_dir(&inner).unwrap();
        for name in ["b.conf", "B.conf", "a.conf", "A.conf", "C.conf", ".conf", "x.txt", "ab.conf"] {
            fs::write(inner.join(name), format!("user {name}\n")).unwrap();
        }
        fs::write(inner.join("z.conf"), "include_dir /tmp\n").unwrap();
        let path = dir.path().join("m.conf");
        fs::write(&path, format!("port 1\ninclude_dir {}\nport 2\n", inner.display())).unwrap();
        let (lines, errors) = read_lines_and_errors(&path);
        assert_eq!(lines.len(), 3);
        let users: Vec<_> = lines[1].included_lines.iter().flatten().map(|line| &*line.value_text).collect();
        assert_eq!(users[..6], ["A.conf", "a.conf", "ab.conf", "B.conf", "b.conf", "C.conf"]);
        assert_eq!(errors, [""; 0]);
        assert!(lines[1].included_lines.iter().flatten().all(|line| line.included_lines.is_empty()));
    }
}

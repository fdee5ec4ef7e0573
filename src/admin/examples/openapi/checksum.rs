//! A checksum of the OpenAPI document and the source text that it is made of. The test suite is built without the generator,
//! and sees by this that the document is out of date, or was edited. Other changes to the same files leave it as it is.

use std::path::Path;
use std::{fs, io};

pub(crate) const DOCUMENT: &str = "src/admin/src/openapi.json";
/// Where the checksum is kept.
pub(crate) const FILE: &str = "src/admin/src/openapi.sum";

/// The table and the generator, which count as a whole.
const GENERATOR: [&str; 2] = ["src/admin/src/server/operations.rs", "src/admin/src/openapi"];
/// Elsewhere the items count that have one of these words: types, and what says in its comment that the document shows it.
const WORDS: [&str; 2] = ["JsonSchema", "The OpenAPI document"];

/// The checksum for the repository at `top`, as a line of text.
pub(crate) fn of(top: &Path) -> io::Result<String> {
    let mut text = fs::read_to_string(top.join(DOCUMENT))?;
    add_sources(top, Path::new("src"), &mut text)?;
    // What `cargo fmt` changes does not count.
    text.retain(|c| !c.is_whitespace() && c != ',');
    Ok(format!("{:016x}\n", nightjar_base::fnv1a(text.as_bytes())))
}

fn add_sources(top: &Path, folder: &Path, text: &mut String) -> io::Result<()> {
    let names = fs::read_dir(top.join(folder))?.map(|entry| Ok(folder.join(entry?.file_name())));
    let mut paths = names.collect::<io::Result<Vec<_>>>()?;
    paths.sort();
    for path in paths {
        if top.join(&path).is_dir() && !path.ends_with("examples") {
            add_sources(top, &path, text)?;
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let source = fs::read_to_string(top.join(&path))?;
            if GENERATOR.iter().any(|part| path.starts_with(part)) {
                text.push_str(&source);
                continue;
            }
            text.extend(described_items(&source));
            if path.starts_with("src/admin/src") {
                text.extend(handler_signatures(&source));
            }
        }
    }
    Ok(())
}

/// The items that have one of the [`WORDS`], with their comments and attributes. They are found by their indentation.
pub(crate) fn described_items(source: &str) -> Vec<String> {
    let lines: Vec<&str> = source.lines().collect();
    let indentation = |line: &str| line.len() - line.trim_start().len();
    let item = |at: usize| {
        let before = lines[..at].iter().rposition(|line| line.is_empty() || line.ends_with(['{', '}', ';']));
        let first = before.map_or(0, |before| before + 1);
        let depth = indentation(lines[first]);
        // A blank line ends it, unless what follows is inside it.
        let ends_it = |pair: &[&str]| pair[0].is_empty() && indentation(pair[1]) <= depth;
        let end = lines[at..].windows(2).position(ends_it).map_or(lines.len(), |after| at + after);
        lines[first..end].concat()
    };
    (0..lines.len()).filter(|at| WORDS.iter().any(|word| lines[*at].contains(word))).map(item).collect()
}

/// The signatures of the functions that can be handlers.
pub(crate) fn handler_signatures(source: &str) -> impl Iterator<Item = &str> {
    let signatures = source.split("pub(crate) async fn ").skip(1).filter_map(|rest| Some(rest.split_once(" {\n")?.0));
    signatures.filter(|signature| !signature.contains("self"))
}

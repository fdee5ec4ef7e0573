//! A checksum of the OpenAPI document and the source text from which it is generated. The test suite is built without
//! the generator, and uses the checksum to detect an outdated or edited document. Unrelated changes to the same files
//! do not affect the checksum.

use std::path::Path;
use std::{fs, io};

pub(crate) const DOCUMENT_PATH: &str = "src/admin/src/openapi.json";
/// The file that stores the checksum.
pub(crate) const FILE: &str = "src/admin/src/openapi.sum";

/// The directories of the operation tables and the generator. The checksum covers their whole source text.
const GENERATOR_DIRS: [&str; 2] = ["src/admin/src/server/operations", "src/admin/src/openapi"];
/// In other files, only items that contain one of these markers are included: schema types, and items whose comment
/// says that the document depends on them.
const SCHEMA_ITEM_MARKERS: [&str; 2] = ["JsonSchema", "The OpenAPI document"];

/// Computes the checksum for the repository at `root`, as a line of text.
pub(crate) fn of(root: &Path) -> io::Result<String> {
    let mut text = fs::read_to_string(root.join(DOCUMENT_PATH))?;
    append_source_text(root, Path::new("src"), &mut text)?;
    // Ignore the characters that `cargo fmt` changes.
    text.retain(|c| !c.is_whitespace() && c != ',');
    Ok(format!("{:016x}\n", nightjar_base::fnv1a(text.as_bytes())))
}

fn append_source_text(root: &Path, directory: &Path, text: &mut String) -> io::Result<()> {
    let names = fs::read_dir(root.join(directory))?.map(|entry| Ok(directory.join(entry?.file_name())));
    let mut paths = names.collect::<io::Result<Vec<_>>>()?;
    paths.sort();
    for path in paths {
        if root.join(&path).is_dir() && !path.ends_with("examples") {
            append_source_text(root, &path, text)?;
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let source = fs::read_to_string(root.join(&path))?;
            if GENERATOR_DIRS.iter().any(|part| path.starts_with(part)) {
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

/// The items that contain one of the [`SCHEMA_ITEM_MARKERS`], with their comments and attributes. Item boundaries are
/// found by indentation.
pub(crate) fn described_items(source: &str) -> Vec<String> {
    let lines: Vec<&str> = source.lines().collect();
    let indentation = |line: &str| line.len() - line.trim_start().len();
    let item = |at: usize| {
        let before = lines[..at].iter().rposition(|line| line.is_empty() || line.ends_with(['{', '}', ';']));
        let first = before.map_or(0, |before| before + 1);
        let depth = indentation(lines[first]);
        // A blank line ends the item, unless the next line is indented further.
        let ends_item = |pair: &[&str]| pair[0].is_empty() && indentation(pair[1]) <= depth;
        let end = lines[at..].windows(2).position(ends_item).map_or(lines.len(), |after| at + after);
        lines[first..end].concat()
    };
    (0..lines.len()).filter(|at| SCHEMA_ITEM_MARKERS.iter().any(|word| lines[*at].contains(word))).map(item).collect()
}

/// Returns the signatures of the functions in `source` that may be request handlers.
pub(crate) fn handler_signatures(source: &str) -> impl Iterator<Item = &str> {
    let signatures = source.split("pub(crate) async fn ").skip(1).filter_map(|rest| Some(rest.split_once(" {\n")?.0));
    signatures.filter(|signature| !signature.contains("self"))
}

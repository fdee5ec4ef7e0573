//! Line handling shared by the rules file and mosquitto's ACL file: comments, errors and limits.

use crate::FileError;

/// The maximum length of a line. It bounds the memory used to parse a malformed file.
const MAX_LINE_BYTES: usize = 4 << 20;
/// The number of errors after which parsing stops. It bounds the memory used to parse a malformed file.
const MAX_REPORTED_ERRORS: usize = 100_000;

/// Calls `parse` with the number and trimmed text of each line that is neither empty nor a comment.
pub(crate) fn parse_lines(
    text: &str,
    mut parse: impl FnMut(usize, &str) -> Result<(), String>,
) -> Result<(), Vec<FileError>> {
    let error = |(line, text): (usize, &str)| {
        let result = match text.trim() {
            text if text.contains('\u{feff}') => {
                Err("expected a line break before the byte-order mark; two files were probably joined here".to_owned())
            }
            text if text.is_empty() || text.starts_with('#') => Ok(()),
            text if text.len() > MAX_LINE_BYTES => Err("expected a line of at most 4 MiB".to_owned()),
            text => parse(line, text),
        };
        result.err().map(|problem| FileError { line, problem })
    };
    let errors: Vec<_> = (1..).zip(text.lines()).filter_map(error).take(MAX_REPORTED_ERRORS).collect();
    if errors.is_empty() { Ok(()) } else { Err(errors) }
}

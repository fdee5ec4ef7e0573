//! Converts the files backend of mosquitto-go-auth. Its files look like mosquitto's, but have different semantics.

pub(crate) mod acl;
pub(crate) mod passwords;

/// Describes a line of a go-auth file that cannot be converted exactly.
#[derive(Debug)]
pub(crate) struct ConversionProblem {
    pub(crate) line: usize,
    pub(crate) text: String,
}

/// The lines that are neither empty nor comments, with their numbers.
fn numbered_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..).zip(text.lines()).filter(|(_, line)| !matches!(line.trim_start().chars().next(), None | Some('#')))
}

/// Records a problem, unless the list has reached its size limit.
fn record_problem(problems: &mut Vec<ConversionProblem>, line: usize, text: impl Into<String>) {
    if problems.len() < nightjar_config::access::MAX_COUNTED_ERRORS {
        problems.push(ConversionProblem { line, text: text.into() });
    }
}

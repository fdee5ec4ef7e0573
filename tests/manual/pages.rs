//! The pages of the manual, and the examples in them.

use std::{fmt, fs};

/// A fenced block.
#[derive(Clone, Debug)]
pub(crate) struct CodeBlock {
    pub(crate) page: String,
    line_number: usize,
    pub(crate) language: String,
    pub(crate) text: String,
}

/// A command of a block, without its comment, and what the block shows as its output.
pub(crate) struct ShellStep {
    pub(crate) command: String,
    pub(crate) output: String,
}

impl CodeBlock {
    /// Whether the language and text start with this prefix. `sh nightjar serve` matches a shell block with this first
    /// command.
    pub(crate) fn has_prefix(&self, beginning: &str) -> bool {
        format!("{} {}", self.language, self.text).starts_with(beginning)
    }

    /// The commands; none if the block is not for the shell.
    pub(crate) fn steps(&self) -> Vec<ShellStep> {
        let prompt = match &*self.language {
            "sh" | "" => "",
            "console" => "$ ",
            _ => return Vec::new(),
        };
        let mut steps: Vec<ShellStep> = Vec::new();
        for line in self.text.replace("\\\n", " ").lines().filter(|line| !line.is_empty()) {
            if let Some(command) = line.strip_prefix(prompt) {
                // Two spaces precede a comment, which distinguishes it from the `#` in a topic rule.
                let command = command.split("  # ").next().unwrap().trim().to_owned();
                steps.push(ShellStep { command, output: String::new() });
            } else {
                let step = steps.last_mut().unwrap_or_else(|| panic!("{self} has output without a command"));
                step.output += &format!("{line}\n");
            }
        }
        steps
    }
}

impl fmt::Display for CodeBlock {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "the example at {}:{}", self.page, self.line_number)
    }
}

/// The paths of all pages.
pub(crate) fn all_paths() -> Vec<String> {
    let files = ["docs", "docs/dev"].into_iter().flat_map(|directory| fs::read_dir(directory).unwrap());
    let paths = files.map(|file| file.unwrap().path()).filter(|path| path.extension().is_some_and(|end| end == "md"));
    paths
        .map(|path| path.display().to_string())
        .chain(["README.md", "CONTRIBUTING.md", "tests/README.md"].map(String::from))
        .collect()
}

/// The blocks of a page, also those inside a list.
pub(crate) fn code_blocks(page: &str) -> Vec<CodeBlock> {
    let text = fs::read_to_string(page).unwrap();
    let (mut lines, mut blocks) = (text.lines().zip(1..), Vec::new());
    while let Some((fence, line)) = lines.next() {
        let Some((indent, language)) = fence.split_once("```") else { continue };
        let inside = lines.by_ref().map(|(text, _)| text).take_while(|text| text.trim() != "```");
        let text = inside.map(|text| text.trim_prefix(indent).to_owned() + "\n").collect();
        blocks.push(CodeBlock { page: page.to_owned(), line_number: line, language: language.to_owned(), text });
    }
    blocks
}

//! Simulates a reader who types the examples of one page into a sandbox.

use crate::exceptions::{TestMethod, test_method_of};
use crate::pages::{self, CodeBlock, ShellStep};
use crate::sandbox::{Sandbox, ShellJob};
use std::cell::RefCell;

/// Commands that prompt for a password. A test has no terminal, so it passes the password on standard input.
const PASSWORD_COMMANDS: [&str; 3] = ["nightjar passwd add ", "nightjar ctl user init ", "nightjar ctl user add "];

pub(crate) struct ManualReader {
    pub(crate) shell: Sandbox,
    /// The page's code blocks that the test has not used yet.
    remaining_blocks: RefCell<Vec<CodeBlock>>,
}

impl ManualReader {
    pub(crate) fn open(page: &str) -> Self {
        Self { shell: Sandbox::new(), remaining_blocks: RefCell::new(pages::code_blocks(page)) }
    }

    /// Removes and returns the next block that [begins](Block::begins) with this text.
    #[track_caller]
    pub(crate) fn take_block(&self, beginning: &str) -> CodeBlock {
        let mut remaining_blocks = self.remaining_blocks.borrow_mut();
        let Some(at) = remaining_blocks.iter().position(|block| block.has_prefix(beginning)) else {
            panic!("the page has no further block that begins with `{beginning}`")
        };
        remaining_blocks.remove(at)
    }

    /// Removes the next code block that begins with this text, and runs each of its commands.
    #[track_caller]
    pub(crate) fn run_block(&self, beginning: &str) -> Vec<ShellJob> {
        self.take_block(beginning).steps().iter().map(|step| self.run_step(step)).collect()
    }

    /// Runs one step. If the block shows its output, this checks the output instead of the exit code.
    pub(crate) fn run_step(&self, step: &ShellStep) -> ShellJob {
        if step.output.is_empty() {
            return self.run_command(&step.command);
        }
        let job = self.start(&step.command);
        // This pattern matches before the command has done anything.
        if step.output.trim() == "…" {
            job.wait();
        }
        job.wait_for_output(&step.output, |output| {
            matches_pattern(step.output.trim_end(), without_debug_lines(output).trim_end())
        });
        job
    }

    /// Runs a command and waits until it succeeds or, for a long-running command, until it is ready.
    #[track_caller]
    pub(crate) fn run_command(&self, command: &str) -> ShellJob {
        let job = self.start(command);
        if command.starts_with("nightjar serve") {
            job.expect_output("listening name=");
            if !command.contains("admin.address=off") {
                job.expect_output("the admin API is listening");
            }
        } else if command.starts_with("mosquitto_sub") {
            job.expect_output("Subscribed (mid");
        } else {
            job.expect_success();
        }
        job
    }

    fn start(&self, command: &str) -> ShellJob {
        let command = command.trim_start_matches("sudo ").trim_end_matches(" &");
        if let Some(options) = command.strip_prefix("mosquitto_sub ") {
            // Only the debug output shows when the client has subscribed.
            self.shell.start(&format!("stdbuf -oL mosquitto_sub -d {options}"))
        } else if PASSWORD_COMMANDS.iter().any(|prefix| command.starts_with(prefix)) {
            self.shell.start(&format!("{command} --stdin <<<secret"))
        } else {
            self.shell.start(command)
        }
    }

    pub(crate) fn assert_all_blocks_used(&self) {
        for block in self.remaining_blocks.borrow().iter() {
            assert_ne!(test_method_of(block), TestMethod::ByWalkthrough, "the walkthrough omits {block}");
        }
    }
}

/// The output without the lines of `mosquitto_sub -d`.
fn without_debug_lines(output: &str) -> String {
    output
        .split_inclusive('\n')
        .filter(|line| !line.starts_with("Client ") && !line.starts_with("Subscribed ("))
        .collect()
}

/// Whether `text` matches `pattern`, in which `…` matches any text.
fn matches_pattern(pattern: &str, text: &str) -> bool {
    let Some((fixed, rest)) = pattern.split_once('…') else { return pattern == text };
    text.strip_prefix(fixed)
        .is_some_and(|text| (0..=text.len()).filter_map(|at| text.get(at..)).any(|text| matches_pattern(rest, text)))
}

#[test]
fn only_an_ellipsis_matches_arbitrary_text() {
    assert!(matches_pattern("a…c", "abcbc") && matches_pattern("a…", "a") && matches_pattern("abc", "abc"));
    assert!(!matches_pattern("a…c", "abd") && !matches_pattern("ab", "abc") && !matches_pattern("a…b", "abc"));
}

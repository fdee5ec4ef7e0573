//! Somebody who reads one page, and types its examples into a sandbox.

use crate::exceptions::{Tested, tested};
use crate::pages::{self, Block, Step};
use crate::sandbox::{Job, Sandbox};
use std::cell::RefCell;

/// Commands that ask the terminal for a password. A test has none.
const ASKING: [&str; 3] = ["nightjar passwd add ", "nightjar ctl user init ", "nightjar ctl user add "];

pub(crate) struct Reader {
    pub(crate) shell: Sandbox,
    /// The blocks that have not been taken yet.
    left: RefCell<Vec<Block>>,
}

impl Reader {
    pub(crate) fn open(page: &str) -> Self {
        Self { shell: Sandbox::new(), left: RefCell::new(pages::blocks(page)) }
    }

    /// Takes the next block that [begins](Block::begins) so.
    #[track_caller]
    pub(crate) fn take(&self, beginning: &str) -> Block {
        let mut left = self.left.borrow_mut();
        let Some(at) = left.iter().position(|block| block.begins(beginning)) else {
            panic!("the page has no further block that begins with `{beginning}`")
        };
        left.remove(at)
    }

    /// Takes a block, and does each of its steps.
    #[track_caller]
    pub(crate) fn follow(&self, beginning: &str) -> Vec<Job> {
        self.take(beginning).steps().iter().map(|step| self.step(step)).collect()
    }

    /// Types a command. If the block shows its output, that is compared, and the exit code is not.
    pub(crate) fn step(&self, step: &Step) -> Job {
        if step.output.is_empty() {
            return self.enter(&step.command);
        }
        let job = self.start(&step.command);
        job.expect(&step.output, |output| fits(step.output.trim_end(), without_trace(output).trim_end()));
        job
    }

    /// Types a command, and waits for its success; for one that goes on, until it is ready.
    #[track_caller]
    pub(crate) fn enter(&self, command: &str) -> Job {
        let job = self.start(command);
        if command.starts_with("nightjar serve") {
            job.prints("listening name=");
            if !command.contains("admin.address=off") {
                job.prints("the admin API is listening");
            }
        } else if command.starts_with("mosquitto_sub") {
            job.prints("Subscribed (mid");
        } else {
            job.succeeds();
        }
        job
    }

    fn start(&self, command: &str) -> Job {
        let command = command.trim_start_matches("sudo ").trim_end_matches(" &");
        if let Some(options) = command.strip_prefix("mosquitto_sub ") {
            // Only its trace tells when it has subscribed.
            self.shell.start(&format!("stdbuf -oL mosquitto_sub -d {options}"))
        } else if ASKING.iter().any(|asking| command.starts_with(asking)) {
            self.shell.start(&format!("{command} --stdin <<<secret"))
        } else {
            self.shell.start(command)
        }
    }

    pub(crate) fn assert_nothing_is_left(&self) {
        for block in self.left.borrow().iter() {
            assert_ne!(tested(block), Tested::ByWalk, "the walk leaves out {block}");
        }
    }
}

/// The output without the lines of `mosquitto_sub -d`.
fn without_trace(output: &str) -> String {
    output
        .split_inclusive('\n')
        .filter(|line| !line.starts_with("Client ") && !line.starts_with("Subscribed ("))
        .collect()
}

/// Whether `text` is `pattern`, in which `…` stands for any text.
fn fits(pattern: &str, text: &str) -> bool {
    let Some((fixed, rest)) = pattern.split_once('…') else { return pattern == text };
    text.strip_prefix(fixed)
        .is_some_and(|text| (0..=text.len()).filter_map(|at| text.get(at..)).any(|text| fits(rest, text)))
}

#[test]
fn only_an_ellipsis_stands_for_other_text() {
    assert!(fits("a…c", "abcbc") && fits("a…", "a") && fits("abc", "abc"));
    assert!(!fits("a…c", "abd") && !fits("ab", "abc") && !fits("a…b", "abc"));
}

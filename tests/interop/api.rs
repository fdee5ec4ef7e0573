//! Runs the examples of `docs/api.md` and `docs/bridges-operating.md`.

use super::{expect_success, succeeds};
use crate::support::broker::free_port;
use crate::support::{Broker, Connect, WAIT_TIMEOUT, need, wait_until};
use std::process::{Command, Stdio};

/// Each `$ ` line of the console blocks with its expected output.
fn console_examples(document: &str) -> Vec<(String, String)> {
    let mut found: Vec<(String, String)> = Vec::new();
    for line in super::code_blocks(document, "console").lines() {
        match (line.strip_prefix("$ "), found.last_mut()) {
            (Some(command), _) => found.push((command.to_owned(), String::new())),
            (None, Some((_, answer))) => {
                let end = if answer.is_empty() { "" } else { "\n" };
                *answer += &format!("{end}{line}");
            }
            (None, None) => panic!("an answer to nothing: {line}"),
        }
    }
    found
}

/// Whether `text` matches `pattern`, in which `…` matches any text.
fn matches_pattern(pattern: &str, text: &str) -> bool {
    let mut parts = pattern.split('…');
    let Some(mut rest) = parts.next().and_then(|first| text.strip_prefix(first)) else { return false };
    let mut whole = rest.is_empty();
    for part in parts {
        let Some(found) = rest.find(part) else { return false };
        rest = &rest[found + part.len()..];
        whole = part.is_empty() || rest.is_empty();
    }
    whole
}

#[test]
fn patterns_match_as_documented() {
    assert!(matches_pattern("a…c", "abc") && matches_pattern("a…", "abc") && matches_pattern("abc", "abc"));
    assert!(!matches_pattern("a…c", "abd") && !matches_pattern("ab", "abc") && !matches_pattern("a…b", "abc"));
}

#[test]
fn the_api_examples_give_the_documented_answers() {
    need("curl", succeeds(Command::new("curl").arg("--version")));
    let port = free_port();
    let broker = Broker::with(&[&format!("admin.address=127.0.0.1:{port}"), "log.level=info"]);
    broker.wait_log(&["the admin API is listening"]);
    let mut lamp = Connect::v311("lamp").clean(false).open(&broker);
    lamp.subscribe("home/#", 1);
    let examples = console_examples("docs/api.md");
    assert!(examples.len() > 8, "{examples:#?}");
    for (command, expected) in examples {
        let local_command = command
            .replace("nightjar-data", &broker.data().display().to_string())
            .replace("127.0.0.1:9883", &format!("127.0.0.1:{port}"));
        let shell = Command::new("bash").args(["-c", &local_command]).stdin(Stdio::null()).output().unwrap();
        let answer = expect_success(&command, shell);
        assert!(matches_pattern(&expected, answer.trim_end()), "{command}\nexpected {expected}\ngot      {answer}");
    }
    lamp.expect_publish();
    lamp.expect_closed();
}

#[test]
fn the_bridge_examples_give_the_documented_answers() {
    let hub = Broker::start();
    let broker = Broker::start();
    wait_until("the admin API opens", WAIT_TIMEOUT, || broker.data().join("admin.sock").exists());
    let examples = console_examples("docs/bridges-operating.md");
    assert!(examples.len() > 8, "{examples:#?}");
    for (command, expected) in examples {
        let local_command = command
            .replacen("nightjar ctl", &format!("{} ctl", env!("CARGO_BIN_EXE_nightjar")), 1)
            .replace("nightjar-data", &broker.data().display().to_string())
            .replace("mqtt://hub.example", &format!("mqtt://127.0.0.1:{}", hub.port()));
        let expected = expected.replace("mqtt://hub.example:1883", &format!("mqtt://127.0.0.1:{}", hub.port()));
        let mut answer = String::new();
        // A new bridge needs a moment to connect, so commands that only read are repeated.
        let is_reading = [" list", " show ", " map "].iter().any(|command_part| command.contains(command_part));
        wait_until(&format!("{command} answers\n{expected}\n"), WAIT_TIMEOUT, || {
            let shell = Command::new("bash").args(["-c", &local_command]).stdin(Stdio::null()).output().unwrap();
            answer = expect_success(&command, shell);
            let is_match = matches_pattern(&expected, answer.trim_end());
            assert!(is_match || is_reading, "{command}\nexpected {expected}\ngot      {answer}");
            is_match
        });
    }
}

//! The commands, settings, routes, metrics and `$SYS` topics that the manual of the last release offers.

use crate::support::Broker;
use crate::support::command::{nightjar, run_ok};
use std::collections::{BTreeSet, HashMap};

fn names_of(kind: &str) -> impl Iterator<Item = &'static str> {
    let lines = include_str!("c610e0aa.txt").lines().filter(|line| !line.starts_with('#'));
    lines.filter_map(move |line| line.strip_prefix(kind)?.strip_prefix(' '))
}

#[track_caller]
fn assert_all_exist(kind: &str, mut exists: impl FnMut(&str) -> bool) {
    assert!(names_of(kind).count() > 50);
    assert_eq!(names_of(kind).filter(|name| !exists(name)).collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn settings_metrics_and_routes_still_exist() {
    let settings = run_ok(nightjar().arg("config-docs"));
    assert_all_exist("setting", |name| settings.contains(&format!("### `{name}`\n")));
    let metrics = run_ok(nightjar().args(["config-docs", "--metrics"]));
    assert_all_exist("metric", |name| metrics.contains(&format!("| `{name}`")));
    let document = nightjar_admin::document();
    assert_all_exist("route", |name| {
        let (method, path) = name.split_once(' ').unwrap();
        document["paths"][path][method.to_lowercase()].is_object()
    });
}

/// Each line has a command, followed by its options. Those of `ctl` itself also belong to its subcommands.
#[test]
fn commands_and_options_still_exist() {
    let help_of = |words: &[&str]| nightjar().args(words).arg("--help").output().unwrap();
    let mut helps = HashMap::new();
    assert_all_exist("command", |line| {
        let (options, command): (Vec<_>, Vec<_>) = line.split(' ').partition(|word| word.starts_with("--"));
        let mut text_of = |words: &[&str]| -> String {
            let read = || String::from_utf8(help_of(words).stdout).unwrap();
            helps.entry(words.join(" ")).or_insert_with(read).clone()
        };
        let help = text_of(&command);
        // A command that takes arguments treats an unknown subcommand as one of them.
        let is_command = !help.is_empty() && command.split_last().is_none_or(|(_, parent)| text_of(parent) != help);
        let is_listed =
            |option: &str| help.split(|c: char| !(c.is_ascii_alphanumeric() || c == '-')).any(|word| word == option);
        is_command
            && options
                .iter()
                .all(|option| is_listed(option) || help_of(&[&command[..], &[option]].concat()).status.success())
    });
}

#[test]
fn sys_topics_still_exist() {
    let broker = Broker::with(&["sys.interval=1s"]);
    let (mut client, mut missing) = (broker.v5("sys"), BTreeSet::from_iter(names_of("topic")));
    assert!(missing.len() > 50);
    client.subscribe("$SYS/#", 0);
    for _ in 0..1000 {
        if missing.remove(&*client.expect_publish().topic) && missing.is_empty() {
            break;
        }
    }
    assert_eq!(missing, BTreeSet::new());
}

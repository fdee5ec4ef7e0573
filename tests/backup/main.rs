//! Copies of real brokers: made while they run, and restored into new ones.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

#[allow(dead_code)]
#[path = "../cluster/cluster.rs"]
mod cluster;
#[allow(dead_code)]
#[path = "../cluster/links.rs"]
mod links;
#[allow(dead_code)]
#[path = "../cluster/namespaces.rs"]
mod namespaces;

mod export_import;
mod files;
mod folders;
mod import_to_server;
mod in_flight;
mod limits;
mod load;
mod manual;
mod measure;
mod pipes;
mod rescue;
mod schedule;

use nightjar_test_support as support;
use serde_json::Value;
use std::ffi::OsStr;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Output};
use support::{Broker, broker::program, wait_until};

/// Runs a command of the program.
fn run(arguments: &[&dyn AsRef<OsStr>]) -> Output {
    Command::new(program()).args(arguments.iter().map(|argument| argument.as_ref())).output().unwrap()
}

/// The same; it must succeed. Returns what it has written.
#[track_caller]
fn done(arguments: &[&dyn AsRef<OsStr>]) -> String {
    let output = run(arguments);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// The same; it must end with this code. Returns what it has said.
#[track_caller]
fn failed(code: i32, arguments: &[&dyn AsRef<OsStr>]) -> String {
    let output = run(arguments);
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

fn write_lines(file: &Path, lines: impl IntoIterator<Item = Value>) {
    let mut out = std::io::BufWriter::new(std::fs::File::create(file).unwrap());
    lines.into_iter().for_each(|line| writeln!(out, "{line}").unwrap());
    out.flush().unwrap();
}

fn parse(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"))).collect()
}

fn of_type<'a>(lines: &'a [Value], kind: &str) -> Vec<&'a Value> {
    lines.iter().filter(|line| line["type"] == kind).collect()
}

/// Starts a broker with what is in an export.
#[track_caller]
fn start_imported(export: &str) -> Broker {
    let mut broker = Broker::prepare(&[]);
    broker.write("lines", export);
    done(&[&"store", &"import", &broker.scratch().join("lines"), &"--data", &broker.data(), &"--shards", &"3"]);
    broker.start_again();
    broker
}

/// Makes a backup of the broker with this data folder.
#[track_caller]
fn back_up(data: &Path, file: &Path) -> String {
    wait_until("the admin API is open", support::secs(10), || data.join("admin.sock").exists());
    done(&[&"ctl", &"--data", &data, &"backup", &file])
}

/// Starts a broker with what is in a backup.
#[track_caller]
fn start_restored(file: &Path, settings: &[&str]) -> Broker {
    let mut broker = Broker::prepare(settings);
    done(&[&"store", &"restore", &file, &"--data", &broker.data()]);
    broker.start_again();
    broker
}

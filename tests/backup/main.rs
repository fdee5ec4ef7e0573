//! End-to-end tests of backup, restore, export and import with real brokers.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod bridges;
mod directories;
mod export_import;
mod files;
mod import_to_server;
mod in_flight;
mod limits;
mod load;
mod manual;
mod measure;
mod merge;
mod pipes;
mod rescue;
mod schedule;
mod streams;

use nightjar_test_support as support;
use serde_json::Value;
use std::ffi::OsStr;
use std::io::Write as _;
use std::path::Path;
use std::process::Output;
use support::command::{nightjar, run_ok, run_with_code};
use support::{Broker, cluster, wait_until};

/// Runs `nightjar` with these arguments.
fn run_nightjar(arguments: &[&dyn AsRef<OsStr>]) -> Output {
    nightjar().args(arguments).output().unwrap()
}

/// Runs `nightjar`, asserts that it succeeds, and returns its standard output.
#[track_caller]
fn run_nightjar_ok(arguments: &[&dyn AsRef<OsStr>]) -> String {
    run_ok(nightjar().args(arguments))
}

/// Runs `nightjar`, asserts that it exits with `code`, and returns its standard error.
#[track_caller]
fn run_nightjar_failing(code: i32, arguments: &[&dyn AsRef<OsStr>]) -> String {
    String::from_utf8(run_with_code(nightjar().args(arguments), code).stderr).unwrap()
}

fn write_lines(file: &Path, lines: impl IntoIterator<Item = Value>) {
    let mut out = std::io::BufWriter::new(std::fs::File::create(file).unwrap());
    lines.into_iter().for_each(|line| writeln!(out, "{line}").unwrap());
    out.flush().unwrap();
}

fn parse_json_lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"))).collect()
}

fn lines_of_type<'a>(lines: &'a [Value], kind: &str) -> Vec<&'a Value> {
    lines.iter().filter(|line| line["type"] == kind).collect()
}

/// Imports an export into a new broker, and starts the broker.
#[track_caller]
fn start_imported(export: &str) -> Broker {
    let mut broker = Broker::prepare(&[]);
    broker.write("lines", export);
    run_nightjar_ok(&[
        &"store",
        &"import",
        &broker.scratch().join("lines"),
        &"--data",
        &broker.data(),
        &"--shards",
        &"3",
    ]);
    broker.start_again();
    broker
}

/// Takes a backup of the running broker that uses this data directory.
#[track_caller]
fn back_up(data: &Path, file: &Path) -> String {
    wait_until("the admin API is open", support::secs(10), || data.join("admin.sock").exists());
    run_nightjar_ok(&[&"ctl", &"--data", &data, &"backup", &file])
}

/// Restores a backup into a new broker, and starts the broker.
#[track_caller]
fn start_restored(file: &Path, settings: &[&str]) -> Broker {
    let mut broker = Broker::prepare(settings);
    run_nightjar_ok(&[&"store", &"restore", &file, &"--data", &broker.data()]);
    broker.start_again();
    broker
}

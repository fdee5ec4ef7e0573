//! Checks that `docs/dev/conformance.md` lists every normative statement, and that the tests it names exist.

use std::collections::{BTreeSet, HashMap};
use std::fs;

const DOCUMENT_PATH: &str = "docs/dev/conformance.md";

/// The normative statements of an MQTT version, as (section, first number, last number).
type StatementRanges = &'static [(&'static str, u32, u32)];

const V311_STATEMENTS: StatementRanges = &[
    ("1.5.3", 1, 3),
    ("2.2.2", 1, 2),
    ("2.3.1", 1, 7),
    ("3.1.0", 1, 2),
    ("3.1.2", 1, 24),
    ("3.1.3", 1, 11),
    ("3.1.4", 1, 5),
    ("3.2.0", 1, 1),
    ("3.2.2", 1, 6),
    ("3.3.1", 1, 12),
    ("3.3.2", 1, 3),
    ("3.3.4", 1, 1),
    ("3.3.5", 1, 2),
    ("3.6.1", 1, 1),
    ("3.8.1", 1, 1),
    ("3.8.3", 1, 4),
    ("3.8.4", 1, 6),
    ("3.9.3", 1, 2),
    ("3.10.1", 1, 1),
    ("3.10.3", 1, 2),
    ("3.10.4", 1, 6),
    ("3.12.4", 1, 1),
    ("3.14.1", 1, 1),
    ("3.14.4", 1, 3),
    ("4.1.0", 1, 2),
    ("4.3.1", 1, 1),
    ("4.3.2", 1, 2),
    ("4.3.3", 1, 2),
    ("4.4.0", 1, 1),
    ("4.5.0", 1, 2),
    ("4.6.0", 1, 6),
    ("4.7.1", 1, 3),
    ("4.7.2", 1, 1),
    ("4.7.3", 1, 4),
    ("4.8.0", 1, 2),
    ("6.0.0", 1, 4),
    ("7.0.0", 1, 2),
    ("7.1.1", 1, 1),
    ("7.1.2", 1, 1),
];

/// MQTT 5.0 has no statement 2.2.1-1.
const V5_STATEMENTS: StatementRanges = &[
    ("1.5.4", 1, 3),
    ("1.5.5", 1, 1),
    ("1.5.7", 1, 1),
    ("2.1.3", 1, 1),
    ("2.2.1", 2, 6),
    ("2.2.2", 1, 1),
    ("3.1.0", 1, 2),
    ("3.1.2", 1, 30),
    ("3.1.3", 1, 12),
    ("3.1.4", 1, 6),
    ("3.2.0", 1, 2),
    ("3.2.2", 1, 22),
    ("3.3.1", 1, 13),
    ("3.3.2", 1, 20),
    ("3.3.4", 1, 10),
    ("3.4.2", 1, 3),
    ("3.5.2", 1, 3),
    ("3.6.1", 1, 1),
    ("3.6.2", 1, 3),
    ("3.7.2", 1, 3),
    ("3.8.1", 1, 1),
    ("3.8.3", 1, 5),
    ("3.8.4", 1, 8),
    ("3.9.2", 1, 2),
    ("3.9.3", 1, 2),
    ("3.10.1", 1, 1),
    ("3.10.3", 1, 2),
    ("3.10.4", 1, 6),
    ("3.11.2", 1, 2),
    ("3.11.3", 1, 2),
    ("3.12.4", 1, 1),
    ("3.14.0", 1, 1),
    ("3.14.1", 1, 1),
    ("3.14.2", 1, 4),
    ("3.14.4", 1, 3),
    ("3.15.1", 1, 1),
    ("3.15.2", 1, 3),
    ("4.1.0", 1, 2),
    ("4.2.0", 1, 1),
    ("4.3.1", 1, 1),
    ("4.3.2", 1, 5),
    ("4.3.3", 1, 13),
    ("4.4.0", 1, 2),
    ("4.5.0", 1, 2),
    ("4.6.0", 1, 6),
    ("4.7.0", 1, 1),
    ("4.7.1", 1, 2),
    ("4.7.2", 1, 1),
    ("4.7.3", 1, 4),
    ("4.8.2", 1, 6),
    ("4.9.0", 1, 3),
    ("4.12.0", 1, 7),
    ("4.12.1", 1, 2),
    ("4.13.1", 1, 1),
    ("4.13.2", 1, 1),
    ("6.0.0", 1, 4),
];

/// A statement in the document, with the summary and the tests of its table row.
struct StatementRow<'a> {
    version: &'a str,
    id: &'a str,
    statement: &'a str,
    covering_tests: &'a str,
}

/// Parses the tables under `## Statements`. The first two cells of a row list its statement IDs in each version.
fn parse_rows(text: &str) -> Vec<StatementRow<'_>> {
    let (_, tables) = text.split_once("\n## Statements\n").expect("the heading of the tables");
    let mut rows = Vec::new();
    for line in tables.lines().filter(|line| line.starts_with('|') && line.contains("| MQTT-")) {
        let cells: Vec<&str> = line.trim_matches('|').split('|').map(str::trim).collect();
        let [v311_ids, v5_ids, statement, covering_tests] = cells[..] else { panic!("four cells expected: {line}") };
        for (version, ids) in [("3.1.1", v311_ids), ("5.0", v5_ids)] {
            rows.extend(ids.split_terminator(", ").map(|id| StatementRow { version, id, statement, covering_tests }));
        }
    }
    rows
}

/// Returns the tests that a cell names, as (file, function).
fn named_tests(coverage: &str) -> Vec<(&str, &str)> {
    coverage.split('`').skip(1).step_by(2).filter_map(|quoted| quoted.split_once("::")).collect()
}

fn read_file(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_else(|e| panic!("{path}: {e}"))
}

/// Returns the names of the test functions in `source`, including property tests.
fn test_functions(source: &str) -> BTreeSet<String> {
    let mut marked = false;
    let mut found = BTreeSet::new();
    for line in source.lines().map(str::trim) {
        match line.trim_prefix("async ").strip_prefix("fn ") {
            Some(rest) if marked => {
                found.insert(rest.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect());
                marked = false;
            }
            _ if line.starts_with("#[test]") || line.starts_with("#[tokio::test") => marked = true,
            _ if line.starts_with("#[") || line.starts_with("//") => {}
            _ => marked = false,
        }
    }
    found
}

#[test]
fn every_named_test_exists() {
    let text = read_file(DOCUMENT_PATH);
    let mut files: HashMap<&str, BTreeSet<String>> = HashMap::new();
    let mut missing = Vec::new();
    for row in parse_rows(&text) {
        let named = named_tests(row.covering_tests);
        assert!(
            !named.is_empty()
                || row.covering_tests.starts_with("does not apply: ")
                || row.covering_tests.starts_with("not yet: "),
            "{} of {} names no test and gives no reason",
            row.id,
            row.version
        );
        for (file, function) in named {
            let functions = files.entry(file).or_insert_with(|| test_functions(&read_file(file)));
            if !functions.contains(function) {
                missing.push(format!("{}: {file}::{function}", row.id));
            }
        }
    }
    assert!(missing.is_empty(), "no such test:\n{}", missing.join("\n"));
}

#[test]
fn every_statement_has_its_row() {
    let text = read_file(DOCUMENT_PATH);
    for (version, sections, count) in [("3.1.1", V311_STATEMENTS, 141), ("5.0", V5_STATEMENTS, 251)] {
        let mut expected = BTreeSet::new();
        for (section, first, last) in sections {
            for n in *first..=*last {
                expected.insert(format!("MQTT-{section}-{n}"));
            }
        }
        assert_eq!(expected.len(), count, "statements of {version}");
        let mut seen = BTreeSet::new();
        for row in parse_rows(&text).into_iter().filter(|row| row.version == version) {
            assert!(!row.statement.is_empty(), "{} says nothing", row.id);
            assert!(expected.contains(row.id), "{version} has no statement {}", row.id);
            assert!(seen.insert(row.id.to_owned()), "{} of {version} twice", row.id);
        }
        let missing: Vec<_> = expected.difference(&seen).collect();
        assert!(missing.is_empty(), "{version} lacks {missing:?}");
    }
}

#[test]
fn every_test_of_this_suite_is_listed_in_the_document() {
    let text = read_file(DOCUMENT_PATH);
    let named: BTreeSet<&str> =
        parse_rows(&text).iter().flat_map(|row| named_tests(row.covering_tests)).map(|(_, f)| f).collect();
    for file in ["connect", "flow", "format", "ping_disconnect_auth", "publish", "sessions_and_topics", "subscribe"] {
        for function in test_functions(&read_file(&format!("tests/conformance/{file}.rs"))) {
            assert!(named.contains(function.as_str()), "{file}.rs: {function} is not listed in the document");
        }
    }
}

#[test]
fn the_totals_match_the_tables() {
    let text = read_file(DOCUMENT_PATH);
    let all = parse_rows(&text);
    for version in ["3.1.1", "5.0"] {
        let version_rows: Vec<_> = all.iter().filter(|row| row.version == version).collect();
        let not_yet = version_rows.iter().filter(|row| row.covering_tests.starts_with("not yet: ")).count();
        let not_applicable =
            version_rows.iter().filter(|row| row.covering_tests.starts_with("does not apply: ")).count();
        let line = format!(
            "| {version} | {} | {} | {not_applicable} | {not_yet} |",
            version_rows.len(),
            version_rows.len() - not_applicable - not_yet
        );
        assert!(text.contains(&line), "expected this line of the totals: {line}");
    }
}

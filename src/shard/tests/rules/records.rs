//! The key-value table for administrative data.

use crate::fixture::Fixture;
use nightjar_base::Wall;
use nightjar_shard::{Expected, Op, Record, RecordChange};

fn record_change(key: &str, expected: Expected, value: Option<&str>, expires: Option<u64>) -> RecordChange {
    let record = value.map(|value| Record { value: value.into(), expires: expires.map(Wall) });
    RecordChange { key: key.into(), expected, record }
}

fn apply_and_list_records(fixture: &mut Fixture, changes: Vec<RecordChange>, now: u64) -> Vec<String> {
    fixture.apply(Op::ChangeRecords { changes, now: Wall(now) });
    let list =
        |fixture: &Fixture| fixture.shard.records("").map(|(key, record)| format!("{key}={}", record.value)).collect();
    let before: Vec<String> = list(fixture);
    fixture.reload();
    assert_eq!(before, list(fixture));
    before
}

#[test]
fn all_changes_of_an_operation_are_applied_or_none() {
    let mut fixture = Fixture::new();
    let create = |key| record_change(key, Expected::Absent, Some("1"), None);
    assert_eq!(apply_and_list_records(&mut fixture, vec![create("a")], 0), ["a=1"]);
    assert_eq!(apply_and_list_records(&mut fixture, vec![create("b"), create("a")], 0), ["a=1"]);
    let replace = |old: &str| record_change("a", Expected::Value(old.into()), Some("2"), None);
    assert_eq!(apply_and_list_records(&mut fixture, vec![replace("0")], 0), ["a=1"]);
    assert_eq!(apply_and_list_records(&mut fixture, vec![replace("1"), create("b")], 0), ["a=2", "b=1"]);
}

#[test]
fn a_reused_row_keeps_nothing_of_its_previous_record() {
    let mut fixture = Fixture::new();
    let large = "x".repeat(300_000);
    apply_and_list_records(&mut fixture, vec![record_change("large", Expected::Any, Some(&large), Some(10))], 0);
    assert_eq!(
        apply_and_list_records(&mut fixture, vec![record_change("small", Expected::Any, Some("1"), None)], 10),
        ["small=1"]
    );
    assert!(
        apply_and_list_records(&mut fixture, vec![record_change("small", Expected::Any, None, None)], 10).is_empty()
    );
}

#[test]
fn housekeeping_records_are_stored_but_do_not_ask_for_a_checkpoint() {
    let mut fixture = Fixture::new();
    for (key, is_user_change) in [("account/ann", true), ("retention/clock", false), ("edit/reader", false)] {
        let changes = vec![record_change(key, Expected::Any, Some("1"), None)];
        fixture.apply(Op::ChangeRecords { changes, now: Wall(0) });
        assert_eq!(fixture.shard.has_user_changes(), is_user_change, "{key}");
        fixture.reload();
        assert!(fixture.shard.record(key).is_some() && !fixture.shard.has_user_changes(), "{key}");
    }
}

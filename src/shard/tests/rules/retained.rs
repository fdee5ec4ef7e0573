//! Retained messages.

use crate::fixture::{Fixture, retain_op};
use nightjar_shard::{Due, Op};
use std::sync::Arc;

#[test]
fn present_since_index_survives_replacement_but_not_removal() {
    let mut fixture = Fixture::new();
    let since = |fixture: &Fixture| {
        let mut found = Vec::new();
        fixture.shard.retained_page(&fixture.tables, "t/#", None, 10, 10, &mut found).unwrap();
        found[0].present_since_index
    };
    fixture.apply(retain_op("t/1", b"one", None));
    let first = since(&fixture);
    fixture.apply(retain_op("t/1", b"two", None));
    assert_eq!(since(&fixture), first);
    fixture.apply(retain_op("t/1", b"", None));
    fixture.apply(retain_op("t/1", b"three", None));
    assert!(since(&fixture) > first);
}

#[test]
fn retained_messages_are_replaced_and_removed() {
    let mut fixture = Fixture::new();
    fixture.apply(retain_op("a", b"1", None));
    fixture.apply(retain_op("a", b"2", None));
    let payload = |fixture: &Fixture| {
        fixture
            .shard
            .retained(&fixture.tables, "a")
            .unwrap()
            .map(|(message, index)| (message.payload().to_vec(), index))
    };
    assert_eq!(payload(&fixture), Some((b"2".to_vec(), 2)));
    fixture.reload();
    assert_eq!(payload(&fixture), Some((b"2".to_vec(), 2)));
    fixture.apply(Op::RemoveRetained { topic: "a".into(), index: 1 });
    assert!(payload(&fixture).is_some(), "another one is stored by now");
    fixture.apply(retain_op("a", b"", None));
    fixture.reload();
    assert_eq!((payload(&fixture), fixture.shard.retained_bytes()), (None, 0));
}

#[test]
fn a_retained_message_expires() {
    let mut fixture = Fixture::new();
    fixture.apply(retain_op("a", b"1", Some(1_000)));
    fixture.apply(retain_op("a", b"2", Some(2_000)));
    fixture.reload();
    assert!(fixture.due(1_999).is_empty());
    assert_eq!(fixture.due(2_000), [Due::Retained { topic: "a".into(), index: 2 }]);
    fixture.apply(Op::RemoveRetained { topic: "a".into(), index: 2 });
    assert_eq!(fixture.shard.retained_count(), 0);
}

#[test]
fn a_wildcard_read_is_a_sequence_of_bounded_pages() {
    let mut fixture = Fixture::new();
    for at in 0..1_000 {
        fixture.apply(retain_op(&format!("t/{at:03}/x"), &vec![1; if at % 100 == 0 { 2_000 } else { 10 }], None));
        fixture.apply(retain_op(&format!("u/{at:03}"), b"u", None));
    }
    fixture.reload();
    let (mut after, mut found, mut pages): (Option<Arc<str>>, Vec<_>, _) = (None, Vec::new(), 0);
    loop {
        after = fixture.shard.retained_page(&fixture.tables, "t/+/x", after.as_deref(), 64, 10, &mut found).unwrap();
        pages += 1;
        if after.is_none() {
            break;
        }
    }
    assert_eq!((found.len(), pages), (1_000, 101));
    assert!(found.windows(2).all(|pair| pair[0].message.topic() < pair[1].message.topic()));
}

#[test]
fn changing_a_retained_message_preserves_the_others_in_its_row() {
    let mut fixture = Fixture::new();
    let mut wanted = std::collections::BTreeMap::new();
    let mut rng = 1_u64;
    for round in 0..20 {
        for _ in 0..400 {
            rng = rng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let topic = format!("t/{}", (rng >> 33) % 700);
            // Some payloads are empty, most are small, and some need their own row.
            let length = [0, 1, 20, 60, 200, 900, 1_500, 20_000][(rng >> 50) as usize % 8];
            let payload = vec![u8::try_from(round).unwrap(); length];
            fixture.apply(retain_op(&topic, &payload, None));
            if payload.is_empty() {
                wanted.remove(&topic)
            } else {
                wanted.insert(topic, payload)
            };
        }
        if round % 2 == 0 {
            fixture.checkpoint();
        }
        if round % 3 == 0 {
            fixture.reload();
        }
        let mut found = Vec::new();
        let mut after: Option<Arc<str>> = None;
        loop {
            after = fixture.shard.retained_page(&fixture.tables, "t/#", after.as_deref(), 64, 64, &mut found).unwrap();
            if after.is_none() {
                break;
            }
        }
        let got: Vec<_> = found.iter().map(|one| (one.message.topic(), one.message.payload())).collect();
        let wanted: Vec<_> = wanted.iter().map(|(topic, payload)| (topic.as_str(), payload.as_slice())).collect();
        assert!(got == wanted, "round {round}: {} topics, wanted {}", got.len(), wanted.len());
    }
    let topics: Vec<String> = wanted.into_keys().collect();
    topics.iter().for_each(|topic| drop(fixture.apply(retain_op(topic, b"", None))));
    fixture.checkpoint();
    assert_eq!((fixture.shard.retained_count(), fixture.shard.retained_bytes()), (0, 0));
    assert!(fixture.tables.len() <= 1, "{} rows are left", fixture.tables.len());
}

use super::*;
use crate::record::tests::sample_record;
use minijinja::Value;
use nightjar_config::internal::Bridge;

fn filter_accepts(filter: &str, payload: &str) -> Result<bool, String> {
    let bridge = Bridge { filter: Some(filter.to_owned()), ..Bridge::default() };
    let selector = Selector::new(&bridge).map_err(|(_, problem)| problem)?.expect("there is a filter");
    Ok(selector.check(sample_record("a/b", payload.as_bytes()).expression_input())?.is_none())
}

#[test]
fn filters_can_read_every_variable() {
    for (filter, payload) in [
        ("payload.t > 80 and payload.t <= 80.5 and 1 < payload.t < 99", r#"{"t":80.5}"#),
        ("payload.t | float >= 80", "\u{feff}{\"t\":\"80\"}\r\n\0"),
        ("payload == 7 and text == '007'", "007"),
        ("-payload ~ '' == '-21'", "21"),
        ("payload == 'ON' and topic == 'a/b' and levels[-1] == 'b' and not retain and direction == 'out'", "ON"),
        ("arrival | timestamp_utc | as_timestamp == 1800000000 and not properties.user", ""),
        ("payload.t is not defined and payload.t | default(1) == 1", "{}"),
        ("{(topic): [text, levels[1:]]}['a/b'][0] == 'x'", "x"),
        ("payload | pick('a') == payload | omit(['b'])", r#"{"a":1,"b":2}"#),
    ] {
        assert_eq!(filter_accepts(filter, payload), Ok(true), "{filter}");
    }
}

#[test]
fn a_missing_field_makes_a_filter_false() {
    let mut wrong = Vec::new();
    for filter in [
        "payload.t",
        "not payload.t",
        "payload.t < 1",
        "payload.t != 1",
        "payload.t.u > 1",
        "payload.t * 2 > 1",
        "-payload.t < 1",
        "1 + payload.t > 1",
        "'a' in payload.t",
        "payload.t | float < 1",
        "payload.t | round < 1",
        "payload.t | abs < 1",
        "payload.t | length < 1",
        "payload.t | lower != 'a'",
        "payload.t | first",
        "payload.t | last",
        "payload.t | max",
        "payload.t[0]",
        "payload.t[1:]",
        "payload.t | sum < 1",
        "payload.t is startingwith('a')",
        "payload.t is lt(1)",
        "levels[7] != 'a'",
    ] {
        let results = ["{}", "", "offline", "5"].map(|payload| filter_accepts(filter, payload));
        wrong.extend(results.into_iter().find(|result| *result != Ok(false)).map(|result| (filter, result)));
    }
    assert_eq!(wrong, []);
    for filter in ["payload.t < 1", "payload.t * 2 < 1"] {
        assert_eq!(filter_accepts(filter, r#"{"t":null}"#), Ok(false), "{filter}");
    }
}

#[test]
fn a_field_that_no_message_has_is_reported() {
    for (filter, expected) in [
        ("payload.tmp > 80", Some("payload.tmp")),
        ("payload.tmp is number and payload.tmp > 80", Some("payload.tmp")),
        ("payload.t > 0 and payload['PM2.5'].max > 1", Some("payload['PM2.5'].max")),
        ("payload.t > 80", None),
        ("topic == 'rare' and payload.code > 1", None),
        ("payload.alarm is defined and payload.alarm.level > 1", None),
        ("payload.alarm | default(0) > 1", None),
    ] {
        let bridge = Bridge { filter: Some(filter.to_owned()), ..Bridge::default() };
        let selector = Selector::new(&bridge).expect("valid").expect("there is a filter");
        let check = |payload: &str| {
            selector.check(sample_record("a/b", payload.as_bytes()).expression_input()).expect("no error")
        };
        for _ in 0..20 {
            assert_eq!(selector.warning(), None, "{filter}");
            check("");
            check(r#"{"t":1}"#);
        }
        assert_eq!(
            (selector.absent_field(1), selector.warning().is_some()),
            (expected, expected.is_some()),
            "{filter}"
        );
        check(r#"{"t":1,"tmp":1,"PM2.5":{"max":1}}"#);
        (0..40).for_each(|_| _ = check("{}"));
        assert_eq!(selector.warning(), None, "{filter}");
    }
}

#[test]
fn errors_name_their_cause() {
    for (filter, expected) in [
        ("payload.t > 80", "cannot compare string with number"),
        ("payload.t >", "syntax error"),
        ("paylod.t", "unknown variable paylod"),
        ("payload | flaot", "unknown filter flaot"),
        ("payload is numbr", "unknown test numbr"),
        ("topic.startswith('a')", "unknown function startswith"),
        ("item", "requires each"),
        ("{'a': 1, text: topic}", "a key needs quotes: write 'text'"),
        ("payload.a AND payload.b", "write `and`"),
        ("text == “on”", "typographic quotes"),
        ("{{ payload.t }}", "not a template"),
        ("text == '{{ topic }} hot'", "not a template"),
        ("'payload.t > 80'", "extra quotes"),
        ("'x' * payload.n", "more work or memory"),
        ("([1] * payload.n) | sum", "more work or memory"),
        (&"1+".repeat(3_000), "at most 800 tokens"),
    ] {
        let result = filter_accepts(filter, r#"{"t":"unavailable","n":90000000}"#);
        assert!(result.as_ref().is_err_and(|why| why.contains(expected)), "{filter}: {result:?}");
    }
}

#[test]
fn long_expressions_do_not_overflow_the_stack() {
    for (start, repeated) in
        [("payload", "+1"), ("payload", ".a"), ("payload", "|d"), ("", "-"), ("", "["), ("", "dict(")]
    {
        for count in [MAX_BRACKET_NESTING, MAX_EXPRESSION_TOKENS / 2 - 2, MAX_EXPRESSION_TOKENS - 4, 10_000] {
            assert_ne!(filter_accepts(&format!("{start}{}1 == 0", repeated.repeat(count)), "1"), Ok(true));
        }
    }
}

#[test]
fn times_are_parsed_in_every_common_unit() {
    for value in [
        Value::from(1_800_000_000.123),
        1_800_000_000_123_u64.into(),
        1_800_000_000_123_000_u64.into(),
        1_800_000_000_123_000_000_u64.into(),
        "1800000000.123".into(),
        "2027-01-15T08:00:00.123Z".into(),
        "2027-01-15 09:00:00.123+0100".into(),
    ] {
        assert_eq!(time::to_unix_nanos(&value), Ok(1_800_000_000_123_000_000), "{value}");
    }
    for value in
        [Value::from(-1), u64::MAX.into(), "NaN".into(), 1e300.into(), true.into(), "9999-01-01T00:00:00Z".into()]
    {
        assert!(time::to_unix_nanos(&value).is_err(), "{value}");
    }
    assert!(time::to_unix_nanos(&"2027-01-15T08:00:00".into()).is_err_and(|why| why.contains("no time zone")));
}

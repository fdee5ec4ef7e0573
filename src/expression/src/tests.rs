use super::*;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use minijinja::Value;
use nightjar_config::Bridge;

fn sample_input(payload: &[u8]) -> Input<'_> {
    let (arrival_ns, direction) = (1_800_000_000_000_000_000, nightjar_policy::Direction::Out);
    Input { topic: "a/b", payload, properties: &[], retain: false, arrival_ns, direction }
}

fn filter_accepts(filter: &str, payload: &str) -> Result<bool, String> {
    let bridge = Bridge { filter: Some(filter.to_owned()), ..Bridge::default() };
    let selector = Selector::new(&bridge).map_err(|(_, problem)| problem)?.expect("there is a filter");
    Ok(selector.check(sample_input(payload.as_bytes()))?.is_none())
}

/// The body that `source` makes of `payload`, as a sink with the format `raw` would send it.
fn body_of(source: &str, payload: &[u8]) -> Result<Vec<u8>, String> {
    let expression = Expression::compile("body", Some(source), false).map_err(|(_, why)| why)?.expect("a source");
    let mut scope = EvaluationScope::new(sample_input(payload));
    let value = scope.evaluate(&expression).map_err(|error| error.to_string())?;
    let mut body = value.as_bytes().unwrap_or_default().to_vec();
    if value.as_bytes().is_none() {
        scope.write_json(&expression, &value, &mut body).map_err(|error| error.to_string())?;
    }
    Ok(body)
}

fn text_of(source: &str, payload: &str) -> Result<String, String> {
    body_of(source, payload.as_bytes()).map(|body| String::from_utf8(body).expect("text"))
}

/// A seeded generator of payloads.
struct Payloads(u64);

impl Payloads {
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }

    fn json(&mut self, depth: u64) -> String {
        let count = self.next() % 4;
        match self.next() % (8 + depth) {
            0 => ["null", "true", "false", "0", "-1"][count as usize + depth as usize % 2].to_owned(),
            1 => self.next().to_string(),
            2 => self.next().cast_signed().to_string(),
            3 => format!("{}{}", 1 + self.next() % 999, self.next()),
            4 => format!("{}.{}1", self.next() % 1_000, self.next()),
            5 => format!("{}.{}1", 1 + self.next() % 100, self.next() % 1_000),
            6 => Value::from(1.0 + f64::from(self.next() as u32) / 7.0).to_string(),
            7 => serde_json::json!(format!("{}\"\\é {}", self.next() % 100, self.next())).to_string(),
            8 => format!("[{}]", (0..count).map(|_| self.json(depth - 1)).collect::<Vec<_>>().join(",")),
            _ => {
                let members = (0..count).map(|index| format!("\"k{index}\":{}", self.json(depth - 1)));
                format!("{{{}}}", members.collect::<Vec<_>>().join(","))
            }
        }
    }
}

#[test]
fn an_expression_that_copies_a_payload_preserves_it() {
    let mut payloads = Payloads(108);
    for _ in 0..300 {
        let member = payloads.json(4);
        let json = format!(r#"{{"a":{member}}}"#);
        for source in ["payload", "{'a': payload.a}", "payload | pick('a')", "payload | omit('b')", "text | from_json"]
        {
            assert_eq!(text_of(source, &json).as_ref(), Ok(&json), "{source}");
        }
        let alphabet = [0, 9, 10, 32, b'1', b'a', 0xc3, 0xa9, 0xff];
        let bytes: Vec<u8> = (0..payloads.next() % 6).map(|_| alphabet[payloads.next() as usize % 9]).collect();
        for source in ["bytes", "bytes | base64_encode | base64_decode(none)"] {
            assert_eq!(body_of(source, &bytes).as_ref(), Ok(&bytes), "{source}");
        }
        assert_eq!(body_of("[bytes]", &bytes), Ok(format!(r#"["{}"]"#, STANDARD.encode(&bytes)).into_bytes()));
    }
}

#[test]
fn missing_fields_follow_three_valued_logic() {
    let operands = [("payload.yes", Some(true)), ("payload.no", Some(false)), ("payload.absent > 1", None)];
    let truth_of = |source: String| {
        let result = text_of(&format!("({source}) | default('unknown')"), r#"{"yes":true,"no":false}"#);
        result.expect(&source).parse::<bool>().ok()
    };
    for (left, a) in operands {
        assert_eq!(truth_of(format!("not ({left})")), a.map(|a| !a));
        for (right, b) in operands {
            let decided_by = |value| if [a, b].contains(&Some(value)) { Some(value) } else { a.and(b) };
            assert_eq!(truth_of(format!("{left} or {right}")), decided_by(true), "{left} or {right}");
            assert_eq!(truth_of(format!("{left} and {right}")), decided_by(false), "{left} and {right}");
        }
    }
    assert_eq!(filter_accepts("payload.temperature > 80 or payload.smoke", r#"{"smoke":true}"#), Ok(true));
    let broken = filter_accepts("payload.temperature > 80 or payload.smoke", r#"{"temperature":NaN,"smoke":true}"#);
    assert!(broken.is_err_and(|why| why.contains("not a valid JSON object")));
    assert_eq!(text_of("'hot' if payload.t > 80 else 'fine'", "{}").as_deref(), Ok("fine"));
}

#[test]
fn conversions_give_the_right_value_or_an_error() {
    let payload = r#"{"null":null,"off":"OFF","n":"21","word":"unavailable","json":"{\"a\":1}"}"#;
    for (source, expected) in [
        ("payload.off | bool", "false"),
        ("payload.n | float * 2", "42.0"),
        ("payload.null | float(0)", "0"),
        ("payload.word | int(default=-1)", "-1"),
        ("[payload.n == 21, payload.n > 3, 21 in [payload.n], payload.n != 21]", "[true,true,true,false]"),
        ("(payload.json | from_json).a", "1"),
        ("'aGk' | base64_decode", "hi"),
        ("[payload.word | float(none), payload.null | int(default=none), 'ff' | int(0, 16)]", "[null,null,255]"),
        ("[payload.absent or 0, payload.null or '', payload.n or 0, payload.n > '100']", r#"[0,"","21",false]"#),
        ("[1, payload.absent, 3] | join(',')", "1,,3"),
        ("('a' ~ payload.null) | default('-') ~ ('%s' | format(payload.n) | replace('1', ''))", "-2"),
    ] {
        assert_eq!(text_of(source, payload).as_deref(), Ok(expected), "{source}");
    }
    for (source, expected) in [
        ("payload.null | float", "payload.null is null"),
        ("payload.word | float", "cannot convert this string to a number"),
        ("payload.word | bool", "cannot convert"),
        ("'a' ~ payload.null", "payload.null is null"),
        ("payload.null | upper", "payload.null is null"),
        ("'%s' | format(payload.null)", "payload.null is null"),
        ("[1, payload.null] | join", "payload.null is null"),
        ("[payload] | map(attribute='absent') | sum", "the message lacks"),
        ("[payload.n, 100] | max", "cannot order text among numbers"),
        ("'nan' | int", "cannot convert"),
        ("payload.n * 2", "cannot multiply string"),
        ("payload.word | from_json", "not valid JSON"),
        ("1e308 * 10", "infinite"),
    ] {
        let result = text_of(source, payload);
        assert!(result.as_ref().is_err_and(|why| why.contains(expected)), "{source}: {result:?}");
    }
}

#[test]
fn errors_give_their_position() {
    for (source, position) in [
        ("1 + paylod", "column 5"),
        ("1 +\n  * 2", "line 2, column 3"),
        ("'é' ~ (payload.n * 2)", "column 18"),
        ("[1, payload.absent]", "column 5"),
    ] {
        let result = text_of(source, r#"{"n":"21"}"#);
        assert!(result.as_ref().is_err_and(|why| why.ends_with(&format!("(at {position})"))), "{source}: {result:?}");
    }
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
        let check = |payload: &str| selector.check(sample_input(payload.as_bytes())).expect("no error");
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
        ("'x' * payload.n", "cannot multiply"),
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

/// The fuel that one evaluation uses.
fn steps_of(source: &str, payload: &str) -> u64 {
    let expression = Expression::compile("body", Some(source), false).expect("valid").expect("a source");
    let mut scope = EvaluationScope::new(sample_input(payload.as_bytes()));
    scope.evaluate(&expression).expect(source);
    scope.used_fuel
}

#[test]
fn work_is_charged_at_every_depth() {
    let (list, text) = (format!("[{}0]", "0,".repeat(20_000)), "x".repeat(1 << 20));
    let payload = format!(r#"{{"a":[{list}],"b":[{list}],"s":"{text}","t":"{text}","m":{{"k":1}}}}"#);
    for source in [
        "payload.a == payload.b",
        "payload.a in [payload.b]",
        "payload.a in 'x'",
        "payload.s in payload.m",
        "[payload.s] == [payload.t]",
        "[payload.a] | select('eq', payload.b) | length",
        "[payload.a, payload.b] | sort | length",
        "[[payload.a, payload.b]] | map('sort') | length",
        "[payload.a, payload.b] | unique | length",
        "[payload.s, 'a'] | min",
        "[payload, payload] | max(attribute='a') | length",
        "[payload, payload] | groupby('a') | length",
        "payload | dictsort(by='value') | length",
        "payload.a is startingwith('x')",
        "payload.s is lower",
        "payload.m[payload.s] is defined",
        "payload.m | pick(payload.s) | length",
        "payload.s[-1]",
        "payload.s[:1]",
        "payload.a[0][-1:] | list",
    ] {
        assert!(steps_of(source, &payload) > 500, "{source}");
    }
    for source in ["payload.a[0][:2] | list", "[payload, payload] | max(attribute='m.k') | length", "payload.a == [1]"]
    {
        assert!(steps_of(source, &payload) < 100, "{source}");
    }
}

#[test]
fn a_huge_result_is_refused_before_it_is_allocated() {
    // Each of these would need hundreds of gigabytes.
    for source in ["([text] * 500000) | join", "([text] * 500000) | string", "[[text] * 500000] ~ ''"] {
        let result = text_of(source, &"x".repeat(1 << 20));
        assert!(result.is_err_and(|why| why.contains("more work or memory")), "{source}");
    }
}

#[test]
fn charged_operations_keep_their_results() {
    for (source, expected) in [
        ("payload.l[1:] | list", "[1,2]"),
        ("payload.l[::-1] | list", "[2,1,3]"),
        ("payload.s[-3:-1]", "a,"),
        ("payload.l[payload.l[1]]", "1"),
        ("payload.s | split(',') | map('upper') | join(d='-')", "A-B"),
        ("payload.l | sort(reverse=true)", "[3,2,1]"),
        (
            "[payload.o == {'a': [1.0]}, payload.o == {'b': [1]}, payload.l == [3, 1], [3] == payload.l]",
            "[true,false,false,false]",
        ),
    ] {
        assert_eq!(text_of(source, r#"{"l":[3,1,2],"s":"a,b","o":{"a":[1]}}"#).as_deref(), Ok(expected), "{source}");
    }
}

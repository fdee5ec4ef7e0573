//! Settings of streams: `[streams.NAME]`.

use crate::overlay::to_raw_value;
use crate::reader::{Origin, RawConfig, Reader, is_valid_table_name, unknown_setting_message};
use crate::setting::{SettingInfo, SettingRole};
use crate::value::network::StringList;
use crate::value::{DurationRange, OrKeyword, RawValue, Size, ValueType};
use serde_json::{Map, Value};
use std::time::Duration;

/// The maximum number of streams.
pub const MAX_STREAMS: usize = 64;
const MAX_NAME_BYTES: usize = 64;
const MAX_STREAM_FILTERS: usize = 64;
const MAX_FILTER_BYTES: usize = 1024;
const DAY_SECONDS: u64 = 86_400;

pub(super) const SECTION_DESCRIPTION: &str = "A stream records the messages on its topics (see docs/streams.md). Removing the table \
    stops the recording but keeps the messages. A stream name consists of at most 64 lower-case letters, digits, `-` \
    and `_`. There can be at most 64 streams.";

const TOPIC_FILTER_LIST: StringList = StringList {
    is_valid: |filter| {
        filter.len() <= MAX_FILTER_BYTES
            && !filter.starts_with('$')
            && nightjar_mqtt::topic::validate_filter(filter).is_ok()
    },
    description: "1 to 64 topic filters that have at most 1,024 bytes each and do not begin with `$`",
};
const MAX_AGE_RANGE: OrKeyword<DurationRange> =
    OrKeyword("unlimited", DurationRange(Duration::from_secs(1), Duration::from_secs(3_650 * DAY_SECONDS)));
const MAX_BYTES_RANGE: Size<u64> = Size(4 << 10..=1 << 40);

macro_rules! stream {
    ($( $(#[doc = $doc:literal])+ $field:ident: $type:ty = $default:expr, $kind:expr $(=> $role:ident($($what:expr)?))*; )+) => {
        /// The settings of one stream.
        #[derive(Clone, Debug, PartialEq)]
        pub struct Stream {
            /// The stream's name in the configuration and in `$stream/NAME`.
            pub name: String,
            $( $(#[doc = $doc])+ pub $field: $type, )+
        }

        pub(super) const SETTING_KEYS: &[&str] = &[$(stringify!($field)),+];

        impl Stream {
            /// The default settings. They are not valid by themselves, because they have no topics.
            pub(super) fn defaults(name: &str) -> Self {
                Self { name: name.to_owned(), $( $field: $default, )+ }
            }

            fn read_fields(name: &str, reader: &mut Reader, base: Self) -> Self {
                Self {
                    name: name.to_owned(),
                    $( $field: reader.value(&stream_setting_key(name, stringify!($field)), &$kind, base.$field), )+
                }
            }

            /// All settings of this stream with their values.
            pub(super) fn describe(&self) -> Vec<SettingInfo> {
                vec![$( {
                    let key = stream_setting_key(&self.name, stringify!($field));
                    let role = SettingRole::default()$(.$role($($what)?))*;
                    SettingInfo::new(key, concat!($($doc, "\n"),+), &$kind, &self.$field, role)
                } ),+]
            }
        }
    };
}

stream! {
    /// Topic filters of the messages that the stream records. This setting is required.
    topics: Vec<String> = Vec::new(), TOPIC_FILTER_LIST;
    /// Maximum age of a message. Older messages are deleted, even if the stream is smaller than `max_bytes`. A lowered
    /// limit [applies after one hour](streams.md#retention).
    max_age: Option<Duration> = Some(Duration::from_secs(7 * DAY_SECONDS)), MAX_AGE_RANGE;
    /// Maximum size of the stream. Beyond it, the oldest messages are deleted, even if they are newer than `max_age`. A
    /// lowered limit [applies after one hour](streams.md#retention).
    max_bytes: u64 = 1 << 30, MAX_BYTES_RANGE;
}

fn stream_setting_key(name: &str, field: &str) -> String {
    format!("streams.{name}.{field}")
}

/// Validates a stream name. It must not contain `/`, `@`, `+`, `#` or `.`, which would make `$stream/NAME@START/FILTER`
/// or a setting's key ambiguous.
fn check_stream_name(name: &str) -> Result<(), String> {
    if is_valid_table_name(name) && name.len() <= MAX_NAME_BYTES {
        return Ok(());
    }
    Err(format!(
        "the name of a stream must consist of 1 to {MAX_NAME_BYTES} lower-case letters, digits, \"-\" and \"_\""
    ))
}

impl Stream {
    /// For the admin API: validates `name`, and applies `settings` on top of `base`, or of the defaults. Keys and value
    /// types are those of the config file.
    ///
    /// # Errors
    /// Returns one line about the first invalid name, key or value. `null` is invalid, since a file cannot contain it.
    pub fn with_settings(name: &str, base: Option<&Self>, settings: &Map<String, Value>) -> Result<Self, String> {
        let shown = |text: &str| RawValue::Text(text.to_owned()).describe();
        check_stream_name(name).map_err(|problem| format!("{problem}, found {}", shown(name)))?;
        let mut raw = RawConfig::default();
        for (field, value) in settings {
            let full = stream_setting_key(name, field);
            if !SETTING_KEYS.contains(&field.as_str()) {
                let known: Vec<String> = SETTING_KEYS.iter().map(|known| stream_setting_key(name, known)).collect();
                let full: String = full.chars().take(200).collect();
                let problem = unknown_setting_message(&full, &known);
                return Err(format!("{}: {problem} (a stream has {})", full.escape_debug(), SETTING_KEYS.join(", ")));
            }
            let found = to_raw_value(value).map_err(|problem| format!("{full}: {problem}"))?;
            let found = found.ok_or_else(|| format!("{full}: found null: give a value, or omit the setting"))?;
            // The reader requires an origin for each value. This placeholder never appears in the returned error.
            raw.values.insert(full, (found, Origin::Flag("")));
        }
        let mut reader = Reader::new(raw);
        let stream = Self::read(name, &mut reader, base.cloned().unwrap_or_else(|| Self::defaults(name)));
        match reader.finish().1.first() {
            Some(error) => Err(format!("{}: {}", error.key, error.problem)),
            None => Ok(stream),
        }
    }

    /// Reads and checks all streams. They are sorted by name.
    pub(super) fn read_all(reader: &mut Reader) -> Vec<Self> {
        let names = reader.table_names("streams");
        // Report an empty `[streams.NAME]` table, or the operator would believe that the stream records messages.
        for name in reader.empty_table_names("streams").difference(&names) {
            reader.report_error(
                &format!("streams.{name}"),
                format!("missing `topics`: expected {}", TOPIC_FILTER_LIST.expected()),
            );
        }
        let mut streams = Vec::new();
        for name in &names {
            if let Err(problem) = check_stream_name(name) {
                reader.report_error(&stream_setting_key(name, "topics"), problem);
            }
            if streams.len() == MAX_STREAMS {
                let problem = format!("expected at most {MAX_STREAMS} streams, found {}: remove some", names.len());
                reader.report_error(&stream_setting_key(name, "topics"), problem);
            }
            streams.push(Self::read(name, reader, Self::defaults(name)));
        }
        streams
    }

    fn read(name: &str, reader: &mut Reader, base: Self) -> Self {
        let stream = Self::read_fields(name, reader, base);
        let (topics, count) = (stream_setting_key(name, "topics"), stream.topics.len());
        if count == 0 && !reader.has_setting(&topics) {
            reader.report_error(&topics, format!("missing: expected {}", TOPIC_FILTER_LIST.expected()));
        } else if !(1..=MAX_STREAM_FILTERS).contains(&count) {
            reader.report_error(&topics, format!("expected 1 to {MAX_STREAM_FILTERS} topic filters, found {count}"));
        }
        stream
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, Sources};
    use serde_json::json;

    fn load_config(settings: &str) -> (Config, String) {
        let set = settings.split_whitespace().chain(["store.durability=memory"]).map(str::to_owned).collect();
        let (loaded, errors) = Config::load_partly(&Sources { set, ..Sources::default() }).expect("no file is read");
        (loaded.config, errors.to_string())
    }

    #[test]
    fn streams_are_read_from_flags_and_the_environment() {
        let set = ["store.durability=memory", "streams.b.topics=b/#,c", "streams.b.max_age=unlimited"];
        let environment = vec![("NIGHTJAR_STREAMS__A__TOPICS".into(), "a/#".into())];
        let sources = Sources { set: set.map(str::to_owned).into(), environment, ..Sources::default() };
        let loaded = Config::load(&sources).expect("valid settings");
        let week = Some(Duration::from_secs(604_800));
        let first = Stream { name: "a".into(), topics: vec!["a/#".into()], max_age: week, max_bytes: 1 << 30 };
        let second = Stream { name: "b".into(), topics: vec!["b/#".into(), "c".into()], max_age: None, ..first };
        assert_eq!(loaded.config.streams, [first, second]);
        assert!(loaded.effective().contains("[streams.b]\ntopics = [\"b/#\", \"c\"] # --set\n"));
    }

    #[test]
    fn each_error_is_reported_once() {
        let many = |count| (0..count).map(|number| format!("streams.s{number}.topics=a ")).collect::<String>();
        assert_eq!(load_config(&many(64)).1, "");
        for (settings, expected) in [
            ("streams.a.max_age=1d", "streams.a.topics: missing"),
            ("streams.a.topics=", "found 0"),
            ("streams.a.topics=a,$SYS/#", "do not begin with `$`"),
            ("streams.a.topics=a/#/b", "expected a list of 1 to 64"),
            ("streams.a.topics=a streams.a.max_age=999ms", "from 1s to 3650d"),
            ("streams.a.topics=a streams.a.max_bytes=4095", "from 4KiB to 1TiB"),
            ("streams.a.topic=a", "did you mean streams.a.topics?"),
            ("stream.a.topics=a", "did you mean streams.a.topics?"),
            ("streams.a@b.topics=a", "the name of a stream"),
            ("streams.a.b.topics=a", "the name of a stream"),
            (&format!("streams.{}.topics=a", "n".repeat(65)), "the name of a stream"),
            (&format!("streams.a.topics={}", "t".repeat(1025)), "expected a list of 1 to 64"),
            (&format!("streams.a.topics={}", ["t"; 65].join(",")), "found 65"),
            (&many(65), "at most 64 streams"),
        ] {
            let errors = load_config(settings).1;
            assert!(errors.contains(expected) && errors.lines().count() == 1, "{settings}: {errors}");
        }
    }

    #[test]
    fn an_empty_table_is_an_error() {
        let values = [("streams.a".to_owned(), (RawValue::Table, Origin::Flag("")))].into();
        let mut reader = Reader::new(RawConfig { values, ..RawConfig::default() });
        Stream::read_all(&mut reader);
        assert!(reader.has_error("streams.a"));
    }

    #[test]
    fn changes_apply_at_a_reload_and_are_compared_between_nodes() {
        let (old, new) = (load_config("streams.a.topics=a").0, load_config("streams.a.topics=b streams.b.topics=b").0);
        assert_eq!(old.changes(&new).applied, ["streams.a.topics", "streams.b"]);
        let shared = old.shared_values(&old).into_keys().filter(|key| key.starts_with("streams."));
        assert_eq!(Vec::from_iter(shared), ["streams.a", "streams.a.topics"]);
    }

    #[test]
    fn the_documents_describe_streams() {
        assert!(Config::example().contains("\n#[streams.NAME]\n") && Config::example().contains("\n#max_age = \"7d\""));
        assert!(Config::manual().contains("### `streams.NAME.max_bytes`"));
    }

    #[test]
    fn api_settings_override_the_base_settings() {
        let apply =
            |name, base, settings: Value| Stream::with_settings(name, base, settings.as_object().expect("an object"));
        let base = apply("a", None, json!({"topics": ["a/#"], "max_bytes": 4096})).expect("valid settings");
        let changed = apply("a", Some(&base), json!({"max_age": "unlimited"}));
        assert_eq!(changed, Ok(Stream { max_age: None, ..base.clone() }));
        for (name, base, settings, expected) in [
            ("a", None, json!({}), "streams.a.topics: missing"),
            ("a/b", Some(&base), json!({}), "the name of a stream"),
            ("a", Some(&base), json!({"topics": []}), "streams.a.topics: expected 1 to 64"),
            ("a", Some(&base), json!({"max_age": 5}), "streams.a.max_age: expected a duration"),
            ("a", Some(&base), json!({"max_age": null}), "streams.a.max_age: found null"),
            ("a", Some(&base), json!({"x\ny": 1}), "streams.a.x\\ny: no such setting"),
        ] {
            let error = apply(name, base, settings).expect_err("invalid settings");
            assert!(error.starts_with(expected), "{error}");
        }
    }
}

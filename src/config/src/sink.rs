//! Settings of bridges whose remote is an HTTP endpoint, a PostgreSQL database or a Kafka topic.

use crate::bridge::Bridge;
use crate::reader::Reader;
use crate::setting::{Remotes, SettingInfo, SettingRole};
use crate::sink_address::{SinkAddress, SinkKind};
use crate::value::network::{Secret, SecretString, StringList};
use crate::value::{AnyString, Count, FilePath, Flag, OneOf, OrKeyword, RawValue, Size, ValueType, quote};
use std::path::PathBuf;

/// The default of `max_inflight` for sinks: two batches, so that one is read from the queue while the other is written.
pub(super) const DEFAULT_MAX_INFLIGHT: u16 = 2 * BULK_BATCH_MESSAGES;
/// The default of `batch_messages` for PostgreSQL, Kafka and `format = "influx"`.
const BULK_BATCH_MESSAGES: u16 = 1_000;
/// The default of `connections` for an HTTP sink that sends one message per request.
const DEFAULT_SINK_CONNECTIONS: u8 = 8;
/// The maximum length of an SQL identifier. PostgreSQL truncates longer ones.
const MAX_IDENTIFIER_BYTES: usize = 63;

/// Headers that the sink sets itself.
const RESERVED_HEADERS: &[&str] = &[
    "connection",
    "content-length",
    "host",
    "idempotency-key",
    "transfer-encoding",
    "webhook-id",
    "webhook-signature",
    "webhook-timestamp",
];

/// The body of an HTTP sink's requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SinkFormat {
    /// A JSON object for each message.
    Json,
    /// The request body is the message's payload, unchanged.
    Raw,
    /// InfluxDB line protocol.
    Influx,
}

const SINK_FORMAT_KEYWORDS: OneOf<SinkFormat> =
    OneOf(&[("json", SinkFormat::Json), ("raw", SinkFormat::Raw), ("influx", SinkFormat::Influx)]);

/// How a Kafka sink authenticates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SaslMechanism {
    /// SASL/PLAIN, which sends the password itself.
    Plain,
    /// SCRAM with SHA-256.
    ScramSha256,
    /// SCRAM with SHA-512.
    ScramSha512,
}

const SASL_MECHANISM_KEYWORDS: OneOf<SaslMechanism> = OneOf(&[
    ("PLAIN", SaslMechanism::Plain),
    ("SCRAM-SHA-256", SaslMechanism::ScramSha256),
    ("SCRAM-SHA-512", SaslMechanism::ScramSha512),
]);

/// How a Kafka sink compresses its batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// gzip.
    Gzip,
    /// LZ4.
    Lz4,
    /// Snappy.
    Snappy,
}

const COMPRESSION_KEYWORDS: OneOf<Compression> =
    OneOf(&[("gzip", Compression::Gzip), ("lz4", Compression::Lz4), ("snappy", Compression::Snappy)]);

/// The timestamp of a Kafka record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KafkaTimestamp {
    /// The message's arrival time, or the result of the setting `time`.
    Message,
    /// The time at which the sink sends the record.
    Send,
}

const KAFKA_TIMESTAMP_KEYWORDS: OneOf<KafkaTimestamp> =
    OneOf(&[("message", KafkaTimestamp::Message), ("send", KafkaTimestamp::Send)]);

macro_rules! sink {
    ($( $(#[doc = $doc:literal])+ $field:ident: $type:ty = $default:expr, $kind:expr $(=> $role:ident($($what:expr)?))*; )+) => {
        /// The bridge settings that apply only to sinks.
        #[derive(Clone, Debug, PartialEq)]
        pub struct Sink {
            /// The endpoint or database.
            pub address: SinkAddress,
            $( $(#[doc = $doc])+ pub $field: $type, )+
        }

        pub(super) const SETTING_KEYS: &[&str] = &[$(stringify!($field)),+];

        impl Sink {
            /// The default settings for this address.
            #[must_use]
            pub(crate) fn new(address: SinkAddress) -> Self {
                Self { address, $( $field: $default, )+ }
            }

            fn read_fields(name: &str, reader: &mut Reader, default: Self) -> Self {
                let key = |field: &str| format!("bridges.{name}.{field}");
                Self {
                    address: default.address,
                    $( $field: reader.value(&key(stringify!($field)), &$kind, default.$field), )+
                }
            }

            /// Whether `found` is a valid value for the sink setting named `field`.
            pub(super) fn is_valid_value(field: &str, found: &RawValue) -> bool {
                $( (field == stringify!($field) && ValueType::<$type>::read(&$kind, found).is_some()) )||+
            }

            /// The sink-only settings of the bridge `name`, with their values.
            pub(super) fn describe(&self, name: &str) -> Vec<SettingInfo> {
                vec![$( {
                    let key = format!("bridges.{name}.{}", stringify!($field));
                    let role = SettingRole::default().used_by(Remotes::Sinks)$(.$role($($what)?))*;
                    SettingInfo::new(key, concat!($($doc, "\n"),+), &$kind, &self.$field, role)
                } ),+]
            }
        }
    };
}

const HTTP: Remotes = Remotes::Only(&[SinkKind::Http]);
const POSTGRES: Remotes = Remotes::Only(&[SinkKind::Postgres]);
const KAFKA: Remotes = Remotes::Only(&[SinkKind::Kafka]);

sink! {
    /// Sinks only. Maximum number of messages in one request or transaction. `"auto"` is 1000 for PostgreSQL, Kafka and
    /// `format = "influx"`, and otherwise 1.
    batch_messages: Option<u16> = None, OrKeyword("auto", Count(1..=30_000));
    /// Sinks only. Maximum size of a batch. A larger message is sent alone.
    batch_bytes: u32 = 1 << 20, Size(1 << 10..=64 << 20);
    /// HTTP sinks only. The request body: a JSON object for each message, the payload alone, or InfluxDB line protocol.
    /// See docs/sinks.md.
    format: SinkFormat = SinkFormat::Json, SINK_FORMAT_KEYWORDS => used_by(HTTP);
    /// HTTP sinks only. Maps topic levels to the measurement and tags of `format = "influx"`, such as
    /// `"plant/{line}/{_measurement}"`. Other topics get the measurement `mqtt` and the tag `topic`.
    influx_topic: Option<String> = None, OrKeyword("none", AnyString) => used_by(HTTP);
    /// HTTP sinks only. Maximum number of concurrent requests. Messages on one topic are never sent concurrently.
    /// `"auto"` is 1 with batches, and otherwise 8.
    connections: Option<u8> = None, OrKeyword("auto", Count(1..=64)) => used_by(HTTP);
    /// HTTP sinks only. An API token, as an alternative to `token_file`.
    token: Option<Secret> = None, OrKeyword("none", SecretString(1)) => used_by(HTTP);
    /// HTTP sinks only. File that contains an API token.
    token_file: Option<PathBuf> = None, OrKeyword("none", FilePath) => used_by(HTTP);
    /// HTTP sinks only. The header that carries the token, and optionally a prefix, such as `"X-API-Key"` or
    /// `"Authorization: Splunk"`. `"auto"` is `"Authorization: Token"` for `format = "influx"`, and otherwise
    /// `"Authorization: Bearer"`.
    token_header: Option<String> = None, OrKeyword("auto", AnyString) => used_by(HTTP);
    /// HTTP sinks only. The secret for signing requests, as an alternative to `signing_secret_file`.
    signing_secret: Option<Secret> = None, OrKeyword("none", SecretString(1)) => protects("signatures")
        => used_by(HTTP);
    /// HTTP sinks only. File that contains a Standard Webhooks secret (`whsec_…`) for signing requests. To rotate the
    /// secret, put the old and the new one on separate lines.
    signing_secret_file: Option<PathBuf> = None, OrKeyword("none", FilePath) => protects("signatures") => used_by(HTTP);
    /// HTTP sinks only. Additional request headers.
    headers: Vec<String> = Vec::new(), HttpHeaderList => used_by(HTTP);
    /// Sinks only. Keeps messages queued while the remote rejects all of them. With `false`,
    /// each rejected message becomes a dead letter immediately.
    hold_rejected: bool = true, Flag;
    /// PostgreSQL sinks only. The table for the messages, as `NAME` or `SCHEMA.NAME`. The sink creates it if it is
    /// missing.
    table: Option<String> = None, OrKeyword("none", AnyString) => used_by(POSTGRES);
    /// PostgreSQL sinks only. An SQL statement to execute for each message, as an alternative to `table`. Its
    /// parameters are `$1` (time), `$2` (topic), `$3` (payload) and `$4` (payload as JSON).
    statement: Option<String> = None, OrKeyword("none", AnyString) => used_by(POSTGRES);
    /// Sinks only. An [expression](expressions.md#times) for the time of a reading, such as `"payload.timestamp"`. By
    /// default, it is the arrival time.
    time: Option<String> = None, OrKeyword("none", AnyString);
    /// Sinks only. An [expression](expressions.md#map-messages) whose result is written instead of the message.
    body: Option<String> = None, OrKeyword("none", AnyString);
    /// Sinks only. An [expression](expressions.md#map-messages) for a list, whose items become separate points, rows or
    /// records.
    each: Option<String> = None, OrKeyword("none", AnyString);
    /// HTTP sinks only. An [expression](expressions.md#map-messages) for the measurement of `format = "influx"`.
    measurement: Option<String> = None, OrKeyword("none", AnyString) => used_by(HTTP);
    /// HTTP sinks only. An expression for additional tags of `format = "influx"`, such as `"{'room': payload.room}"`.
    tags: Option<String> = None, OrKeyword("none", AnyString) => used_by(HTTP);
    /// HTTP sinks only. An expression for the fields of `format = "influx"`, such as `"{'watts': payload.power}"`. By
    /// default, the whole payload is stored.
    fields: Option<String> = None, OrKeyword("none", AnyString) => used_by(HTTP);
    /// Kafka sinks only. An [expression](expressions.md) for the record key. `"auto"` is the MQTT topic, and `"none"`
    /// writes no key.
    kafka_key: Option<String> = None, OrKeyword("auto", AnyString) => used_by(KAFKA);
    /// Kafka sinks only. The timestamp of a record. `"message"` is the arrival time or the result of `time`. `"send"`
    /// is the time of the request, so that Kafka's retention does not delete replayed messages at once.
    kafka_timestamp: KafkaTimestamp = KafkaTimestamp::Message, KAFKA_TIMESTAMP_KEYWORDS => used_by(KAFKA);
    /// Kafka sinks only. The SASL mechanism for `username` and the password.
    sasl_mechanism: Option<SaslMechanism> = None, OrKeyword("none", SASL_MECHANISM_KEYWORDS) => used_by(KAFKA);
    /// Kafka sinks only. The compression of record batches.
    compression: Option<Compression> = None, OrKeyword("none", COMPRESSION_KEYWORDS) => used_by(KAFKA);
}

impl Sink {
    /// The maximum number of messages in a batch, with `"auto"` resolved.
    #[must_use]
    pub fn batch_size(&self) -> usize {
        let is_bulk = self.address.kind != SinkKind::Http || self.format == SinkFormat::Influx;
        self.batch_messages.unwrap_or(if is_bulk { BULK_BATCH_MESSAGES } else { 1 }).into()
    }

    /// The number of connections, with `"auto"` resolved.
    #[must_use]
    pub fn connection_count(&self) -> usize {
        let is_parallel = self.address.kind == SinkKind::Http && self.batch_size() == 1;
        self.connections.unwrap_or(if is_parallel { DEFAULT_SINK_CONNECTIONS } else { 1 }).into()
    }

    /// The default settings, for the manual and for comparisons.
    pub(super) fn defaults() -> Self {
        Self::new("http://localhost".parse().expect("the URL is valid"))
    }

    /// Reads the sink settings of the bridge `name`. Returns `None` unless its `address` is a valid sink URL.
    pub(super) fn read(name: &str, reader: &mut Reader) -> Option<Self> {
        let key = format!("bridges.{name}.address");
        let Some(url) = reader.raw_value(&key).and_then(SinkAddress::extract_sink_url) else {
            let found = Self::read_fields(name, reader, Self::defaults()).describe(name);
            if reader.raw_value(&key).is_some_and(|address| Bridge::is_valid_value("address", address)) {
                report_inapplicable_settings(None, found, Self::defaults().describe(name), reader);
            }
            return None;
        };
        let address = url.parse().map_err(|problem| reader.report_error(&key, problem)).ok()?;
        Some(Self::read_fields(name, reader, Self::new(address)))
    }

    /// Checks the settings that depend on each other.
    pub(super) fn check(&self, bridge: &Bridge, reader: &mut Reader) {
        let default = Bridge { name: bridge.name.clone(), ..bridge.preset.settings() };
        let default = Bridge { preset: Bridge::default().preset, ..default };
        report_inapplicable_settings(
            Some(self.address.kind),
            bridge.describe_all_settings(),
            default.describe_all_settings(),
            reader,
        );
        let problems = match self.address.kind {
            SinkKind::Http => self.check_http_settings(bridge),
            SinkKind::Postgres => self.check_postgres_settings(bridge),
            SinkKind::Kafka => self.check_kafka_settings(bridge),
        };
        // VictoriaMetrics reports success for a JSON body at these paths, but discards the data.
        let path = self.address.resource.split('?').next().unwrap_or_default();
        let format = format!("bridges.{}.format", bridge.name);
        if self.address.kind == SinkKind::Http
            && !reader.has_setting(&format)
            && matches!(path.rsplit('/').next(), Some("write" | "write_lp"))
        {
            let problem =
                "missing: the address looks like an InfluxDB endpoint: set \"influx\", or \"json\" if it is not";
            reader.report_error(&format, problem.to_owned());
        }
        for (_, field, problem) in problems.into_iter().filter(|(applies, ..)| *applies) {
            reader.report_error(&format!("bridges.{}.{field}", bridge.name), problem.to_owned());
        }
    }

    /// Runs the checks of an HTTP sink's settings. Returns one entry per check: whether it failed, the setting's name
    /// and the error message.
    fn check_http_settings(&self, bridge: &Bridge) -> Vec<(bool, &'static str, &'static str)> {
        let has_password = bridge.password.is_some() || bridge.password_file.is_some();
        let has_token = self.token.is_some() || self.token_file.is_some();
        let is_influx = self.format == SinkFormat::Influx;
        let is_coarse = |(name, value)| name == "precision" && !matches!(value, "n" | "ns" | "nanosecond" | "auto");
        let token_header = self.token_header.as_deref().map(|text| text.split_once(':').unwrap_or((text, "")));
        let token_is_authorization = token_header.is_none_or(|(name, _)| name.eq_ignore_ascii_case("authorization"));
        let is_authorization = |line: &String| line.to_ascii_lowercase().starts_with("authorization:");
        vec![
            (has_password && bridge.username.is_none(), "username", "a password requires a user name: set one"),
            (
                bridge.username.as_ref().is_some_and(|name| name.contains(':')),
                "username",
                "HTTP basic authentication does not allow a colon in the user name",
            ),
            (
                bridge.username.is_some() && self.token_file.is_some() && token_is_authorization,
                "token_file",
                "expected either username or token_file, not both",
            ),
            (
                bridge.username.is_some() && self.token.is_some() && token_is_authorization,
                "token",
                "expected either username or token, not both",
            ),
            (
                self.token.is_some() && self.token_file.is_some(),
                "token",
                "expected either token or token_file, not both: set one to \"none\"",
            ),
            (
                self.signing_secret.is_some() && self.signing_secret_file.is_some(),
                "signing_secret",
                "expected either signing_secret or signing_secret_file, not both: set one to \"none\"",
            ),
            (token_header.is_some() && !has_token, "token_header", "requires token_file or token"),
            (
                token_header.is_some_and(|(name, prefix)| !is_valid_custom_header(name, prefix)),
                "token_header",
                "expected a header name and optionally a prefix, such as \"X-API-Key\" or \"Authorization: Bearer\"",
            ),
            (
                self.headers.iter().any(is_authorization),
                "headers",
                "must not contain Authorization: set token_file, or username and password_file",
            ),
            (self.measurement.is_some() && !is_influx, "measurement", "requires format = \"influx\""),
            (self.tags.is_some() && !is_influx, "tags", "requires format = \"influx\""),
            (self.fields.is_some() && !is_influx, "fields", "requires format = \"influx\": use body instead"),
            (self.body.is_some() && is_influx, "body", "does not apply to format = \"influx\": use fields instead"),
            (self.each.is_some() && !is_influx, "each", "requires format = \"influx\": use body to send a list"),
            (
                self.each.is_some() && is_influx && [&self.time, &self.tags, &self.measurement] == [&None; 3],
                "each",
                "the points of a message would overwrite each other: set time, tags or measurement from item",
            ),
            (self.influx_topic.is_some() && !is_influx, "influx_topic", "requires format = \"influx\""),
            (
                is_influx && self.address.query().any(is_coarse),
                "address",
                "the sink writes timestamps in nanoseconds: remove the parameter precision",
            ),
            (
                self.format == SinkFormat::Raw && self.batch_size() > 1,
                "batch_messages",
                "format = \"raw\" sends one message per request: remove this setting, or use format = \"json\"",
            ),
        ]
    }

    fn check_kafka_settings(&self, bridge: &Bridge) -> Vec<(bool, &'static str, &'static str)> {
        let has_password = bridge.password.is_some() || bridge.password_file.is_some();
        let uses_sasl = has_password || bridge.username.is_some() || self.sasl_mechanism.is_some();
        vec![
            (uses_sasl && bridge.username.is_none(), "username", "missing: SASL requires a user name"),
            (uses_sasl && !has_password, "password_file", "missing: SASL requires password_file or password"),
            (
                uses_sasl && self.sasl_mechanism.is_none(),
                "sasl_mechanism",
                "missing: expected \"PLAIN\", \"SCRAM-SHA-256\" or \"SCRAM-SHA-512\"",
            ),
            (
                !self.address.tls
                    && (bridge.ca.is_some() || bridge.certificate.is_some() || bridge.fingerprint.is_some()),
                "address",
                "kafka:// does not use TLS: change it to kafkas://, or remove the TLS settings",
            ),
        ]
    }

    fn check_postgres_settings(&self, bridge: &Bridge) -> Vec<(bool, &'static str, &'static str)> {
        let is_identifier = |part: &str| (1..=MAX_IDENTIFIER_BYTES).contains(&part.len()) && !part.contains('\0');
        let is_table = |table: &String| table.split('.').count() <= 2 && table.split('.').all(is_identifier);
        let users = (&self.address.user, &bridge.username);
        vec![
            (
                matches!(users, (None, None)),
                "username",
                "missing: set it, or put the user into the address, as in \"postgres://USER@HOST/DATABASE\"",
            ),
            (matches!(users, (Some(_), Some(_))), "username", "the address already names a user: remove one of them"),
            (
                self.table.is_none() && self.statement.is_none(),
                "table",
                "missing: a PostgreSQL sink requires table or statement, such as table = \"mqtt\"",
            ),
            (
                self.table.is_some() && self.statement.is_some(),
                "statement",
                "expected either table or statement, not both",
            ),
            (
                !self.table.iter().all(is_table),
                "table",
                "expected NAME or SCHEMA.NAME, each part with at most 63 bytes",
            ),
        ]
    }
}

/// Reports the settings that this kind of bridge or sink would ignore. Default values are accepted, so that a run-time
/// change can reset a setting that the config file sets.
fn report_inapplicable_settings(
    kind: Option<SinkKind>,
    found: Vec<SettingInfo>,
    defaults: Vec<SettingInfo>,
    reader: &mut Reader,
) {
    let remote = match kind {
        None => "an MQTT bridge",
        Some(SinkKind::Http) => "an HTTP sink",
        Some(SinkKind::Postgres) => "a PostgreSQL sink",
        Some(SinkKind::Kafka) => "a Kafka sink",
    };
    for (setting, SettingInfo { value: default, .. }) in found.into_iter().zip(defaults) {
        if setting.value != default && !setting.role.applies_to(kind) {
            reader.report_error(&setting.key, format!("does not apply to {remote}: remove it, or set it to {default}"));
        }
    }
}

fn is_valid_custom_header(name: &str, value: &str) -> bool {
    let is_token = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    !name.is_empty()
        && name.bytes().all(is_token)
        && !RESERVED_HEADERS.contains(&name.to_ascii_lowercase().as_str())
        && !value.contains(char::is_control)
}

/// The value type of a list of HTTP header lines. Header values are masked for display, because they may contain
/// tokens.
struct HttpHeaderList;

impl ValueType<Vec<String>> for HttpHeaderList {
    const IS_SECRET: bool = true;

    fn read(&self, found: &RawValue) -> Option<Vec<String>> {
        let is_valid =
            |line: &String| line.split_once(':').is_some_and(|(name, value)| is_valid_custom_header(name, value));
        StringList::split(found).filter(|lines| lines.iter().all(is_valid))
    }

    fn show(&self, value: &Vec<String>) -> String {
        let masked = |line: &String| quote(&format!("{}: ***", line.split(':').next().unwrap_or_default()));
        format!("[{}]", value.iter().map(masked).collect::<Vec<_>>().join(", "))
    }

    fn expected(&self) -> String {
        "a list of headers that the sink does not set itself, such as [\"X-Site: plant7\"]".to_owned()
    }

    fn masked_text(&self, value: &Vec<String>) -> Option<String> {
        Some(value.join("\n"))
    }
}

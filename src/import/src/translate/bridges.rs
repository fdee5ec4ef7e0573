//! Translates mosquitto's bridges to other brokers.

use super::{Translator, unique_table_name};
use crate::conf::{OptionGroup, parse_number};
use crate::export::BridgeClientId;
use crate::report::OptionOutcome;
use crate::toml::{Toml, quote};
use nightjar_policy::{Direction, TopicRule, TopicRules, bridge_state_topic, common_topic};
use nightjar_telemetry::escape;

const PSK_UNSUPPORTED_REASON: &str = "TLS with pre-shared keys is not supported";

/// A mosquitto bridge that is imported into Nightjar's configuration.
#[derive(Clone, Debug)]
pub(crate) struct ImportedBridge {
    /// The bridge's name in Nightjar.
    pub(crate) name: String,
    /// The bridge's name in mosquitto's configuration.
    mosquitto_name: String,
    client_id: ClientId,
    /// Whether the configuration sets `notification_topic`.
    has_notification_topic: bool,
}

/// The client identifier of a bridge within mosquitto.
#[derive(Clone, Debug)]
enum ClientId {
    /// An identifier that the configuration sets, directly or through `remote_clientid`.
    Configured(String),
    /// mosquitto's default: `local.`, the host name, a dot, and the bridge's name.
    HostDefault,
}

impl ImportedBridge {
    /// The client ID under which mosquitto on this host stores the bridge's queue.
    pub(crate) fn local_client_id(&self) -> BridgeClientId {
        match &self.client_id {
            ClientId::Configured(id) => BridgeClientId { id: id.clone(), depends_on_host_name: false },
            ClientId::HostDefault => BridgeClientId {
                id: format!("local.{}.{}", hostname(), self.mosquitto_name),
                depends_on_host_name: true,
            },
        }
    }

    /// Whether `client` is the client ID of this bridge's session in mosquitto's database.
    pub(crate) fn owns_session(&self, client: &str) -> bool {
        match &self.client_id {
            ClientId::Configured(id) => id == client,
            ClientId::HostDefault => self.default_remote_client_id(client).is_some(),
        }
    }

    /// If the bridge uses mosquitto's default client IDs and `client` is its local one, returns its client ID at the
    /// remote broker.
    pub(crate) fn default_remote_client_id<'c>(&self, client: &'c str) -> Option<&'c str> {
        let id = client.strip_prefix("local.")?;
        let machine = id.strip_suffix(self.mosquitto_name.as_str())?.strip_suffix('.')?;
        (matches!(self.client_id, ClientId::HostDefault) && !machine.is_empty()).then_some(id)
    }

    /// Writes the bridge's client ID at the remote broker. Also sets the notification topic to mosquitto's default,
    /// which contains that ID, whereas Nightjar's local default contains the bridge's name.
    pub(crate) fn write_client_id(&self, toml: &mut Toml, id: &str) {
        let table = format!("bridges.{}", self.name);
        toml.set_string(&table, "client_id", id);
        if !self.has_notification_topic {
            toml.set_string(&table, "notification_topic", &bridge_state_topic(id));
        }
    }
}

impl Translator<'_> {
    /// Translates all of mosquitto's bridges to settings. Returns the bridges that were imported.
    pub(super) fn translate_bridges(&mut self) -> Vec<ImportedBridge> {
        let mut found: Vec<ImportedBridge> = Vec::new();
        for group in &self.conf.bridges {
            let conf = self.conf;
            let Some(at) = conf.last_index_of(group, "connection") else { continue };
            let mosquitto_name = self.option(at).text().split(' ').next().unwrap_or_default();
            let used_names: Vec<String> = found.iter().map(|bridge| bridge.name.clone()).collect();
            let name = unique_table_name(mosquitto_name, &used_names);
            let table = format!("bridges.{name}");
            let Some(rules) = self.parse_topic_rules(group, at) else { continue };
            if let Some(why) = self.bridge_omission_reason(group, &rules) {
                self.report_group_omitted(group, &format!("the bridge is omitted: {why}"));
                continue;
            }
            if name == mosquitto_name {
                self.report_honoured(at, table.clone());
            } else {
                self.report_changed(
                    at,
                    format!("{table}: bridge names may contain only lower-case letters, digits, - and _"),
                );
            }
            self.translate_bridge_address(group, &table, at);
            self.write_topic_rules(&table, &rules);
            let (client_id, remote_id) = self.translate_client_ids(group, &table, mosquitto_name);
            let has_notification_topic = conf.last_index_of(group, "notification_topic").is_some();
            let bridge =
                ImportedBridge { name, mosquitto_name: mosquitto_name.to_owned(), client_id, has_notification_topic };
            bridge.write_client_id(&mut self.toml, &remote_id);
            self.translate_client_options(group, &table);
            self.translate_bridge_tls(group, &table);
            self.translate_retry_and_limits(group, &table);
            found.push(bridge);
        }
        found
    }

    /// Copies the bridge's text option `name`, if present, to the setting `key` in `table`.
    fn copy_text_option(&mut self, group: &OptionGroup, table: &str, name: &str, key: &str) {
        let Some(at) = self.conf.last_index_of(group, name) else { return };
        let value = quote(self.option(at).text());
        self.set_and_report(at, table, key, value);
    }

    fn copy_path_option(&mut self, group: &OptionGroup, table: &str, name: &str, key: &str) {
        let Some(at) = self.conf.last_index_of(group, name) else { return };
        let value = quote(&self.absolute_path(self.option(at).text()).to_string_lossy());
        self.set_and_report(at, table, key, value);
    }

    fn copy_flag_option(&mut self, group: &OptionGroup, table: &str, name: &str, key: &str) {
        if let (Some(at), Some(flag)) = (self.conf.last_index_of(group, name), self.conf.flag_value(group, name)) {
            self.set_and_report(at, table, key, flag.to_string());
        }
    }

    fn bridge_uses_tls(&self, group: &OptionGroup) -> bool {
        let named = ["bridge_cafile", "bridge_capath", "bridge_certfile"]
            .iter()
            .any(|name| self.conf.last_index_of(group, name).is_some());
        named || self.conf.flag_value(group, "bridge_tls_use_os_certs") == Some(true)
    }

    fn translate_bridge_address(&mut self, group: &OptionGroup, table: &str, connection: usize) {
        let Some(at) = self.conf.last_index_of(group, "address") else {
            return self.report_error(connection, "expected an `address` line below it");
        };
        let scheme = if self.bridge_uses_tls(group) { "mqtts" } else { "mqtt" };
        let mut urls = Vec::new();
        for word in
            self.option(at).text().split(' ').filter(|word| !word.is_empty()).take_while(|word| !word.starts_with('#'))
        {
            if word.contains(['@', '?']) {
                let expected = "expected HOST or HOST:PORT: put credentials in remote_username and remote_password";
                return self.report_error(at, expected);
            }
            let (host, port) = word.rsplit_once(':').unwrap_or((word, "1883"));
            let host = host.trim_matches(['[', ']']);
            let Some(port) = parse_number(port).filter(|port| (1..=65_535).contains(port)).filter(|_| !host.is_empty())
            else {
                return self.report_error(at, format!("expected HOST or HOST:PORT, found {}", escape(word)));
            };
            urls.push(if host.contains(':') {
                format!("{scheme}://[{host}]:{port}")
            } else {
                format!("{scheme}://{host}:{port}")
            });
        }
        if urls.is_empty() {
            return self.report_error(at, "expected an address");
        }
        self.report_honoured(at, format!("{table}.address = {}", urls.join(", ")));
        self.toml.set_string_list(table, "address", &urls);
        self.copy_flag_option(group, table, "round_robin", "round_robin");
    }

    /// Parses the `topic` lines; `None` if one is invalid.
    fn parse_topic_rules(&mut self, group: &OptionGroup, connection: usize) -> Option<Vec<(usize, TopicRule)>> {
        let (mut rules, mut has_error) = (Vec::new(), false);
        for at in self.conf.option_indices_named(group, "topic").collect::<Vec<_>>() {
            match parse_topic_line(self.option(at).text()) {
                Ok(rule) => rules.push((at, rule)),
                Err(what) => {
                    self.report_error(at, what);
                    has_error = true;
                }
            }
        }
        if rules.is_empty() && !has_error {
            self.report_error(connection, "expected a `topic` line below it");
        }
        Some(rules).filter(|rules| !has_error && !rules.is_empty())
    }

    /// The reason to leave the bridge out, if there is one.
    fn bridge_omission_reason(&self, group: &OptionGroup, rules: &[(usize, TopicRule)]) -> Option<String> {
        if self.conf.last_index_of(group, "bridge_psk").or(self.conf.last_index_of(group, "bridge_identity")).is_some()
        {
            return Some(format!("{PSK_UNSUPPORTED_REASON}: use bridge_cafile and, if required, a client certificate"));
        }
        TopicRules::new(rules.iter().map(|(_, rule)| rule.clone()).collect()).err()
    }

    fn write_topic_rules(&mut self, table: &str, rules: &[(usize, TopicRule)]) {
        let mut lines = Vec::new();
        for (index, (at, rule)) in rules.iter().enumerate() {
            self.report_honoured(*at, format!("{table}.topics: {rule}"));
            if let Some((_, first)) = rules[..index].iter().find(|(_, first)| map_same_topic_differently(first, rule)) {
                let text = format!(
                    "{table}.topics: {rule}: messages that also match {first} are forwarded once, with the topic \
                         mapping of that earlier rule"
                );
                self.draft.set_outcome_as_loss(*at, OptionOutcome::Changed, text);
            }
            let line = rule.to_string();
            if !lines.contains(&line) {
                lines.push(line);
            }
        }
        self.toml.set_string_list(table, "topics", &lines);
    }

    /// Determines the bridge's local client ID in mosquitto, and its client ID at the remote broker.
    fn translate_client_ids(&mut self, group: &OptionGroup, table: &str, name: &str) -> (ClientId, String) {
        let local = self.conf.text(group, "local_clientid").map(str::to_owned);
        if let Some(id) = self.conf.text(group, "remote_clientid") {
            self.copy_text_option(group, table, "remote_clientid", "client_id");
            return (ClientId::Configured(local.unwrap_or_else(|| format!("local.{id}"))), id.to_owned());
        }
        // Use mosquitto's default client ID, since the bridge's session at the remote broker has that ID.
        let id = format!("{}.{name}", hostname());
        self.draft.add_note(format!(
            "{table}.client_id is mosquitto's default, HOST.BRIDGE_NAME; HOST is this host's name or the host name \
             found in the database"
        ));
        (local.map_or(ClientId::HostDefault, ClientId::Configured), id)
    }

    fn translate_client_options(&mut self, group: &OptionGroup, table: &str) {
        if let Some(at) = self.conf.last_index_of(group, "remote_username") {
            // Keep the value out of the report, because it may be a token.
            self.toml.set_string(table, "username", self.conf.options[at].text());
            self.report_honoured(at, format!("{table}.username"));
        }
        if let Some(at) = self.conf.last_index_of(group, "remote_password") {
            if self.conf.last_index_of(group, "remote_username").is_some() {
                self.toml.set_string(table, "password", self.conf.options[at].text());
                self.report_honoured(at, format!("{table}.password"));
            } else {
                self.report_unsupported(at, "a password needs a user name (remote_username)");
            }
        }
        let version = match self.conf.text(group, "bridge_protocol_version") {
            Some("mqttv31") => Some("3.1"),
            Some("mqttv311") => Some("3.1.1"),
            Some(_) => Some("5"),
            None => None,
        };
        if let (Some(at), Some(version)) = (self.conf.last_index_of(group, "bridge_protocol_version"), version) {
            self.set_and_report(at, table, "version", quote(version));
        }
        self.copy_flag_option(group, table, "cleansession", "clean_start");
        self.copy_flag_option(group, table, "local_cleansession", "clean_local");
        if self.conf.flag_value(group, "cleansession") == Some(true)
            && self.conf.last_index_of(group, "local_cleansession").is_none()
        {
            self.toml.set(table, "clean_local", "true");
        }
        self.copy_number_option(group, table, "bridge_session_expiry_interval", "session_expiry", |span| match span {
            4_294_967_295.. => "\"unlimited\"".to_owned(),
            span => format!("\"{span}s\""),
        });
        self.copy_number_option(group, table, "keepalive_interval", "keep_alive", |span| {
            format!("\"{}s\"", span.max(5))
        });
        for (name, key) in [
            ("try_private", "bridge_flag"),
            ("notifications", "notifications"),
            ("notifications_local_only", "notifications_local_only"),
            ("bridge_outgoing_retain", "outgoing_retain"),
        ] {
            self.copy_flag_option(group, table, name, key);
        }
        self.copy_text_option(group, table, "notification_topic", "notification_topic");
    }

    fn copy_number_option(
        &mut self,
        group: &OptionGroup,
        table: &str,
        name: &str,
        key: &str,
        show: impl Fn(i64) -> String,
    ) {
        if let (Some(at), Some(number)) = (self.conf.last_index_of(group, name), self.conf.number_value(group, name)) {
            self.set_and_report(at, table, key, show(number));
        }
    }

    fn translate_bridge_tls(&mut self, group: &OptionGroup, table: &str) {
        for (name, key) in [("bridge_cafile", "ca"), ("bridge_certfile", "certificate"), ("bridge_keyfile", "key")] {
            self.copy_path_option(group, table, name, key);
        }
        let certificate =
            (self.conf.last_index_of(group, "bridge_certfile"), self.conf.last_index_of(group, "bridge_keyfile"));
        if let (Some(at), None) | (None, Some(at)) = certificate {
            self.report_error(at, "expected bridge_certfile and bridge_keyfile, both or neither");
        }
        if let Some(at) = self.conf.last_index_of(group, "bridge_capath") {
            if self.conf.last_index_of(group, "bridge_cafile").is_some() {
                self.report_changed(at, format!("only {table}.ca is used: it accepts one file or one directory"));
            } else {
                self.copy_path_option(group, table, "bridge_capath", "ca");
            }
        }
        if self.bridge_uses_tls(group) && self.conf.flag_value(group, "bridge_insecure") != Some(true) {
            // OpenSSL also accepts the common name as the host name, and certificates created by mosquitto's manual
            // rely on that.
            self.toml.set(table, "common_name", "true");
        }
        if let Some(at) = self.conf.last_index_of(group, "bridge_alpn") {
            let list = format!("[{}]", quote(self.conf.options[at].text()));
            self.set_and_report(at, table, "alpn", list);
        }
        self.copy_flag_option(group, table, "bridge_insecure", "insecure");
        if let Some(at) = self.conf.last_index_of(group, "bridge_tls_use_os_certs") {
            let file = self.conf.last_index_of(group, "bridge_cafile").is_some();
            match self.conf.flag_value(group, "bridge_tls_use_os_certs") {
                Some(true) if file => self.report_changed(
                    at,
                    format!("only {table}.ca is used: a CA file cannot be combined with the system trust store"),
                ),
                Some(true) => self.set_and_report(at, table, "ca", "\"system\""),
                _ => self.report_honoured(at, "Nightjar behaves the same way"),
            }
        }
        if let Some(at) = self.conf.last_index_of(group, "bridge_tls_version") {
            match self.option(at).text() {
                "tlsv1.2" => self.report_honoured(at, "TLS 1.2 and 1.3 are enabled"),
                _ => self.report_changed(at, "the bridge negotiates TLS 1.2 or 1.3 with the remote broker"),
            }
        }
    }

    fn translate_retry_and_limits(&mut self, group: &OptionGroup, table: &str) {
        self.copy_text_option(group, table, "start_type", "start");
        self.copy_number_option(group, table, "threshold", "lazy_threshold", |count| {
            count.clamp(1, 1_000_000_000).to_string()
        });
        self.copy_number_option(group, table, "idle_timeout", "idle_timeout", |span| {
            format!("\"{}s\"", span.clamp(1, 86_400))
        });
        self.copy_number_option(group, table, "bridge_receive_maximum", "receive_maximum", |count| count.to_string());
        self.copy_number_option(group, table, "bridge_max_packet_size", "max_packet_size", |size| match size {
            ..=0 | 268_435_455.. => "\"unlimited\"".to_owned(),
            size => size.max(128).to_string(),
        });
        let Some(at) = self.conf.last_index_of(group, "restart_timeout") else { return };
        let mut words = self
            .option(at)
            .text()
            .split(' ')
            .filter(|word| !word.is_empty())
            .map(|word| parse_number(word).filter(|&span| span >= 0));
        let (base, cap, stable) = (words.next().flatten(), words.next(), words.next());
        let (Some(base), false) = (base, cap == Some(None) || stable == Some(None)) else {
            return self.report_error(at, "expected one to three numbers, in seconds");
        };
        let base = base.clamp(1, 3_600);
        let cap = cap.flatten().unwrap_or(base).clamp(base, 7_200);
        self.toml.set(table, "retry_base", format!("\"{base}s\""));
        self.toml.set(table, "retry_cap", format!("\"{cap}s\""));
        self.report_changed(
            at,
            format!(
                "{table}.retry_base = \"{base}s\", retry_cap = \"{cap}s\": the reconnect delay doubles after each \
             failure, with jitter"
            ),
        );
    }
}

/// Whether some topic matches both rules in the same direction, and they map it to different names.
fn map_same_topic_differently(one: &TopicRule, other: &TopicRule) -> bool {
    let filter = |rule: &TopicRule, direction| match direction {
        Direction::Out => rule.local_filter().to_owned(),
        Direction::In => rule.remote_filter().to_owned(),
    };
    [Direction::Out, Direction::In].into_iter().any(|direction| {
        let topic = common_topic(&filter(one, direction), &filter(other, direction));
        let names = topic.and_then(|topic| one.map(direction, &topic).zip(other.map(direction, &topic)));
        names.is_some_and(|(one, other)| one != other)
    })
}

/// Parses a `topic` line. A `#` at the position of the QoS or later starts a comment.
fn parse_topic_line(line: &str) -> Result<TopicRule, String> {
    let (pattern, rest) = match line.strip_prefix('"').filter(|rest| !rest.starts_with('"')) {
        Some(quoted) => quoted.split_once('"').ok_or("expected a closing quote")?,
        None => line.split_once(' ').unwrap_or((line, "")),
    };
    let pattern = if pattern == "\"\"" { "" } else { pattern };
    let mut words: Vec<&str> = rest.split(' ').filter(|word| !word.is_empty()).collect();
    if let Some(comment) = words.iter().skip(1).position(|word| word.starts_with('#')) {
        words.truncate(comment + 1);
    }
    // mosquitto ignores any words after the direction, the QoS and the two prefixes.
    words.truncate(4);
    let quoted = |text: &str| match text {
        "\"\"" => "\"\"".to_owned(),
        text => format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"")),
    };
    let word = |at: usize, default: &'static str| words.get(at).copied().unwrap_or(default);
    let (local, remote) = (quoted(word(2, "\"\"")), quoted(word(3, "\"\"")));
    format!("{} {} {} {local} {remote}", quoted(pattern), word(0, "out"), word(1, "0")).parse()
}

/// The host name, which mosquitto uses in default identifiers.
fn hostname() -> String {
    let name = nightjar_platform::net::hostname();
    let name = name.trim();
    if name.is_empty() { "localhost".to_owned() } else { name.to_owned() }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn topic_lines_are_read_as_mosquitto_reads_them() {
        for (line, expected) in [
            ("# both 1", r##""#" both 1 "" """##),
            ("sensors/# out", r##""sensors/#" out 0 "" """##),
            ("a/b", r#""a/b" out 0 "" """#),
            ("\"\" both 0 here/it there/it", r#""" both 0 "here/it" "there/it""#),
            ("s/# IN 2 \"\" site/", r##""s/#" in 2 "" "site/""##),
            ("\"a b/#\" in 1 x/", r##""a b/#" in 1 "x/" """##),
            ("a out # why", r#""a" out 0 "" """#),
            ("a out 1 # why not", r#""a" out 1 "" """#),
            ("a in 1 # # in", r#""a" in 1 "" """#),
            ("a out 1 b/ # why not", r#""a" out 1 "b/" """#),
            ("a out 1 b c too much", r#""a" out 1 "b" "c""#),
            ("a\\b out 0 \"", r#""a\\b" out 0 "\"" """#),
        ] {
            assert_eq!(parse_topic_line(line).unwrap().to_string(), expected, "{line}");
        }
        for line in ["a sideways", "a out 3", "\"a b", "+/a# in", "\"\" out 1 a"] {
            assert!(parse_topic_line(line).is_err(), "{line}");
        }
    }
}

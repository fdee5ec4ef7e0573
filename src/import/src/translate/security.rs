//! Translates authentication and authorization, and the per-listener options that are global in Nightjar.

use super::Translator;
use super::files::AccessFiles;
use crate::conf::OptionGroup;
use std::path::Path;

/// The results of translating the security options.
pub(super) struct SecurityOutcome {
    /// Whether to create an empty password file.
    pub(super) needs_empty_password_file: bool,
    /// Whether to create access rules that deny everything.
    pub(super) needs_deny_all_rules: bool,
    /// Whether user names are authenticated.
    pub(super) authenticates_users: bool,
}

impl Translator<'_> {
    /// Whether a listener accepts clients without credentials.
    pub(super) fn allows_anonymous(&mut self, group: &OptionGroup) -> bool {
        let own = self
            .conf
            .flag_value(group, "listener_allow_anonymous")
            .or_else(|| self.conf.flag_value(group, "allow_anonymous"));
        // With `per_listener_settings`, mosquitto ignores the global `allow_anonymous`.
        let everywhere = || {
            self.conf.flag_value(&self.conf.global, "allow_anonymous").filter(|_| !self.conf.has_per_listener_settings)
        };
        // With `use_username_as_clientid`, every client needs a user name, and so a password.
        let needs_name =
            self.conf.flag_value(group, "use_username_as_clientid") == Some(true) && self.has_password_file(group);
        own.or_else(everywhere).unwrap_or(false) && !needs_name
    }

    pub(super) fn translate_security(&mut self, out: &Path) -> SecurityOutcome {
        let AccessFiles { has_password_file: passwords, denies_all: needs_deny_all_rules } =
            self.translate_access_files(out);
        self.note_implied_listener();
        let none_kept = self.imported_listeners.is_empty();
        if none_kept {
            self.add_closed_loopback_listener();
        }
        for at in 0..self.imported_listeners.len() {
            let (tables, anonymous) =
                (self.imported_listeners[at].table_names.clone(), self.imported_listeners[at].allows_anonymous);
            tables
                .iter()
                .for_each(|table| self.toml.set(&format!("listeners.{table}"), "anonymous", anonymous.to_string()));
        }
        for at in self.applicable_options_named(&["allow_anonymous", "listener_allow_anonymous"]) {
            match none_kept && self.conf.options[at].value != crate::conf::OptionValue::Flag(false) {
                true => self.report_changed(
                    at,
                    "listeners.*.anonymous = false: the listeners that used this option are omitted",
                ),
                false => self.report_honoured(at, "listeners.*.anonymous"),
            }
        }
        for at in self.applicable_options_named(&["psk_file"]) {
            self.report_unsupported(at, "TLS with pre-shared keys is not supported: use certificates");
        }
        let identity = self.imported_listeners.iter().any(|kept| kept.uses_certificate_names);
        let closed = self.imported_listeners.iter().any(|kept| !kept.allows_anonymous);
        let users = self.dynamic_security.is_some();
        if users {
            // List `dynsec` in `auth.chain`, so that the broker requires authentication even before it has loaded the
            // users from the store.
            self.toml.set("auth", "chain", "[\"certificate\", \"dynsec\", \"password\"]");
        }
        let needs_empty_password_file = closed && !passwords && !identity && !users;
        if needs_empty_password_file {
            self.set_path("auth", "password_file", &out.join("passwords"));
            self.draft.add_note(format!(
                "authentication is required, but no users could be imported. Clients cannot log in until you add \
                 users with `nightjar passwd add {} NAME`",
                out.join("passwords").display()
            ));
        }
        SecurityOutcome {
            needs_empty_password_file,
            needs_deny_all_rules,
            authenticates_users: passwords || identity || users || needs_empty_password_file,
        }
    }

    /// The indices of all options with one of these names, whether they are global or belong to an imported listener.
    pub(super) fn applicable_options_named(&self, names: &[&str]) -> Vec<usize> {
        let conf = self.conf;
        let groups = self
            .imported_listeners
            .iter()
            .filter_map(|kept| Some(&conf.listeners[kept.conf_index?]))
            .chain([&conf.global]);
        let named = |at: usize| names.contains(&conf.options[at].name.as_str());
        // An option that a later line replaces does not count.
        let counts = |group, at: usize| {
            let known = conf.options[at].definition;
            known.fixed_outcome.is_some() || conf.last_index_of(group, known.canonical_name) == Some(at)
        };
        let matching_options = |group| conf.option_indices(group).filter(move |&at| named(at) && counts(group, at));
        let mut all: Vec<usize> = groups.flat_map(matching_options).collect();
        all.sort_unstable();
        all
    }

    /// Translates the options that are per listener in mosquitto but global in Nightjar.
    pub(super) fn translate_global_listener_options(&mut self) {
        self.set_to_largest_listener_value("max_topic_alias", "topic_alias_maximum");
        self.set_to_largest_listener_value("max_topic_alias_broker", "topic_alias_maximum_out");
        self.translate_max_qos();
        self.translate_protocol_versions();
        let empty = self.applicable_options_named(&["allow_zero_length_clientid"]);
        let refused = |at: &usize| self.conf.options[*at].value == crate::conf::OptionValue::Flag(false);
        let everywhere = empty.iter().all(refused)
            && (!self.conf.has_per_listener_settings || empty.len() == self.imported_listeners.len());
        for at in empty {
            if everywhere {
                self.set_and_report(at, "mqtt", "allow_empty_client_id", "false");
            } else if refused(&at) {
                self.report_unsupported(
                    at,
                    "mqtt.allow_empty_client_id applies to all listeners: set it to false to reject empty client IDs \
                     everywhere",
                );
            } else {
                self.report_honoured(at, "mqtt.allow_empty_client_id is true");
            }
        }
        for at in self.applicable_options_named(&["auto_id_prefix", "listener_auto_id_prefix"]) {
            if self.option(at).text() == "auto-" {
                self.report_honoured(at, "Nightjar behaves the same way");
            } else {
                self.report_unsupported(at, "client IDs assigned by the broker always begin with auto-");
            }
        }
    }

    /// The value of a number option at each imported listener.
    fn number_at_each_listener(&self, name: &str, default: i64) -> Vec<i64> {
        let groups = self.imported_listeners.iter().filter_map(|kept| Some(&self.conf.listeners[kept.conf_index?]));
        groups.map(|group| self.conf.number_value(group, name).unwrap_or(default)).collect()
    }

    fn set_to_largest_listener_value(&mut self, name: &str, key: &str) {
        let options = self.applicable_options_named(&[name]);
        let values = self.number_at_each_listener(name, 10);
        let Some(&largest) = values.iter().max().filter(|_| !options.is_empty()) else { return };
        self.toml.set("mqtt", key, largest.to_string());
        for at in options {
            if values.iter().all(|&value| value == largest) {
                self.report_honoured(at, format!("mqtt.{key} = {largest}"));
            } else {
                self.report_changed(
                    at,
                    format!(
                        "mqtt.{key} = {largest}: this setting applies to all listeners, so the largest value is used"
                    ),
                );
            }
        }
    }

    fn translate_max_qos(&mut self) {
        let values = self.number_at_each_listener("max_qos", 2);
        for at in self.applicable_options_named(&["max_qos", "maximum_qos"]) {
            if values.windows(2).all(|pair| pair[0] == pair[1]) {
                self.set_and_report(at, "mqtt", "max_qos", values[0].to_string());
            } else {
                self.report_unsupported(
                    at,
                    "the listeners have different values, but mqtt.max_qos is global; use access rules (`at qos 0`) \
                     to limit the QoS of specific clients",
                );
            }
        }
    }

    fn translate_protocol_versions(&mut self) {
        let options = self.applicable_options_named(&["accept_protocol_versions"]);
        let versions = |at: usize| -> Vec<&str> { self.conf.options[at].text().split([',', ' ', '\t']).collect() };
        let everywhere = options.len() == self.imported_listeners.len();
        let none_speaks_3 = everywhere && !options.is_empty() && options.iter().all(|&at| !versions(at).contains(&"3"));
        if none_speaks_3 {
            self.toml.set("mqtt", "allow_v31", "false");
        }
        for at in options {
            let versions = versions(at);
            let newer = ["4", "5"].iter().all(|version| versions.contains(version));
            if newer && (versions.contains(&"3") || none_speaks_3) {
                self.report_honoured(at, format!("mqtt.allow_v31 = {}", !none_speaks_3));
            } else {
                self.report_unsupported(
                    at,
                    "every listener accepts MQTT 3.1.1 and 5; mqtt.allow_v31 applies to all listeners",
                );
            }
        }
    }
}

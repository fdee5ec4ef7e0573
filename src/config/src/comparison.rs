//! Compares configurations: those of two nodes, and the versions before and after a reload.

use crate::effective::all_settings;
use crate::setting::SettingInfo;
use crate::{Bridge, Config, Listener, Loaded, Stream};
use std::collections::BTreeMap;
use zeroize::Zeroizing;

/// The non-default value of a setting, in the form that cluster nodes compare with each other.
pub struct SharedValue {
    /// The value with its secrets masked.
    pub shown: String,
    /// The value including its secrets, for detecting differences. `None` if nodes compare only whether the setting is
    /// set.
    pub exact: Option<Zeroizing<String>>,
}

fn table_name_of_key(key: &str) -> &str {
    key.rsplit_once('.').map_or(key, |(table, _)| table)
}

impl Config {
    /// The settings that differ from their defaults.
    fn non_default_settings(&self) -> Vec<SettingInfo> {
        let listeners =
            self.listeners.iter().map(|listener| Listener { name: listener.name.clone(), ..Listener::default() });
        let mut defaults = all_settings(&Self { listeners: listeners.collect(), ..Self::default() });
        for bridge in &self.bridges {
            defaults.extend(
                Bridge {
                    name: bridge.name.clone(),
                    // Release 0.3.0 has the preset, but does not know this value of it.
                    catch_up_rate: bridge.preset.settings().catch_up_rate,
                    ..Bridge::defaults(Bridge::default().preset, bridge.sink.is_some())
                }
                .describe_all_settings(),
            );
        }
        defaults.extend(self.streams.iter().flat_map(|stream| Stream::defaults(&stream.name).describe()));
        let defaults: BTreeMap<_, _> = defaults.into_iter().map(|setting| (setting.key, setting.value)).collect();
        all_settings(self).into_iter().filter(|setting| defaults.get(&setting.key) != Some(&setting.value)).collect()
    }

    /// The values that should be equal on all nodes, plus one entry for each listener, bridge and stream. Defaults are
    /// omitted, so that releases with different sets of settings still agree. Settings that need a restart have their
    /// values from `started`, the configuration at startup.
    #[must_use]
    pub fn shared_values(&self, started: &Self) -> BTreeMap<String, SharedValue> {
        let shared_by = |config: &Self, needs_restart: bool| {
            let mut settings = config.non_default_settings();
            settings.retain(|SettingInfo { role, .. }| {
                role.needs_restart() == needs_restart && (!role.is_per_node || role.protects.is_some())
            });
            let share = |setting: SettingInfo| {
                let shown = config.substitutions.show(&setting);
                let SettingInfo { key, value, masked_text, role, .. } = setting;
                let exact = Zeroizing::new(format!("{value}{}", masked_text.as_ref().map_or("", |text| text)));
                (key, SharedValue { shown, exact: (!role.is_per_node).then_some(exact) })
            };
            settings.into_iter().map(share).collect::<Vec<_>>()
        };
        let shared = shared_by(self, false).into_iter().chain(shared_by(started, true));
        let tables =
            self.named_table_keys().map(|table| (table, SharedValue { shown: "configured".to_owned(), exact: None }));
        shared.chain(tables).collect()
    }

    /// The keys and descriptions of the security protections that `new` turns off by omission, for example because a
    /// line or an included file is missing.
    #[must_use]
    pub fn removed_protections(&self, new: &Loaded) -> Vec<(String, &'static str)> {
        let protections = |config: &Self| -> Vec<_> {
            config
                .non_default_settings()
                .into_iter()
                .filter_map(|SettingInfo { key, role, .. }| Some((key, role.protects?)))
                .collect()
        };
        let remaining = protections(&new.config);
        let mut removed = protections(self);
        removed.retain(|(key, what)| {
            let table = table_name_of_key(key);
            let is_table_gone = table.contains('.') && !new.config.has_table(table);
            !is_table_gone && !remaining.iter().any(|(other, kept)| (table_name_of_key(other), kept) == (table, what))
        });
        // Authentication and the rejection of anonymous clients each depend on several settings, so check them
        // separately.
        if self.has_authentication() && !new.config.has_authentication() {
            removed.push(("auth".to_owned(), "authentication"));
        }
        for listener in new.config.listeners.iter().filter(|listener| listener.anonymous) {
            let key = format!("listeners.{}.anonymous", listener.name);
            if self.listeners.iter().any(|old| old.name == listener.name && !old.anonymous)
                && !new.origins.contains_key(&key)
            {
                removed.push((key, "the rejection of anonymous clients"));
            }
        }
        removed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Sources;

    fn load_config(settings: &str) -> Loaded {
        let set = settings.split_whitespace().map(str::to_owned).collect();
        Config::load_partly(&Sources { set, ..Sources::default() }).expect("no file is read").0
    }

    #[test]
    fn only_a_return_to_the_default_removes_a_protection() {
        for (old, new, count) in [
            ("listeners.main.mount_point=a/", "", 1),
            ("listeners.main.mount_point=a/", "listeners.main.mount_point=b/", 0),
            ("listeners.other.mount_point=a/", "", 0),
            ("access.rules=a", "access.mosquitto_acl=b", 0),
            ("auth.jwt_audience=a admin.open_metrics=false", "auth.jwt_audience=auto", 2),
            ("session.max_inflight=5", "", 0),
        ] {
            assert_eq!(load_config(old).config.removed_protections(&load_config(new)).len(), count, "{old}");
        }
    }

    #[test]
    fn a_change_of_a_masked_value_is_reported() {
        for (key, prefix) in [
            ("auth.admin_password", "secret-"),
            ("auth.jwt_jwks", "https://example.com/keys?token="),
            ("admin.sso_jwks", "https://example.com/keys?token="),
        ] {
            let [old, new] = ["a", "b"].map(|suffix| load_config(&format!("{key}={prefix}{suffix}")).config);
            let changes = old.changes(&new);
            assert_eq!([changes.applied, changes.needs_restart].concat(), [key]);
        }
    }

    /// A difference would raise an alert in a cluster of two releases.
    #[test]
    fn masked_values_are_compared_as_in_earlier_releases() {
        let settings = "auth.http_url=http://h?a auth.jwt_jwks=http://h?b bridges.m.address=ws://h/p?c \
            bridges.m.username=u bridges.m.password=d bridges.s.address=http://h/e bridges.s.headers=A:f,B:g";
        let values = load_config(settings).config.shared_values(&Config::default());
        for (key, exact) in [
            ("auth.http_url", r#""http://h?***"http://h?a"#),
            ("auth.jwt_jwks", r#""http://h?***"http://h?b"#),
            ("bridges.m.address", r#"["ws://h:80/p?***"]/p?c"#),
            ("bridges.m.username", r#""u"u"#),
            ("bridges.m.password", r#""***"d"#),
            ("bridges.s.address", r#""http://h/e"("/e", false, None, None, None, Disable)"#),
            ("bridges.s.headers", "[\"A: ***\", \"B: ***\"]A:f\nB:g"),
        ] {
            assert_eq!(values[key].exact.as_deref().map(String::as_str), Some(exact));
        }
    }

    #[test]
    fn shared_values_are_those_in_effect_without_defaults_and_local_settings() {
        let config = load_config("node.workers=3 mqtt.max_qos=2 sys.interval=1s auth.http_token=abc").config;
        let values = config.shared_values(&Config::default());
        assert_eq!(Vec::from_iter(values.keys()), ["auth.http_token", "listeners.main"]);
        assert_eq!(values["auth.http_token"].shown, "\"***\"");
    }
}

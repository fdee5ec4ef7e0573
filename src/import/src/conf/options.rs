//! Parses option values and assigns each option to its listener, bridge or plugin.

use super::container::ContainerPaths;
use super::grammar::{ConfError, Line, Location, read_config_lines};
use super::table::{self, OptionDefinition, OptionScope, REPEATABLE_OPTIONS, ValueKind};
use nightjar_config::access;
use nightjar_telemetry::escape;
use std::collections::HashMap;
use std::path::{Path, PathBuf};

/// The parsed value of a mosquitto option.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum OptionValue {
    Flag(bool),
    Number(i64),
    Text(String),
}

/// One parsed option of a mosquitto config file.
#[derive(Clone, Debug)]
pub(crate) struct ConfOption {
    pub(crate) location: Location,
    /// The option's name as written in the file.
    pub(crate) name: String,
    pub(crate) definition: &'static OptionDefinition,
    pub(crate) value: OptionValue,
}

impl ConfOption {
    /// The value as text; empty for other types.
    pub(crate) fn text(&self) -> &str {
        if let OptionValue::Text(text) = &self.value { text } else { "" }
    }

    /// Whether this option is known to make mosquitto open the default listener (port 1883) when it precedes the first
    /// `listener` line.
    fn opens_default_listener(&self) -> bool {
        match (self.definition.canonical_name, &self.value) {
            ("port" | "bind_address" | "bind_interface" | "socket_domain" | "mount_point" | "psk_hint", _)
            | ("cafile" | "capath" | "certfile" | "keyfile" | "crlfile" | "dhparamfile", _)
            | ("ciphers" | "ciphers_tls1.3" | "tls_engine" | "tls_engine_kpass_sha1", _)
            | ("require_certificate" | "use_username_as_clientid", OptionValue::Flag(true))
            | ("use_identity_as_username" | "use_subject_as_username", OptionValue::Flag(true))
            | ("max_connections", OptionValue::Number(0..))
            | ("max_qos", OptionValue::Number(..2)) => true,
            ("protocol", _) => self.text() != "mqtt",
            ("tls_keyform", _) => self.text() == "engine",
            _ => false,
        }
    }
}

/// The options of a listener, a bridge or the broker: indices into [`Conf::options`].
#[derive(Clone, Debug, Default)]
pub(crate) struct OptionGroup(Vec<usize>);

/// mosquitto's whole configuration, with its options grouped by listener and bridge.
#[derive(Debug, Default)]
pub(crate) struct Conf {
    /// All options, in the order of the files.
    pub(crate) options: Vec<ConfOption>,
    pub(crate) global: OptionGroup,
    pub(crate) listeners: Vec<OptionGroup>,
    pub(crate) bridges: Vec<OptionGroup>,
    /// The index in `listeners` of the default listener, which options above the first `listener` line create.
    pub(crate) default_listener_index: Option<usize>,
    /// Options of a default listener that mosquitto does not open.
    pub(crate) unopened_listener_options: OptionGroup,
    /// Whether the security options of the unopened default listener apply to the loopback listener instead, as they do
    /// in some mosquitto versions.
    pub(crate) secures_local_listener: bool,
    /// Mosquitto's working directory; empty if it is unknown.
    pub(crate) working_dir: PathBuf,
    /// Whether security options are set for each listener.
    pub(crate) has_per_listener_settings: bool,
    /// The host directory of the container's files, if the configuration uses container paths.
    pub(crate) container_dir: Option<PathBuf>,
}

/// The listener and bridge that the following options belong to. Both are reset for each config file.
#[derive(Default)]
struct CurrentSection {
    listener_index: Option<usize>,
    bridge_index: Option<usize>,
    /// Whether `port` or `bind_address` has followed a `listener` line. mosquitto 2.0 and 2.1 then assign the next
    /// options to different listeners.
    is_listener_ambiguous: bool,
}

impl Conf {
    /// Reads the configuration, or returns all errors.
    pub(crate) fn read(path: &Path, working_dir: &Path) -> Result<Self, Vec<ConfError>> {
        let mut errors = Vec::new();
        let container = ContainerPaths::for_config_file(path, working_dir);
        let lines = read_config_lines(path, &container, &mut errors);
        let mut conf = Self { working_dir: working_dir.to_owned(), ..Self::default() };
        conf.add_lines(lines, &mut errors);
        conf.drop_unused_default_listener();
        conf.container_dir = container.into_located_dir();
        if errors.is_empty() { Ok(conf) } else { Err(errors) }
    }

    fn add_lines(&mut self, lines: Vec<Line>, errors: &mut Vec<ConfError>) {
        let mut current = CurrentSection::default();
        for mut line in lines {
            if errors.len() >= access::MAX_COUNTED_ERRORS {
                return;
            }
            let included = std::mem::take(&mut line.included_lines);
            let location = line.location.clone();
            if let Err(what) = self.add_option(line, &mut current) {
                errors.push(ConfError { location: Some(location), problem: what });
            }
            for lines in included {
                self.add_lines(lines, errors);
            }
        }
    }

    fn add_option(&mut self, line: Line, current: &mut CurrentSection) -> Result<(), String> {
        let Line { location, name, value_text: rest, .. } = line;
        let Some(definition) = table::find_definition(&name) else {
            // Do not quote the line: it may be a password that ended up on a line of its own.
            return Err("expected an option of mosquitto 2.0 or 2.1, a space, and its value".to_owned());
        };
        let value = parse_value(definition.kind, &rest).map_err(|expected| {
            format!(
                "{name}: expected {expected}, found {}",
                if rest.is_empty() { "nothing".into() } else { value_for_error_message(definition, &rest) }
            )
        })?;
        if definition.name == "per_listener_settings" {
            let is_on = value == OptionValue::Flag(true);
            if self.has_per_listener_settings
                && !is_on
                && self.options.iter().any(|one| one.definition.scope == OptionScope::Security)
            {
                return Err(format!(
                    "{name}: expected one value: when true is followed by false, mosquitto ignores the password and \
                     ACL files in between"
                ));
            }
            self.has_per_listener_settings = is_on;
        }
        let number = self.options.len();
        let scope = if definition.scope == OptionScope::Security
            && self.has_per_listener_settings
            && definition.name != "global_plugin"
        {
            OptionScope::Listener
        } else {
            definition.scope
        };
        let group = match scope {
            OptionScope::Bridge => self.select_bridge_group(definition, &name, current)?,
            OptionScope::Listener => self.select_listener_group(definition, &name, current)?,
            OptionScope::Global | OptionScope::Security | OptionScope::Plugin => &mut self.global,
        };
        group.0.push(number);
        self.options.push(ConfOption { location, name, definition, value });
        Ok(())
    }

    fn select_bridge_group(
        &mut self,
        definition: &OptionDefinition,
        name: &str,
        current: &mut CurrentSection,
    ) -> Result<&mut OptionGroup, String> {
        if definition.name == "connection" {
            self.bridges.push(OptionGroup::default());
            current.bridge_index = Some(self.bridges.len() - 1);
        }
        let at = current.bridge_index.ok_or_else(|| format!("{name}: expected a `connection NAME` line above it"))?;
        Ok(&mut self.bridges[at])
    }

    fn select_listener_group(
        &mut self,
        definition: &OptionDefinition,
        name: &str,
        current: &mut CurrentSection,
    ) -> Result<&mut OptionGroup, String> {
        match definition.name {
            "listener" => current.is_listener_ambiguous = false,
            "port" | "bind_address" => {
                current.is_listener_ambiguous |=
                    current.listener_index.is_some() && current.listener_index != self.default_listener_index;
            }
            _ if current.is_listener_ambiguous => {
                return Err(format!(
                    "{name}: mosquitto 2.0 applies this option to the last `listener`, but 2.1 applies it to `port`; \
                     move `port` and `bind_address` above the first `listener`"
                ));
            }
            _ => {}
        }
        let at = match (definition.name, current.listener_index) {
            ("listener", _) => {
                self.listeners.push(OptionGroup::default());
                self.listeners.len() - 1
            }
            ("port" | "bind_address", _) | (_, None) => *self.default_listener_index.get_or_insert_with(|| {
                self.listeners.push(OptionGroup::default());
                self.listeners.len() - 1
            }),
            (_, Some(at)) => at,
        };
        current.listener_index = Some(at);
        Ok(&mut self.listeners[at])
    }

    /// Removes the default listener if mosquitto would not open it. Options above the first `listener` line belong to
    /// that listener, and mosquitto opens it only if they differ from the defaults and some line names a port or an
    /// address.
    fn drop_unused_default_listener(&mut self) {
        let Some(at) = self.default_listener_index else { return };
        let has_address =
            |option: &ConfOption| matches!(option.definition.canonical_name, "listener" | "port" | "bind_address");
        let is_local_only = !self.options.iter().any(has_address);
        let own = || self.option_indices(&self.listeners[at]).map(|at| &self.options[at]);
        let is_opened = own().any(ConfOption::opens_default_listener);
        // If no line names a port or address, mosquitto 2.0.11 applies these security options to loopback clients,
        // while 2.0.20 accepts all loopback clients. Follow the stricter version.
        self.secures_local_listener = is_local_only
            && self.has_per_listener_settings
            && (is_opened || own().any(|option| option.name == "password_file"));
        if is_opened && !is_local_only {
            return;
        }
        self.unopened_listener_options = self.listeners.remove(at);
        self.default_listener_index = None;
        if self.secures_local_listener {
            let is_security = |at: &mut usize| self.options[*at].definition.scope == OptionScope::Security;
            self.global.0.extend(self.unopened_listener_options.0.extract_if(.., is_security));
            self.has_per_listener_settings = false;
        }
    }

    /// Indices of all options in a group with this name, in order.
    pub(crate) fn option_indices_named<'c>(
        &'c self,
        group: &'c OptionGroup,
        name: &'c str,
    ) -> impl Iterator<Item = usize> + use<'c> {
        group.0.iter().copied().filter(move |&at| self.options[at].definition.canonical_name == name)
    }

    /// The indices of all options in a group.
    pub(crate) fn option_indices<'c>(&'c self, group: &'c OptionGroup) -> impl Iterator<Item = usize> + use<'c> {
        group.0.iter().copied()
    }

    /// The index of the group's option with this name; of the last one if there are several.
    pub(crate) fn last_index_of(&self, group: &OptionGroup, name: &str) -> Option<usize> {
        self.option_indices_named(group, name).last()
    }

    /// The options that a later option in the same group overrides, as index pairs (overridden, overriding).
    pub(crate) fn overridden_options(&self, group: &OptionGroup) -> Vec<(usize, usize)> {
        let name = |at: usize| self.options[at].definition.canonical_name;
        let single = |&at: &usize| {
            !REPEATABLE_OPTIONS.contains(&name(at)) && self.options[at].definition.fixed_outcome.is_none()
        };
        let last: HashMap<&str, usize> = self.option_indices(group).map(|at| (name(at), at)).collect();
        let successor = |at: usize| Some(last[name(at)]).filter(|&last| last != at);
        self.option_indices(group).filter(single).filter_map(|at| Some((at, successor(at)?))).collect()
    }

    /// The value of a boolean option.
    pub(crate) fn flag_value(&self, group: &OptionGroup, name: &str) -> Option<bool> {
        match self.options[self.last_index_of(group, name)?].value {
            OptionValue::Flag(flag) => Some(flag),
            _ => None,
        }
    }

    /// The value of a number option.
    pub(crate) fn number_value(&self, group: &OptionGroup, name: &str) -> Option<i64> {
        match self.options[self.last_index_of(group, name)?].value {
            OptionValue::Number(number) => Some(number),
            _ => None,
        }
    }

    /// The value of a text option.
    pub(crate) fn text(&self, group: &OptionGroup, name: &str) -> Option<&str> {
        self.last_index_of(group, name).map(|at| self.options[at].text())
    }
}

/// Parses a value. The error says what was expected.
fn parse_value(kind: ValueKind, rest: &str) -> Result<OptionValue, String> {
    let word = rest.split(' ').next().unwrap_or_default();
    match kind {
        ValueKind::Flag => match word {
            "true" | "1" => Ok(OptionValue::Flag(true)),
            "false" | "0" => Ok(OptionValue::Flag(false)),
            _ => Err("true or false".to_owned()),
        },
        // mosquitto accepts any number, and keeps its low 32 bits.
        ValueKind::Number(from, to) if (from, to) == (i32::MIN.into(), i32::MAX.into()) => {
            let number = parse_number(word).ok_or_else(|| format!("a whole number up to {to}"))?;
            Ok(OptionValue::Number((number as i32).into()))
        }
        ValueKind::Number(from, to) => match parse_number(word).filter(|number| (from..=to).contains(number)) {
            Some(number) => Ok(OptionValue::Number(number)),
            None if from <= i64::from(i32::MIN) => Err(format!("a whole number up to {to}")),
            None => Err(format!("a whole number from {from} to {to}")),
        },
        ValueKind::Text if rest.is_empty() => Err("a value".to_owned()),
        ValueKind::Text => Ok(OptionValue::Text(rest.to_owned())),
        ValueKind::Word(words) if words.contains(&word) => Ok(OptionValue::Text(word.to_owned())),
        ValueKind::Word(words) => Err(format!("one of {}", words.join(", "))),
    }
}

/// Parses a number with the rules of C's `atoi`, as mosquitto 2.0 does: a leading 0 does not mean octal, text after the
/// digits is ignored, and no digits give 0. Returns `None` on overflow.
pub(crate) fn parse_number(text: &str) -> Option<i64> {
    let (sign, rest) = match text.strip_prefix('-') {
        Some(rest) => (-1, rest),
        None => (1, text.trim_prefix('+')),
    };
    let digits = rest.find(|digit: char| !digit.is_ascii_digit()).map_or(rest, |end| &rest[..end]);
    if digits.is_empty() { Some(0) } else { digits.parse::<i64>().ok()?.checked_mul(sign) }
}

/// Formats an invalid value for an error message, hiding it if it is a secret.
fn value_for_error_message(definition: &OptionDefinition, rest: &str) -> String {
    match definition.canonical_name {
        "remote_password" | "local_password" | "bridge_psk" | "bridge_identity" | "plugin_opt_*" => {
            "another".to_owned()
        }
        _ => escape(rest).to_string(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    pub(crate) fn parse_conf(text: &str) -> Result<Conf, Vec<String>> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("m.conf");
        std::fs::write(&path, text).unwrap();
        let shorten = |error: &ConfError| error.to_string().replace(&format!("{}:", path.display()), "");
        Conf::read(&path, Path::new("")).map_err(|all| all.iter().map(shorten).collect())
    }

    #[test]
    fn options_belong_to_the_preceding_listener_or_bridge() {
        let text = "max_connections 5\nlistener 1884\nmax_connections 6\nport 1885\nconnection b\naddress h\nallow_anonymous true\n";
        let conf = parse_conf(text).unwrap();
        assert_eq!((conf.listeners.len(), conf.bridges.len(), conf.default_listener_index), (2, 1, Some(0)));
        assert_eq!(conf.number_value(&conf.listeners[0], "max_connections"), Some(5));
        assert_eq!(conf.number_value(&conf.listeners[0], "port"), Some(1885));
        assert_eq!(conf.number_value(&conf.listeners[1], "max_connections"), Some(6));
        assert_eq!(conf.text(&conf.bridges[0], "address"), Some("h"));
        assert_eq!(conf.flag_value(&conf.global, "allow_anonymous"), Some(true));
    }

    #[test]
    fn an_option_whose_listener_depends_on_the_version_is_an_error() {
        let errors = parse_conf("listener 8883\nport 1883\ncertfile /c\nlistener 8884\ncertfile /c\n").unwrap_err();
        assert!(
            matches!(&errors[..], [one] if one.starts_with("3: certfile: mosquitto 2.0 applies this")),
            "{errors:?}"
        );
        assert!(parse_conf("bind_address ::1\nport 1883\ncertfile /c\nlistener 8883\ncertfile /c\n").is_ok());
    }

    #[test]
    fn per_listener_settings_assign_security_options_to_listeners() {
        let conf = parse_conf("per_listener_settings true\nlistener 1\npassword_file a\nlistener 2\npassword_file b\n")
            .unwrap();
        let files: Vec<_> = conf.listeners.iter().map(|group| conf.text(group, "password_file").unwrap()).collect();
        assert_eq!(files, ["a", "b"]);
    }

    #[test]
    fn all_errors_are_reported_with_their_lines() {
        let text = "persistence maybe\nmax_qos 3\naddress h\nnonsense 1\nprotocol smtp\nuser\nsys_interval 70000\nport 01883 # c\n";
        assert_eq!(
            parse_conf(text).unwrap_err(),
            [
                "1: persistence: expected true or false, found \"maybe\"",
                "2: max_qos: expected a whole number from 0 to 2, found \"3\"",
                "3: address: expected a `connection NAME` line above it",
                "4: expected an option of mosquitto 2.0 or 2.1, a space, and its value",
                "5: protocol: expected one of mqtt, websockets, http_api, found \"smtp\"",
                "6: user: expected a value, found nothing",
                "7: sys_interval: expected a whole number from 0 to 65535, found \"70000\"",
            ]
        );
    }

    #[test]
    fn numbers_are_parsed_like_in_c() {
        for (text, value) in [
            ("10", Some(10)),
            ("-1", Some(-1)),
            ("0x10", Some(0)),
            ("010", Some(10)),
            ("0", Some(0)),
            ("+3", Some(3)),
            ("1a", Some(1)),
            ("1000;", Some(1000)),
            ("seconds", Some(0)),
            ("", Some(0)),
            ("--1", Some(0)),
            ("9223372036854775808", None),
        ] {
            assert_eq!(parse_number(text), value, "{text}");
        }
    }

    #[test]
    fn the_last_of_two_options_counts() {
        let conf = parse_conf("sys_interval 1\nsys_interval 2\nlog_type error\nlog_type debug\n").unwrap();
        assert_eq!(conf.number_value(&conf.global, "sys_interval"), Some(2));
        assert_eq!(conf.overridden_options(&conf.global), [(0, 1)]);
    }
}

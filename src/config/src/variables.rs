//! Decides what an environment variable with the prefix `NIGHTJAR_` means.
//!
//! The variable of a setting has `__` between its parts. Any other variable may be a typo, or may belong to a script.

use crate::effective::setting_keys;

/// The prefix of all environment variables for the broker.
pub(crate) const PREFIX: &str = "NIGHTJAR_";
/// The variable with the path of the config file, like `--config`.
pub(crate) const CONFIG_FILE_VARIABLE: &str = "NIGHTJAR_CONFIG";
/// The variable with the token of `nightjar ctl`. It may be set for a whole container.
const CTL_TOKEN_VARIABLE: &str = "NIGHTJAR_ADMIN_TOKEN";
/// The sections and keys that are also common words, and that were added after a release had ignored their variables.
const FORMERLY_IGNORED_WORDS: [&str; 6] = ["role", "secret", "secret_file", "certificate", "key", "upgrade"];

/// What the broker does with a variable.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Meaning {
    /// The variable is read as a setting, and is an error unless that setting exists.
    Setting,
    /// The variable names a setting of a listener, bridge or stream, but lacks the separators. The text is its correct
    /// name.
    Misspelled(String),
    /// The variable resembles a setting. It is ignored with a warning.
    Stray,
    /// The variable belongs to another program.
    Foreign,
}

pub(crate) fn meaning_of(name: &str) -> Meaning {
    if name.contains("__") {
        return Meaning::Setting;
    }
    if [CONFIG_FILE_VARIABLE, CTL_TOKEN_VARIABLE].contains(&name) || is_kubernetes_service_variable(name) {
        return Meaning::Foreign;
    }
    let rest = name.trim_prefix(PREFIX).to_lowercase();
    let first_word = rest.split('_').next().unwrap_or_default();
    let mut meaning = Meaning::Foreign;
    // The longest key wins, so that `client_ca` is not taken for `ca`.
    let mut keys: Vec<_> = setting_keys(|_| true).filter_map(|key| key.split_once('.')).collect();
    keys.sort_by_key(|(_, key)| std::cmp::Reverse(key.len()));
    for (section, key) in keys {
        let (is_in_table, key) = key.strip_prefix("*.").map_or((false, key), |key| (true, key));
        let before_key = rest.strip_suffix(key).and_then(|before| before.strip_suffix('_'));
        let table = before_key.and_then(|before| before.strip_prefix(section)?.strip_prefix('_'));
        if is_in_table && let Some(table) = table {
            return Meaning::Misspelled(format!("{PREFIX}{section}__{table}__{key}").to_uppercase());
        }
        let is_known_word = |word: &str| !FORMERLY_IGNORED_WORDS.contains(&word);
        let is_typo = (first_word == section && is_known_word(section)) || (rest == key && is_known_word(key));
        if !is_in_table && (is_typo || before_key == Some(section)) {
            return Meaning::Setting;
        }
        if rest == key || before_key.is_some() || first_word.trim_end_matches('s') == section.trim_end_matches('s') {
            meaning = Meaning::Stray;
        }
    }
    meaning
}

/// Whether `name` looks like a variable that Kubernetes sets in every container to describe a service. For example, a
/// service named `nightjar` produces `NIGHTJAR_PORT` and `NIGHTJAR_SERVICE_HOST`.
fn is_kubernetes_service_variable(name: &str) -> bool {
    name.ends_with("_PORT")
        || name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || name.split_once("_PORT_").is_some_and(|(_, rest)| rest.contains("TCP") || rest.contains("UDP"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_meaning(names: &str, expected: &Meaning) {
        for name in names.split_whitespace() {
            assert_eq!(meaning_of(&format!("{PREFIX}{name}")), *expected, "{name}");
        }
    }

    #[test]
    fn only_a_variable_that_names_a_setting_can_stop_a_start() {
        let kubernetes = "PORT SERVICE_HOST SERVICE_PORT_MQTT PORT_1883_TCP_ADDR CLUSTER_PORT BRIDGES_PORT_7883_TCP";
        assert_meaning(kubernetes, &Meaning::Foreign);
        assert_meaning("CMD IMAGE CRASH_ROUNDS ADMIN_TOKEN CONFIG", &Meaning::Foreign);
        assert_meaning("DATA STORE NODE_DATA NOD__DATA ACCESS_RULES UPGRADE_FINALIZE_AFTER", &Meaning::Setting);
        assert_meaning("KEY CERTIFICATE ROLE UPGRADE UPGRADE_URL ANONYMOUS TLS_KEY", &Meaning::Stray);
        assert_meaning("LISTENERS LISTENERS_COUNT BRIDGES_DIR BRIDGE_ROUNDS STREAMS_OTHER", &Meaning::Stray);
        let correct = Meaning::Misspelled("NIGHTJAR_LISTENERS__MAIN__CLIENT_CA".to_owned());
        assert_meaning("LISTENERS_MAIN_CLIENT_CA", &correct);
    }
}

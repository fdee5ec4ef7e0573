//! Writes the config file.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

/// The settings that can name one of mosquitto's files or directories.
const PATH_SETTING_KEYS: &[&str] = &[
    "password_file",
    "mosquitto_acl",
    "certificate",
    "key",
    "intermediates",
    "client_ca",
    "crl",
    "ca",
    "sql_ca",
    "sql_certificate",
    "sql_key",
];

/// The generated config file under construction.
#[derive(Debug, Default)]
pub(super) struct Toml {
    tables: Vec<(String, Vec<(String, String)>)>,
}

impl Toml {
    /// Sets `key` in `table` to a TOML value, replacing an earlier one.
    pub(super) fn set(&mut self, table: &str, key: &str, value: impl Into<String>) {
        let at = match self.tables.iter().position(|(name, _)| name == table) {
            Some(at) => at,
            None => {
                self.tables.push((table.to_owned(), Vec::new()));
                self.tables.len() - 1
            }
        };
        let settings = &mut self.tables[at].1;
        match settings.iter_mut().find(|(name, _)| name == key) {
            Some((_, old)) => *old = value.into(),
            None => settings.push((key.to_owned(), value.into())),
        }
    }

    /// The string value of `key` in `table`.
    pub(super) fn get(&self, table: &str, key: &str) -> Option<String> {
        let (_, settings) = self.tables.iter().find(|(name, _)| name == table)?;
        settings.iter().find(|(name, _)| name == key).and_then(|(_, value)| unquote(value))
    }

    /// Whether `key` is set in `table`.
    pub(super) fn has(&self, table: &str, key: &str) -> bool {
        self.tables.iter().any(|(name, settings)| name == table && settings.iter().any(|(name, _)| name == key))
    }

    /// Removes a table.
    pub(super) fn remove(&mut self, table: &str) {
        self.tables.retain(|(name, _)| name != table);
    }

    /// Sets a string value.
    pub(super) fn set_string(&mut self, table: &str, key: &str, text: &str) {
        self.set(table, key, quote(text));
    }

    /// Sets a list of strings.
    pub(super) fn set_string_list(&mut self, table: &str, key: &str, texts: &[String]) {
        let quoted: Vec<String> = texts.iter().map(|text| quote(text)).collect();
        let value = match &quoted[..] {
            [_, _, ..] if quoted.iter().map(String::len).sum::<usize>() > 80 => {
                format!("[\n    {},\n]", quoted.join(",\n    "))
            }
            _ => format!("[{}]", quoted.join(", ")),
        };
        self.set(table, key, value);
    }

    /// Replaces each absolute file path for which `place` returns a new one.
    pub(super) fn replace_paths(&mut self, mut place: impl FnMut(&Path) -> Option<PathBuf>) {
        for (key, value) in self.tables.iter_mut().flat_map(|(_, settings)| settings) {
            let path = unquote(value).filter(|path| PATH_SETTING_KEYS.contains(&key.as_str()) && path.starts_with('/'));
            if let Some(new) = path.and_then(|path| place(Path::new(&path))) {
                *value = quote(&new.to_string_lossy());
            }
        }
    }

    /// Replaces each Unix socket path for which `place` returns a new one.
    pub(super) fn replace_sockets(&mut self, mut place: impl FnMut(&Path) -> Option<PathBuf>) {
        for (_, value) in self.tables.iter_mut().flat_map(|(_, settings)| settings).filter(|(key, _)| key == "address")
        {
            if let Some(new) = unquote(value).and_then(|address| place(Path::new(address.strip_prefix("unix:")?))) {
                *value = quote(&format!("unix:{}", new.display()));
            }
        }
    }

    /// Renders the file, starting with the lines of `head` as comments.
    pub(super) fn render(&self, head: &str) -> String {
        let mut text: String = head.lines().map(|line| format!("# {line}\n")).collect();
        for (table, settings) in &self.tables {
            let _ = writeln!(text, "\n[{table}]");
            for (key, value) in settings {
                let _ = writeln!(text, "{key} = {value}");
            }
        }
        text
    }
}

/// Formats `text` as a TOML string. `${` is escaped, so that the config loader does not expand it.
pub(super) fn quote(text: &str) -> String {
    nightjar_config::quote(&text.replace("${", "$${"))
}

/// The inverse of [`quote`]; `None` if the value is not a string.
fn unquote(value: &str) -> Option<String> {
    Some(::toml::de::DeValue::parse(value).ok()?.get_ref().as_str()?.replace("$${", "${"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use nightjar_config::{Config, Sources};

    #[test]
    fn strings_survive_a_round_trip() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("nightjar.toml");
        for text in ["plain", "a \"b\" \\ c", "${HOME}", "$${X}", "tab\there", "ü", "$", "a${", "$$${A}${"] {
            let mut toml = Toml::default();
            toml.set_string("auth", "jwt_issuer", text);
            toml.set_string_list("auth", "jwt_algorithms", &["HS256".to_owned()]);
            std::fs::write(&file, toml.render("one\ntwo")).unwrap();
            let loaded = Config::load(&Sources { file: Some(file.clone()), ..Sources::default() }).unwrap();
            assert_eq!(loaded.config.auth.jwt_issuer.as_deref(), Some(text));
            assert_eq!(unquote(&quote(text)).as_deref(), Some(text));
        }
    }
}

//! Masks the secrets in settings. Every display of a setting's value comes from [`Substitutions::show`].
//!
//! A value type masks what is always secret, such as a password or the query of a URL. This module adds the path of a
//! webhook, and the free text that a config file takes from the environment with `${NAME}`.

use crate::Secret;
use crate::setting::SettingInfo;
use std::collections::BTreeMap;

/// Shorter values are not searched for in other text, because they occur in ordinary words and numbers.
const MIN_SEARCHED_BYTES: usize = 6;

/// The values that `${NAME}` has put into settings with free text, by the setting's key.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Substitutions(pub(crate) BTreeMap<String, Vec<Secret>>);

impl Substitutions {
    /// The substitutions in one table, such as `bridges.hub`.
    pub(crate) fn of_table(&self, table: &str) -> Self {
        let is_inside = |key: &str| key.strip_prefix(table).is_some_and(|rest| rest.starts_with('.'));
        Self(self.0.iter().filter(|(key, _)| is_inside(key)).map(|(key, all)| (key.clone(), all.clone())).collect())
    }

    /// The value of a setting as TOML, without any secret.
    pub(crate) fn show(&self, SettingInfo { key, value, .. }: &SettingInfo) -> String {
        let scheme = value.trim_start_matches(['[', '"']).split_once("://").map(|(scheme, _)| scheme);
        let is_url = scheme.is_some_and(|scheme| scheme.bytes().all(|byte| byte.is_ascii_alphabetic()));
        match (self.0.contains_key(key), is_url) {
            (true, true) => mask_paths(value, |_| true),
            (true, false) => if value.starts_with('[') { r#"["***"]"# } else { r#""***""# }.to_owned(),
            (false, true) if key.starts_with("bridges.") => mask_http_paths(value),
            (false, _) => value.clone(),
        }
    }

    /// The values to search for in text that may quote a setting, such as an error or a receiver's response.
    pub fn values(&self) -> impl Iterator<Item = &str> {
        self.0.values().flatten().map(Secret::reveal).filter(|value| value.len() >= MIN_SEARCHED_BYTES)
    }

    /// Masks the [`values`](Self::values) in `text`.
    #[must_use]
    pub fn mask(&self, text: &str) -> String {
        self.values().fold(text.to_owned(), |text, value| text.replace(value, "***"))
    }

    /// Masks the [`values`](Self::values) in the path of a URL. Its host stays visible.
    #[must_use]
    pub fn mask_in_path(&self, url: &impl ToString) -> String {
        let url = url.to_string();
        let (origin, path) = url.split_at(url.match_indices('/').nth(2).map_or(url.len(), |(at, _)| at));
        origin.to_owned() + &self.mask(path)
    }
}

/// Whether `text` is the masked form of a value, which a client has read and is sending back.
pub(crate) fn is_masked(text: &str) -> bool {
    text == "***" || text.contains("://***@") || ["/***", "?***", ": ***"].iter().any(|end| text.ends_with(end))
}

/// Masks the path of an HTTP URL, or of each quoted URL in `text`. The path is the only credential of many webhooks.
#[must_use]
pub fn mask_http_paths(text: &str) -> String {
    // A URL with a misspelled scheme is masked too, because it may be meant as an HTTP URL.
    mask_paths(text, |scheme| !["mqtt", "ws", "postgres", "kafka"].iter().any(|known| scheme.starts_with(known)))
}

fn mask_paths(text: &str, has_secret_path: fn(&str) -> bool) -> String {
    let mask = |word: &str| {
        let (scheme, rest) = word.split_once("://")?;
        let (authority, path) = rest.split_once('/')?;
        (has_secret_path(scheme) && !path.is_empty()).then(|| format!("{scheme}://{authority}/***"))
    };
    text.split('"').map(|word| mask(word).unwrap_or_else(|| word.to_owned())).collect::<Vec<_>>().join("\"")
}

//! Detects which of the files that a configuration names have changed between two reloads.

use nightjar_config::{Config, ReferencedFile};
use nightjar_platform::access::read_text;
use nightjar_transport::files_at;
use ring::digest::{Context, SHA256};
use std::collections::BTreeMap;
use std::sync::Arc;
use zeroize::Zeroizing;

/// A digest that is identical across releases and platforms.
pub(super) fn digest<'a>(lines: impl IntoIterator<Item = &'a str>) -> u64 {
    let mut context = Context::new(&SHA256);
    lines.into_iter().flat_map(|line| [line, "\n"]).for_each(|part| context.update(part.as_bytes()));
    context.finish().as_ref().iter().take(8).fold(0, |digest, byte| digest << 8 | u64::from(*byte))
}

/// The contents of the files that a configuration names.
pub(super) struct FileContents {
    /// The digest of each setting's files.
    pub(super) digests: BTreeMap<String, u64>,
    /// The setting that names the access rules file, and the text of the rules.
    pub(super) rules: Option<(String, Arc<str>)>,
}

impl FileContents {
    pub(super) fn read(config: &Config) -> Self {
        Self::from_files(config.referenced_files())
    }

    pub(super) fn from_files(files: impl IntoIterator<Item = ReferencedFile>) -> Self {
        let mut contents = Self { digests: BTreeMap::new(), rules: None };
        for ReferencedFile { setting, path, .. } in files {
            let texts: Vec<_> = files_at(&path)
                .iter()
                .map(|path| Zeroizing::new(read_text(path).unwrap_or_else(|error| error)))
                .collect();
            let mut lines: Vec<&str> =
                texts.iter().flat_map(|text| text.lines()).filter(|line| !line.is_empty()).collect();
            if setting.starts_with("access.") {
                lines.retain(|line| !line.starts_with('#'));
                contents.rules = Some((setting.clone(), lines.join("\n").into()));
            }
            let combined = contents.digests.entry(setting).or_default();
            *combined = combined.rotate_left(1) ^ digest(lines);
        }
        contents
    }

    /// The settings whose files have changed, except those in `known`.
    pub(super) fn changed_since(&self, before: &Self, known: &[String]) -> Vec<String> {
        let has_changed = |(key, now): &(&String, &u64)| before.digests.get(*key).is_some_and(|then| then != *now);
        self.digests.iter().filter(has_changed).map(|(key, _)| key.clone()).filter(|key| !known.contains(key)).collect()
    }
}

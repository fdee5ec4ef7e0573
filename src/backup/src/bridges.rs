//! Finds the bridges in a backup, and pauses them for a restore.
//!
//! A backup has no configuration file. Every configured bridge has a session, however, so the sessions name the bridges
//! that the original broker ran.

use nightjar_config::{BridgeOverrides, ConfigErrors, OverridesFile};
use nightjar_store::track_bridge_sessions;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The file that holds the run-time changes to bridges.
pub(crate) const OVERRIDES_FILE_NAME: &str = "bridges.toml";

/// A bridge or sink in a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredBridge {
    /// The bridge's name.
    pub name: String,
    /// Whether the backup defines the bridge. Otherwise the bridge runs only if the configuration defines it.
    pub is_defined: bool,
    /// Whether an operator had paused the bridge at run time.
    pub is_paused: bool,
}

/// The traces of bridges in a backup.
#[derive(Debug, Default)]
pub struct StoredBridges {
    /// The names of the bridges that have a session, by the key of the session's row.
    sessions: BTreeMap<Vec<u8>, String>,
    overrides: String,
}

impl StoredBridges {
    pub(crate) fn add_rows(&mut self, rows: &[u8]) {
        track_bridge_sessions(rows, &mut self.sessions);
    }

    pub(crate) fn set_overrides(&mut self, content: &[u8]) {
        self.overrides = String::from_utf8_lossy(content).into_owned();
    }

    fn parse_overrides(&self) -> Result<BridgeOverrides, ConfigErrors> {
        let path = Path::new(OVERRIDES_FILE_NAME).to_owned();
        BridgeOverrides::parse(&OverridesFile { path, text: self.overrides.clone() })
    }

    /// The bridges, by name. Bridges that were removed at run time are omitted, because they stay removed.
    #[must_use]
    pub fn list(&self) -> Vec<StoredBridge> {
        // A broker does not start with malformed overrides, and reports them itself.
        let overrides = self.parse_overrides().unwrap_or_default();
        // This text is canonical: it has one table for each bridge, and one line for each setting.
        let text = overrides.to_text();
        let tables: BTreeMap<&str, &str> =
            text.split("\n[bridges.").skip(1).filter_map(|table| table.split_once(']')).collect();
        let names: BTreeSet<&str> = self.sessions.values().map(String::as_str).chain(tables.keys().copied()).collect();
        let describe = |name: &str| {
            let has = |line: &str| tables.get(name).is_some_and(|settings| settings.contains(line));
            let is_defined = has("\naddress = ") && has("\ntopics = ");
            StoredBridge { name: name.to_owned(), is_defined, is_paused: has("\nmode = \"paused\"") }
        };
        names.into_iter().filter(|name| !overrides.is_removed(name)).map(describe).collect()
    }

    /// The backup's run-time changes, with every bridge paused as by `nightjar ctl bridge pause`. `None` if there are
    /// no bridges.
    ///
    /// # Errors
    /// When the run-time changes are malformed.
    pub fn paused_overrides(&self) -> Result<Option<String>, ConfigErrors> {
        let (mut overrides, bridges) = (self.parse_overrides()?, self.list());
        let paused = [("mode".to_owned(), "paused".into())].into_iter().collect();
        for bridge in &bridges {
            // This fails only for an imported queue with an invalid name, which no configuration can define.
            let _ = overrides.set(&bridge.name, &paused);
        }
        Ok((!bridges.is_empty()).then(|| overrides.to_text()))
    }
}

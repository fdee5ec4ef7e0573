//! Previews a reload: builds the new configuration as a reload does, and compares it instead of applying it.

use super::NodeShared;
use super::build::build_parts;
use super::files::FileContents;
use nightjar_admin::ReloadPreview;
use nightjar_base::Owner;
use nightjar_broker::{Candidate, Handle, Listener};
use nightjar_config::{Changes, ConfigErrors};
use std::sync::Arc;

impl NodeShared {
    pub(super) fn preview_reload(&self) -> Result<ReloadPreview, ConfigErrors> {
        let state = self.state.lock();
        let (loaded, _) = self.read_config(&state)?;
        let Changes { applied, needs_restart, fixed } =
            state.config_changes(&loaded.config, &FileContents::read(&loaded.config));
        let protections = state.loaded.config.removed_protections(&loaded);
        // Do not reuse the current TLS configurations, so that the previewed listeners load the new CAs and revocation
        // lists.
        let previous = super::build::Previous { access: &self.broker.access(), tls: Vec::new() };
        let parts = build_parts(&loaded, &self.clock, Some(&previous))?;
        let bridges =
            state.loaded.config.bridges.iter().filter(|old| !parts.broken_bridges.contains_key(&old.name)).map(|old| {
                let new = parts.bridges.iter().find(|bridge_config| bridge_config.bridge.name == old.name);
                (
                    Owner::Bridge(&old.name).client_id(),
                    new.map(|bridge_config| (Arc::clone(&bridge_config.rules), bridge_config.limits.queue())),
                )
            });
        let mut removals = self.broker.removal_warnings(&parts.access);
        removals.extend(super::stream_warnings::stream_warnings(&state.loaded.config, &loaded.config));
        let candidate = Candidate {
            bridges: bridges.collect(),
            access: parts.access,
            changes_rules: applied.iter().any(|key| key.starts_with("access.") || key.starts_with("listeners.")),
            limits: parts.limits,
            listeners: parts.listeners.into_iter().map(|(name, settings)| Listener::new(name, settings)).collect(),
        };
        drop(state);
        let (clients, backlogs) = Handle::new(Arc::clone(&self.broker)).operator().preview(&candidate);
        let mut warnings = [self.config_mount_warnings(&loaded.config), parts.warnings, removals].concat();
        let mount_points = applied.iter().filter(|key| key.ends_with(".mount_point"));
        warnings.extend(
            mount_points
                .map(|key| format!("{key}: this listener's clients would get new sessions, without their backlogs")),
        );
        Ok(ReloadPreview {
            applied,
            needs_restart,
            fixed,
            protections: protections.into_iter().map(|(key, what)| (key, what.to_owned())).collect(),
            clients: clients.into(),
            backlogs: backlogs.into(),
            warnings,
            ..ReloadPreview::default()
        })
    }
}

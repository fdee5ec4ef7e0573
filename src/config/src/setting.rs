//! What a row of a settings table declares. Its [`ValueType`] says whether the value is secret
//! or names files. The calls after `=>` are methods of [`SettingRole`], and declare everything else.

use crate::SinkKind;
use crate::referenced_files::Credential;
use crate::value::ValueType;
use std::path::PathBuf;
use zeroize::Zeroizing;

/// A setting with its value in one configuration.
pub(crate) struct SettingInfo {
    /// The setting's full key, as `section.key`.
    pub(crate) key: String,
    pub(crate) description: &'static str,
    /// A description of the values that the setting accepts.
    pub(crate) expected: String,
    /// The value as TOML, with secrets masked.
    pub(crate) value: String,
    pub(crate) masked_text: Option<Zeroizing<String>>,
    pub(crate) paths: Vec<PathBuf>,
    pub(crate) role: SettingRole,
}

impl SettingInfo {
    /// The key without its section or table.
    pub(crate) fn name(&self) -> &str {
        self.key.rsplit('.').next().unwrap_or_default()
    }

    pub(crate) fn new<T, V: ValueType<T>>(
        key: String,
        doc: &'static str,
        kind: &V,
        value: &T,
        role: SettingRole,
    ) -> Self {
        Self {
            key,
            description: doc,
            expected: kind.expected(),
            value: kind.show(value),
            masked_text: kind.masked_text(value).map(Zeroizing::new),
            paths: kind.paths(value),
            role: SettingRole { is_secret: V::IS_SECRET, ..role },
        }
    }
}

/// When a change of a setting takes effect.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum When {
    #[default]
    Reload,
    /// At a reload, unless the change turns TLS between nodes on or off.
    ReloadIfStillEncrypted,
    Restart,
    DataDirectoryCreation,
    ClusterFormation,
}

/// The kinds of bridges that use a bridge setting.
#[derive(Clone, Copy, Default)]
pub(crate) enum Remotes {
    #[default]
    Mqtt,
    All,
    Sinks,
    Only(&'static [SinkKind]),
}

/// The properties of a setting that do not depend on its value.
#[derive(Clone, Copy, Default)]
pub(crate) struct SettingRole {
    pub(crate) is_secret: bool,
    pub(crate) is_per_node: bool,
    pub(crate) protects: Option<&'static str>,
    pub(crate) takes_effect: When,
    pub(crate) credential: Option<fn(String) -> Credential>,
    pub(crate) is_output: bool,
    pub(crate) is_bearer_token: bool,
    pub(crate) enables_login: bool,
    remotes: Remotes,
}

impl SettingRole {
    /// Each node of a cluster normally has its own value.
    pub(crate) fn per_node(self) -> Self {
        Self { is_per_node: true, ..self }
    }

    /// A return to the default turns off the protection `what`, such as "TLS". Settings of one table with the same text
    /// provide the same protection, so any of them keeps it.
    pub(crate) fn protects(self, what: &'static str) -> Self {
        Self { protects: Some(what), ..self }
    }

    pub(crate) fn takes_effect(self, takes_effect: When) -> Self {
        Self { takes_effect, ..self }
    }

    /// The node loads the file again when it changes. `credential` receives the name of the listener or bridge.
    pub(crate) fn rotates(self, credential: fn(String) -> Credential) -> Self {
        Self { credential: Some(credential), ..self }
    }

    /// The broker writes to the path, so its contents are not part of the configuration.
    pub(crate) fn output(self) -> Self {
        Self { is_output: true, ..self }
    }

    /// The secret is sent in an HTTP header, so the loader removes surrounding whitespace.
    pub(crate) fn bearer_token(self) -> Self {
        Self { is_bearer_token: true, ..self }
    }

    /// The setting can enable a login method.
    pub(crate) fn enables_login(self) -> Self {
        Self { enables_login: true, ..self }
    }

    pub(crate) fn used_by(self, remotes: Remotes) -> Self {
        Self { remotes, ..self }
    }

    /// Whether a bridge setting applies to a sink of this `kind`, or to an MQTT bridge if `kind` is `None`.
    pub(crate) fn applies_to(self, kind: Option<SinkKind>) -> bool {
        match self.remotes {
            Remotes::Mqtt => kind.is_none(),
            Remotes::All => true,
            Remotes::Sinks => kind.is_some(),
            Remotes::Only(kinds) => kind.is_some_and(|kind| kinds.contains(&kind)),
        }
    }

    pub(crate) fn needs_restart(self) -> bool {
        !matches!(self.takes_effect, When::Reload | When::ReloadIfStillEncrypted)
    }

    /// The sentences that the manual adds to the description of a setting with this role.
    pub(crate) fn describe(self) -> String {
        let protection = self.protects.map(|_| " This is a [protection](#automatic-reload).");
        protection.into_iter().chain(self.is_per_node.then_some(" Nodes do not compare this setting.")).collect()
    }
}

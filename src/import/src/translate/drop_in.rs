//! Adapts a translation for a broker that runs in mosquitto's place, with its files, user and ports.

use super::Translator;
use super::bridges::ImportedBridge;
use super::security::SecurityOutcome;
use crate::conf::{ConfError, ConfOption, OptionGroup, OptionValue};
use crate::export::ExportTarget;
use crate::report::OptionOutcome;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// mosquitto's defaults.
const DEFAULT_AUTOSAVE_SECONDS: i64 = 1800;
const DEFAULT_MAX_INFLIGHT: i64 = 20;
const DEFAULT_MAX_QUEUED: i64 = 1000;
/// The interval with `autosave_on_changes`, where `autosave_interval` is not a time.
const AUTOSAVE_ON_CHANGES_INTERVAL: Duration = Duration::from_secs(10);

/// The options that concern the process, for which Nightjar has no settings.
#[derive(Clone, Debug, Default)]
pub struct ProcessOptions {
    /// The user that replaces root, if the configuration names one.
    pub user: Option<String>,
    /// The file for the process ID.
    pub pid_file: Option<PathBuf>,
    /// The time between exports, if the broker exports while it runs.
    pub autosave_interval: Option<Duration>,
}

#[derive(Debug, Default)]
pub(crate) struct DropInParts {
    pub(crate) process: ProcessOptions,
    pub(crate) target: ExportTarget,
    /// The options that restrict access, and that Nightjar cannot enforce.
    pub(crate) unenforced: Vec<ConfError>,
}

/// The data directory beside a database. Brokers with different databases may share their location.
fn data_directory(database: &Path) -> PathBuf {
    match database.file_name().unwrap_or_default().to_string_lossy().as_ref() {
        "mosquitto.db" => database.with_file_name("nightjar"),
        name => database.with_file_name(format!("nightjar-{name}")),
    }
}

impl Translator<'_> {
    pub(super) fn adapt_for_drop_in(
        &mut self,
        security: &SecurityOutcome,
        database: Option<&Path>,
        bridges: &[ImportedBridge],
    ) -> DropInParts {
        let unenforced = self.unenforced_restrictions(security.needs_deny_all_rules);
        self.toml.set_string("admin", "address", "off");
        match database {
            Some(database) => self.set_path("node", "data", &data_directory(database)),
            None => {
                self.toml.set_string("store", "durability", "memory");
                self.toml.set_string("admin", "socket", "off");
            }
        }
        if security.needs_empty_password_file {
            self.set_path("auth", "password_file", Path::new("/dev/null"));
            self.draft.add_loss_note(
                "a listener has neither `allow_anonymous true` nor a `password_file`, so mosquitto would reject all \
                 its clients",
            );
        }
        let (conf, global) = (self.conf, &self.conf.global);
        // An export can hand over only as many unfinished deliveries as mosquitto allows.
        if conf.last_index_of(global, "max_inflight_messages").is_none() {
            self.toml.set("session", "max_inflight", DEFAULT_MAX_INFLIGHT.to_string());
        }
        // mosquitto's database has no place for a will.
        self.toml.set("session", "wills_at_shutdown", "true");
        self.adapt_logging();
        for at in ["user", "pid_file"].iter().flat_map(|name| conf.option_indices_named(global, name)) {
            self.draft.replace_outcome(at, OptionOutcome::Honoured, "Nightjar behaves the same way");
        }
        let autosave_interval = match conf.number_value(global, "autosave_interval").unwrap_or(DEFAULT_AUTOSAVE_SECONDS)
        {
            ..=0 => None,
            _ if conf.flag_value(global, "autosave_on_changes") == Some(true) => Some(AUTOSAVE_ON_CHANGES_INTERVAL),
            seconds => Some(Duration::from_secs(seconds.unsigned_abs())),
        };
        let process = ProcessOptions {
            user: conf.text(global, "user").map(str::to_owned),
            pid_file: conf.text(global, "pid_file").map(|path| self.absolute_path(path)),
            autosave_interval,
        };
        DropInParts { process, target: self.export_target(bridges), unenforced }
    }

    fn adapt_logging(&mut self) {
        let (conf, global) = (self.conf, &self.conf.global);
        for at in conf.option_indices_named(global, "log_dest") {
            match self.option(at).text().split_once(' ').unwrap_or((self.option(at).text(), "")) {
                ("file", path) => self.set_path("log", "file", &self.absolute_path(path.trim())),
                ("stdout" | "stderr" | "syslog", _) => self.toml.set("log", "copy_to_stderr", "true"),
                _ => {}
            }
        }
        if let Some(at) = conf.last_index_of(global, "connection_messages") {
            self.toml.set("log", "connections", (self.option(at).value == OptionValue::Flag(true)).to_string());
            self.draft.replace_outcome(at, OptionOutcome::Honoured, "log.connections");
        }
    }

    /// An import omits what it cannot protect, and a person reads its report. A start has no reader, so it must fail.
    fn unenforced_restrictions(&self, denies_all: bool) -> Vec<ConfError> {
        let conf = self.conf;
        let is_mqtt = |group: &&OptionGroup| conf.text(group, "protocol") != Some("http_api");
        let options =
            conf.listeners.iter().filter(is_mqtt).chain([&conf.global]).flat_map(|group| conf.option_indices(group));
        let mut rejected: Vec<usize> = options.filter(|&at| self.is_unenforced_restriction(at)).collect();
        if rejected.is_empty() {
            // The cause is a combination of options. The report has it at the listener, or at the ACL files.
            let is_omitted = |at: &usize| self.imported_listeners.iter().all(|kept| kept.conf_index != Some(*at));
            for (index, group) in conf.listeners.iter().enumerate().filter(|(_, group)| is_mqtt(group)) {
                let opening_option = conf.option_indices(group).next();
                rejected.extend(opening_option.filter(|&at| is_omitted(&index) || self.draft.is_loss(at)));
            }
            let is_cause =
                |&at: &usize| self.option(at).name.ends_with("acl_file") || self.option(at).name.ends_with("plugin");
            rejected.extend((0..conf.options.len()).filter(|at| denies_all && is_cause(at)));
        }
        if rejected.is_empty() && denies_all {
            return vec![ConfError { location: None, problem: "Nightjar cannot enforce the plugins".to_owned() }];
        }
        rejected.sort_unstable();
        let to_error = |at: usize| {
            let why = match self.option(at).definition.canonical_name {
                "plugin" | "plugin_load" => {
                    "Nightjar has no plugins; `nightjar import mosquitto` converts some of them"
                }
                "tls_version" => "it always accepts TLS 1.2 too; write tlsv1.2 to allow that",
                "bind_interface" => "write the interface's address after the port of the listener instead",
                _ => self.draft.outcome(at).map_or("it has no equivalent", |(_, text)| text),
            };
            let why =
                why.trim_start_matches("the listener is omitted: ").trim_start_matches("all listeners are omitted: ");
            let ConfOption { location, name, .. } = self.option(at);
            let problem = format!("{name}: Nightjar cannot restrict access as this configuration does: {why}");
            ConfError { location: Some(location.clone()), problem }
        };
        rejected.into_iter().map(to_error).collect()
    }

    fn is_unenforced_restriction(&self, at: usize) -> bool {
        let option = self.option(at);
        let is_of_kept_listener = || self.applicable_options_named(&[&option.name]).contains(&at);
        let is_unsupported = || matches!(self.draft.outcome(at), Some((OptionOutcome::Unsupported, _)));
        let is_changed = |(outcome, _)| outcome == OptionOutcome::Changed;
        match (option.definition.canonical_name, option.name.as_str()) {
            ("plugin" | "plugin_load", _) => self.is_unreplaced_access_plugin(at),
            ("psk_file" | "psk_hint" | "clientid_prefixes" | "bind_interface", _) => true,
            ("tls_version", _) => option.text() == "tlsv1.3" && self.draft.outcome(at).is_some_and(is_changed),
            ("use_subject_as_username" | "proxy_protocol_v2_require_tls", _) => {
                option.value == OptionValue::Flag(true) && self.draft.is_loss(at)
            }
            ("accept_protocol_versions" | "allow_zero_length_clientid" | "max_qos", _) => {
                is_unsupported() && is_of_kept_listener()
            }
            (_, "password_file" | "acl_file" | "plugin_opt_password_file" | "plugin_opt_acl_file") => {
                self.draft.is_loss(at)
            }
            _ => false,
        }
    }

    /// Describes mosquitto for an export.
    fn export_target(&self, bridges: &[ImportedBridge]) -> ExportTarget {
        let (conf, global) = (self.conf, &self.conf.global);
        let tcp_listeners = || self.imported_listeners.iter().filter(|kept| kept.port != 0);
        // mosquitto checks a queue again when its client connects, so the most permissive listener loses least.
        let has_no_acl = |table: &String| self.toml.has(&format!("listeners.{table}"), "access_rules");
        let without_acl = tcp_listeners().find(|kept| kept.table_names.iter().any(has_no_acl));
        ExportTarget {
            bridge_client_ids: bridges.iter().map(|bridge| (bridge.name.clone(), bridge.local_client_id())).collect(),
            acl_file: self.toml.get("access", "mosquitto_acl").filter(|_| without_acl.is_none()).map(PathBuf::from),
            listener_port: without_acl.or(tcp_listeners().next()).map_or(0, |kept| kept.port),
            checks_retain_source: conf.flag_value(global, "check_retain_source") != Some(false),
            has_dynamic_security: self.dynamic_security.is_some(),
            max_inflight: usize::try_from(
                conf.number_value(global, "max_inflight_messages").unwrap_or(DEFAULT_MAX_INFLIGHT),
            )
            .unwrap_or(0),
            max_queued: match conf.number_value(global, "max_queued_messages").unwrap_or(DEFAULT_MAX_QUEUED) {
                ..=0 => u64::MAX,
                limit => limit.unsigned_abs(),
            },
        }
    }
}

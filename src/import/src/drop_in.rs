//! Reads mosquitto's configuration for a broker that runs in mosquitto's place. Nothing is written.

use crate::conf::{Conf, ConfError};
use crate::export::ExportTarget;
use crate::report::{Entry, OptionOutcome};
use crate::translate::{DropInParts, ProcessOptions, Translation, translate_for_drop_in};
use nightjar_config::{BaseLayer, ConfigError, ConfigErrors, Origin};
use std::path::{Path, PathBuf};

/// The arguments of mosquitto that affect its configuration.
#[derive(Clone, Debug, Default)]
pub struct MosquittoArguments {
    /// `-c FILE`.
    pub conf: Option<PathBuf>,
    /// `-p PORT`: the loopback ports to open if the configuration has no listener.
    pub ports: Vec<u16>,
}

/// mosquitto's configuration in Nightjar's terms.
#[derive(Clone)]
pub struct DropIn {
    /// The settings.
    pub layer: BaseLayer,
    /// The options that have no effect, and other differences that clients may notice.
    pub warnings: Vec<String>,
    /// The options that concern the process.
    pub process: ProcessOptions,
    /// The path of mosquitto's database, if persistence is enabled. The file may not exist.
    pub database: Option<PathBuf>,
    /// Whether the database is that of the SQLite plugin, which Nightjar cannot write.
    pub has_sqlite_database: bool,
    pub(crate) target: ExportTarget,
}

impl DropIn {
    /// Whether the configuration has users that must be imported into a store.
    #[must_use]
    pub fn has_dynamic_security(&self) -> bool {
        self.target.has_dynamic_security
    }
}

impl MosquittoArguments {
    fn read_conf(&self) -> Result<Conf, Vec<ConfError>> {
        self.conf.as_ref().map_or_else(|| Ok(Conf::default()), |path| Conf::read(path, Path::new("")))
    }

    /// The config file, and the included files that have options.
    #[must_use]
    pub fn files(&self) -> Vec<PathBuf> {
        let options = self.read_conf().map(|conf| conf.options).unwrap_or_default();
        let included = options.iter().map(|option| option.location.file.to_path_buf());
        let mut files: Vec<_> = self.conf.iter().cloned().chain(included).collect();
        files.sort();
        files.dedup();
        files
    }

    pub(crate) fn translation(&self) -> Result<Translation, ConfigErrors> {
        self.read_conf().and_then(|conf| translate_for_drop_in(conf, &self.ports)).map_err(to_config_errors)
    }

    /// Reads and translates the configuration.
    ///
    /// # Errors
    /// When the configuration is invalid, or has a restriction that Nightjar cannot enforce.
    pub fn translate(&self) -> Result<DropIn, ConfigErrors> {
        let (drop_in, unenforced) = self.translate_leniently()?;
        if unenforced.is_empty() { Ok(drop_in) } else { Err(to_config_errors(unenforced)) }
    }

    /// Like [`Self::translate`], but accepts any restriction, because an export serves no clients.
    ///
    /// # Errors
    /// When the configuration is invalid.
    pub fn translate_for_export(&self) -> Result<DropIn, ConfigErrors> {
        Ok(self.translate_leniently()?.0)
    }

    fn translate_leniently(&self) -> Result<(DropIn, Vec<ConfError>), ConfigErrors> {
        let mut translation = self.translation()?;
        crate::persistence::set_queue_limits(&mut translation, Default::default());
        let DropInParts { process, target, unenforced } = std::mem::take(&mut translation.drop_in);
        let (database, has_listener) = (translation.database_path.clone(), translation.has_listener_option());
        let has_sqlite_database = translation.has_sqlite_plugin();
        let (toml, report) = translation.finish();
        let mut warnings: Vec<_> = report.entries.iter().filter(needs_warning).map(ToString::to_string).collect();
        // Nightjar reads the files of the plugins that remain.
        warnings.retain(|warning| !warning.contains(crate::conf::table::NO_PLUGINS_ADVICE));
        let losses: Vec<_> = report.losses.into_iter().filter(|loss| !warnings.contains(loss)).collect();
        warnings.extend(losses);
        if target.has_dynamic_security {
            let advice = "Nightjar keeps its own copy of dynamic security, and ignores edits to the plugin's file. Use \
                mosquitto_ctrl or `nightjar ctl user` to change or revoke users";
            warnings.push(advice.to_owned());
        }
        if has_listener && !self.ports.is_empty() {
            warnings.push("-p is ignored, because the configuration has a listener".to_owned());
        }
        if !has_listener && self.conf.is_some() {
            let advice = "the configuration has no listener, so only local clients can connect. To accept all clients \
                as mosquitto 1.6 did, add the lines `listener 1883` and `allow_anonymous true`";
            warnings.push(advice.to_owned());
        }
        let path = self.conf.clone().unwrap_or_else(|| "mosquitto's defaults".into());
        let layer = BaseLayer { path, text: toml.render(""), files: self.files() };
        Ok((DropIn { layer, warnings, process, database, has_sqlite_database, target }, unenforced))
    }
}

/// Most changed options only have become unnecessary. Limits and formats that differ need a warning.
fn needs_warning(entry: &&Entry) -> bool {
    const NOTICEABLE_OPTIONS: [&str; 6] = [
        "bridge_tls_version",
        "global_max_clients",
        "log_timestamp_format",
        "max_connections",
        "max_packet_size",
        "message_size_limit",
    ];
    entry.outcome == OptionOutcome::Unsupported
        || (entry.outcome == OptionOutcome::Changed && NOTICEABLE_OPTIONS.contains(&entry.option.as_str()))
}

fn to_config_errors(errors: Vec<ConfError>) -> ConfigErrors {
    let convert = |ConfError { location, problem }| ConfigError {
        origin: location.map(|at| Origin::File { path: at.file.to_path_buf(), line: Some(at.line) }),
        key: String::new(),
        problem,
    };
    ConfigErrors(errors.into_iter().map(convert).collect())
}

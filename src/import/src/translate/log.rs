//! Translates the options for logging and for the `$SYS` topics.

use super::{Translator, format_duration_setting};
use nightjar_telemetry::escape;

/// Log levels from quiet to verbose, with mosquitto's log types that each includes.
const LOG_LEVELS: &[(&str, &[&str])] = &[
    ("error", &["none", "error"]),
    ("warn", &["warning"]),
    ("info", &["notice", "information"]),
    ("debug", &["debug", "subscribe", "unsubscribe", "internal", "websockets", "all"]),
];
/// The longest interval between updates of the `$SYS` topics that Nightjar supports.
const MAX_SYS_INTERVAL_SECONDS: i64 = 3_600;

impl Translator<'_> {
    pub(super) fn translate_logging(&mut self) {
        let conf = self.conf;
        let types: Vec<usize> = conf.option_indices_named(&conf.global, "log_type").collect();
        let level = |at: usize| {
            let word = conf.options[at].text().split(' ').next().unwrap_or_default();
            LOG_LEVELS.iter().position(|(_, words)| words.contains(&word))
        };
        for &at in types.iter().filter(|&&at| level(at).is_none()) {
            self.report_error(at, format!("expected a mosquitto log type, found {}", escape(self.option(at).text())));
        }
        // Each level includes the quieter ones, so the most verbose type decides.
        if let Some(loudest) = types.iter().filter_map(|&at| level(at)).max() {
            let name = LOG_LEVELS[loudest].0;
            self.toml.set_string("log", "level", name);
            for at in types {
                if self.option(at).text().starts_with("none") {
                    self.report_changed(at, format!("log.level = \"{name}\": errors are always logged"));
                } else {
                    self.report_changed(at, format!("log.level = \"{name}\", which includes all more severe levels"));
                }
            }
        }
        for at in conf.option_indices_named(&conf.global, "log_dest").collect::<Vec<_>>() {
            match self.option(at).text().split(' ').next().unwrap_or_default() {
                "stderr" => self.report_honoured(at, "logs go to standard error"),
                "stdout" | "syslog" => {
                    self.report_changed(at, "logs go to standard error, where the service manager collects them")
                }
                "none" => {
                    self.report_changed(at, "logs go to standard error: redirect it to /dev/null to discard them")
                }
                "topic" => self.report_unsupported(
                    at,
                    "logs are not published to topics: use `nightjar ctl trace` or the dashboard",
                ),
                // Do not reuse mosquitto's log file, which other users often cannot write.
                "file" => self.report_changed(
                    at,
                    "logs go to standard error, where the service manager collects them; set log.file to log to a \
                     file",
                ),
                _ => self.report_unsupported(at, "logs go to standard error or to log.file"),
            }
        }
        if let Some(at) = conf.last_index_of(&conf.global, "connection_messages") {
            match conf.flag_value(&conf.global, "connection_messages") {
                Some(true) => self.report_honoured(at, "log.level \"info\" logs every connection and disconnection"),
                _ => self.report_unsupported(at, "set log.level to \"warn\" to suppress connection messages"),
            }
        }
        if let Some(at) = conf.last_index_of(&conf.global, "sys_interval") {
            match conf.number_value(&conf.global, "sys_interval") {
                Some(0) => self.set_and_report(at, "sys", "interval", "\"off\""),
                Some(interval @ 1..=MAX_SYS_INTERVAL_SECONDS) => {
                    self.set_and_report(at, "sys", "interval", format_duration_setting(interval.unsigned_abs()))
                }
                _ => {
                    self.toml.set("sys", "interval", "\"1h\"");
                    self.report_changed(at, "sys.interval = \"1h\", which is the maximum");
                }
            }
        }
    }
}

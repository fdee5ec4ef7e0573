//! Translates the options of the mosquitto-go-auth plugin, and converts its `files` backend.
//!
//! go-auth grants what any of its backends grants, so omitting the other backends never widens access.

use super::Translator;
use super::files::{loads_plugin_named, may_control_access};
use super::go_auth_databases::{ConvertedDatabases, DATABASE_BACKENDS};
use crate::go_auth::passwords::{self, HashFormat, HashesByUser};
use crate::go_auth::{ConversionProblem, acl};
use crate::report::OptionOutcome;
use nightjar_config::access;
use std::collections::BTreeMap;
use std::path::Path;

const PASSWORD_FILE: &str = "go-auth-passwords";
const RULES_FILE: &str = "go-auth-rules";
const CONVERTED_FILE_HEADER: &str = "# Converted from mosquitto-go-auth by `nightjar import mosquitto`.\n";

/// The options of the go-auth plugin, by their name without `auth_opt_`. Each has its index in the configuration and
/// its value.
pub(super) struct GoAuthOptions<'c>(BTreeMap<&'c str, (usize, &'c str)>);

impl<'c> GoAuthOptions<'c> {
    pub(super) fn value(&self, name: &str) -> Option<&'c str> {
        self.0.get(name).map(|(_, value)| *value)
    }

    pub(super) fn option_index(&self, name: &str) -> Option<usize> {
        self.0.get(name).map(|(at, _)| *at)
    }

    fn list_value(&self, name: &str) -> Vec<&'c str> {
        self.value(name).into_iter().flat_map(|list| list.split(',')).map(str::trim).collect()
    }

    pub(super) fn has_backend(&self, name: &str) -> bool {
        self.list_value("backends").contains(&name)
    }

    /// Whether go-auth uses the backend whose options have this `prefix` for a check: `user`, `superuser` or `acl`.
    pub(super) fn backend_handles(&self, prefix: &str, check: &str) -> bool {
        let option = format!("{prefix}_register");
        self.value(&option).is_none() || self.list_value(&option).contains(&check)
    }

    fn files_backend_handles(&self, check: &str) -> bool {
        self.has_backend("files") && self.backend_handles("files", check)
    }

    /// The indices of the options that name the password file and the ACL file. In early versions of go-auth, these
    /// options lack the `files_` prefix.
    fn file_option_indices(&self) -> (Option<usize>, Option<usize>) {
        match (self.option_index("files_password_path"), self.option_index("files_acl_path")) {
            _ if !self.has_backend("files") => (None, None),
            (None, None) => (self.option_index("password_path"), self.option_index("acl_path")),
            (passwords, acl) => (passwords, acl.or(self.option_index("acl_path"))),
        }
    }

    fn hash_format(&self) -> HashFormat {
        let name = if self.value("files_hasher").is_some() { "files_hasher" } else { "hasher" };
        match self.value(name) {
            Some("bcrypt") => HashFormat::Bcrypt,
            Some("argon2id") => HashFormat::Argon2id,
            _ => HashFormat::Pbkdf2 { utf8_salt: self.value(&format!("{name}_salt_encoding")) == Some("utf-8") },
        }
    }
}

impl<'c> Translator<'c> {
    /// Converts go-auth's backends, if possible. Returns whether the result provides the users and the access rules.
    pub(super) fn translate_go_auth(&mut self, out: &Path) -> bool {
        let is_go_auth = |option| loads_plugin_named(option, "go-auth") || loads_plugin_named(option, "go_auth");
        let Some(plugin) = self.conf.options.iter().position(is_go_auth) else { return false };
        let options = self.plugin_options(plugin);
        self.report_http_backend(&options);
        let converted = self
            .check_go_auth_convertible(plugin, &options)
            .and_then(|()| self.convert_go_auth_backends(&options, out));
        let mut backends = match converted {
            Ok(databases) => databases.backends,
            Err(why) => {
                let text = format!("go-auth is not imported: {why}");
                self.draft.set_outcome_as_loss(plugin, OptionOutcome::Unsupported, text);
                return false;
            }
        };
        backends.extend(options.has_backend("files").then_some("files"));
        let text = format!("go-auth's {} backend is converted", backends.join(" and "));
        self.draft.replace_outcome(plugin, OptionOutcome::Changed, &text);
        self.report_go_auth_options(&options, &backends, &text, out);
        self.imported_listeners.iter_mut().for_each(|kept| kept.allows_anonymous = false);
        for at in self.applicable_options_named(&["allow_anonymous", "listener_allow_anonymous"]) {
            self.report_honoured(at, "listeners.*.anonymous = false: go-auth rejects clients without a user name");
        }
        true
    }

    /// The options between the line that loads this plugin and the line that loads the next plugin.
    fn plugin_options(&self, plugin: usize) -> GoAuthOptions<'c> {
        let following = self.conf.options.iter().enumerate().skip(plugin + 1);
        let own = following.take_while(|(_, option)| !loads_plugin_named(option, "")).filter_map(|(at, option)| {
            let name = option.name.strip_prefix("auth_opt_").or(option.name.strip_prefix("plugin_opt_"))?;
            Some((name, (at, option.text())))
        });
        GoAuthOptions(own.collect())
    }

    fn check_go_auth_convertible(&self, plugin: usize, options: &GoAuthOptions<'_>) -> Result<(), String> {
        let conf = self.conf;
        if !options.has_backend("files") && !DATABASE_BACKENDS.iter().any(|(name, _)| options.has_backend(name)) {
            return Err("only the files backend and the postgres, mysql and ldap backends can be converted".to_owned());
        }
        let is_on = |name: &&str| options.value(name) == Some("true");
        if let Some(name) = ["check_prefix", "use_clientid_as_username"].into_iter().find(is_on) {
            return Err(format!(
                "auth_opt_{name} has no equivalent; remove it if clients send the user names in the files"
            ));
        }
        let competes =
            |&at: &usize| may_control_access(self.option(at)) || self.option(at).name.ends_with("password_file");
        if let Some(other) = (0..conf.options.len()).filter(|&at| at != plugin).find(competes) {
            return Err(format!(
                "{} also controls access; remove it to import go-auth alone",
                self.option(other).location
            ));
        }
        let is_in = |group| conf.option_indices(group).any(|at| at == plugin);
        let is_global =
            is_in(&conf.global) && (!conf.has_per_listener_settings || self.option(plugin).name == "global_plugin");
        let is_everywhere = is_global
            || self.imported_listeners.iter().all(|kept| kept.conf_index.is_some_and(|at| is_in(&conf.listeners[at])));
        if !is_everywhere || self.option(plugin).definition.canonical_name != "plugin" {
            return Err(
                "it must apply to all listeners; load it with `plugin`, without per_listener_settings".to_owned()
            );
        }
        if self.imported_listeners.is_empty() { Err("none of its listeners is imported".to_owned()) } else { Ok(()) }
    }

    fn convert_go_auth_backends(
        &mut self,
        options: &GoAuthOptions<'_>,
        out: &Path,
    ) -> Result<ConvertedDatabases, String> {
        let (password_option, _) = options.file_option_indices();
        let text = password_option.map(|at| self.read_backend_file(at)).transpose()?;
        let mut problems = Vec::new();
        let users = text.as_deref().map(|text| passwords::parse(text, &mut problems));
        let mut rules = self.convert_go_auth_acl(options, users.as_ref())?;
        let databases = self.convert_go_auth_databases(options);
        if databases.backends.is_empty() && !options.has_backend("files") {
            return Err("none of its backends can be converted".to_owned());
        }
        let has_acl_file = !self.applicable_options_named(&["acl_file", "plugin_opt_acl_file"]).is_empty();
        if databases.allows_everything && !has_acl_file {
            rules += "# A backend without an ACL query allows everything.\nallow authenticated to all on # $SYS/#\n";
        }
        let passwords = match users.filter(|_| options.files_backend_handles("user")) {
            Some(users) => passwords::convert(&users, options.hash_format(), &mut problems),
            None => String::new(),
        };
        if let Some(at) = password_option {
            self.report_conversion_problems(at, problems);
        }
        let (password_path, rules_path) = (out.join(PASSWORD_FILE), out.join(RULES_FILE));
        if passwords.is_empty() && databases.backends.is_empty() {
            let path = password_path.display();
            self.draft.add_loss_note(format!(
                "go-auth's files provide no users: add them with `nightjar passwd add {path} NAME`"
            ));
        }
        if !databases.has_acl && !rules.lines().any(|rule| rule.starts_with("allow")) {
            self.draft.add_loss_note(format!(
                "EVERYTHING IS DENIED until you add rules to {}. If another backend granted all users full access, \
                    as in Home Assistant's add-on, add `allow authenticated to all on # $SYS/#`",
                rules_path.display()
            ));
        }
        if options.has_backend("files") {
            self.set_path("auth", "password_file", &password_path);
            self.converted_files.push((password_path, format!("{CONVERTED_FILE_HEADER}{passwords}")));
        }
        self.set_path("access", "rules", &rules_path);
        self.converted_files.push((rules_path, format!("{CONVERTED_FILE_HEADER}{rules}")));
        Ok(databases)
    }

    fn convert_go_auth_acl(
        &mut self,
        options: &GoAuthOptions<'_>,
        users: Option<&HashesByUser<'_>>,
    ) -> Result<String, String> {
        if let Some(&at) = self.applicable_options_named(&["acl_file", "plugin_opt_acl_file"]).first() {
            let text = format!(
                "no ACL is imported, because both this file and go-auth control access. To use this file alone, \
                    replace access.rules with access.mosquitto_acl = {:?}",
                self.option_file_path(at).display().to_string()
            );
            self.draft.set_outcome_as_loss(at, OptionOutcome::Unsupported, text);
            return Ok(String::new());
        }
        let (_, acl_option) = options.file_option_indices();
        let text = match acl_option {
            _ if !options.files_backend_handles("acl") => return Ok(String::new()),
            Some(at) => self.read_backend_file(at)?,
            // Without an ACL file, go-auth allows everything if `files` is its only backend. If there are other
            // backends, `files` allows nothing.
            None if options.list_value("backends") == ["files"] => "topic #".to_owned(),
            None => return Ok(String::new()),
        };
        let deny_special_chars =
            self.conf.flag_value(&self.conf.global, "auth_plugin_deny_special_chars") != Some(false);
        let mut problems = Vec::new();
        let rules = acl::convert(&text, users, deny_special_chars, &mut problems).map_err(
            |ConversionProblem { line, text }| {
                format!(
                    "{}:{line}: {text}",
                    acl_option.map(|at| self.option_file_path(at)).unwrap_or_default().display()
                )
            },
        )?;
        if let Some(at) = acl_option {
            self.report_conversion_problems(at, problems);
            self.draft.replace_outcome(at, OptionOutcome::Changed, format!("converted to {RULES_FILE} (access.rules)"));
        }
        Ok(rules)
    }

    fn read_backend_file(&self, at: usize) -> Result<String, String> {
        let path = self.option_file_path(at);
        access::read_text(&path).map_err(|why| format!("{}: {why}", path.display()))
    }

    fn report_conversion_problems(&mut self, at: usize, mut problems: Vec<ConversionProblem>) {
        let path = self.option_file_path(at).display().to_string();
        problems.sort_by_key(|problem| problem.line);
        let lines = problems.iter().map(|ConversionProblem { line, text }| (&path, format!("{path}:{line}: {text}")));
        access::error_lines(lines).into_iter().for_each(|line| self.draft.add_loss_note(line));
    }

    fn report_go_auth_options(&mut self, options: &GoAuthOptions<'_>, backends: &[&str], summary: &str, out: &Path) {
        let prefixes = DATABASE_BACKENDS.into_iter().chain([("files", "files")]);
        let prefixes: Vec<_> = prefixes.filter(|(name, _)| backends.contains(name)).map(|(_, prefix)| prefix).collect();
        for (&name, &(at, _)) in &options.0 {
            let own = name.split_once('_').filter(|(prefix, _)| prefixes.contains(prefix)).map_or(name, |(_, own)| own);
            let (outcome, text) = match own {
                "backends" | "register" | "disable_superuser" => (OptionOutcome::Honoured, summary),
                _ if own.starts_with("hasher") => (OptionOutcome::Honoured, "each hash contains its parameters"),
                "allow_native_passwords" => (OptionOutcome::Changed, "native passwords are always allowed"),
                "connect_tries" | "max_life_time" | "retry_count" => {
                    (OptionOutcome::Changed, "not needed: the broker connects to the database on demand")
                }
                _ if (name.contains("cache") || name.contains("jitter")) && backends != ["files"] => {
                    (OptionOutcome::Changed, "auth.http_cache and auth.database_refresh apply")
                }
                _ if name.contains("cache") || name.contains("jitter") => {
                    (OptionOutcome::Changed, "not needed for files")
                }
                _ if name.starts_with("log_") => (OptionOutcome::Changed, "log.level and log.file apply"),
                _ => continue,
            };
            self.draft.replace_outcome(at, outcome, text);
        }
        if let (Some(at), _) = options.file_option_indices() {
            let text = format!("converted to {} (auth.password_file)", out.join(PASSWORD_FILE).display());
            self.draft.replace_outcome(at, OptionOutcome::Changed, text);
        }
        let others: Vec<_> =
            options.list_value("backends").into_iter().filter(|backend| !backends.contains(backend)).collect();
        if let Some(at) = options.option_index("backends").filter(|_| !others.is_empty()) {
            let text =
                format!("the users, superusers and ACLs of these backends are not imported: {}", others.join(", "));
            self.draft.set_outcome_as_loss(at, OptionOutcome::Changed, text);
        }
    }

    /// Adds a note that suggests settings for go-auth's `http` backend. They are not written, because Nightjar would
    /// not ask the service for ACL decisions.
    fn report_http_backend(&mut self, options: &GoAuthOptions<'_>) {
        if !options.has_backend("http") {
            return;
        }
        for (_, &(at, _)) in options.0.iter().filter(|(name, _)| name.starts_with("http_")) {
            self.draft.replace_outcome(at, OptionOutcome::Unsupported, "see the note on go-auth's http backend");
        }
        let mode =
            options.value("http_response_mode").filter(|mode| matches!(*mode, "json" | "text")).unwrap_or("status");
        let body = if options.value("http_params_mode") == Some("form") { "form" } else { "json" };
        self.draft.add_note(format!(
            "to keep the logins of go-auth's http backend, set auth.http_url to the full URL of http_getuser_uri, \
             auth.http_format = \"go-auth-{mode}\" and auth.http_body = \"{body}\". Nightjar sends no superuser or ACL \
             requests: write access rules instead"
        ));
    }
}

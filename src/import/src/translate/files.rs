//! Translates password files, ACL files and plugins. mosquitto can have different ones for each listener, but Nightjar
//! has one set for all listeners.
//!
//! A listener is omitted if the import would let more clients connect to it, or give them more access. If a plugin may
//! have controlled access, everything is denied until an operator writes rules.

use super::{ImportedListener, Translator};
use crate::conf::{ConfOption, OptionGroup};
use crate::report::OptionOutcome;
use std::path::{Path, PathBuf};

/// The access control of one listener: the indices of its file options, and whether a plugin may control access.
#[derive(Default)]
struct ListenerAccessFiles {
    password_option_indices: Vec<usize>,
    acl_option_indices: Vec<usize>,
    may_have_access_plugin: bool,
}

/// The outcome of translating the password files, ACL files and plugins of all listeners.
pub(super) struct AccessFiles {
    /// Whether there is a password file.
    pub(super) has_password_file: bool,
    /// Whether everything is denied because a plugin may have controlled access.
    pub(super) denies_all: bool,
}

const PASSWORD_FILE_OPTIONS: (&str, &str, &str) =
    ("password_file", "plugin_opt_password_file", "mosquitto_password_file");
const ACL_FILE_OPTIONS: (&str, &str, &str) = ("acl_file", "plugin_opt_acl_file", "mosquitto_acl_file");

impl Translator<'_> {
    pub(super) fn translate_access_files(&mut self, out: &Path) -> AccessFiles {
        if self.translate_go_auth(out) {
            return AccessFiles { has_password_file: true, denies_all: false };
        }
        self.translate_dynamic_security();
        let mut listeners: Vec<ListenerAccessFiles> =
            (0..self.imported_listeners.len()).map(|location| self.listener_access_files(location)).collect();
        let closed = self.has_global_access_plugin()
            || (!listeners.is_empty() && listeners.iter().all(|one| one.may_have_access_plugin));
        if closed {
            self.configure_deny_all(out, &listeners);
            listeners.iter_mut().for_each(|one| one.acl_option_indices.clear());
        }
        if self.conf.has_per_listener_settings {
            self.omit_conflicting_listeners(&mut listeners, closed);
        } else {
            self.disable_authentication_where_unchecked(&listeners);
        }
        let passwords = listeners.iter().flat_map(|one| one.password_option_indices.iter().copied()).collect();
        let acls = listeners.iter().flat_map(|one| one.acl_option_indices.iter().copied()).collect();
        if self.imported_listeners.is_empty() && !self.conf.has_per_listener_settings {
            self.translate_files_without_listeners(closed);
        }
        let passwords = self.set_file_setting(passwords, "auth", "password_file");
        let first_acl = listeners.iter().find_map(|one| one.acl_option_indices.first().copied());
        let acl = self.set_file_setting(acls, "access", "mosquitto_acl");
        if acl {
            let without =
                self.imported_listeners.iter().zip(&listeners).filter(|(_, one)| one.acl_option_indices.is_empty());
            for table in without.flat_map(|(kept, _)| &kept.table_names) {
                self.toml.set(&format!("listeners.{table}"), "access_rules", "false");
            }
        }
        first_acl.into_iter().for_each(|at| self.report_acl_tabs(at));
        self.add_plugin_notes();
        AccessFiles { has_password_file: passwords, denies_all: closed }
    }

    /// Translates the password and ACL files when every listener is omitted. The password file is left out, so that its
    /// users get no access through a listener that is added later. The ACL file is kept.
    fn translate_files_without_listeners(&mut self, closed: bool) {
        let conf = self.conf;
        for at in self.file_option_indices(&conf.global, PASSWORD_FILE_OPTIONS) {
            let path = self.option_file_path(at);
            let text = format!(
                "the listeners that used this file are omitted: set auth.password_file = {:?} when you add one of \
                 them",
                path.display().to_string()
            );
            self.report_unsupported(at, text);
        }
        if !closed {
            self.set_file_setting(self.file_option_indices(&conf.global, ACL_FILE_OPTIONS), "access", "mosquitto_acl");
        }
    }

    /// The option group that holds a listener's security options.
    fn security_option_group<'g>(&'g self, listener: &'g OptionGroup) -> &'g OptionGroup {
        if self.conf.has_per_listener_settings { listener } else { &self.conf.global }
    }

    pub(super) fn has_password_file(&self, listener: &OptionGroup) -> bool {
        !self.file_option_indices(self.security_option_group(listener), PASSWORD_FILE_OPTIONS).is_empty()
    }

    /// Whether a listener's access rules contain `text`, or cannot be inspected.
    pub(super) fn rules_may_contain(&self, listener: &OptionGroup, text: &str) -> bool {
        let group = self.security_option_group(listener);
        let contains = |at| {
            nightjar_config::access::read_text(&self.option_file_path(at)).ok().is_none_or(|rules| rules.contains(text))
        };
        self.conf.option_indices(group).any(|at| may_control_access(self.option(at)))
            || self.file_option_indices(group, ACL_FILE_OPTIONS).into_iter().any(contains)
    }

    /// The content of the file that an option names. Empty if the file is unreadable, which the final validation
    /// reports.
    fn read_option_file(&self, at: usize) -> String {
        nightjar_config::access::read_text(&self.option_file_path(at)).unwrap_or_default()
    }

    /// Reports an ACL line with a tab after the access type, which mosquitto misreads as part of the topic.
    fn report_acl_tabs(&mut self, at: usize) {
        let has_tab = |line: &str| {
            let rest = ["topic ", "pattern "].iter().find_map(|word| line.trim_start().strip_prefix(word));
            rest.and_then(|rest| rest.trim().split_once('\t')).is_some_and(|(access, _)| !access.contains(' '))
        };
        if let Some(index) = self.read_option_file(at).lines().position(has_tab) {
            let (path, line) = (self.option_file_path(at), index + 1);
            self.draft.add_loss_note(format!(
                "{}:{line}: mosquitto ignores a line with a tab after the access type, but Nightjar applies it: \
                 remove the line, or replace the tab with a space",
                path.display()
            ));
        }
    }

    fn listener_access_files(&self, location: usize) -> ListenerAccessFiles {
        let listener = self.imported_listeners[location].conf_index.filter(|_| self.conf.has_per_listener_settings);
        let group = listener.map_or(&self.conf.global, |at| &self.conf.listeners[at]);
        let (passwords, acls) =
            (self.file_option_indices(group, PASSWORD_FILE_OPTIONS), self.file_option_indices(group, ACL_FILE_OPTIONS));
        let mut paths = acls.iter().map(|&at| self.option_file_path(at));
        let first = paths.next();
        // Treat several ACL files like a plugin, because it is unknown which file takes precedence.
        let several = paths.any(|path| Some(&path) != first.as_ref());
        let plugin = several || self.conf.option_indices(group).any(|at| self.is_unreplaced_access_plugin(at));
        ListenerAccessFiles {
            password_option_indices: passwords,
            acl_option_indices: acls,
            may_have_access_plugin: plugin,
        }
    }

    /// The indices of the options that name the password files or the ACL files of `group`. These are mosquitto's own
    /// option (such as `password_file`) and the equivalent option of its password or ACL plugin.
    fn file_option_indices(&self, group: &OptionGroup, (own, option, plugin): (&str, &str, &str)) -> Vec<usize> {
        let conf = self.conf;
        let foreign = (0..conf.options.len()).any(|at| self.is_unreplaced_access_plugin(at))
            && !conf.options.iter().any(|option| loads_plugin_named(option, plugin));
        let of_plugin = conf.options.iter().enumerate().filter(|(_, found)| !foreign && found.name == option);
        let here = |&at: &usize| {
            let above = conf.options[..at]
                .iter()
                .rposition(|option| matches!(option.definition.canonical_name, "plugin" | "plugin_load"));
            !conf.has_per_listener_settings || conf.option_indices(group).any(|one| Some(one) == above)
        };
        let mut files: Vec<usize> = conf.last_index_of(group, own).into_iter().collect();
        files.extend(of_plugin.map(|(at, _)| at).filter(here));
        files.sort_unstable();
        files
    }

    pub(super) fn option_file_path(&self, at: usize) -> PathBuf {
        self.absolute_path(self.option(at).text())
    }

    /// Whether a plugin that applies to all listeners may control access.
    fn has_global_access_plugin(&self) -> bool {
        let conf = self.conf;
        let files = |option: &ConfOption| {
            loads_plugin_named(option, PASSWORD_FILE_OPTIONS.2) || loads_plugin_named(option, ACL_FILE_OPTIONS.2)
        };
        // With per-listener settings, a global password or ACL plugin counts too, because it applies in addition to
        // each listener's files.
        conf.option_indices(&conf.global).any(|at| {
            self.is_unreplaced_access_plugin(at) || (conf.has_per_listener_settings && files(&conf.options[at]))
        })
    }

    /// Configures access rules that deny everything, and rejects anonymous clients.
    fn configure_deny_all(&mut self, out: &Path, listeners: &[ListenerAccessFiles]) {
        let rules = out.join("rules");
        self.set_path("access", "rules", &rules);
        self.imported_listeners.iter_mut().for_each(|kept| kept.allows_anonymous = false);
        for at in self.applicable_options_named(&["allow_anonymous", "listener_allow_anonymous"]) {
            self.report_changed(at, "listeners.*.anonymous = false: a plugin may have rejected anonymous clients");
        }
        for at in listeners.iter().flat_map(|one| &one.acl_option_indices) {
            let path = self.option_file_path(*at);
            let text = format!(
                "a plugin or another file may have taken precedence, so access.rules denies everything. To use only \
                 this file, replace access.rules with access.mosquitto_acl = {:?}",
                path.display().to_string()
            );
            self.draft.replace_outcome(*at, OptionOutcome::Unsupported, text);
        }
        let rules = rules.display();
        self.draft.add_loss_note(format!(
            "plugins may have controlled access, and Nightjar has no plugins: EVERYTHING IS DENIED by {rules}, and \
             anonymous clients are rejected. Add rules such as `allow user ann to all on ann/#` to that file \
             (docs/access-rules.md), and test them with `nightjar ctl acl test`. To accept anonymous clients, set \
             listeners.*.anonymous = true"
        ));
    }

    /// Omits each listener on which sharing another listener's password or ACL file would allow more than mosquitto
    /// did. Also omits the listeners that a plugin may have controlled, unless `closed` says that everything is denied
    /// anyway.
    fn omit_conflicting_listeners(&mut self, listeners: &mut Vec<ListenerAccessFiles>, closed: bool) {
        for at in self.conf.option_indices(&self.conf.global) {
            let name = self.option(at).name.as_str();
            if matches!(name, "password_file" | "acl_file" | "allow_anonymous") && !self.conf.listeners.is_empty() {
                self.report_unsupported(
                    at,
                    "mosquitto ignores this option because it precedes `per_listener_settings true`",
                );
            }
        }
        if !closed {
            let plugin = "a plugin may have controlled access, and Nightjar has no plugins. Write access rules for \
                its clients (docs/access-rules.md), then add the listener";
            self.omit_listeners(listeners, plugin, |_, (_, one)| one.may_have_access_plugin);
        }
        // mosquitto ignores the password file on a listener that takes user names from certificates.
        for (location, one) in listeners.iter_mut().enumerate() {
            if self.imported_listeners[location].uses_certificate_names {
                for at in std::mem::take(&mut one.password_option_indices) {
                    self.report_changed(at, "not needed: this listener authenticates clients by certificate only");
                }
            }
        }
        let path = |writer: &Self, list: &[usize]| list.first().map(|&at| writer.option_file_path(at));
        if let Some(used) = listeners.iter().find_map(|one| path(self, &one.password_option_indices)) {
            let why = format!(
                "auth.password_file = {:?} would accept users that mosquitto rejected on this listener. If all users \
                 may use every listener, merge the password files, then add the listener",
                used.display().to_string()
            );
            self.omit_listeners(listeners, &why, |writer, (location, one)| {
                let kept = &writer.imported_listeners[location];
                match path(writer, &one.password_option_indices) {
                    Some(own) => own != used,
                    None => !kept.allows_anonymous && !kept.uses_certificate_names,
                }
            });
            let certified = self
                .imported_listeners
                .iter()
                .filter(|kept| kept.uses_certificate_names)
                .flat_map(|kept| kept.table_names.clone());
            for table in certified.collect::<Vec<_>>() {
                self.toml.set(&format!("listeners.{table}"), "authentication", "[\"certificate\"]");
            }
        }
        self.disable_authentication_where_unchecked(listeners);
        if let Some(used) = listeners.iter().find_map(|one| path(self, &one.acl_option_indices)) {
            let why = format!(
                "access.mosquitto_acl = {:?} would replace this listener's own ACL. Write rules that suit all \
                 listeners, then add the listener",
                used.display().to_string()
            );
            self.omit_listeners(listeners, &why, |writer, (_, one)| {
                path(writer, &one.acl_option_indices).is_some_and(|own| own != used)
            });
        }
    }

    /// Disables authentication on the listeners that allow anonymous clients and have no password file. mosquitto
    /// ignores user names on such a listener, even if other listeners verify them.
    fn disable_authentication_where_unchecked(&mut self, listeners: &[ListenerAccessFiles]) {
        let everywhere = self.dynamic_security.is_some();
        let has_users = |(kept, one): (&ImportedListener, &ListenerAccessFiles)| {
            everywhere || kept.uses_certificate_names || !one.password_option_indices.is_empty()
        };
        if !self.imported_listeners.iter().zip(listeners).any(has_users) {
            return;
        }
        let open = self
            .imported_listeners
            .iter()
            .zip(listeners)
            .filter(|(kept, one)| kept.allows_anonymous && !has_users((kept, one)));
        let open: Vec<_> = open.map(|(kept, _)| (kept.port, kept.conf_index, kept.table_names.clone())).collect();
        for (port, group, tables) in open {
            let names_users =
                |at: &usize| ["user ", "%u"].iter().any(|text| self.rules_may_contain(&self.conf.listeners[*at], text));
            if let Some(at) = self.opening_option_index(group.filter(names_users)) {
                let text = "user names are not authenticated on this listener: all its clients get the permissions of \
                     anonymous clients";
                self.draft.set_outcome_as_loss(at, OptionOutcome::Changed, format!("listeners.{}: {text}", tables[0]));
            }
            self.draft.add_note(format!(
                "a client ID belongs to the user who last authenticated with it: listeners.{} rejects the ID until \
                 that session ends. To end the session instead, set auth.foreign_session = \"end\"",
                tables[0]
            ));
            self.ports_without_user_names.push(port);
            tables.iter().for_each(|table| self.toml.set(&format!("listeners.{table}"), "authentication", "[]"));
        }
    }

    fn omit_listeners(
        &mut self,
        listeners: &mut Vec<ListenerAccessFiles>,
        why: &str,
        out: impl Fn(&Self, (usize, &ListenerAccessFiles)) -> bool,
    ) {
        for location in (0..listeners.len()).rev() {
            if !out(self, (location, &listeners[location])) {
                continue;
            }
            listeners.remove(location);
            let kept = self.imported_listeners.remove(location);
            kept.table_names.iter().for_each(|table| self.toml.remove(&format!("listeners.{table}")));
            if let Some(at) = kept.conf_index {
                self.report_group_omitted(&self.conf.listeners[at], &format!("the listener is omitted: {why}"));
            }
        }
    }

    /// Sets `table.key` to the file that the first of `options` names, and reports any different file as a loss.
    /// Returns whether there was a file.
    fn set_file_setting(&mut self, options: Vec<usize>, table: &str, key: &str) -> bool {
        let mut used: Option<PathBuf> = None;
        for at in options {
            let path = self.option_file_path(at);
            if used.is_none() {
                self.set_path(table, key, &path);
                used = Some(path.clone());
            }
            if used.as_ref() == Some(&path) {
                let text = format!("{table}.{key} = {:?}: the file is used unchanged", path.display().to_string());
                self.draft.replace_outcome(at, OptionOutcome::Honoured, text);
            } else {
                let text = format!("all listeners share one {table}.{key}: merge the files");
                self.draft.set_outcome_as_loss(at, OptionOutcome::Unsupported, text);
            }
        }
        used.is_some()
    }

    fn add_plugin_notes(&mut self) {
        let is = |name: &str| self.conf.options.iter().any(|option| loads_plugin_named(option, name));
        let (dynamic, persist) = (is("dynamic_security"), is("persist") && !is("persist_sqlite"));
        if dynamic && self.dynamic_security.is_none() {
            self.draft.add_note(
                "mosquitto's dynamic security users, groups and roles are not imported, because the file cannot be \
                 read or other plugins also control access. Start the broker, then run `nightjar ctl user import \
                 dynamic-security.json`",
            );
        }
        if persist {
            self.draft.add_loss_note(
                "sessions and messages stored by a persistence plugin are not imported: only mosquitto.db is read",
            );
        }
    }
}

/// Whether the option loads a plugin whose file name contains `name`.
pub(super) fn loads_plugin_named(option: &ConfOption, name: &str) -> bool {
    matches!(option.definition.canonical_name, "plugin" | "plugin_load") && plugin_file_name(option).contains(name)
}

/// Whether the option loads a plugin that may control access. Three of mosquitto's own plugins do not count: one is for
/// persistence, and two only read files that Nightjar reads too.
pub(super) fn may_control_access(option: &ConfOption) -> bool {
    let harmless = ["mosquitto_password_file", "mosquitto_acl_file", "mosquitto_persist_sqlite"];
    let file = plugin_file_name(option);
    let name = file.strip_suffix(".so").or_else(|| file.strip_suffix(".dll")).unwrap_or(file);
    let name = name.trim_prefix("lib");
    matches!(option.definition.canonical_name, "plugin" | "plugin_load") && !harmless.contains(&name)
}

/// The file name of a plugin, whose path may use Windows separators.
fn plugin_file_name(option: &ConfOption) -> &str {
    option.text().rsplit(['/', '\\']).next().unwrap_or_default()
}

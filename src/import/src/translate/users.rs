//! Imports the users, groups and roles of mosquitto's dynamic security plugin.
//!
//! They are imported if that plugin is the only one that controls access, applies to all listeners, and has a readable
//! file. Otherwise it is treated like any other plugin, and everything is denied.

use super::Translator;
use super::files::{loads_plugin_named, may_control_access};
use crate::report::OptionOutcome;
use nightjar_dynsec::Command;

const DYNSEC_PLUGIN_NAME: &str = "mosquitto_dynamic_security";
/// The plugin option that names its file, in both spellings.
const DYNSEC_FILE_OPTIONS: [&str; 2] = ["plugin_opt_config_file", "auth_opt_config_file"];

/// The limit on notes in the report, since there may be one for each of thousands of users.
const MAX_DYNSEC_NOTES: usize = 20;

/// The users, groups and roles to import.
pub(super) struct DynamicSecurity {
    /// The index of the option that loads the dynamic security plugin.
    plugin_option_index: usize,
    /// The commands that create the users, groups and roles in the store.
    pub(super) commands: Vec<Command>,
}

impl Translator<'_> {
    /// Reads the file of mosquitto's dynamic security, if no other plugin controls access.
    pub(super) fn translate_dynamic_security(&mut self) {
        let conf = self.conf;
        let mut deciding = (0..conf.options.len()).filter(|&at| may_control_access(&conf.options[at]));
        let (Some(plugin), None) = (deciding.next(), deciding.next()) else { return };
        let option = &conf.options[plugin];
        let is_named = conf.options.iter().rposition(|option| DYNSEC_FILE_OPTIONS.contains(&option.name.as_str()));
        let Some(at) = is_named.filter(|_| loads_plugin_named(option, DYNSEC_PLUGIN_NAME)) else { return };
        if conf.has_per_listener_settings || option.definition.canonical_name != "plugin" {
            return;
        }
        let path = self.absolute_path(self.option(at).text());
        let shown = path.display();
        let text = nightjar_config::access::read_text(&path);
        let (mut commands, mut notes) = match text.and_then(|text| nightjar_dynsec::read_file(&text)) {
            Ok(found) => found,
            Err(why) => {
                for line in why.lines() {
                    self.draft.add_note(format!("{shown}: users, groups and roles cannot be read: {line}"));
                }
                return;
            }
        };
        nightjar_auth::check_hashes(&mut commands, &mut notes);
        let count = |is: fn(&Command) -> bool| commands.iter().filter(|command| is(command)).count();
        self.draft.add_note(format!(
            "{} users, {} groups and {} roles are imported from {shown} into the store; to manage them, see \
             docs/dynamic-security.md",
            count(|command| matches!(command, Command::CreateUser(..))),
            count(|command| matches!(command, Command::CreateGroup(..))),
            count(|command| matches!(command, Command::CreateRole(..))),
        ));
        let more = notes.notes.len().saturating_sub(MAX_DYNSEC_NOTES);
        notes.notes.iter().take(MAX_DYNSEC_NOTES).for_each(|note| self.draft.add_note(format!("{shown}: {note}")));
        if more > 0 {
            self.draft.add_note(format!(
                "{shown}: {more} similar notes are not shown: `nightjar ctl user import --json` lists them"
            ));
        }
        let outcome = "users, groups and roles are imported into the store: see docs/dynamic-security.md";
        for at in [plugin, at] {
            self.draft.replace_outcome(at, OptionOutcome::Honoured, outcome);
        }
        self.dynamic_security = Some(DynamicSecurity { plugin_option_index: plugin, commands });
    }

    /// Whether the option loads a plugin that may control access, and that the import does not replace.
    pub(super) fn is_unreplaced_access_plugin(&self, at: usize) -> bool {
        let is_replaced = self.dynamic_security.as_ref().is_some_and(|imported| imported.plugin_option_index == at);
        !is_replaced && may_control_access(self.option(at))
    }
}

//! Users, groups and roles of mosquitto's dynamic security, which Nightjar has too.
//!
//! They come along if that plugin alone has decided about access, for all listeners, and its file can be read. Otherwise it is a
//! plugin as any other, and everything is denied.

use super::Writer;
use super::files::{is_plugin, may_decide};
use crate::report::OptionOutcome;
use nightjar_dynsec::Command;

const PLUGIN: &str = "mosquitto_dynamic_security";
/// The option of the plugin that names its file, in the words of either version.
const FILE_OPTIONS: [&str; 2] = ["plugin_opt_config_file", "auth_opt_config_file"];

/// A report with a line for each of many thousand users helps nobody.
const MAX_NOTES: usize = 20;

/// Users, groups and roles that come along.
pub(super) struct DynamicSecurity {
    /// The option that loads the plugin.
    plugin: usize,
    /// What puts them into the store.
    pub(super) commands: Vec<Command>,
}

impl Writer<'_> {
    /// Reads the file of mosquitto's dynamic security, if nothing else has decided.
    pub(super) fn dynamic_security(&mut self) {
        let conf = self.conf;
        let mut deciding = (0..conf.options.len()).filter(|&at| may_decide(&conf.options[at]));
        let (Some(plugin), None) = (deciding.next(), deciding.next()) else { return };
        let option = &conf.options[plugin];
        let is_named = conf.options.iter().rposition(|option| FILE_OPTIONS.contains(&option.name.as_str()));
        let Some(at) = is_named.filter(|_| is_plugin(option, PLUGIN)) else { return };
        if conf.per_listener || option.definition.means != "plugin" {
            return;
        }
        let path = self.absolute(self.option(at).text());
        let shown = path.display();
        let text = nightjar_config::access::read_text(&path);
        let (mut commands, mut notes) = match text.and_then(|text| nightjar_dynsec::read_file(&text)) {
            Ok(found) => found,
            Err(why) => {
                for line in why.lines() {
                    self.draft.note(format!("{shown}: users, groups and roles cannot be read: {line}"));
                }
                return;
            }
        };
        nightjar_auth::check_hashes(&mut commands, &mut notes);
        let count = |is: fn(&Command) -> bool| commands.iter().filter(|command| is(command)).count();
        self.draft.note(format!(
            "{} users, {} groups and {} roles are imported from {shown} into the store; to manage them, see \
             docs/dynamic-security.md",
            count(|command| matches!(command, Command::CreateUser(..))),
            count(|command| matches!(command, Command::CreateGroup(..))),
            count(|command| matches!(command, Command::CreateRole(..))),
        ));
        let more = notes.notes.len().saturating_sub(MAX_NOTES);
        notes.notes.iter().take(MAX_NOTES).for_each(|note| self.draft.note(format!("{shown}: {note}")));
        if more > 0 {
            self.draft.note(format!(
                "{shown}: {more} similar notes are not shown: `nightjar ctl user import --json` lists them"
            ));
        }
        let outcome = "users, groups and roles are imported into the store: see docs/dynamic-security.md";
        for at in [plugin, at] {
            self.draft.replace_outcome(at, OptionOutcome::Honoured, outcome);
        }
        self.dynamic_security = Some(DynamicSecurity { plugin, commands });
    }

    /// Whether the option loads a plugin that may decide, and that nothing here replaces.
    pub(super) fn decides(&self, at: usize) -> bool {
        let is_replaced = self.dynamic_security.as_ref().is_some_and(|of| of.plugin == at);
        !is_replaced && may_decide(self.option(at))
    }
}

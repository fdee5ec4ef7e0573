//! Completes the help of `nightjar ctl`: groups its commands by task, and adds the examples and the older spellings.

use clap::Command;

const EXAMPLES: &str = include_str!("examples.txt");
/// A parent's help shows at most this many examples. Its subcommands show all of theirs.
const MAX_PARENT_EXAMPLES: usize = 8;

/// The commands of `ctl` by task.
const GROUPS: [(&str, &str); 9] = [
    ("Monitor", "status alerts counts nodes listeners topics"),
    ("Diagnose", "explain trace acl log support-bundle"),
    ("Talk to devices", "publish subscribe request"),
    ("Clients", "clients sessions subscriptions ban"),
    ("Stored messages", "retained queue dead-letters delayed"),
    ("Topic history", "stream history replay erase"),
    ("MQTT users", "user group role"),
    ("Administrators", "account api-key audit"),
    ("The broker", "reload config bridge cluster backup upgrade store"),
];

/// The released names of subcommands that are now aliases: the parent, the older name and the current name.
const OLDER_NAMES: [(&str, &str, &str); 5] = [
    ("sessions", "delete", "remove"),
    ("retained", "delete", "remove"),
    ("dead-letters", "discard", "remove"),
    ("delayed", "cancel", "remove"),
    ("role", "forget", "remove-acl"),
];

/// A heading and its entries, each with a name and a description.
type Section = (&'static str, Vec<(String, String)>);

fn entry(command: &Command) -> (String, String) {
    (command.get_name().to_owned(), command.get_about().map(ToString::to_string).unwrap_or_default())
}

/// Replaces clap's list of subcommands, which cannot have headings. All options of `command` must be global.
fn with_sections(command: Command, sections: &[Section]) -> Command {
    let style = *command.get_styles().get_header();
    let width = sections.iter().flat_map(|(_, entries)| entries).map(|(name, _)| name.len()).max().unwrap_or(0);
    let mut template = format!("{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{style}Commands:{style:#}\n");
    for (heading, entries) in sections {
        template.extend((!heading.is_empty()).then(|| format!(" {style}{heading}{style:#}\n")));
        template.extend(entries.iter().map(|(name, about)| format!("  {name:width$}  {about}\n")));
    }
    if command.get_positionals().next().is_some() {
        template += &format!("\n{style}Arguments:{style:#}\n{{positionals}}\n");
    }
    command.help_template(template + &format!("\n{style}Global options:{style:#}\n{{options}}{{after-help}}"))
}

/// The examples of the command at `path`, or the first example of each of its subcommands.
fn examples(path: &str, command: &Command) -> Vec<String> {
    let mut seen = Vec::new();
    let lines = EXAMPLES.lines().filter(|line| {
        let Some(rest) = line.strip_prefix(path).filter(|rest| rest.is_empty() || rest.starts_with(' ')) else {
            return false;
        };
        let subcommand = rest.split(' ').nth(1).filter(|word| command.find_subcommand(word).is_some());
        let is_first = subcommand.is_none() || !seen.contains(&subcommand);
        seen.push(subcommand);
        is_first
    });
    lines.take(MAX_PARENT_EXAMPLES).map(|line| format!("  {line}")).collect()
}

fn complete(parent_path: &str, mut command: Command) -> Command {
    let (name, path) = (command.get_name().to_owned(), format!("{parent_path} {}", command.get_name()));
    if let Some((_, old, new)) = OLDER_NAMES.iter().find(|(parent, ..)| *parent == name) {
        let older = ("Older spelling", vec![((*old).to_owned(), format!("The same as {new}"))]);
        let current = ("", command.get_subcommands().map(entry).collect());
        command = with_sections(command, &[current, older]);
    }
    let aliases = command.get_arguments().filter_map(|argument| {
        Some(format!("--{} is another spelling of --{}.", argument.get_aliases()?.first()?, argument.get_long()?))
    });
    let examples = examples(&path, &command);
    let paragraphs = [
        aliases.collect::<Vec<_>>().join("\n"),
        if examples.is_empty() { String::new() } else { format!("Examples:\n{}", examples.join("\n")) },
        command.get_after_help().map(ToString::to_string).unwrap_or_default(),
    ];
    let text = paragraphs.into_iter().filter(|text| !text.is_empty()).collect::<Vec<_>>().join("\n\n");
    if !text.is_empty() {
        command = command.after_help(text);
    }
    command.mut_subcommands(|subcommand| complete(&path, subcommand))
}

/// Completes the definition of `ctl`. Only the help and the man pages need this, so a broker does not pay for it.
pub(in crate::cli) fn with_help(ctl: Command) -> Command {
    let entries = |names: &str| names.split(' ').filter_map(|name| ctl.find_subcommand(name)).map(entry).collect();
    let sections = GROUPS.map(|(heading, names)| (heading, entries(names)));
    with_sections(ctl, &sections).mut_subcommands(|command| complete("nightjar ctl", command))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::ctl::Ctl;
    use clap::CommandFactory as _;

    fn visit(path: &str, command: &Command, check: &mut impl FnMut(&str, &Command)) {
        check(path, command);
        command.get_subcommands().for_each(|inner| visit(&format!("{path} {}", inner.get_name()), inner, check));
    }

    #[test]
    fn every_command_is_in_one_group_and_fits_a_line() {
        let ctl = Ctl::command();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.split(' ')).collect();
        let mut all: Vec<&str> = ctl.get_subcommands().map(Command::get_name).collect();
        grouped.sort_unstable();
        all.sort_unstable();
        assert_eq!(grouped, all);
        let parents = OLDER_NAMES.iter().filter_map(|(parent, ..)| ctl.find_subcommand(parent));
        for (name, about) in parents.chain([&ctl]).flat_map(Command::get_subcommands).map(entry) {
            assert!(about.len() <= 80, "{name}: {about}");
        }
    }

    #[test]
    fn every_everyday_command_has_an_example() {
        // These need a cluster, a pending upgrade, an alert or an ID.
        let rare = ["ctl cluster", "ctl upgrade finalize", "ctl alerts acknowledge", "ctl replay cancel"];
        visit("nightjar ctl", &Ctl::command(), &mut |path, command| {
            assert!(!examples(path, command).is_empty() || rare.iter().any(|rare| path.contains(rare)), "{path}");
        });
    }

    #[test]
    fn removal_and_confirmation_are_spelled_alike_everywhere() {
        let ctl = Ctl::command();
        visit("ctl", &ctl, &mut |path, command| {
            assert!(!["delete", "discard", "forget"].contains(&command.get_name()), "{path}");
            assert!(command.get_name() != "remove" || command.get_all_aliases().any(|name| name == "delete"), "{path}");
            let yes = command.get_arguments().find(|argument| argument.get_long() == Some("yes"));
            assert!(yes.is_none_or(|yes| yes.get_short() == Some('y')), "{path}");
        });
        for (parent, old, new) in OLDER_NAMES {
            assert_eq!(
                ctl.find_subcommand(parent).and_then(|it| it.find_subcommand(old)).map(Command::get_name),
                Some(new)
            );
        }
    }
}

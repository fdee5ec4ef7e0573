//! Short hints that replace clap's usage errors for common mistakes, such as the arguments of mosquitto.
//!
//! A hint never quotes an argument. clap's own errors do, and the argument may be a password.

use clap::error::{ContextKind, ContextValue, ErrorKind};

const DAEMON_HINT: &str = "Nightjar has no daemon mode (-d): start the service with `sudo systemctl start nightjar`, \
    or run `nightjar` in the background from your shell";
const PASSWD_BATCH_HINT: &str = "mosquitto_passwd's -b is not supported: pipe the password to \
    `nightjar passwd add --stdin FILE USER`, or use `passwd change` for an existing user";
const PASSWD_CREATE_HINT: &str = "mosquitto_passwd's -c is not needed: `nightjar passwd add FILE USER` creates a missing file, \
    and keeps the users of an existing file";
const PASSWD_DELETE_HINT: &str = "mosquitto_passwd's -D is not supported: use `nightjar passwd remove FILE USER`";
const PASSWD_UPGRADE_HINT: &str = "mosquitto_passwd's -U is not supported: add each user to a new file with \
    `nightjar passwd add FILE USER`";
const PASSWD_HASH_HINT: &str = "mosquitto_passwd's -H and -I are not supported: use `nightjar passwd add FILE USER`, and `--hash` to choose the format";
const NO_COMMAND_HINT: &str = "expected a command after `passwd`: use `nightjar passwd add FILE USER` for a new user, \
    or `nightjar passwd change FILE USER` for an existing user";
const EXTRA_ARGUMENT_HINT: &str = "unexpected argument: passwords are not accepted on the command line; \
    enter the password at the prompt, or use --stdin or --password-file";

/// The flags of `mosquitto_passwd`, each with its hint. If several flags are given, the first in this list selects the
/// hint.
const PASSWD_FLAG_HINTS: [(char, &str); 6] = [
    ('D', PASSWD_DELETE_HINT),
    ('U', PASSWD_UPGRADE_HINT),
    ('b', PASSWD_BATCH_HINT),
    ('c', PASSWD_CREATE_HINT),
    ('H', PASSWD_HASH_HINT),
    ('I', PASSWD_HASH_HINT),
];

/// Returns the hint that replaces `error`, if there is one. `arguments` excludes the program name.
pub(super) fn hint_for_error(error: &clap::Error, arguments: &[&str]) -> Option<&'static str> {
    let unknown = match (error.kind(), error.get(ContextKind::InvalidArg)) {
        (ErrorKind::UnknownArgument, Some(ContextValue::String(argument))) => Some(argument.as_str()),
        _ => None,
    };
    // For a misspelled long option, clap's suggestion is more useful.
    let may_be_password = unknown.is_some_and(|argument| !argument.starts_with("--"));
    let has_no_command =
        error.kind() == ErrorKind::InvalidSubcommand && error.get(ContextKind::SuggestedSubcommand).is_none();
    match *arguments.first()? {
        "passwd" if has_no_command => passwd_flag_hint(arguments).or(Some(NO_COMMAND_HINT)),
        "passwd" if may_be_password => passwd_flag_hint(arguments).or(Some(EXTRA_ARGUMENT_HINT)),
        "ctl" if may_be_password && sets_user_password(arguments) => Some(EXTRA_ARGUMENT_HINT),
        first if first == "serve" || first.starts_with('-') => {
            matches!(unknown, Some("-d" | "--daemon")).then_some(DAEMON_HINT)
        }
        _ => None,
    }
}

/// Returns a hint if the first argument is a command of `ctl`, as in `nightjar status`.
pub(super) fn missing_ctl_hint(cli: &clap::Command, arguments: &[&str]) -> Option<String> {
    let word = arguments.first().filter(|word| cli.find_subcommand(word).is_none())?;
    let name = cli.find_subcommand("ctl")?.find_subcommand(word)?.get_name();
    Some(format!("`{name}` is a command for a running broker: use `nightjar ctl {name}`"))
}

fn passwd_flag_hint(arguments: &[&str]) -> Option<&'static str> {
    let is_known = |letter: char| PASSWD_FLAG_HINTS.iter().any(|(flag, _)| *flag == letter);
    let short_options = arguments.iter().filter_map(|argument| argument.strip_prefix('-'));
    let given: String = short_options.filter(|letters| letters.chars().all(is_known)).collect();
    PASSWD_FLAG_HINTS.into_iter().find(|(flag, _)| given.contains(*flag)).map(|(_, hint)| hint)
}

fn sets_user_password(arguments: &[&str]) -> bool {
    arguments
        .windows(2)
        .any(|pair| matches!(pair, ["user" | "users" | "account" | "accounts", "add" | "init" | "password"]))
}

//! `nightjar passwd`: manages the users in a password file.

use super::{Failure, non_stdin_path_parser};
use clap::{Args, Subcommand, ValueEnum};
use nightjar_auth::file::{PasswordFile, parse_line};
use nightjar_auth::hash::{Hash, StoredHash};
use nightjar_platform::{access, atomic_file};
use std::fs;
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

/// The subcommands of `nightjar passwd`.
#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Add a user, creating the file if necessary
    Add(UserArgs),
    /// Change a user's password
    Change(UserArgs),
    /// Remove a user
    #[command(alias = "delete")]
    Remove {
        /// The password file
        #[arg(value_parser = non_stdin_path_parser())]
        file: PathBuf,
        /// The user name
        user: String,
    },
    /// Verify a password; exit with code 0 if it is correct and 1 otherwise
    Check {
        /// The password file
        #[arg(value_parser = non_stdin_path_parser())]
        file: PathBuf,
        /// The user name
        user: String,
        #[command(flatten)]
        from: PasswordSource,
    },
    /// List the users and their hash algorithms
    List {
        /// The password file
        #[arg(value_parser = non_stdin_path_parser())]
        file: PathBuf,
    },
}

/// A user and a password.
#[derive(Debug, Args)]
pub(super) struct UserArgs {
    /// The password file
    #[arg(value_parser = non_stdin_path_parser())]
    file: PathBuf,
    /// The user name
    user: String,
    /// Also store SCRAM-SHA-256 keys, so that MQTT 5 clients can authenticate without sending the password
    #[arg(long)]
    scram: bool,
    /// The format of the hash [default: mosquitto in a file of mosquitto, otherwise argon2id]
    #[arg(long, value_name = "FORMAT")]
    hash: Option<HashFormat>,
    #[command(flatten)]
    from: PasswordSource,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum HashFormat {
    /// The strongest format
    Argon2id,
    /// PBKDF2, which mosquitto can read
    Mosquitto,
}

/// The source of the password. The default is a prompt on the terminal.
#[derive(Debug, Args)]
#[group(multiple = false)]
pub(super) struct PasswordSource {
    /// Read the password from the first line of standard input instead of prompting
    #[arg(long)]
    stdin: bool,
    /// Read the password from the first line of this file; - for standard input
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
}

impl PasswordSource {
    /// Reads the password. If `confirm` is set, a password that is typed at the prompt must be repeated.
    pub(super) fn read(&self, confirm: bool) -> Result<String, Failure> {
        let failed = |what: &str, error: std::io::Error| Failure::Other(format!("{what}: {error}").into());
        let password = if self.stdin || self.password_file.as_deref() == Some(Path::new("-")) {
            access::read_password_line(io::stdin().lock())
                .map_err(|why| failed("standard input", io::Error::other(why)))?
        } else if let Some(path) = &self.password_file {
            let text = access::read_password(path)
                .map_err(|why| Failure::Other(format!("{}: {why}", path.display()).into()))?;
            text.lines().next().unwrap_or_default().to_owned()
        } else {
            let password = rpassword::prompt_password("Password: ")
                .map_err(|error| failed("cannot prompt for the password (without a terminal, use --stdin)", error))?;
            if confirm {
                let repeated =
                    rpassword::prompt_password("Repeat password: ").map_err(|error| failed("terminal", error))?;
                if repeated != password {
                    return Err(Failure::Other("the passwords do not match; nothing was changed".into()));
                }
            }
            password
        };
        if password.is_empty() {
            return Err(Failure::Other(
                "expected a password, found none: the first line is empty; nothing was changed".into(),
            ));
        }
        warn_about_whitespace(&password);
        Ok(password)
    }
}

/// Warns about whitespace that was probably pasted with a password.
pub(super) fn warn_about_whitespace(password: &str) {
    if let Some(warning) = access::whitespace_warning("the password", password) {
        let _ = writeln!(io::stderr(), "warning: {warning}");
    }
}

/// Runs the command.
pub(super) fn run(command: &Command) -> Result<(), Failure> {
    match command {
        Command::Add(args) => {
            let lines = read_password_file(&args.file, true)?;
            if user_names(&lines).any(|name| name == args.user) {
                return Err(Failure::Other(
                    format!("user {:?} already exists; use `nightjar passwd change` to set a new password", args.user)
                        .into(),
                ));
            }
            let is_shared = is_mosquittos_file(args, &lines);
            save_user(args, lines, is_shared)
        }
        Command::Change(args) => {
            let lines = read_password_file(&args.file, false)?;
            let is_shared = is_mosquittos_file(args, &lines);
            save_user(args, remove_user(lines, &args.user, &args.file)?, is_shared)
        }
        Command::Remove { file, user } => {
            let lines = remove_user(read_password_file(file, false)?, user, file)?;
            save_password_file(file, &lines)
        }
        Command::Check { file, user, from } => {
            let lines = read_password_file(file, false)?;
            let password = from.read(false)?;
            let hashes = lines.iter().filter_map(|line| parse_line(line)).filter(|(name, _)| name == user);
            let mut hashes = hashes.filter_map(|(_, hash)| StoredHash::parse(hash).ok()).peekable();
            if hashes.peek().is_none() {
                return Err(unknown_user_failure(user, file));
            }
            if hashes.all(|hash| hash.verify(password.as_bytes())) {
                // Do not change this output, because scripts may compare it.
                return super::print("right\n");
            }
            Err(Failure::Other("wrong password".into()))
        }
        Command::List { file } => list_users(&read_password_file(file, false)?),
    }
}

fn list_users(lines: &[String]) -> Result<(), Failure> {
    let mut text = String::new();
    for (name, hash) in lines.iter().filter_map(|line| parse_line(line)) {
        let kind = hash.split('$').nth(1).unwrap_or_default();
        let kind = match kind {
            "6" => "sha512 (mosquitto)",
            "7" => "pbkdf2 (mosquitto)",
            "2a" | "2b" | "2y" => "bcrypt",
            _ if hash.starts_with("PBKDF2$") => "pbkdf2 (go-auth)",
            other => other,
        };
        text += &format!("{name}\t{kind}\n");
    }
    super::print(&text)
}

/// Reads and validates a password file, and returns its lines. With `may_be_missing`, a missing file counts as empty.
fn read_password_file(path: &Path, may_be_missing: bool) -> Result<Vec<String>, Failure> {
    if may_be_missing && !path.exists() {
        return Ok(Vec::new());
    }
    PasswordFile::read(path).map_err(|problems| {
        let name = path.to_string_lossy();
        let all = access::error_lines(problems.iter().map(|problem| (&name, problem)));
        Failure::Other(all.join("\n").into())
    })?;
    let text = access::read_text(path).map_err(|why| Failure::Other(format!("{}: {why}", path.display()).into()))?;
    Ok(text.lines().map(str::to_owned).collect())
}

fn user_names(lines: &[String]) -> impl Iterator<Item = &str> {
    lines.iter().filter_map(|line| parse_line(line)).map(|(name, _)| name)
}

fn unknown_user_failure(user: &str, path: &Path) -> Failure {
    Failure::Other(format!("{} has no user {user:?}", path.display()).into())
}

fn remove_user(mut lines: Vec<String>, user: &str, path: &Path) -> Result<Vec<String>, Failure> {
    let count = lines.len();
    lines.retain(|line| parse_line(line).is_none_or(|(name, _)| name != user));
    if lines.len() == count { Err(unknown_user_failure(user, path)) } else { Ok(lines) }
}

/// Whether mosquitto may use the file too. mosquitto does not start if a file has a hash that it cannot read.
///
/// The other users' hashes decide, so that a new password can repair the only foreign hash. Without other users, the
/// user's own hash or the location of the file decides.
fn is_mosquittos_file(args: &UserArgs, lines: &[String]) -> bool {
    let is_mosquittos = |(_, hash): &(&str, &str)| hash.starts_with("$6$") || hash.starts_with("$7$");
    let (own, others): (Vec<_>, Vec<_>) =
        lines.iter().filter_map(|line| parse_line(line)).partition(|(name, _)| *name == args.user);
    if !others.is_empty() {
        return others.iter().all(is_mosquittos);
    }
    let path = std::path::absolute(&args.file).unwrap_or_default();
    own.iter().any(is_mosquittos)
        || path.ancestors().skip(1).take(2).any(|folder| folder.join("mosquitto.conf").exists())
}

fn save_user(args: &UserArgs, mut lines: Vec<String>, is_shared: bool) -> Result<(), Failure> {
    let name = &args.user;
    if name.is_empty() || name.trim() != name || name.contains([':', '\n', '\r']) || name.starts_with(['#', '\u{feff}'])
    {
        let expected = "expected a user name with no colon, no leading or trailing whitespace and no leading #";
        return Err(Failure::Other(expected.into()));
    }
    let password = zeroize::Zeroizing::new(args.from.read(true)?);
    let format = args.hash.unwrap_or(if is_shared { HashFormat::Mosquitto } else { HashFormat::Argon2id });
    let make = if format == HashFormat::Mosquitto { Hash::make_for_mosquitto } else { Hash::make };
    lines.push(format!("{name}:{}", make(password.as_bytes()).to_text()));
    if is_shared && (args.scram || format != HashFormat::Mosquitto) {
        let path = args.file.display();
        let _ = writeln!(io::stderr(), "warning: mosquitto cannot read this entry, and will not start with {path}");
    }
    if args.scram {
        lines.push(format!("{name}:{}", Hash::make_scram(password.as_bytes()).to_text()));
    }
    save_password_file(&args.file, &lines)
}

fn save_password_file(path: &Path, lines: &[String]) -> Result<(), Failure> {
    let text: String = lines.iter().flat_map(|line| [line, "\n"]).collect();
    // Symbolic links are followed, so that the target is replaced and not the link.
    let target = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let saved = replace_atomically(&target, &text).or_else(|error| match error.kind() {
        // A bind-mounted file cannot be replaced, and in a container its directory is often not writable.
        ErrorKind::ResourceBusy | ErrorKind::ReadOnlyFilesystem | ErrorKind::PermissionDenied if target.is_file() => {
            overwrite_in_place(&target, &text)
        }
        _ => Err(error),
    });
    saved.map_err(|error| {
        let hint = match error.kind() {
            ErrorKind::ReadOnlyFilesystem => "; if the file is mounted into a container, change it on the host",
            _ => "",
        };
        Failure::Other(format!("{}: {}{hint}", path.display(), access::explain(&target, "write", &error)).into())
    })?;
    let _ = writeln!(io::stderr(), "note: a running broker applies this change after `nightjar ctl reload`");
    Ok(())
}

/// Replaces the file atomically, so that a reader never sees a partial file. Keeps its owner and mode.
fn replace_atomically(path: &Path, text: &str) -> io::Result<()> {
    let new_path = path.with_added_extension("new");
    let old = fs::metadata(path).ok();
    // A new file is readable by its group: in a set-group-ID directory, that is the broker's group.
    let mode = old.as_ref().map_or(0o640, |found| found.mode() & 0o777);
    let mut file = atomic_file::create_private(&new_path)?;
    if let Some(old) = old {
        // Only root can change the owner. Any other user who edits the file normally owns it already.
        let _ = std::os::unix::fs::fchown(&file, Some(old.uid()), Some(old.gid()));
    }
    file.set_permissions(fs::Permissions::from_mode(mode))
        .and_then(|()| file.write_all(text.as_bytes()))
        .and_then(|()| atomic_file::put_in_place(&file, &new_path, path))
        .inspect_err(|_| drop(fs::remove_file(&new_path)))
}

/// Writes the file in place. The file is extended before it is overwritten, so that a full disk leaves the existing
/// users intact.
fn overwrite_in_place(path: &Path, text: &str) -> io::Result<()> {
    let file = fs::OpenOptions::new().write(true).open(path)?;
    let (old_size, new_size) = (file.metadata()?.len(), text.len() as u64);
    file.write_all_at(&vec![b'\n'; new_size.saturating_sub(old_size) as usize], old_size)?;
    file.write_all_at(text.as_bytes(), 0)?;
    file.set_len(new_size)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn user_args(directory: &Path, user: &str, password: &str, scram: bool) -> UserArgs {
        let source = directory.join("password");
        fs::write(&source, format!("{password}\n")).unwrap();
        let from = PasswordSource { stdin: false, password_file: Some(source) };
        UserArgs { file: directory.join("users"), user: user.to_owned(), scram, hash: None, from }
    }

    #[test]
    fn users_can_be_added_changed_and_removed() {
        let directory = tempfile::tempdir().unwrap();
        let (path, file) = (directory.path(), directory.path().join("users"));
        run(&Command::Add(user_args(path, "ann", "one", true))).unwrap();
        run(&Command::Add(user_args(path, "bob", "two", false))).unwrap();
        assert!(run(&Command::Add(user_args(path, "ann", "x", false))).is_err());
        assert!(run(&Command::Add(user_args(path, "a:b", "x", false))).is_err());
        assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o640);
        let check = |user: &str, password: &str| {
            let UserArgs { file, user, from, .. } = user_args(path, user, password, false);
            run(&Command::Check { file, user, from }).is_ok()
        };
        assert!(check("ann", "one") && !check("ann", "two") && check("bob", "two") && !check("eve", "one"));
        run(&Command::Change(user_args(path, "ann", "three", false))).unwrap();
        assert!(check("ann", "three") && !check("ann", "one"));
        run(&Command::Remove { file: file.clone(), user: "bob".into() }).unwrap();
        assert!(run(&Command::Remove { file: file.clone(), user: "bob".into() }).is_err());
        let left = fs::read_to_string(&file).unwrap();
        assert!(left.lines().count() == 1 && left.starts_with("ann:$argon2id$"), "{left}");
        run(&Command::List { file }).unwrap();
    }

    #[test]
    fn an_invalid_file_is_not_changed() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("users");
        fs::write(&file, "ann:nonsense\n").unwrap();
        assert!(run(&Command::Add(user_args(directory.path(), "bob", "two", false))).is_err());
        assert_eq!(fs::read_to_string(&file).unwrap(), "ann:nonsense\n");
    }
}

//! `nightjar ctl user import-csv`: adds users from a spreadsheet.

use super::{AdminSession, labelled_lines, table};
use crate::cli::ctl::prompt;
use crate::cli::{Failure, input_path_parser, non_stdin_path_parser};
use clap::Args;
use hyper::Method;
use nightjar_platform::{access, entropy};
use nightjar_telemetry::csv_line;
use serde_json::{Map, Value, json};
use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

const IMPORT_PATH: &str = "/api/v1/dynsec/csv";
const MAX_FILE_BYTES: u64 = 4 << 20;
const MAX_PREVIEWED_USERS: usize = 10;
/// Letters and digits that cannot be confused. With 32 of them, every random byte selects one without bias.
const PASSWORD_ALPHABET: &[u8; 32] = b"abcdefghijkmnpqrstuvwxyz23456789";
const PASSWORD_LENGTH: usize = 24;

#[derive(Debug, Args)]
pub(in crate::cli::ctl) struct ImportCsv {
    /// The CSV file, with a column named username; - for standard input
    #[arg(value_parser = input_path_parser())]
    file: PathBuf,
    /// Grant this role to every new user; can be repeated
    #[arg(long, value_name = "NAME")]
    role: Vec<String>,
    /// Generate the missing passwords, and write them to this new CSV file
    #[arg(long, value_name = "FILE", value_parser = non_stdin_path_parser())]
    generate_passwords: Option<PathBuf>,
    /// Accept rows without a password; those users can log in only with a certificate
    #[arg(long, conflicts_with = "generate_passwords")]
    no_password: bool,
    /// Show what the import would do, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

fn generate_password() -> String {
    let mut bytes = [0; PASSWORD_LENGTH];
    entropy::fill(&mut bytes);
    // A spreadsheet never takes text that begins with a letter for a number.
    bytes[0] %= 16;
    bytes.iter().map(|byte| char::from(PASSWORD_ALPHABET[usize::from(byte % 32)])).collect()
}

/// Writes a file that only its owner can read. An existing file may be the only copy of earlier passwords.
fn save_passwords(path: &Path, passwords: &Map<String, Value>) -> io::Result<()> {
    let rows = passwords.iter().map(|(name, password)| csv_line([&**name, password.as_str().unwrap_or_default()]));
    // Excel needs the byte order mark to recognize UTF-8.
    let text = format!("\u{feff}{}{}", csv_line(["username", "password"]), rows.collect::<String>());
    if let Some(name) = passwords
        .keys()
        .find(|name| !name.starts_with('\'') && csv_line([name.as_str()]).trim_prefix('"').starts_with('\''))
    {
        eprintln!("note: the file has an apostrophe before names such as {name:?}, so that no spreadsheet runs them");
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

fn added_users(result: &Value) -> &[Value] {
    result["added"].as_array().map_or(&[], Vec::as_slice)
}

fn names_without_password(result: &Value) -> impl Iterator<Item = &str> {
    added_users(result).iter().filter(|user| user["has_password"] == false).filter_map(|user| user["username"].as_str())
}

fn summarize(result: &Value, verb: &str) -> String {
    let (added, existing) = (added_users(result).len(), result["existing"].as_array().map_or(0, Vec::len));
    let notes: String = labelled_lines("note", &result["notes"]).collect();
    format!("{notes}users {verb}: {added}; existing users left unchanged: {existing}\n")
}

fn describe_preview(result: &Value) -> String {
    let columns = [
        ("LINE", "/line"),
        ("USER", "/username"),
        ("CLIENT ID", "/clientid"),
        ("ROLES", "/roles"),
        ("GROUPS", "/groups"),
        ("PASSWORD", "/has_password"),
    ];
    let (first, rest) = added_users(result).split_at(added_users(result).len().min(MAX_PREVIEWED_USERS));
    let more = if rest.is_empty() { String::new() } else { format!("and {} more\n", rest.len()) };
    table::table(&columns, first) + &more + &summarize(result, "to add")
}

impl AdminSession {
    pub(super) fn import_csv(&self, import: &ImportCsv) -> Result<(), Failure> {
        let in_file = |path: &Path, why: &str| {
            let lines: Vec<_> = why.lines().map(|line| format!("{}: {line}", path.display())).collect();
            Failure::Answered { code: 1, text: lines.join("\n") }
        };
        if import
            .file
            .extension()
            .is_some_and(|kind| ["xlsx", "xls", "ods"].iter().any(|one| kind.eq_ignore_ascii_case(one)))
        {
            return Err(in_file(&import.file, "expected a CSV file: save the workbook as \"CSV UTF-8\""));
        }
        let csv = access::read_text_without_comments(&import.file, MAX_FILE_BYTES)
            .map_err(|why| in_file(&import.file, &why))?;
        let mut body = json!({"csv": csv, "roles": import.role, "allow_no_password": import.no_password});
        let preview = match self.client.call(Method::POST, &format!("{IMPORT_PATH}/preview"), Some(&body)) {
            Err(Failure::Answered { code: 1, text }) => return Err(in_file(&import.file, &text)),
            preview => preview?,
        };
        let missing = names_without_password(&preview).count();
        if missing > 0 && import.generate_passwords.is_none() && !import.no_password {
            let why = format!("rows without a password: {missing}; add --generate-passwords FILE or --no-password");
            eprint!("{}", labelled_lines("note", &preview["notes"]).collect::<String>());
            return Err(in_file(&import.file, &why));
        }
        if missing > 0 && !import.no_password {
            eprintln!("note: passwords to generate: {missing}");
        }
        if import.dry_run {
            return self.print(&preview, |preview| describe_preview(preview) + "dry run: nothing changed\n");
        }
        if !import.yes && !self.json && prompt::is_interactive() && !added_users(&preview).is_empty() {
            prompt::confirm(&describe_preview(&preview))?;
        }
        let passwords_file = import.generate_passwords.as_ref().filter(|_| missing > 0);
        if let Some(path) = passwords_file {
            let passwords =
                names_without_password(&preview).map(|name| (name.to_owned(), generate_password().into())).collect();
            save_passwords(path, &passwords).map_err(|error| {
                let advice = if error.kind() == io::ErrorKind::AlreadyExists { ": name a new file" } else { "" };
                in_file(path, &format!("{error}; nothing was imported{advice}"))
            })?;
            eprintln!("wrote the generated passwords to {}", path.display());
            body["passwords"] = Value::Object(passwords);
        }
        let result = self.client.call(Method::POST, IMPORT_PATH, Some(&body)).inspect_err(|_| {
            // After a timeout, the users may exist.
            passwords_file.iter().for_each(|path| {
                eprintln!("note: delete {} only if `user list` shows that its users were not added", path.display());
            });
        })?;
        self.print(&result, |result| summarize(result, "added"))
    }
}

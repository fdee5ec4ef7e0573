//! `nightjar ctl user init`, `on` and `import`: the commands that enable dynamic security and can cut off existing clients.

use super::{AdminSession, labelled_lines, print_dynsec_note};
use crate::cli::Failure;
use crate::cli::ctl::prompt;
use crate::cli::passwd::PasswordSource;
use clap::Args;
use hyper::Method;
use hyper::body::Bytes;
use nightjar_auth::LoginMethod;
use nightjar_platform::access;
use nightjar_telemetry::percent_encode;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use std::path::Path;

const PREVIEW_PATH: &str = "/api/v1/dynsec/preview";
/// The maximum size of a dynamic security file that every broker accepts for import. `admin.max_body` can raise a
/// broker's limit.
const MAX_FILE_BYTES: u64 = 128 << 20;
/// The maximum number of notes about an imported file that are printed. Further notes are only counted.
const MAX_PRINTED_NOTES: usize = 20;

#[derive(Debug, Args)]
pub(in crate::cli::ctl) struct EnableOptions {
    /// Clients that use these login methods keep their current access [default: the authenticated methods in use]
    #[arg(long, value_name = "METHODS", value_delimiter = ',')]
    #[arg(value_parser = Vec::from_iter(LoginMethod::all().map(LoginMethod::name).chain(["none"])))]
    keep: Vec<String>,
    /// Show which clients would keep or lose access, without making changes
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation; implied without a terminal
    #[arg(short, long)]
    yes: bool,
}

impl EnableOptions {
    fn with_keep_parameter(&self, path: &str) -> String {
        let separator = if path.contains('?') { '&' } else { '?' };
        if self.keep.is_empty() { path.to_owned() } else { format!("{path}{separator}keep={}", self.keep.join(",")) }
    }
}

impl AdminSession {
    pub(super) fn init_users(&self, name: &str, from: &PasswordSource, options: &EnableOptions) -> Result<(), Failure> {
        let preview = options.with_keep_parameter(&format!("{PREVIEW_PATH}?username={}", percent_encode(name)));
        let enable = || {
            let first = json!({"username": name, "password": from.read(true)?});
            self.client.call(Method::POST, &options.with_keep_parameter("/api/v1/dynsec/init"), Some(&first))
        };
        let done = "on: dynamic-security users may do only what a role, default access or an access rule allows";
        self.confirm_and_enable(options, || self.client.call(Method::GET, &preview, None), enable, done)
    }

    pub(super) fn switch_users_on(&self, options: &EnableOptions) -> Result<(), Failure> {
        let is_unchanged = options.keep.is_empty() && self.is_dynsec_enabled()?;
        self.confirm_and_enable(
            options,
            || self.client.call(Method::GET, &options.with_keep_parameter(PREVIEW_PATH), None),
            || {
                self.client.call(
                    Method::PATCH,
                    &options.with_keep_parameter("/api/v1/dynsec"),
                    Some(&json!({"on": true})),
                )
            },
            if is_unchanged { "no effect: dynamic security is already on" } else { "on" },
        )
    }

    pub(super) fn import_users(&self, file: &Path, options: &EnableOptions) -> Result<(), Failure> {
        let body =
            self.read_users_file(file).map_err(|why| Failure::Other(format!("{}: {why}", file.display()).into()))?;
        let send =
            |method, path| match self.client.call_raw(method, &options.with_keep_parameter(path), Some(body.clone())) {
                Err(Failure::Answered { code: 1, text }) => {
                    let lines: Vec<_> = text.lines().map(|line| format!("{}: {line}", file.display())).collect();
                    Err(Failure::Answered { code: 1, text: lines.join("\n") })
                }
                other => other,
            };
        self.confirm_and_enable(
            options,
            || send(Method::POST, PREVIEW_PATH),
            || send(Method::PUT, "/api/v1/dynsec/file"),
            "imported",
        )
    }

    /// Reads the file and checks its syntax. It builds no JSON tree, which would take many times the file's size.
    fn read_users_file(&self, file: &Path) -> Result<Bytes, String> {
        let is_large = file.metadata().is_ok_and(|found| found.len() > MAX_FILE_BYTES);
        let limits = is_large.then(|| self.client.call(Method::GET, "/api/v1/dynsec/limits", None).ok()).flatten();
        let limit = limits.and_then(|limits| limits["max_file_bytes"].as_u64()).unwrap_or(MAX_FILE_BYTES);
        let text = access::read_text_limited(file, limit)?;
        let hint = if text.trim_start().starts_with('{') { "" } else { "; for a CSV file, use `user import-csv`" };
        serde_json::from_str::<&RawValue>(&text).map_err(|error| format!("expected JSON: {error}{hint}"))?;
        Ok(text.into())
    }

    /// Runs `enable`, after confirmation if a person is at the terminal and clients would lose access.
    fn confirm_and_enable(
        &self,
        options: &EnableOptions,
        preview: impl FnOnce() -> Result<Value, Failure>,
        enable: impl FnOnce() -> Result<Value, Failure>,
        done: &str,
    ) -> Result<(), Failure> {
        if options.dry_run {
            return self.print(&preview()?, |response| {
                format_file_notes(response) + &format_access_changes(response) + "dry run: nothing changed\n"
            });
        }
        let mut shown = String::new();
        if !options.yes && !self.json && prompt::is_interactive() {
            let response = preview()?;
            if response["loses_access"].is_array() {
                shown = format_access_changes(&response);
                prompt::confirm(&shown)?;
            }
        }
        let response = enable()?;
        if format_access_changes(&response) != shown {
            eprint!("{}", format_access_changes(&response));
        }
        print_dynsec_note(&response);
        self.print(&response, |response| format!("{}{done}\n", format_file_notes(response)))
    }
}

fn format_access_changes(response: &Value) -> String {
    labelled_lines("note", &response["keeps_access"])
        .chain(labelled_lines("warning", &response["loses_access"]))
        .collect()
}

fn format_file_notes(response: &Value) -> String {
    let mut notes = labelled_lines("note", &response["notes"]);
    let first: String = notes.by_ref().take(MAX_PRINTED_NOTES).collect();
    match notes.count() {
        0 => first,
        more => format!("{first}and {more} more notes; --dry-run --json lists them\n"),
    }
}

//! Adds dynamic security users from a CSV file.
//!
//! The caller generates missing passwords, and saves them before it sends them. A lost response therefore cannot leave
//! users whose passwords nobody knows.

mod sheet;

use crate::api::users::rejected_change_error;
use crate::http::caller::Caller;
use crate::http::response::{ApiError, ApiResult, Json};
use crate::state::AdminState;
use crate::state::body_limits::ImportMemory;
use axum::Extension;
use axum::extract::State;
use axum::http::StatusCode;
use nightjar_auth::hash::StoredHash;
use nightjar_base::{JsonSize, MAX_JSON_VALUES};
use nightjar_diagnostics::named;
use nightjar_dynsec::{Change, Command, ObjectKind, PasswordHash, Refusal};
use nightjar_platform::access;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};
use sheet::Column;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// The most mistakes that an error lists.
const MAX_LISTED_MISTAKES: usize = 20;
/// How often a byte of the file is in memory at most: in the request, the decoded text, the CSV reader and the result.
const FILE_COPIES: usize = 12;
/// The memory for one role or group of one user, without its name, and how often that name is copied or escaped.
const BYTES_PER_REFERENCE: usize = 256;
const REFERENCE_COPIES: usize = 8;
/// The most roles and groups of one user. Each needs about a kilobyte while its row is checked.
const MAX_REFERENCES_PER_USER: usize = 10_000;

/// Parses a list or map that has few enough values, because each value needs many times the memory of its text.
fn bounded<'de, D: Deserializer<'de>, T: DeserializeOwned>(deserializer: D) -> Result<T, D::Error> {
    let text = <&RawValue>::deserialize(deserializer)?.get();
    if JsonSize::of(text.as_bytes()).values > MAX_JSON_VALUES {
        return Err(D::Error::custom(format!("expected at most {MAX_JSON_VALUES} entries")));
    }
    serde_json::from_str(text).map_err(D::Error::custom)
}

/// A CSV file of users.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct UserImport {
    /// The text of the file. docs/dynamic-security.md describes its columns.
    csv: String,
    /// Roles that every new user gets, in addition to those in its row.
    #[serde(default, deserialize_with = "bounded")]
    roles: Vec<String>,
    /// The passwords of the users whose rows have none, by user name.
    #[serde(default, deserialize_with = "bounded")]
    passwords: BTreeMap<String, String>,
    /// Whether to create users that have no password. They can log in only with a certificate.
    #[serde(default)]
    allow_no_password: bool,
}

/// A user that the import adds.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct ImportedUser {
    /// The line of the file.
    line: usize,
    /// The user name.
    username: String,
    /// The only client ID that the user may use. `null` if it may use any.
    clientid: Option<String>,
    /// The user's roles.
    roles: Vec<String>,
    /// The user's groups.
    groups: Vec<String>,
    /// Whether the user has a password.
    has_password: bool,
}

/// What an import does, or has done.
#[derive(Default, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct UserImportResult {
    /// The new users.
    added: Vec<ImportedUser>,
    /// The names that dynamic security, the password file or a database already has. These users are not changed.
    existing: Vec<String>,
    /// Warnings, such as the columns that are ignored.
    notes: Vec<String>,
}

/// Whether a spreadsheet has replaced a long number by one such as `3.56938E+14`.
fn is_rounded_number(cell: &str) -> bool {
    let Some((mantissa, exponent)) = cell.split_once("E+") else { return false };
    exponent.parse::<u8>().is_ok() && mantissa.replace(',', ".").parse::<f64>().is_ok()
}

fn parse_flag(cell: &str) -> Result<bool, String> {
    match cell.to_ascii_lowercase().as_str() {
        "true" | "yes" | "1" => Ok(true),
        "false" | "no" | "0" => Ok(false),
        _ => Err("expected yes or no in the column disabled or enabled".to_owned()),
    }
}

/// The names in a cell of roles or groups.
fn listed_names((_, cells): &sheet::Row, column: Column) -> impl Iterator<Item = &str> {
    cells
        .get(&column)
        .into_iter()
        .flat_map(|names| names.split([',', ';']))
        .map(str::trim)
        .filter(|name| !name.is_empty())
}

/// Counts the roles and groups of a row. The result repeats the roles of the request for every user.
fn charge_references(row: &sheet::Row, import: &UserImport, memory: &mut ImportMemory) -> Result<(), ApiError> {
    let listed = listed_names(row, Column::Roles).chain(listed_names(row, Column::Groups));
    for (index, name) in listed.chain(import.roles.iter().map(String::as_str)).enumerate() {
        if index == MAX_REFERENCES_PER_USER {
            let limit = format!("at most {MAX_REFERENCES_PER_USER} roles and groups");
            return Err(ApiError::invalid(format!(
                "line {}: a user may have {limit}: give the roles to a group",
                row.0
            )));
        }
        memory.charge(BYTES_PER_REFERENCE + REFERENCE_COPIES * name.len())?;
    }
    Ok(())
}

/// Converts a row to the change that creates its user.
fn read_user(row @ (line, cells): &sheet::Row, import: &UserImport) -> Result<(ImportedUser, Change), String> {
    let cell = |column| cells.get(&column).map(String::as_str);
    let credentials = || [Column::User, Column::Password, Column::ClientId].into_iter().filter_map(cell);
    // Two stray quotes make one cell of the rows between them.
    if credentials().any(|text| text.contains('\n')) {
        return Err("a name or password has several lines: check the quotes".into());
    }
    if credentials().any(is_rounded_number) {
        return Err("the spreadsheet has rounded a long number: format the column as text, and enter it again".into());
    }
    let name = cell(Column::User).ok_or("the user name is empty")?;
    let names = |column| listed_names(row, column).map(str::to_owned).collect::<Vec<_>>();
    let (roles, groups) = ([names(Column::Roles), import.roles.clone()].concat(), names(Column::Groups));
    let flag = |column| cell(column).map(parse_flag).transpose();
    let hash = cell(Column::PasswordHash);
    let generated = import.passwords.get(name).map(String::as_str).filter(|_| hash.is_none());
    let password = cell(Column::Password).or(generated);
    let mut fields = json!({
        "password": password,
        "clientid": cell(Column::ClientId),
        "expires": cell(Column::Expires),
        "textdescription": cell(Column::Description),
        "disabled": flag(Column::Disabled)? == Some(true) || flag(Column::Enabled)? == Some(false),
        "roles": Value::from_iter(roles.iter().map(|role| json!({"rolename": role}))),
        "groups": Value::from_iter(groups.iter().map(|group| json!({"groupname": group}))),
    });
    fields.as_object_mut().into_iter().for_each(|fields| fields.retain(|_, value| !value.is_null()));
    let mut change = Change::put(ObjectKind::User, name, &fields).map_err(|refusal| refusal.to_string())?;
    if let Command::PutUser(name, details) = change.command {
        change.command = Command::CreateUser(name, details);
    }
    match (hash, password) {
        (Some(_), Some(_)) => return Err("expected either a password or a password_hash, not both".to_owned()),
        (Some(hash), None) => {
            StoredHash::parse(hash).map_err(|why| format!("password_hash: {why}"))?;
            change.command.set_password(PasswordHash(hash.into()));
        }
        (None, _) => {}
    }
    let (clientid, has_password) = (cell(Column::ClientId).map(str::to_owned), hash.or(password).is_some());
    Ok((ImportedUser { line: *line, username: name.to_owned(), clientid, roles, groups, has_password }, change))
}

/// Checks that the roles and groups of a new user exist.
fn check_references(state: &AdminState, user: &ImportedUser, change: &Change) -> Result<(), String> {
    let Command::CreateUser(name, details) = &change.command else { return Ok(()) };
    let directory = state.handle.access().directory().read();
    directory.check_new_user(name, details).map_err(|refusal: Refusal| {
        let role = user.roles.iter().find(|name| directory.roles().all(|role| *role.name != **name));
        match role.or_else(|| user.groups.iter().find(|name| directory.groups().all(|group| *group.name != **name))) {
            Some(missing) => format!("{refusal}: {}; create it first", named(missing)),
            None => refusal.to_string(),
        }
    })
}

/// Whether the user of a row can already log in. A new dynamic security user would replace that login.
async fn has_login(state: &AdminState, (_, cells): &sheet::Row) -> Result<bool, ApiError> {
    let (Some(name), access) = (cells.get(&Column::User), state.handle.access().rules()) else { return Ok(false) };
    if state.handle.access().directory().read().user(name).is_some() || access.auth.has_password_user(name) {
        return Ok(true);
    }
    access.auth.has_database_account(name, cells.get(&Column::ClientId).unwrap_or(name)).await.map_err(|why| {
        let text = format!("cannot check which users the database has, so nothing was imported: {why}");
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, text)
    })
}

/// Checks the whole file. A user without a password is a mistake if `needs_passwords` is set.
async fn plan(
    state: &AdminState,
    import: &UserImport,
    needs_passwords: bool,
) -> Result<(UserImportResult, Vec<Change>), ApiError> {
    let mut memory = ImportMemory::new(state);
    memory.charge(FILE_COPIES * import.csv.len())?;
    let text = access::decode_text(import.csv.clone().into_bytes()).map_err(ApiError::invalid)?;
    let sheet = sheet::read(&text).map_err(ApiError::invalid)?;
    let (mut result, mut changes, mut mistakes) = (UserImportResult::default(), Vec::new(), Vec::new());
    let mut lines_by_name = HashMap::new();
    for row in &sheet.rows {
        charge_references(row, import, &mut memory)?;
        let exists = has_login(state, row).await?;
        let checked = read_user(row, import).and_then(|(user, change)| {
            let name = user.username.clone();
            if let Some(first) = lines_by_name.insert(name.clone(), user.line) {
                return Err(format!("the user {} is also in line {first}", named(&name)));
            }
            if exists {
                result.existing.push(name);
                return Ok(());
            }
            if needs_passwords && !user.has_password {
                return Err("there is no password: fill it in, or let the import generate it".to_owned());
            }
            check_references(state, &user, &change)?;
            result.added.push(user);
            changes.push(change);
            Ok(())
        });
        mistakes.extend(checked.err().map(|mistake| format!("line {}: {mistake}", row.0)));
    }
    if sheet.rows.is_empty() {
        return Err(ApiError::invalid("the file has headings, but no users"));
    }
    if !mistakes.is_empty() {
        let count = mistakes.len();
        mistakes.truncate(MAX_LISTED_MISTAKES);
        mistakes.push(format!("nothing was imported; rows with a mistake: {count}"));
        return Err(ApiError::invalid(mistakes.join("\n")));
    }
    result
        .notes
        .extend(sheet.ignored_columns.iter().map(|heading| format!("the column {} is ignored", named(heading))));
    match result.added.iter().filter(|user| user.roles.is_empty() && user.groups.is_empty()).count() {
        0 => {}
        count => result.notes.push(format!("new users without a role or group: {count}")),
    }
    result.notes.extend(state.handle.access().users_note().map(str::to_owned));
    Ok((result, changes))
}

/// Checks a CSV file of users, and shows what its import would do.
pub(crate) async fn preview_user_import(
    State(state): State<Arc<AdminState>>,
    Json(import): Json<UserImport>,
) -> ApiResult<UserImportResult> {
    Ok(Json(plan(&state, &import, false).await?.0))
}

/// Adds all new users of a CSV file, or none.
pub(crate) async fn import_users(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Json(import): Json<UserImport>,
) -> ApiResult<UserImportResult> {
    let (result, changes) = plan(&state, &import, !import.allow_no_password).await?;
    caller.audit_detail(format!("{} new users, {} existing", result.added.len(), result.existing.len()));
    state.handle.access().add_users(changes, caller.origin()).await.map_err(rejected_change_error)?;
    Ok(Json(result))
}

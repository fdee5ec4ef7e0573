//! Users, groups and roles. Objects and commands are those of mosquitto's dynamic security.

use crate::access::Caller;
use crate::response::{ApiError, ApiResult, Json, PageQuery, Query, encode_cursor};
use crate::routes::AdminState;
use axum::Extension;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use nightjar_broker::inspect::Page;
use nightjar_broker::{Origin, UserConnections};
use nightjar_dynsec::{Change, Command, Directory, Edition, Refusal, RefusalKind, role_to_json, to_response};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::sync::Arc;

/// What an object is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    User,
    Group,
    Role,
}

impl Kind {
    /// Its word in commands, and the field of its name.
    fn words(self) -> (&'static str, &'static str) {
        match self {
            Self::User => ("Client", "username"),
            Self::Group => ("Group", "groupname"),
            Self::Role => ("Role", "rolename"),
        }
    }
}

fn failure(refusal: &Refusal, missing: StatusCode) -> ApiError {
    let status = match refusal.kind {
        RefusalKind::Missing => missing,
        RefusalKind::Exists => StatusCode::CONFLICT,
        RefusalKind::Invalid => StatusCode::UNPROCESSABLE_ENTITY,
    };
    ApiError::new(status, refusal.to_string())
}

/// Sends one command. Returns what it says.
async fn send(state: &AdminState, caller: &Caller, command: Value) -> Result<Option<Value>, Refusal> {
    let request = json!({"commands": [command]}).to_string();
    let replies = state.handle.serve_users_request(request.as_bytes(), &caller.origin()).await;
    replies.into_iter().next().map_or(Ok(None), nightjar_dynsec::Reply::into_result)
}

/// Whether users, groups and roles count, and how many there are.
#[derive(Debug, Serialize)]
pub(super) struct Summary {
    /// Whether they count.
    on: bool,
    /// How many users there are.
    pub(super) users: usize,
    /// How many groups.
    pub(super) groups: usize,
    /// How many roles.
    pub(super) roles: usize,
    /// Commands that have changed something.
    pub(super) changes: u64,
}

impl Summary {
    pub(super) fn of(directory: &Directory) -> Self {
        let directory = directory.read();
        let ((users, groups, roles), settings) = (directory.counts(), directory.settings());
        Self { on: settings.is_on, users, groups, roles, changes: settings.changes }
    }
}

/// Whether users, groups and roles count, and how many there are.
pub(super) async fn summary(State(state): State<Arc<AdminState>>) -> Json<Summary> {
    Json(Summary::of(state.handle.directory()))
}

/// A request as on `$CONTROL/dynamic-security/v1`.
pub(super) async fn request(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Json(request): Json<Value>,
) -> Json<Value> {
    let replies = state.handle.serve_users_request(request.to_string().as_bytes(), &caller.origin()).await;
    Json(to_response(&replies))
}

/// The first administrator.
#[derive(Deserialize)]
pub(super) struct FirstAdministrator {
    /// The user name.
    username: String,
    /// The password.
    password: String,
}

/// Switches users, groups and roles on, with a first administrator.
pub(super) async fn initialize(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Json(first): Json<FirstAdministrator>,
) -> ApiResult<Summary> {
    let change = Change::initialize(&first.username, &first.password);
    let change = change.map_err(|refusal| failure(&refusal, StatusCode::UNPROCESSABLE_ENTITY))?;
    apply(state, &caller.origin(), "init", change).await
}

/// Whether users, groups and roles are to count.
#[derive(Deserialize)]
pub(super) struct Switch {
    on: bool,
}

/// Switches users, groups and roles on or off. All that there is stays.
pub(super) async fn switch(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Json(Switch { on }): Json<Switch>,
) -> ApiResult<Summary> {
    let change = Change { command: Command::Switch(on), password: None };
    apply(state, &caller.origin(), "switch", change).await
}

async fn apply(state: Arc<AdminState>, origin: &Origin, name: &str, change: Change) -> ApiResult<Summary> {
    let done = state.handle.change_users(name, change, origin).await;
    done.map_err(|refusal| failure(&refusal, StatusCode::UNPROCESSABLE_ENTITY))?;
    Ok(summary(State(state)).await)
}

/// For which mosquitto a file is.
#[derive(Deserialize)]
pub(super) struct FileQuery {
    /// `2.0` or `2.1`.
    mosquitto: Option<String>,
}

/// A file of mosquitto's, and what is to be said about it.
#[derive(Serialize)]
pub(super) struct ExportedFile {
    /// The content of `dynamic-security.json`.
    file: Value,
    /// What mosquitto does not know, or cannot read.
    notes: Vec<String>,
}

/// All users, groups and roles as mosquitto's `dynamic-security.json`.
pub(super) async fn export(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Query(query): Query<FileQuery>,
) -> ApiResult<ExportedFile> {
    let edition = match query.mosquitto.as_deref() {
        None | Some("2.1") => Edition::V21,
        Some("2.0") => Edition::V20,
        Some(_) => return Err(ApiError::invalid("mosquitto: expected 2.0 or 2.1")),
    };
    if !caller.is_full() {
        return Err(ApiError::new(
            StatusCode::FORBIDDEN,
            "the file holds hashes of passwords: a read-only token gets none",
        ));
    }
    caller.audit("export users", "");
    let (file, notes) = state.handle.directory().read().to_file(edition);
    Ok(Json(ExportedFile { file, notes: notes.notes }))
}

/// What was left out of an import, or means something else.
#[derive(Serialize)]
pub(super) struct Imported {
    notes: Vec<String>,
}

/// Puts the content of mosquitto's `dynamic-security.json` in the place of all users, groups and roles.
pub(super) async fn import(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Json(file): Json<Value>,
) -> ApiResult<Imported> {
    let done = state.handle.import_users(&file.to_string(), &caller.origin()).await;
    let notes = done.map_err(|refusal| failure(&refusal, StatusCode::UNPROCESSABLE_ENTITY))?;
    Ok(Json(Imported { notes: notes.notes }))
}

/// One page of objects that are sorted by name.
fn page<'a, T: 'a>(
    query: &PageQuery,
    all: impl Iterator<Item = &'a Arc<T>>,
    name: fn(&T) -> &Arc<str>,
    to_json: impl Fn(&T) -> Value,
) -> Page<Value> {
    let (mut items, mut last) = (Vec::new(), None);
    let limit = query.limit();
    let mut all = all.peekable();
    while let Some(item) = all.next_if(|_| items.len() < limit) {
        items.push(to_json(item));
        last = Some(name(item).to_string());
    }
    Page { items, next: last.filter(|_| all.peek().is_some()) }
}

/// Users, sorted by name.
pub(super) async fn users(
    State(state): State<Arc<AdminState>>,
    Query(query): Query<PageQuery>,
) -> ApiResult<Page<Value>> {
    let after = query.cursor()?.unwrap_or_default();
    let directory = state.handle.directory();
    let range = {
        let directory = directory.read();
        let mut names = directory.users_behind(&after).map(|user| Arc::clone(&user.name)).take(query.limit());
        names.next().map(|first| first.clone()..=names.last().unwrap_or(first))
    };
    let connections = match range {
        Some(users) => state.handle.user_connections(users).await,
        None => UserConnections::default(),
    };
    let directory = directory.read();
    let to_json = |user: &nightjar_dynsec::User| directory.user_to_json(user, &|name| connections.of(name));
    Ok(Json(encode_cursor(page(&query, directory.users_behind(&after), |user| &user.name, to_json))))
}

/// Groups, sorted by name.
pub(super) async fn groups(
    State(state): State<Arc<AdminState>>,
    Query(query): Query<PageQuery>,
) -> ApiResult<Page<Value>> {
    let after = query.cursor()?.unwrap_or_default();
    let directory = state.handle.directory().read();
    let behind = directory.groups().filter(|group| *group.name > *after);
    Ok(Json(encode_cursor(page(&query, behind, |group| &group.name, |group| directory.group_to_json(group)))))
}

/// Roles, sorted by name.
pub(super) async fn roles(
    State(state): State<Arc<AdminState>>,
    Query(query): Query<PageQuery>,
) -> ApiResult<Page<Value>> {
    let after = query.cursor()?.unwrap_or_default();
    let directory = state.handle.directory().read();
    let behind = directory.roles().filter(|role| *role.name > *after);
    Ok(Json(encode_cursor(page(&query, behind, |role| &role.name, role_to_json))))
}

async fn read(state: &AdminState, caller: &Caller, kind: Kind, name: &str) -> ApiResult<Value> {
    let (word, field) = kind.words();
    let told = send(state, caller, json!({"command": format!("get{word}"), field: name})).await;
    let mut data = told.map_err(|refusal| failure(&refusal, StatusCode::NOT_FOUND))?.unwrap_or_default();
    Ok(Json(data[word.to_ascii_lowercase()].take()))
}

/// Makes an object, or changes what the fields say of one that there is.
async fn put(
    state: &AdminState,
    caller: &Caller,
    kind: Kind,
    name: &str,
    mut fields: Map<String, Value>,
) -> ApiResult<Value> {
    let (word, field) = kind.words();
    // Commands ignore what is no list, as mosquitto does: an answer of success would not be true.
    for list in ["roles", "groups", "clients", "acls"] {
        if fields.get(list).is_some_and(|value| !value.is_array()) {
            return Err(ApiError::invalid(format!("{list}: expected a list")));
        }
    }
    let disabled = match fields.remove("disabled") {
        None => None,
        Some(Value::Bool(disabled)) => Some(disabled),
        Some(_) => return Err(ApiError::invalid("disabled: expected true or false")),
    };
    fields.insert(field.to_owned(), name.into());
    let mut done = Err(Refusal::exists(""));
    for verb in ["create", "modify"] {
        if done.as_ref().is_err_and(|refusal: &Refusal| refusal.kind == RefusalKind::Exists) {
            fields.insert("command".to_owned(), format!("{verb}{word}").into());
            done = send(state, caller, Value::Object(fields.clone())).await;
        }
    }
    if done.is_ok() && kind == Kind::Group && fields.contains_key("clients") {
        // A new group is made without members.
        fields.insert("command".to_owned(), "modifyGroup".into());
        done = send(state, caller, Value::Object(fields)).await;
    }
    if let (Ok(_), Kind::User, Some(disabled)) = (&done, kind, disabled) {
        let command = if disabled { "disableClient" } else { "enableClient" };
        done = send(state, caller, json!({"command": command, "username": name})).await;
    }
    done.map_err(|refusal| failure(&refusal, StatusCode::UNPROCESSABLE_ENTITY))?;
    read(state, caller, kind, name).await
}

async fn delete(state: &AdminState, caller: &Caller, kind: Kind, name: &str) -> ApiResult<Value> {
    let (word, field) = kind.words();
    let done = send(state, caller, json!({"command": format!("delete{word}"), field: name})).await;
    done.map_err(|refusal| failure(&refusal, StatusCode::NOT_FOUND))?;
    Ok(Json(json!({})))
}

/// The handlers for one kind of objects.
macro_rules! handlers {
    ($kind:expr, $read:ident, $put:ident, $delete:ident) => {
        /// All about one.
        pub(super) async fn $read(
            State(state): State<Arc<AdminState>>,
            Extension(caller): Extension<Caller>,
            Path(name): Path<String>,
        ) -> ApiResult<Value> {
            read(&state, &caller, $kind, &name).await
        }

        /// Makes or changes one.
        pub(super) async fn $put(
            State(state): State<Arc<AdminState>>,
            Extension(caller): Extension<Caller>,
            Path(name): Path<String>,
            Json(fields): Json<Map<String, Value>>,
        ) -> ApiResult<Value> {
            put(&state, &caller, $kind, &name, fields).await
        }

        /// Removes one.
        pub(super) async fn $delete(
            State(state): State<Arc<AdminState>>,
            Extension(caller): Extension<Caller>,
            Path(name): Path<String>,
        ) -> ApiResult<Value> {
            delete(&state, &caller, $kind, &name).await
        }
    };
}

handlers!(Kind::User, user, put_user, delete_user);
handlers!(Kind::Group, group, put_group, delete_group);
handlers!(Kind::Role, role, put_role, delete_role);

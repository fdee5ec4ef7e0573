//! Endpoints for users, groups and roles. The objects and commands are those of mosquitto's dynamic security.

use crate::http::caller::Caller;
use crate::http::response::{ApiError, ApiResult, Json, Name, PageQuery, Query, encode_cursor};
use crate::state::AdminState;
use crate::state::body_limits::{BODY_COPIES, ImportMemory, USERS_IMPORT_PATH, max_body_bytes};
use axum::Extension;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use nightjar_broker::inspect::Page;
use nightjar_broker::{Enabling, Handle, Impact, user_changes};
use nightjar_dynsec::{
    Change, Command, Edition, File, GroupView, LoginMethod, ObjectKind, Query as Question, Refusal, RefusalKind,
    RoleView, Told, User, UserConnections, UserView,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;
use std::sync::Arc;

fn refusal_to_error(refusal: &Refusal, missing: StatusCode) -> ApiError {
    let status = match refusal.kind {
        RefusalKind::Missing => missing,
        RefusalKind::Exists => StatusCode::CONFLICT,
        RefusalKind::Invalid => StatusCode::UNPROCESSABLE_ENTITY,
    };
    ApiError::new(status, refusal.to_string()).with_outcome_unknown(refusal.is_outcome_unknown())
}

pub(crate) fn rejected_change_error(refusal: Refusal) -> ApiError {
    refusal_to_error(&refusal, StatusCode::UNPROCESSABLE_ENTITY)
}

/// The status of dynamic security.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct DynsecSummary {
    /// Whether dynamic security is enabled.
    on: bool,
    /// The number of users.
    pub(crate) users: usize,
    /// The number of groups.
    pub(crate) groups: usize,
    /// The number of roles.
    pub(crate) roles: usize,
    /// The number of commands that have changed users, groups, roles or their settings.
    pub(crate) changes: u64,
    /// A warning that dynamic security is disabled, or that no listener uses it for authentication. Omitted otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<&'static str>,
    #[serde(flatten)]
    affected: AffectedClients,
}

impl DynsecSummary {
    pub(crate) fn of(handle: &Handle) -> Self {
        let note = handle.access().users_note();
        let directory = handle.access().directory().read();
        let ((users, groups, roles), settings) = (directory.counts(), directory.settings());
        Self {
            on: settings.is_on,
            users,
            groups,
            roles,
            changes: settings.changes,
            note,
            affected: AffectedClients::default(),
        }
    }
}

/// Returns the status of dynamic security.
pub(crate) async fn dynsec_status(State(state): State<Arc<AdminState>>) -> Json<DynsecSummary> {
    Json(DynsecSummary::of(&state.handle))
}

/// A request in the format of `$CONTROL/dynamic-security/v1`.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(transparent)]
pub(crate) struct DynsecRequest(
    #[cfg_attr(feature = "openapi", schemars(with = "crate::openapi::Commands"))] Box<RawValue>,
);

/// Options of a request.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct DynsecRequestOptions {
    /// Set to `true` to add `effect` to the response of each change that had little or no effect. Only the first 16
    /// changes are checked.
    explain: Option<bool>,
}

/// Runs the dynamic security commands in the request body.
pub(crate) async fn run_dynsec_commands(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Query(query): Query<DynsecRequestOptions>,
    Json(DynsecRequest(request)): Json<DynsecRequest>,
) -> ApiResult<nightjar_dynsec::Response> {
    let (payload, origin) = (into_raw_text(request).into_bytes(), caller.origin());
    let commands = nightjar_dynsec::read_typed_request(&payload);
    let response = match query.explain {
        Some(true) => state.handle.access().serve_and_explain_users_request(payload, origin).await,
        _ => state.handle.access().serve_users_request(payload, origin).await,
    };
    let response = response.map_err(rejected_change_error)?;
    caller.notes.lock().parts = Some(user_changes(&commands, &response));
    Ok(Json(response))
}

/// Returns the body as unparsed text, because it may be too large to parse into a tree of values.
fn into_raw_text(body: Box<RawValue>) -> String {
    Box::<str>::from(body).into_string()
}

/// The existing clients that enabling dynamic security affects.
#[derive(Debug, Default, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct AffectedClients {
    /// The clients that keep unrestricted access when dynamic security is enabled, one sentence per entry. Omitted if
    /// empty.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    keeps_access: Vec<String>,
    /// The clients that lose access when dynamic security is enabled, one sentence per entry. Omitted if empty.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    loses_access: Vec<String>,
}

impl From<Impact> for AffectedClients {
    fn from(Impact { keeps_access, loses_access, .. }: Impact) -> Self {
        Self { keeps_access, loses_access }
    }
}

/// Options for enabling dynamic security.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct KeepAccessQuery {
    /// A comma-separated list of the authentication methods whose clients keep their access: `password`, `jwt`, `http`,
    /// `sql`, `ldap`, `certificate`, `bridge` and `anonymous`. Use `none` for no method. By default, the methods in use
    /// when dynamic security is first enabled are kept, except `anonymous`.
    keep: Option<String>,
}

impl KeepAccessQuery {
    fn parse_login_methods(&self) -> Result<Option<Vec<LoginMethod>>, ApiError> {
        let invalid = || {
            let names: Vec<_> = LoginMethod::all().map(LoginMethod::name).collect();
            ApiError::invalid(format!("keep: expected either none, or a list of {}", names.join(", ")))
        };
        let parse = |list: &str| match list {
            "none" => Ok(Vec::new()),
            _ => list.split(',').map(|name| LoginMethod::from_name(name).ok_or_else(invalid)).collect(),
        };
        self.keep.as_deref().map(parse).transpose()
    }
}

/// The change to preview.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct PreviewQuery {
    /// The user name of the initial administrator to create. If omitted, the preview is for enabling dynamic security
    /// with the existing users.
    username: Option<String>,
}

/// Shows who would keep or lose access if dynamic security were enabled.
pub(crate) async fn preview_enabling_dynsec(
    State(state): State<Arc<AdminState>>,
    Query(query): Query<PreviewQuery>,
    Query(keep): Query<KeepAccessQuery>,
) -> ApiResult<AffectedClients> {
    let change = match query.username {
        Some(user) => Change::initialize(&user, "unused in a preview").map_err(rejected_change_error)?,
        None => Change { command: Command::Switch(true), password: None },
    };
    let impact =
        state.handle.access().preview_users(Enabling::Change(change), keep.parse_login_methods()?.as_deref()).await;
    Ok(Json(impact.map_err(rejected_change_error)?.into()))
}

/// The credentials of the initial administrator.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct FirstAdministrator {
    /// The user name.
    username: String,
    /// The password.
    password: String,
}

/// Enables dynamic security and creates the initial administrator.
pub(crate) async fn initialize_dynsec(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Query(keep): Query<KeepAccessQuery>,
    Json(first): Json<FirstAdministrator>,
) -> ApiResult<DynsecSummary> {
    caller.audit_target(&first.username);
    enable_dynsec(
        &state,
        &caller,
        &keep,
        Change::initialize(&first.username, &first.password).map_err(rejected_change_error)?,
    )
    .await
}

/// A request to enable or disable dynamic security.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct DynsecSwitch {
    /// `true` to enable dynamic security, or `false` to disable it.
    on: bool,
}

/// Enables or disables dynamic security. Existing users, groups and roles are kept.
pub(crate) async fn set_dynsec_enabled(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Query(keep): Query<KeepAccessQuery>,
    Json(DynsecSwitch { on }): Json<DynsecSwitch>,
) -> ApiResult<DynsecSummary> {
    caller.audit_target(if on { "on" } else { "off" });
    let change = Change { command: Command::Switch(on), password: None };
    if on {
        return enable_dynsec(&state, &caller, &keep, change).await;
    }
    state.handle.access().change_users(change, caller.origin()).await.map_err(rejected_change_error)?;
    Ok(dynsec_status(State(state)).await)
}

async fn enable_dynsec(
    state: &AdminState,
    caller: &Caller,
    keep: &KeepAccessQuery,
    change: Change,
) -> ApiResult<DynsecSummary> {
    let impact = state
        .handle
        .access()
        .enable_users(Enabling::Change(change), keep.parse_login_methods()?.as_deref(), caller.origin())
        .await;
    Ok(Json(DynsecSummary {
        affected: impact.map_err(rejected_change_error)?.into(),
        ..DynsecSummary::of(&state.handle)
    }))
}

/// Options for an export.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct ExportQuery {
    /// The mosquitto version to export for: `2.0` or `2.1`. The default is `2.1`.
    mosquitto: Option<String>,
}

/// An exported `dynamic-security.json`, with compatibility notes.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "DynsecFile"))]
pub(crate) struct ExportedFile {
    /// The content of `dynamic-security.json`, including all password hashes.
    file: File,
    /// Notes on data that mosquitto does not support or cannot read.
    notes: Vec<String>,
}

/// Exports all users, groups and roles as mosquitto's `dynamic-security.json`.
pub(crate) async fn export_dynsec_file(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Query(query): Query<ExportQuery>,
) -> ApiResult<ExportedFile> {
    let edition = match query.mosquitto.as_deref() {
        None | Some("2.1") => Edition::V21,
        Some("2.0") => Edition::V20,
        Some(_) => return Err(ApiError::invalid("mosquitto: expected 2.0 or 2.1")),
    };
    // Check the role here too, because another node may have forwarded the request on behalf of a viewer.
    if !caller.is_administrator() {
        let text = "the file contains password hashes: request it as an administrator, without naming a node";
        return Err(ApiError::new(StatusCode::FORBIDDEN, text));
    }
    let (file, notes) = state.handle.access().directory().read().to_file(edition, state.handle.now().0);
    Ok(Json(ExportedFile { file, notes: notes.notes }))
}

/// The result of an import.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct Imported {
    /// One note for each entry that was skipped or is interpreted differently than in mosquitto.
    notes: Vec<String>,
    #[serde(flatten)]
    affected: AffectedClients,
}

impl From<Impact> for Imported {
    fn from(mut impact: Impact) -> Self {
        Self { notes: std::mem::take(&mut impact.notes), affected: impact.into() }
    }
}

/// The content of mosquitto's `dynamic-security.json`.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(transparent)]
pub(crate) struct ImportedFile(
    #[cfg_attr(feature = "openapi", schemars(with = "serde_json::Map<String, Value>"))] Box<RawValue>,
);

/// Refuses a file whose users, groups, roles and ACLs would not fit in memory. Each of them is a JSON object.
fn import_within_memory(state: &AdminState, file: Box<RawValue>) -> Result<Enabling, ApiError> {
    const BYTES_PER_OBJECT: usize = 400;
    let text = into_raw_text(file);
    let object_bytes = text.matches('{').count().saturating_mul(BYTES_PER_OBJECT);
    ImportMemory::new(state).charge(object_bytes.saturating_add(BODY_COPIES * text.len()))?;
    Ok(Enabling::Import(text))
}

/// Replaces all users, groups and roles with the content of mosquitto's `dynamic-security.json`.
pub(crate) async fn import_dynsec_file(
    State(state): State<Arc<AdminState>>,
    Extension(caller): Extension<Caller>,
    Query(keep): Query<KeepAccessQuery>,
    Json(ImportedFile(file)): Json<ImportedFile>,
) -> ApiResult<Imported> {
    let import = import_within_memory(&state, file)?;
    let impact =
        state.handle.access().enable_users(import, keep.parse_login_methods()?.as_deref(), caller.origin()).await;
    Ok(Json(impact.map_err(rejected_change_error)?.into()))
}

/// Reports the effects of importing a `dynamic-security.json` file, without importing it.
pub(crate) async fn preview_import(
    State(state): State<Arc<AdminState>>,
    Query(keep): Query<KeepAccessQuery>,
    Json(ImportedFile(file)): Json<ImportedFile>,
) -> ApiResult<Imported> {
    let impact = state
        .handle
        .access()
        .preview_users(import_within_memory(&state, file)?, keep.parse_login_methods()?.as_deref())
        .await;
    Ok(Json(impact.map_err(rejected_change_error)?.into()))
}

/// The limits on an import.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct ImportLimits {
    /// The largest file that can be imported, in bytes.
    max_file_bytes: usize,
}

/// Returns the size limit for imported files, so that a client can reject an oversized file before reading it.
pub(crate) async fn import_limits(State(state): State<Arc<AdminState>>) -> Json<ImportLimits> {
    Json(ImportLimits { max_file_bytes: max_body_bytes(&state, USERS_IMPORT_PATH) })
}

/// Builds one page from users, groups or roles that are already sorted by name.
fn paginate_by_name<'a, T: 'a, V>(
    query: &PageQuery,
    all: impl Iterator<Item = &'a Arc<T>>,
    name: fn(&T) -> &Arc<str>,
    view: impl Fn(&T) -> V,
) -> Page<V> {
    let (mut items, mut last) = (Vec::new(), None);
    let limit = query.limit();
    let mut all = all.peekable();
    while let Some(item) = all.next_if(|_| items.len() < limit) {
        items.push(view(item));
        last = Some(name(item).to_string());
    }
    Page { items, next: last.filter(|_| all.peek().is_some()) }
}

/// Users, sorted by name.
pub(crate) async fn list_users(
    State(state): State<Arc<AdminState>>,
    Query(query): Query<PageQuery>,
) -> ApiResult<Page<UserView>> {
    let after = query.cursor()?.unwrap_or_default();
    let directory = state.handle.access().directory();
    let range = {
        let directory = directory.read();
        let mut names = directory.users_behind(&after).map(|user| Arc::clone(&user.name)).take(query.limit());
        names.next().map(|first| first.clone()..=names.last().unwrap_or(first))
    };
    let connections = match range {
        Some(users) => state.handle.access().user_connections(users).await,
        None => UserConnections::default(),
    };
    let directory = directory.read();
    let view = |user: &User| directory.user_view(user, &connections);
    Ok(Json(encode_cursor(paginate_by_name(&query, directory.users_behind(&after), |user| &user.name, view))))
}

/// Groups, sorted by name.
pub(crate) async fn list_groups(
    State(state): State<Arc<AdminState>>,
    Query(query): Query<PageQuery>,
) -> ApiResult<Page<GroupView>> {
    let after = query.cursor()?.unwrap_or_default();
    let directory = state.handle.access().directory().read();
    let after_cursor = directory.groups().filter(|group| *group.name > *after);
    Ok(Json(encode_cursor(paginate_by_name(
        &query,
        after_cursor,
        |group| &group.name,
        |group| directory.group_view(group),
    ))))
}

/// Roles, sorted by name.
pub(crate) async fn list_roles(
    State(state): State<Arc<AdminState>>,
    Query(query): Query<PageQuery>,
) -> ApiResult<Page<RoleView>> {
    let after = query.cursor()?.unwrap_or_default();
    let directory = state.handle.access().directory().read();
    let after_cursor = directory.roles().filter(|role| *role.name > *after);
    Ok(Json(encode_cursor(paginate_by_name(&query, after_cursor, |role| &role.name, RoleView::of))))
}

async fn show_dynsec_object(state: &AdminState, kind: ObjectKind, name: &str) -> Result<Response, ApiError> {
    let question = match kind {
        ObjectKind::User => Question::User(name.into()),
        ObjectKind::Group => Question::Group(name.into()),
        ObjectKind::Role => Question::Role(name.into()),
    };
    let result = state.handle.access().directory().read().tell(&question);
    let mut result = result.map_err(|refusal| refusal_to_error(&refusal, StatusCode::NOT_FOUND))?;
    if let Some(users) = result.users() {
        result.set_connections(state.handle.access().user_connections(users).await);
    }
    Ok(match result {
        Told::User { client } => Json(client).into_response(),
        Told::Group { group } => Json(group).into_response(),
        Told::Role { role } => Json(role).into_response(),
        other => Json(other).into_response(),
    })
}

/// The fields of the `createClient` command. Omitted fields are unchanged. `disabled` blocks the user from logging in,
/// and `expires` sets the time at which the user expires.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(transparent)]
pub(crate) struct UserFields(#[cfg_attr(feature = "openapi", schemars(with = "serde_json::Map<String, Value>"))] Value);

/// The fields of the `createGroup` command, plus `clients` for the group's members. Omitted fields are unchanged.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(transparent)]
pub(crate) struct GroupFields(
    #[cfg_attr(feature = "openapi", schemars(with = "serde_json::Map<String, Value>"))] Value,
);

/// The fields of the `createRole` command. Omitted fields are unchanged.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(transparent)]
pub(crate) struct RoleFields(#[cfg_attr(feature = "openapi", schemars(with = "serde_json::Map<String, Value>"))] Value);

/// Creates a user, group or role, or updates the given `fields` of an existing one.
async fn put_dynsec_object(
    state: &AdminState,
    caller: &Caller,
    kind: ObjectKind,
    name: &str,
    fields: &Value,
) -> Result<Response, ApiError> {
    let change = Change::put(kind, name, fields).map_err(rejected_change_error)?;
    caller
        .audit_detail(fields.as_object().into_iter().flat_map(|all| all.keys().cloned()).collect::<Vec<_>>().join(" "));
    state.handle.access().change_users(change, caller.origin()).await.map_err(rejected_change_error)?;
    show_dynsec_object(state, kind, name).await
}

/// An empty object.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct Removed {}

async fn delete_dynsec_object(state: &AdminState, caller: &Caller, kind: ObjectKind, name: &str) -> ApiResult<Removed> {
    let command = match kind {
        ObjectKind::User => Command::DeleteUser(name.into()),
        ObjectKind::Group => Command::DeleteGroup(name.into()),
        ObjectKind::Role => Command::DeleteRole(name.into()),
    };
    let done = state.handle.access().change_users(Change { command, password: None }, caller.origin()).await;
    done.map_err(|refusal| refusal_to_error(&refusal, StatusCode::NOT_FOUND))?;
    Ok(Json(Removed {}))
}

/// Defines the GET, PUT and DELETE handlers for users, groups or roles.
macro_rules! handlers {
    ($kind:expr, $fields:ident, $read:ident, $put:ident, $delete:ident) => {
        /// Returns the details of the user, group or role.
        pub(crate) async fn $read(
            State(state): State<Arc<AdminState>>,
            Name(name): Name,
        ) -> Result<Response, ApiError> {
            show_dynsec_object(&state, $kind, &name).await
        }

        /// Creates or updates the user, group or role.
        pub(crate) async fn $put(
            State(state): State<Arc<AdminState>>,
            Extension(caller): Extension<Caller>,
            Name(name): Name,
            Json($fields(fields)): Json<$fields>,
        ) -> Result<Response, ApiError> {
            put_dynsec_object(&state, &caller, $kind, &name, &fields).await
        }

        /// Removes the user, group or role.
        pub(crate) async fn $delete(
            State(state): State<Arc<AdminState>>,
            Extension(caller): Extension<Caller>,
            Name(name): Name,
        ) -> ApiResult<Removed> {
            delete_dynsec_object(&state, &caller, $kind, &name).await
        }
    };
}

handlers!(ObjectKind::User, UserFields, user, put_user, delete_user);
handlers!(ObjectKind::Group, GroupFields, group, put_group, delete_group);
handlers!(ObjectKind::Role, RoleFields, role, put_role, delete_role);

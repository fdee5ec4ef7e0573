//! Finds a client's accounts in the tables of EMQX, VerneMQ or mosquitto-go-auth.

use super::acl::{GO_AUTH_ACCESSES, Permissions};
use super::connections::{Failure, Source};
use super::password::{HashScheme, PasswordCheck};
use super::placeholders::{Client, Placeholder};
use super::query::{CLIENT_ID_COLUMN, Dialect, ID_COLUMN, LoginQuery, NAME_COLUMN, Query, USER_COLUMN};
use super::{Account, FoundPermissions, MAX_ROWS, RowId};
use crate::permissions::is_superuser;
use crate::{FileError, Identity, fingerprint};
use nightjar_config::{self as config, AuthMethod, SqlFormat, mask_sql_strings};
use nightjar_policy::Grants;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub(super) const NO_TLS_ERROR: &str =
    "the server does not support TLS: enable it there, or add ?sslmode=disable to the URL";

const LOGIN_KEY: &str = "auth.sql_login_query";
const ACL_KEY: &str = "auth.sql_acl_query";
/// Shorter strings of a query are not masked in errors, because they occur in ordinary words.
const MIN_MASKED_BYTES: usize = 6;
const EMQX_LOGIN_QUERY: &str =
    "SELECT password_hash, salt, is_superuser FROM mqtt_user WHERE username = ${username} LIMIT 1";
/// Selects all columns, because `qos` and `retain` are optional, and omitting them would widen a rule.
const EMQX_ACL_QUERY: &str = "SELECT * FROM mqtt_acl WHERE username = ${username}";
const VERNEMQ_LOGIN_QUERY: &str = "SELECT username, client_id, password, publish_acl, subscribe_acl FROM vmq_auth_acl \
    WHERE mountpoint = ${mountpoint} AND (client_id = ${clientid} OR client_id = '*') AND username = ${username}";

/// A row with its column names in lower case, and its values as text.
pub(super) struct Row(pub(super) Vec<(String, Option<Vec<u8>>)>);

impl Row {
    fn get(&self, column: &str) -> Option<&[u8]> {
        self.0.iter().find(|(name, _)| name == column)?.1.as_deref()
    }

    fn text(&self, column: &str) -> Option<&str> {
        std::str::from_utf8(self.get(column)?).ok()
    }

    /// The value of the first of `columns` that the query has returned.
    fn require(&self, key: &str, columns: &[&str]) -> Result<Option<&[u8]>, Failure> {
        let found = columns.iter().find(|column| self.0.iter().any(|(name, _)| name == *column));
        found.map(|column| self.get(column)).ok_or_else(|| {
            let names = self.0.iter().map(|(name, _)| name.as_str()).filter(|name| !name.starts_with("nightjar_"));
            // MySQL names a column without `AS` after its expression.
            let (wanted, found) = (columns.join(" or "), names.map(mask_sql_strings).collect::<Vec<_>>().join(", "));
            Failure::Query(format!("{key}: expected a column named {wanted}, found {found}; rename it with AS"))
        })
    }

    fn first(&self) -> Option<&[u8]> {
        self.0.first()?.1.as_deref()
    }
}

/// The protocol of an SQL server.
pub(super) trait Driver: Send + Sync {
    const DIALECT: Dialect;
    type Connection: Send;

    async fn connect(&self, host: &str, port: u16) -> Result<Self::Connection, String>;

    async fn query(connection: &mut Self::Connection, text: &str, values: &[Option<&str>])
    -> Result<Vec<Row>, Failure>;

    /// See [`Source::cancel`].
    async fn cancel(_: &mut Self::Connection) {}
}

/// The rest of the result is unread, so the connection cannot be used again.
pub(super) fn too_many_rows() -> Failure {
    Failure::Connection(format!("the query returned more than {MAX_ROWS} rows"))
}

pub(super) struct Sql<D> {
    driver: D,
    format: SqlFormat,
    hashes: HashScheme,
    login: LoginQuery,
    /// Whether the server has rejected the column `id`.
    lacks_id: AtomicBool,
    acl: Option<Query>,
    has_default_acl: bool,
    superuser: Option<Query>,
}

impl<D: Driver> Sql<D> {
    pub(super) fn new(settings: &config::Auth, driver: D) -> Result<Self, FileError> {
        let format = settings.sql_format;
        let invalid = |key, text: &str| FileError { key, text: text.to_owned() };
        let login = match (settings.sql_login_query.as_deref(), format) {
            (Some(text), _) => text,
            (None, SqlFormat::Emqx) => EMQX_LOGIN_QUERY,
            (None, SqlFormat::VerneMq) => VERNEMQ_LOGIN_QUERY,
            (None, SqlFormat::GoAuth) => return Err(invalid(LOGIN_KEY, "go-auth has no default: copy its userquery")),
        };
        let acl = match (settings.sql_acl_query.as_deref(), format) {
            (None, SqlFormat::Emqx) => Some(EMQX_ACL_QUERY),
            (Some("none") | None, _) => None,
            (Some(_), SqlFormat::VerneMq) => return Err(invalid(ACL_KEY, "VerneMQ's login query returns the ACLs")),
            (text, _) => text,
        };
        let checked = |key, query: Result<Query, String>| match query {
            Ok(query)
                if query.parameters.contains(&Placeholder::Access) && (key, format) != (ACL_KEY, SqlFormat::GoAuth) =>
            {
                Err(invalid(key, "only the ACL query of sql_format = \"go-auth\" has a second positional parameter"))
            }
            query => query.map_err(|text| FileError { key, text }),
        };
        let optional = |key, text: Option<&str>| text.map(|text| checked(key, Query::new(key, text, D::DIALECT)));
        let LoginQuery { plain, with_id } =
            LoginQuery::new(LOGIN_KEY, login, D::DIALECT).map_err(|text| FileError { key: LOGIN_KEY, text })?;
        Ok(Self {
            driver,
            format,
            hashes: HashScheme::new(settings),
            login: LoginQuery { plain: checked(LOGIN_KEY, Ok(plain))?, with_id },
            lacks_id: AtomicBool::new(false),
            has_default_acl: settings.sql_acl_query.is_none(),
            acl: optional(ACL_KEY, acl).transpose()?,
            superuser: optional("auth.sql_superuser_query", settings.sql_superuser_query.as_deref()).transpose()?,
        })
    }

    async fn run(
        connection: &mut D::Connection,
        query: &Query,
        client: &Client,
        access: u8,
    ) -> Result<Vec<Row>, Failure> {
        let value = |placeholder: &Placeholder| match placeholder {
            Placeholder::Access => Some(access.to_string().into()),
            // As in EMQX, a missing name is empty. A comparison with NULL would leave out deny rows.
            name if query.key == ACL_KEY && Placeholder::NAMING.contains(name) => {
                client.value(*name).or(Some("".into()))
            }
            other => client.value(*other),
        };
        let values: Vec<_> = query.parameters.iter().map(value).collect();
        let values: Vec<_> = values.iter().map(Option::as_deref).collect();
        D::query(connection, &query.text, &values).await.map_err(|mut failure| {
            // An error of the server can quote a parameter, or a key in the query.
            let (password, why) = (client.value(Placeholder::Password), failure.text_mut());
            let secrets = query.strings().filter(|text| text.len() >= MIN_MASKED_BYTES).chain(password.as_deref());
            *why = format!("{}: {}", query.key, secrets.fold(why.clone(), |why, secret| why.replace(secret, "***")));
            failure
        })
    }

    /// Like [`Self::run`], for a query whose rows only grant something. A value that fits no row finds none.
    async fn find(connection: &mut D::Connection, query: &Query, client: &Client) -> Result<Vec<Row>, Failure> {
        match Self::run(connection, query, client, 0).await {
            Err(Failure::Value(_)) => Ok(Vec::new()),
            result => result,
        }
    }

    /// The client's rows, in the order in which they are tried.
    async fn login_rows(&self, connection: &mut D::Connection, client: &Client) -> Result<Vec<Row>, Failure> {
        let with_id = self.login.with_id.as_ref().filter(|_| !self.lacks_id.load(Ordering::Relaxed));
        let mut rows = match Self::find(connection, with_id.unwrap_or(&self.login.plain), client).await {
            Err(Failure::Column(_)) if with_id.is_some() => {
                let rows = Self::find(connection, &self.login.plain, client).await?;
                self.lacks_id.store(true, Ordering::Relaxed);
                rows
            }
            rows => rows?,
        };
        // VerneMQ tries the client's own row, and then the row for any client ID.
        let is_vernemq = self.format == SqlFormat::VerneMq;
        rows.sort_by_key(|row| is_vernemq && row.text("client_id") == Some("*"));
        rows.truncate(if is_vernemq { 2 } else { 1 });
        Ok(rows)
    }

    async fn account(
        &self,
        connection: &mut D::Connection,
        row: &Row,
        client: &Client,
        password: Option<&[u8]>,
    ) -> Result<Account, Failure> {
        let hash = match self.format {
            SqlFormat::GoAuth => row.first(),
            _ => row.require(LOGIN_KEY, &["password_hash", "password"])?,
        };
        let name_columns = [USER_COLUMN, "username", NAME_COLUMN];
        if row.require(LOGIN_KEY, &name_columns).is_err() {
            let why = "cannot tell which column has the user name: return that column AS username";
            return Err(Failure::Query(format!("{LOGIN_KEY}: {why}")));
        }
        let Some(name) = name_columns.iter().find_map(|column| row.text(column).filter(|name| !name.is_empty())) else {
            return Ok(Account::unusable("the row has no user name"));
        };
        if row.get(CLIENT_ID_COLUMN).is_some_and(|stored| stored != client.id.as_bytes()) {
            return Ok(Account::unusable("the client ID is not spelled exactly as in the row"));
        }
        let Some(hash) = hash.filter(|hash| !hash.is_empty()) else {
            return Ok(Account::unusable("the row has no password"));
        };
        let salt = row.get("salt").unwrap_or_default();
        let password = match password {
            Some(password) => self.check_password(connection, hash, salt, password).await?,
            None => PasswordCheck::Wrong(String::new()),
        };
        let assigned_id = row.text("clientid_override").filter(|id| !id.is_empty());
        let mut identity = self.identity(connection, row, &client.named(name).with_id(assigned_id)).await?;
        if let Ok(identity) = &mut identity {
            identity.user = Some(name.into());
            if let Some(client_id) = assigned_id {
                identity.assignment_mut().client_id = Some(client_id.into());
            }
        }
        let secret = [name.as_bytes(), hash, salt];
        let is_per_client = self.login.plain.parameters.contains(&Placeholder::ClientId);
        // A row for any client ID would otherwise count as another user than the client's own row.
        let id = row.get(ID_COLUMN).filter(|_| !is_per_client || row.get(CLIENT_ID_COLUMN).is_some());
        let row = id.map(|id| RowId::new(id, Some(&secret), is_per_client));
        Ok(Account { row, ..Account::new(fingerprint(&secret), password, identity) })
    }

    async fn check_password(
        &self,
        connection: &mut D::Connection,
        hash: &[u8],
        salt: &[u8],
        password: &[u8],
    ) -> Result<PasswordCheck, Failure> {
        let why = match self.hashes.check(hash, salt, password) {
            Ok(check) => return Ok(check),
            Err(why) => why,
        };
        if (self.format, D::DIALECT) != (SqlFormat::VerneMq, Dialect::Postgres) {
            return Ok(PasswordCheck::Wrong(why));
        }
        // VerneMQ uses pgcrypto, which has more hash formats than the broker.
        let values = [password, hash].map(|value| std::str::from_utf8(value).ok());
        Ok(match D::query(connection, "SELECT crypt($1, $2) = $2", &values).await {
            Ok(rows) if rows.first().and_then(Row::first) == Some(b"true") => PasswordCheck::Correct,
            Ok(_) => PasswordCheck::Wrong("wrong password (compared by PostgreSQL's crypt)".to_owned()),
            Err(lost @ Failure::Connection(_)) => return Err(lost),
            Err(_) => PasswordCheck::Wrong(why),
        })
    }

    /// An identity with the client's permissions. The inner error is a mistake in the client's own rows.
    async fn identity(
        &self,
        connection: &mut D::Connection,
        row: &Row,
        client: &Client,
    ) -> Result<Result<Identity, String>, Failure> {
        let granted = |grants| Identity { grants: Some(Arc::new(grants)), ..Identity::default() };
        let has_flag = self.format == SqlFormat::Emqx && is_set(row.get("is_superuser"));
        if has_flag || self.is_superuser(connection, client).await? {
            return Ok(Ok(granted(Grants::superuser())));
        }
        let mut permissions = Permissions::new(AuthMethod::Sql.name(), client);
        let added = match (self.format, &self.acl) {
            (SqlFormat::VerneMq, _) => add_vernemq_row(&mut permissions, row)?,
            (_, None) => return Ok(Ok(Identity::default())),
            (_, Some(query)) => self.add_acl_rows(connection, query, &mut permissions).await?.map(drop),
        };
        Ok(added.map(|()| {
            let mut identity = granted(permissions.grants);
            if permissions.max_payload_bytes.is_some() {
                identity.assignment_mut().max_packet_size = permissions.max_payload_bytes;
            }
            identity
        }))
    }

    async fn is_superuser(&self, connection: &mut D::Connection, client: &Client) -> Result<bool, Failure> {
        let Some(query) = &self.superuser else { return Ok(false) };
        Ok(is_set(Self::find(connection, query, client).await?.first().and_then(Row::first)))
    }

    /// Runs the ACL query, and returns whether it has any rows. The inner error concerns only this client.
    async fn add_acl_rows(
        &self,
        connection: &mut D::Connection,
        query: &Query,
        permissions: &mut Permissions<'_>,
    ) -> Result<Result<bool, String>, Failure> {
        let is_emqx = self.format == SqlFormat::Emqx;
        let mut has_rows = false;
        for (access, _) in GO_AUTH_ACCESSES.into_iter().take(if is_emqx { 1 } else { GO_AUTH_ACCESSES.len() }) {
            let mut rows = match Self::run(connection, query, permissions.client, access).await {
                // Other conditions of the query may select deny rows, so this does not mean that there are none.
                Err(Failure::Value(why)) => return Ok(Err(why)),
                rows => rows?,
            };
            has_rows |= !rows.is_empty();
            // PostgreSQL returns an updated row last, so editing a deny would move it behind an allow.
            if !query.is_ordered {
                rows.sort_by_key(|row| row.text("id").and_then(|id| id.parse::<i64>().ok()));
            }
            let added = match is_emqx {
                true => add_emqx_rows(permissions, &rows, self.has_default_acl)?,
                false => add_go_auth_rows(permissions, access, &rows),
            };
            if let Err(why) = added {
                return Ok(Err(why));
            }
        }
        Ok(Ok(has_rows))
    }
}

fn is_set(flag: Option<&[u8]>) -> bool {
    is_superuser(&String::from_utf8_lossy(flag.unwrap_or_default()).into())
}

/// Whether the columns `clientid` and `ipaddress` reserve an allow row for another client. EMQX's default query ignores
/// them, so a deny row stays in force for all clients of the user.
fn allows_another_client(permissions: &mut Permissions<'_>, row: &Row) -> bool {
    let condition = |column| row.get(column).filter(|value| !value.is_empty());
    row.text("permission") == Some("allow")
        && (condition("clientid").is_some_and(|id| id != permissions.client.id.as_bytes())
            || condition("ipaddress").map(String::from_utf8_lossy).is_some_and(|network| {
                let is_inside = permissions.is_in_network(&network);
                if is_inside.is_none() {
                    let note = format!("an ACL row is ignored: its ipaddress {network:?} is no IP address or network");
                    permissions.grants.add_note(note);
                }
                is_inside != Some(true)
            }))
}

fn add_emqx_rows(
    permissions: &mut Permissions<'_>,
    rows: &[Row],
    is_default_query: bool,
) -> Result<Result<(), String>, Failure> {
    for column in ["permission", "action", "topic"] {
        rows.first().map(|row| row.require(ACL_KEY, &[column])).transpose()?;
    }
    Ok((1..).zip(rows).try_for_each(|(number, row)| {
        if is_default_query && allows_another_client(permissions, row) {
            return Ok(());
        }
        let field = |(name, value): &(String, Option<Vec<u8>>)| {
            (name.clone(), value.as_deref().map(String::from_utf8_lossy).into())
        };
        let place = row.text("id").map_or_else(|| format!("ACL row {number}"), |id| format!("ACL row with id {id}"));
        permissions.add_emqx_rule(&place, row.0.iter().map(field).collect())
    }))
}

fn add_vernemq_row(permissions: &mut Permissions<'_>, row: &Row) -> Result<Result<(), String>, Failure> {
    permissions.grants.make_exclusive();
    let mut added = Ok(());
    for column in ["publish_acl", "subscribe_acl"] {
        if let Some(json) = row.require(LOGIN_KEY, &[column])?.filter(|json| !json.is_empty()) {
            added = added.and_then(|()| permissions.add_vernemq_acl(column, json));
        }
    }
    Ok(added)
}

fn add_go_auth_rows(permissions: &mut Permissions<'_>, access: u8, rows: &[Row]) -> Result<(), String> {
    let filters = rows.iter().filter_map(Row::first).filter(|filter| !filter.is_empty());
    // The order of rules that only allow has no meaning, and the server may change it.
    let filters: std::collections::BTreeSet<_> = filters.map(String::from_utf8_lossy).collect();
    filters.iter().try_for_each(|filter| permissions.add_go_auth_filter("ACL row", access, filter))
}

impl<D: Driver> Source for Sql<D> {
    type Connection = D::Connection;

    async fn connect(&self, host: &str, port: u16) -> Result<D::Connection, String> {
        self.driver.connect(host, port).await
    }

    async fn look_up(
        &self,
        connection: &mut D::Connection,
        client: &Client,
        password: Option<&[u8]>,
    ) -> Result<Vec<Account>, Failure> {
        let mut accounts = Vec::new();
        for row in self.login_rows(connection, client).await? {
            accounts.push(self.account(connection, &row, client, password).await?);
        }
        Ok(accounts)
    }

    /// go-auth and VerneMQ allow nothing without a row. EMQX leaves such a client to its other sources.
    async fn permissions(&self, connection: &mut D::Connection, client: &Client) -> Result<FoundPermissions, Failure> {
        if self.format == SqlFormat::GoAuth && client.has_name() && self.is_superuser(connection, client).await? {
            return Ok(Ok(Some(Grants::superuser())));
        }
        let mut permissions = Permissions::new(AuthMethod::Sql.name(), client);
        let has_rows = match &self.acl {
            Some(query) => self.add_acl_rows(connection, query, &mut permissions).await?,
            None => match self.login_rows(connection, client).await?.first() {
                Some(row) => add_vernemq_row(&mut permissions, row)?.map(|()| true),
                None => Ok(false),
            },
        };
        if permissions.max_payload_bytes.is_some() {
            return Ok(Err("max_payload_size can be enforced only for a login with the row's password".to_owned()));
        }
        Ok(has_rows.map(|has_rows| (has_rows || self.format != SqlFormat::Emqx).then_some(permissions.grants)))
    }

    async fn is_alive(&self, connection: &mut D::Connection) -> bool {
        D::query(connection, "SELECT 1", &[]).await.is_ok()
    }

    async fn cancel(&self, connection: &mut D::Connection) {
        D::cancel(connection).await;
    }

    fn has_permissions(&self) -> bool {
        self.acl.is_some() || self.format == SqlFormat::VerneMq
    }

    fn needs_password(&self) -> bool {
        let mut queries = [&self.acl, &self.superuser].into_iter().flatten().chain([&self.login.plain]);
        queries.any(|query| query.parameters.contains(&Placeholder::Password))
    }
}

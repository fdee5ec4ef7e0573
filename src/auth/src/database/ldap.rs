//! Finds a client's entry in an LDAP directory, and verifies its password by binding as that entry.

use super::acl::Permissions;
use super::connections::{Failure, Source, authority, describe_error, tls_config};
use super::ldap_template::Template;
use super::password::PasswordCheck;
use super::placeholders::{Client, Placeholder};
use super::sql::NO_TLS_ERROR;
use super::{Account, FoundPermissions, MAX_ROWS, RowId};
use crate::permissions::is_superuser;
use crate::{FileError, Identity, fingerprint};
use ldap3::{Ldap, LdapConnAsync, LdapConnSettings, LdapError, LdapResult, Scope, SearchEntry, SearchOptions};
use nightjar_config::{self as config, AuthMethod, DatabaseKind, DatabaseUrl, LdapPermissions, Secret};
use nightjar_platform::task;
use nightjar_policy::Grants;
use rustls::ClientConfig;
use serde_json::{Value, json};
use std::sync::Arc;

const CA_KEY: &str = "auth.ldap_ca";

/// The attributes that change with the password, if the server has them and shows them.
const PASSWORD_ATTRIBUTES: [&str; 3] = ["userPassword", "pwdChangedTime", "pwdLastSet"];
/// The attributes that change with any part of an entry.
const VERSION_ATTRIBUTES: [&str; 2] = ["entryCSN", "modifyTimestamp"];
/// The attributes that identify an entry in OpenLDAP, Active Directory and 389 Directory Server.
const ID_ATTRIBUTES: [&str; 3] = ["entryUUID", "objectGUID", "nsUniqueId"];
/// The attributes in which OpenLDAP's password policy records wrong passwords.
const FAILURE_ATTRIBUTES: [&str; 2] = ["pwdFailureTime", "pwdAccountLockedTime"];
/// The attributes that disable an account in EMQX's schema, Active Directory, 389 Directory Server and OpenLDAP.
const STATE_ATTRIBUTES: [&str; 4] = ["isEnabled", "userAccountControl", "nsAccountLock", "pwdAccountLockedTime"];
/// EMQX's attributes with allowed filters, in the order in which EMQX checks them.
const EMQX_FILTER_ATTRIBUTES: [(&str, &str); 3] =
    [("mqttPubSubTopic", "all"), ("mqttPublishTopic", "publish"), ("mqttSubscriptionTopic", "subscribe")];
const EMQX_OTHER_ATTRIBUTES: [&str; 3] = ["mqttAclRule", "isSuperuser", "clientIdOverride"];

/// Asks for no attributes (RFC 4511 section 4.5.1.8).
const NO_ATTRIBUTES: &str = "1.1";

// Result codes of RFC 4511.
const SUCCESS: u32 = 0;
const SIZE_LIMIT_EXCEEDED: u32 = 4;
const NO_SUCH_OBJECT: u32 = 32;
const INVALID_DN_SYNTAX: u32 = 34;
/// The results with which servers refuse the bind of a user: constraint violation, inappropriate authentication,
/// invalid credentials and insufficient access.
const BIND_REFUSALS: [u32; 4] = [19, 48, 49, 50];

struct Search {
    base: Template,
    filter: Template,
}

/// The settings of `ldap_permissions = "go-auth"`.
struct Groups {
    search: Search,
    topic_attribute: String,
    access_attribute: Option<String>,
}

pub(super) struct Directory {
    is_ldaps: bool,
    tls: Option<Arc<ClientConfig>>,
    account: Option<(String, Secret)>,
    users: Search,
    /// The attribute with the client's name.
    name_attribute: String,
    /// The attribute that the search compares with the client ID.
    client_id_attribute: Option<String>,
    has_emqx_attributes: bool,
    superusers: Option<Search>,
    groups: Option<Groups>,
}

/// A connection that is bound as the broker's account, and one on which clients' passwords are tried.
pub(super) struct Connection {
    url: String,
    searches: Ldap,
    binds: Option<Ldap>,
}

/// An entry whose attribute names are compared without regard to case.
struct Entry(SearchEntry);

impl Entry {
    fn values(&self, attribute: &str) -> &[String] {
        self.0.attrs.iter().find(|(name, _)| name.eq_ignore_ascii_case(attribute)).map_or(&[], |(_, values)| values)
    }

    fn value(&self, attribute: &str) -> Option<&str> {
        self.values(attribute).first().map(String::as_str)
    }

    fn flag(&self, attribute: &str) -> Option<bool> {
        self.value(attribute).map(|text| is_superuser(&text.to_ascii_lowercase().into()))
    }

    fn is_disabled(&self) -> bool {
        const ACCOUNT_DISABLED_BIT: u32 = 2;
        // Other times are lockouts after wrong passwords, with which anyone could disconnect a device.
        const LOCKED_BY_ADMINISTRATOR: &str = "000001010000Z";
        let [enabled, control, lock, locked_at] = STATE_ATTRIBUTES;
        self.flag(enabled) == Some(false)
            || self
                .value(control)
                .and_then(|bits| bits.parse().ok())
                .is_some_and(|bits: u32| bits & ACCOUNT_DISABLED_BIT != 0)
            || self.flag(lock) == Some(true)
            || self.value(locked_at) == Some(LOCKED_BY_ADMINISTRATOR)
    }

    /// The values of the first of `attributes` that the entry has, whether or not they are text.
    fn first_present(&self, attributes: &[&str]) -> Option<Vec<&[u8]>> {
        attributes.iter().find_map(|attribute| {
            let binary = self.0.bin_attrs.iter().filter(|(name, _)| name.eq_ignore_ascii_case(attribute));
            let binary = binary.flat_map(|(_, values)| values).map(Vec::as_slice);
            let values: Vec<_> = self.values(attribute).iter().map(String::as_bytes).chain(binary).collect();
            (!values.is_empty()).then_some(values)
        })
    }

    fn to_account(
        &self,
        name: &str,
        password: PasswordCheck,
        identity: Result<Identity, String>,
        is_per_client: bool,
    ) -> Account {
        let secret = self.first_present(&PASSWORD_ATTRIBUTES);
        let hash = self.first_present(&PASSWORD_ATTRIBUTES[..1]);
        let version = || fingerprint(&self.first_present(&VERSION_ATTRIBUTES).unwrap_or_default());
        Account {
            row: self.first_present(&ID_ATTRIBUTES).map(|id| RowId::new(id[0], hash.as_deref(), is_per_client)),
            version: secret.is_none().then(version),
            counts_failures: self.first_present(&FAILURE_ATTRIBUTES).is_some(),
            ..Account::new(
                fingerprint(&[secret.unwrap_or_default(), vec![name.as_bytes()]].concat()),
                password,
                identity,
            )
        }
    }
}

fn required<'a>(key: &'static str, value: Option<&'a String>, why: &str) -> Result<&'a str, FileError> {
    value.map(String::as_str).ok_or_else(|| FileError { key, text: format!("expected a value, because {why}") })
}

impl Directory {
    pub(super) fn new(settings: &config::Auth, url: &DatabaseUrl) -> Result<Self, FileError> {
        if settings.ldap_bind_dn.is_some() != settings.ldap_password.is_some() {
            let text = "expected both auth.ldap_bind_dn and auth.ldap_password, or neither".to_owned();
            return Err(FileError { key: "auth.ldap_password", text });
        }
        let search = |(base_key, base): (_, &str), (filter_key, filter): (_, &str)| {
            Ok::<_, FileError>(Search {
                base: Template::dn(base_key, base)?,
                filter: Template::filter(filter_key, filter)?,
            })
        };
        let base =
            ("auth.ldap_base_dn", required("auth.ldap_base_dn", settings.ldap_base_dn.as_ref(), "ldap_url is set")?);
        let users = search(base, ("auth.ldap_filter", &settings.ldap_filter))?;
        if !users.base.has_placeholders() && !users.filter.has_placeholders() {
            let text = "expected a placeholder that identifies the client, as in (uid=${username})".to_owned();
            return Err(FileError { key: "auth.ldap_filter", text });
        }
        let name_attribute = settings.ldap_name_attribute.clone().map_or_else(|| users.name_attribute(), Ok)?;
        let groups = (settings.ldap_permissions == LdapPermissions::GoAuth).then(|| {
            let why = "ldap_permissions is \"go-auth\"";
            let base = ("auth.ldap_group_dn", required("auth.ldap_group_dn", settings.ldap_group_dn.as_ref(), why)?);
            Ok(Groups {
                search: search(base, ("auth.ldap_group_filter", &settings.ldap_group_filter))?,
                topic_attribute: required("auth.ldap_topic_attribute", settings.ldap_topic_attribute.as_ref(), why)?
                    .into(),
                access_attribute: settings.ldap_access_attribute.clone(),
            })
        });
        let client_id_attribute = users.attributes_for(Placeholder::ClientId).next();
        let superusers = settings.ldap_superuser_filter.as_deref();
        Ok(Self {
            is_ldaps: url.kind == DatabaseKind::Ldaps,
            tls: url.address.tls.then(|| tls_config(CA_KEY, settings.ldap_ca.as_deref(), None)).transpose()?,
            account: settings.ldap_bind_dn.clone().zip(settings.ldap_password.clone()),
            client_id_attribute,
            name_attribute,
            has_emqx_attributes: settings.ldap_permissions == LdapPermissions::Emqx,
            superusers: superusers.map(|filter| search(base, ("auth.ldap_superuser_filter", filter))).transpose()?,
            groups: groups.transpose()?,
            users,
        })
    }

    async fn open(&self, url: &str) -> Result<Ldap, String> {
        let settings = match &self.tls {
            Some(tls) => LdapConnSettings::new().set_config(Arc::clone(tls)).set_starttls(!self.is_ldaps),
            None => LdapConnSettings::new(),
        };
        let (connection, ldap) = LdapConnAsync::with_settings(settings, url).await.map_err(|error| match error {
            LdapError::LdapResult { .. } => NO_TLS_ERROR.to_owned(),
            other => describe_error(&other, CA_KEY).replace("tls handshake eof", "no TLS on this port: try ldap://"),
        })?;
        task::spawn(connection.drive());
        Ok(ldap)
    }

    async fn bind(&self, connection: &mut Connection, dn: &str, password: &[u8]) -> Result<PasswordCheck, Failure> {
        // A server may treat an empty password as an anonymous bind, which succeeds. Some end a password at a NUL.
        let Some(password) = std::str::from_utf8(password).ok().filter(|text| !text.is_empty() && !text.contains('\0'))
        else {
            return Ok(PasswordCheck::Wrong("the password is empty or not text".to_owned()));
        };
        let ldap = match &mut connection.binds {
            Some(ldap) => ldap,
            none => none.insert(self.open(&connection.url).await.map_err(Failure::Connection)?),
        };
        let result = ldap.simple_bind(dn, password).await.map_err(connection_failure)?;
        match result.rc {
            SUCCESS => Ok(PasswordCheck::Correct),
            code if BIND_REFUSALS.contains(&code) => {
                Ok(PasswordCheck::Wrong(format!("wrong password, or the directory refuses {dn}: {result}")))
            }
            _ => Err(Failure::Query(format!("the bind as {dn} failed: {result}"))),
        }
    }

    /// The client's entry, if it has one. The inner error says why the entry cannot be used.
    async fn find_entry(&self, ldap: &mut Ldap, client: &Client) -> Result<Result<Option<Entry>, String>, Failure> {
        let mut attributes =
            [&PASSWORD_ATTRIBUTES[..], &VERSION_ATTRIBUTES, &ID_ATTRIBUTES, &FAILURE_ATTRIBUTES, &STATE_ATTRIBUTES]
                .concat();
        attributes.extend(self.client_id_attribute.iter().chain([&self.name_attribute]).map(String::as_str));
        if self.has_emqx_attributes {
            attributes.extend(EMQX_FILTER_ATTRIBUTES.map(|(name, _)| name).into_iter().chain(EMQX_OTHER_ATTRIBUTES));
        }
        let mut entries = self.users.run(ldap, client, attributes, 2).await?;
        Ok(match &entries[..] {
            [entry] if entry.is_disabled() => Err("the entry is disabled".to_owned()),
            [] | [_] => Ok(entries.pop()),
            _ => Err("auth.ldap_filter matches more than one entry".to_owned()),
        })
    }

    async fn is_superuser(&self, ldap: &mut Ldap, client: &Client) -> Result<bool, Failure> {
        let Some(search) = &self.superusers else { return Ok(false) };
        Ok(search.run(ldap, client, vec![NO_ATTRIBUTES], 2).await?.len() == 1)
    }

    /// The permissions in the client's groups or in its entry.
    async fn rules(
        &self,
        ldap: &mut Ldap,
        entry: Option<&Entry>,
        client: &Client,
    ) -> Result<FoundPermissions, Failure> {
        let mut permissions = Permissions::new(AuthMethod::Ldap.name(), client);
        let added = match (&self.groups, entry) {
            (Some(groups), _) => {
                let attributes = groups.access_attribute.iter().chain([&groups.topic_attribute]).map(String::as_str);
                let mut found = groups.search.run(ldap, client, attributes.collect(), MAX_ROWS).await?;
                found.sort_by(|one, other| one.0.dn.cmp(&other.0.dn));
                found.iter().try_for_each(|group| groups.add_group(&mut permissions, group))
            }
            (None, Some(entry)) if self.has_emqx_attributes => add_emqx_entry(&mut permissions, entry),
            (None, _) => return Ok(Ok(None)),
        };
        Ok(added.map(|()| Some(permissions.grants)))
    }
}

impl Search {
    fn attributes_for(&self, wanted: Placeholder) -> impl Iterator<Item = String> {
        self.filter.attributes_for(wanted).chain(self.base.attributes_for(wanted))
    }

    /// The attribute with the user name. Of several alternatives, one may be an attribute that users can edit.
    fn name_attribute(&self) -> Result<String, FileError> {
        let mut compared: Vec<_> = Placeholder::NAMING.into_iter().flat_map(|name| self.attributes_for(name)).collect();
        compared.dedup();
        if compared.len() > 1 && self.filter.has_alternatives() {
            compared.retain(|name| ["uid", "sAMAccountName"].iter().any(|login| login.eq_ignore_ascii_case(name)));
        }
        compared.into_iter().next().ok_or_else(|| FileError {
            key: "auth.ldap_filter",
            text: "expected one attribute that is compared with the client's name, as in (uid=${username}); otherwise \
                   name it in auth.ldap_name_attribute"
                .to_owned(),
        })
    }

    /// Returns up to `limit` entries.
    async fn run(
        &self,
        ldap: &mut Ldap,
        client: &Client,
        attributes: Vec<&str>,
        limit: usize,
    ) -> Result<Vec<Entry>, Failure> {
        let Some((base, filter)) = self.base.fill(client).zip(self.filter.fill(client)) else { return Ok(Vec::new()) };
        let options = SearchOptions::new().sizelimit(i32::try_from(limit).unwrap_or(i32::MAX));
        let result = ldap.with_search_options(options).search(&base, Scope::Subtree, &filter, attributes).await;
        let ldap3::SearchResult(entries, result) = result.map_err(connection_failure)?;
        match result {
            LdapResult { rc: SUCCESS, .. } => {}
            LdapResult { rc: SIZE_LIMIT_EXCEEDED, .. } if entries.len() == limit => {}
            // A fixed base that is missing is a mistake or an outage, and must not revoke anybody.
            LdapResult { rc: NO_SUCH_OBJECT | INVALID_DN_SYNTAX, .. } if self.base.has_placeholders() => {}
            LdapResult { rc: NO_SUCH_OBJECT, .. } => {
                let why = format!("{}: {base} does not exist, or auth.ldap_bind_dn may not read it", self.base.key);
                return Err(Failure::Query(why));
            }
            _ => return Err(Failure::Query(format!("{}: the search below {base} failed: {result}", self.base.key))),
        }
        Ok(entries.into_iter().map(|entry| Entry(SearchEntry::construct(entry))).collect())
    }
}

impl Groups {
    fn add_group(&self, permissions: &mut Permissions<'_>, group: &Entry) -> Result<(), String> {
        const ALL_ACCESS: u8 = 7;
        let place = format!("group {}", group.0.dn);
        let access = self.access_attribute.as_deref().and_then(|attribute| group.value(attribute));
        let access = access
            .map_or(Ok(ALL_ACCESS), str::parse)
            .map_err(|_| format!("{place}: expected a number as its access"))?;
        let mut filters = group.values(&self.topic_attribute).iter();
        filters.try_for_each(|filter| permissions.add_go_auth_filter(&place, access, filter))
    }
}

fn add_emqx_entry(permissions: &mut Permissions<'_>, entry: &Entry) -> Result<(), String> {
    let mut rules = Vec::new();
    for (attribute, action) in EMQX_FILTER_ATTRIBUTES {
        let allow = |topic| (attribute, json!({"permission": "allow", "action": action, "topic": topic}));
        rules.extend(entry.values(attribute).iter().map(allow));
    }
    for text in entry.values("mqttAclRule") {
        match serde_json::from_str(text).unwrap_or_default() {
            Value::Array(list) => rules.extend(list.into_iter().map(|rule| ("mqttAclRule", rule))),
            rule => rules.push(("mqttAclRule", rule)),
        }
    }
    rules.into_iter().try_for_each(|(attribute, rule)| match rule {
        Value::Object(rule) => permissions.add_emqx_rule(attribute, rule),
        _ => Err(format!("{attribute}: expected a JSON object, or a list of them")),
    })
}

#[allow(clippy::needless_pass_by_value, reason = "an argument of map_err")]
fn connection_failure(error: LdapError) -> Failure {
    Failure::Connection(format!("the connection was lost: {}", describe_error(&error, CA_KEY)))
}

impl Source for Directory {
    type Connection = Connection;

    async fn connect(&self, host: &str, port: u16) -> Result<Connection, String> {
        let url = format!("{}://{}", if self.is_ldaps { "ldaps" } else { "ldap" }, authority(host, port));
        let mut searches = self.open(&url).await?;
        if let Some((dn, password)) = &self.account {
            let result = searches.simple_bind(dn, password.reveal()).await.and_then(LdapResult::success);
            result.map_err(|error| format!("check auth.ldap_bind_dn and auth.ldap_password: {error}"))?;
        }
        Ok(Connection { url, searches, binds: None })
    }

    async fn look_up(
        &self,
        connection: &mut Connection,
        client: &Client,
        password: Option<&[u8]>,
    ) -> Result<Vec<Account>, Failure> {
        let unusable = |why: &str| Ok(vec![Account::unusable(why)]);
        let entry = match self.find_entry(&mut connection.searches, client).await? {
            Ok(Some(entry)) => entry,
            Ok(None) => return Ok(Vec::new()),
            Err(why) => return unusable(&why),
        };
        // An entry with several names always gets the same one, so that a ban on the user holds.
        let Some(name) = entry.value(&self.name_attribute) else {
            return unusable(&format!("the broker cannot read the entry's attribute {}", self.name_attribute));
        };
        let is_exact = |attribute: &String| entry.values(attribute).iter().any(|stored| **stored == *client.id);
        if !self.client_id_attribute.iter().all(is_exact) {
            return unusable("the client ID is not spelled exactly as in the entry");
        }
        let password = self.bind(connection, &entry.0.dn, password.unwrap_or_default()).await?;
        let (ldap, assigned_id) = (&mut connection.searches, entry.value("clientIdOverride"));
        let client = &client.named(name).with_id(assigned_id);
        let has_flag = self.has_emqx_attributes && entry.flag("isSuperuser") == Some(true);
        let grants = match has_flag || self.is_superuser(ldap, client).await? {
            true => Ok(Some(Grants::superuser())),
            false => self.rules(ldap, Some(&entry), client).await?,
        };
        let mut identity = grants.map(|grants| Identity { grants: grants.map(Arc::new), ..Identity::default() });
        if let Ok(identity) = &mut identity {
            identity.user = Some(name.into());
            if let Some(client_id) = assigned_id {
                identity.assignment_mut().client_id = Some(client_id.into());
            }
        }
        Ok(vec![entry.to_account(name, password, identity, self.client_id_attribute.is_some())])
    }

    /// go-auth allows nothing without a group. EMQX leaves a client without rules to its other sources.
    async fn permissions(&self, connection: &mut Connection, client: &Client) -> Result<FoundPermissions, Failure> {
        let ldap = &mut connection.searches;
        let entry = match self.find_entry(ldap, client).await? {
            Ok(entry) => entry,
            Err(why) => return Ok(Err(why)),
        };
        if self.groups.is_some() && self.is_superuser(ldap, client).await? {
            return Ok(Ok(Some(Grants::superuser())));
        }
        let grants = self.rules(ldap, entry.as_ref(), client).await?;
        Ok(grants.map(|grants| grants.filter(|grants| self.groups.is_some() || !grants.is_empty())))
    }

    async fn is_alive(&self, connection: &mut Connection) -> bool {
        for ldap in [&mut connection.searches].into_iter().chain(&mut connection.binds) {
            // Any result code is an answer.
            if ldap.search("", Scope::Base, "(objectClass=*)", vec![NO_ATTRIBUTES]).await.is_err() {
                return false;
            }
        }
        true
    }

    fn has_permissions(&self) -> bool {
        self.has_emqx_attributes || self.groups.is_some()
    }
}

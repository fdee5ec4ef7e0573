//! Settings of authentication, access rules and the admin API.

use crate::admin_roles::{AdminRole, READ_ROLE_KEYWORDS, UserRoles};
use crate::auth_method::AuthMethod;
use crate::database::{
    LDAP_PERMISSIONS_KEYWORDS, LdapPermissions, SALT_POSITION_KEYWORDS, SQL_FORMAT_KEYWORDS, SQL_HASH_KEYWORDS,
    SaltPosition, SqlFormat, SqlHash, SqlText,
};
use crate::reader::Reader;
use crate::referenced_files::Credential;
use crate::sections::{Section, section};
use crate::setting::{SettingInfo, When};
use crate::value::network::{IpAddress, NetworkList, PathList, Secret, SecretString, ServiceUrl, StringList};
use crate::value::{
    AnyString, Count, DurationRange, FilePath, Flag, OneOf, OrKeyword, RawValue, Size, ValueType, quote,
};
use ipnet::IpNet;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(86_400);

const JWT_ALGORITHM_LIST: StringList = StringList {
    is_valid: |text| {
        ["HS256", "HS384", "HS512", "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "EdDSA"]
            .contains(&text)
    },
    description: "HS256, HS384, HS512, RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, EdDSA",
};

const HOST_NAME_LIST: StringList = StringList { is_valid: crate::is_host, description: "host names without a port" };
const MOUNT_POINT_LIST: StringList = StringList { is_valid: crate::is_mount_point, description: "mount points" };
const GROUP_NAME_LIST: StringList = StringList { is_valid: |name| !name.is_empty(), description: "group names" };

/// Where a client sends its token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenIn {
    /// In the password field.
    Password,
    /// In the user name field.
    Username,
}

/// The policy for a client whose client ID belongs to another user's session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForeignSession {
    /// The broker rejects the new client.
    Refuse,
    /// The broker deletes the session, and the new client starts a new one.
    End,
}

/// The policy for an MQTT 3 client that publishes without permission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeniedPublish {
    /// Like [`Self::Drop`], but a QoS 1 or 2 message of a bridge becomes a dead letter.
    Auto,
    /// The message is acknowledged and dropped.
    Drop,
    /// The connection is closed.
    Disconnect,
}

/// The request and response format of the HTTP authentication service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HttpFormat {
    /// Nightjar's native format.
    Nightjar,
    /// The HTTP authenticator of EMQX 5.
    Emqx,
    /// The `auth_on_register` webhook of VerneMQ.
    VerneMq,
    /// mosquitto-go-auth with response mode `json`.
    GoAuthJson,
    /// mosquitto-go-auth with response mode `status`.
    GoAuthStatus,
    /// mosquitto-go-auth with response mode `text`.
    GoAuthText,
    /// The request has the fields of all formats, and the format of each response is detected.
    Auto,
    /// The `emqx_auth_http` plugin of EMQX 4.
    Emqx4,
}

/// The value of `auth.jwt_audience`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Audiences {
    /// A token may name no audience, or `mqtt`. This is not enough for the keys of an identity provider.
    Auto,
    /// The audience is not checked.
    Any,
    /// A token must name one of these.
    OneOf(Vec<String>),
}

impl Audiences {
    /// The audiences that the operator has named.
    #[must_use]
    pub fn named(&self) -> &[String] {
        if let Self::OneOf(list) = self { list } else { &[] }
    }
}

struct AudienceList;

impl ValueType<Audiences> for AudienceList {
    fn read(&self, found: &RawValue) -> Option<Audiences> {
        let list = match (found, found.text()) {
            (_, Some("auto")) => return Some(Audiences::Auto),
            (_, Some("any")) => return Some(Audiences::Any),
            (RawValue::List(list), _) => list.clone(),
            // An audience may contain a comma, so a list in an environment variable or a flag must be written in
            // brackets.
            (_, Some(text)) => serde_json::from_str(text).unwrap_or_else(|_| vec![text.to_owned()]),
            _ => return None,
        };
        (!list.is_empty() && list.iter().all(|audience| !audience.is_empty())).then_some(Audiences::OneOf(list))
    }

    fn show(&self, value: &Audiences) -> String {
        match (value, value.named()) {
            (Audiences::Auto, _) => quote("auto"),
            (Audiences::Any, _) => quote("any"),
            (_, [one]) => quote(one),
            (_, list) => crate::topics::format_toml_list(list.iter().cloned()),
        }
    }

    fn expected(&self) -> String {
        "a string, a non-empty list of strings, \"auto\" or \"any\"".to_owned()
    }
}

/// The encoding of requests to the HTTP authentication service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HttpBody {
    /// `application/json`.
    Json,
    /// `application/x-www-form-urlencoded`.
    Form,
}

/// The value type of a setting that is a path or a URL. Secrets in a URL are not shown.
struct PathOrUrl;

impl ValueType<PathBuf> for PathOrUrl {
    const IS_FREE_TEXT: bool = true;

    fn read(&self, found: &RawValue) -> Option<PathBuf> {
        FilePath.read(found)
    }

    fn show(&self, value: &PathBuf) -> String {
        path_as_url(value).map_or_else(|| FilePath.show(value), |url| ServiceUrl.show(&url.to_owned()))
    }

    fn expected(&self) -> String {
        "a path or a URL".to_owned()
    }

    fn masked_text(&self, value: &PathBuf) -> Option<String> {
        path_as_url(value).map(str::to_owned)
    }

    fn paths(&self, value: &PathBuf) -> Vec<PathBuf> {
        if path_as_url(value).is_some() { Vec::new() } else { vec![value.clone()] }
    }
}

pub(super) fn path_as_url(path: &Path) -> Option<&str> {
    path.to_str().filter(|text| text.contains("://"))
}

const HTTP_FORMAT_KEYWORDS: OneOf<HttpFormat> = OneOf(&[
    ("nightjar", HttpFormat::Nightjar),
    ("emqx", HttpFormat::Emqx),
    ("emqx4", HttpFormat::Emqx4),
    ("vernemq", HttpFormat::VerneMq),
    ("go-auth-json", HttpFormat::GoAuthJson),
    ("go-auth-status", HttpFormat::GoAuthStatus),
    ("go-auth-text", HttpFormat::GoAuthText),
    ("auto", HttpFormat::Auto),
]);
const HTTP_BODY_KEYWORDS: OneOf<HttpBody> = OneOf(&[("json", HttpBody::Json), ("form", HttpBody::Form)]);
const TOKEN_LOCATION_KEYWORDS: OneOf<TokenIn> =
    OneOf(&[("password", TokenIn::Password), ("username", TokenIn::Username)]);
const FOREIGN_SESSION_KEYWORDS: OneOf<ForeignSession> =
    OneOf(&[("refuse", ForeignSession::Refuse), ("end", ForeignSession::End)]);
const DENIED_PUBLISH_KEYWORDS: OneOf<DeniedPublish> =
    OneOf(&[("auto", DeniedPublish::Auto), ("drop", DeniedPublish::Drop), ("disconnect", DeniedPublish::Disconnect)]);

section! {
    /// Authentication. Setting a method's file, key or URL enables that method. The broker tries methods in the order
    /// of `chain`, and the first method that recognizes the user decides.
    Auth = "auth" {
        /// Authentication methods to try, in order. `"all"` tries every configured method in this order: certificate,
        /// dynsec (dynamic security), password, jwt, http, sql, ldap, scram.
        chain: Option<Vec<String>> = None, OrKeyword("all", AuthMethod::list_type())
            => protects("the restriction of login methods") => enables_login();
        /// Initial password of the dynamic security administrator, `admin`. The broker creates this user at startup if
        /// dynamic security has never been enabled or has no users. The password of an existing `admin` is not
        /// changed. See docs/dynamic-security.md.
        admin_password: Option<Secret> = None, OrKeyword("none", SecretString(1)) => per_node()
            => takes_effect(When::Restart) => enables_login();
        /// Password file created by `nightjar passwd` or `mosquitto_passwd`.
        password_file: Option<PathBuf> = None, OrKeyword("none", FilePath) => protects("the password file")
            => enables_login();
        /// File or URL of the JSON Web Key Set (JWKS) that verifies tokens.
        jwt_jwks: Option<PathBuf> = None, OrKeyword("none", PathOrUrl) => enables_login()
            => rotates(|_| Credential::JwtKeys);
        /// Locates and downloads the key set of `jwt_issuer` through OpenID Connect (OIDC) discovery.
        jwt_discovery: bool = false, Flag => enables_login();
        /// Time between downloads of the key set. A key that the provider has revoked stays valid until the next
        /// download.
        jwt_refresh: Duration = 5 * MINUTE, DurationRange(10 * SECOND, DAY);
        /// CA certificates (PEM) that verify the key set's server. `"system"` uses the system trust store.
        jwt_ca: Option<PathBuf> = None, OrKeyword("system", FilePath) => protects("the private CA of the key server");
        /// Shared secret that verifies HS256, HS384 and HS512 tokens.
        jwt_secret: Option<Secret> = None, OrKeyword("none", SecretString(16)) => enables_login();
        /// Public key (PEM) that verifies tokens signed with an RS, PS, ES or EdDSA algorithm.
        jwt_public_key: Option<PathBuf> = None, OrKeyword("none", FilePath) => enables_login()
            => rotates(|_| Credential::JwtKeys);
        /// Accepted signature algorithms. `"all"` accepts every algorithm that matches a configured key.
        jwt_algorithms: Option<Vec<String>> = None, OrKeyword("all", JWT_ALGORITHM_LIST)
            => protects("the restriction of token algorithms");
        /// Required token issuer (`iss`).
        jwt_issuer: Option<String> = None, OrKeyword("any", AnyString) => protects("the check of the issuer");
        /// Accepted token audiences. A token must have at least one of them. `"auto"` accepts tokens for `mqtt` and
        /// tokens without an audience, and is an error with downloaded keys. `"any"` disables the check.
        jwt_audience: Audiences = Audiences::Auto, AudienceList => protects("the check of the audience");
        /// Claim that is compared with `jwt_audience`.
        jwt_audience_claim: String = "aud".to_owned(), AnyString => protects("a custom audience claim");
        /// Claim that must equal the MQTT client ID. `"none"` disables the check. `"auto"` checks `client_id` if the
        /// token has that claim and its key was not downloaded from an identity provider.
        jwt_client_id_claim: Option<String> = Some("auto".to_owned()), OrKeyword("none", AnyString)
            => protects("a custom client ID claim");
        /// Claim that contains the user name.
        jwt_user_claim: String = "sub".to_owned(), AnyString => protects("a custom user claim");
        /// Claim that lists the user's groups.
        jwt_groups_claim: String = "groups".to_owned(), AnyString => protects("a custom groups claim");
        /// Claim that lists the topic filters to which the client may publish. A token without this claim grants no
        /// publish permissions. `"auto"` reads `publish`, and does not restrict tokens that have no permission claim.
        jwt_publish_claim: String = "auto".to_owned(), AnyString => protects("a custom publish claim");
        /// Claim that lists the topic filters to which the client may subscribe. A token without this claim grants no
        /// subscribe permissions. `"auto"` reads `subscribe`, and does not restrict tokens that have no permission
        /// claim.
        jwt_subscribe_claim: String = "auto".to_owned(), AnyString => protects("a custom subscribe claim");
        /// Claim that contains an ACL in one of EMQX's formats. A token without this claim grants no permissions.
        /// `"auto"` reads `acl` unless another setting names a part of it, and does not restrict tokens that have no
        /// permission claim.
        jwt_acl_claim: Option<String> = Some("auto".to_owned()), OrKeyword("none", AnyString)
            => protects("a custom ACL claim");
        /// Claim that exempts the client from the access rules if it is true. EMQX 5 uses `is_superuser`.
        jwt_superuser_claim: Option<String> = None, OrKeyword("none", AnyString);
        /// Claim that contains the client's mount point. A token without this claim is rejected.
        jwt_mount_point_claim: Option<String> = None, OrKeyword("none", AnyString) => protects("the mount point claim");
        /// CONNECT field that contains the token.
        jwt_from: TokenIn = TokenIn::Password, TOKEN_LOCATION_KEYWORDS;
        /// URL of an HTTP authentication service (webhook). See docs/http-authentication.md for the request and response
        /// formats.
        http_url: Option<String> = None, OrKeyword("none", ServiceUrl) => enables_login();
        /// Request and response format. Set it to reuse a service that was written for another broker.
        http_format: HttpFormat = HttpFormat::Nightjar, HTTP_FORMAT_KEYWORDS
            => protects("the response format of the login service");
        /// Field of the response that contains the client's mount point, such as `client_attrs.tns`. An approval without
        /// this field is rejected. With `"auto"`, the fields `mount_point` and `mountpoint` are optional.
        http_mount_point_field: Option<String> = None, OrKeyword("auto", AnyString)
            => protects("the mount point field");
        /// Encoding of the request body.
        http_body: HttpBody = HttpBody::Json, HTTP_BODY_KEYWORDS;
        /// CA certificates (PEM) that verify an `https` service. `"system"` uses the system trust store.
        http_ca: Option<PathBuf> = None, OrKeyword("system", FilePath)
            => protects("the private CA of the login service");
        /// Timeout for a request to the HTTP service, the SQL database or the LDAP directory. A slow response delays
        /// only the client that is being authenticated.
        http_timeout: Duration = 5 * SECOND, DurationRange(Duration::from_millis(10), MINUTE);
        /// Time that a response is cached and reused for the same credentials. For SQL and LDAP, only accepted logins
        /// are cached, and for less than `database_refresh`.
        http_cache: Duration = MINUTE, DurationRange(Duration::ZERO, DAY);
        /// Number of recent clients whose responses stay cached. The cache can grow to twice this number.
        http_cache_size: usize = 10_000, Count(0..=10_000_000);
        /// Maximum number of concurrent requests to each of the HTTP service, the SQL database and the LDAP directory.
        /// A request uses one connection, or two for LDAP.
        http_concurrency: usize = 8, Count(1..=256);
        /// Token sent to the authentication service in the `Authorization: Bearer` header.
        http_token: Option<Secret> = None, OrKeyword("none", SecretString(1)) => bearer_token();
        /// URL of a database with logins: `postgres://USER@HOST/DATABASE` or `mysql://USER@HOST/DATABASE`. The
        /// connection uses verified TLS, unless the URL ends with `?sslmode=disable`. See docs/database-logins.md.
        sql_url: Option<String> = None, OrKeyword("none", ServiceUrl) => enables_login();
        /// Password of the database user. It overrides a password in `sql_url`.
        sql_password: Option<Secret> = None, OrKeyword("none", SecretString(1));
        /// CA certificates (PEM) that verify the database server. `"system"` uses the system trust store.
        sql_ca: Option<PathBuf> = None, OrKeyword("system", FilePath) => protects("the private CA of the database");
        /// Client certificate (PEM) for the database.
        sql_certificate: Option<PathBuf> = None, OrKeyword("none", FilePath);
        /// Private key (PEM) for `sql_certificate`.
        sql_key: Option<PathBuf> = None, OrKeyword("none", FilePath);
        /// Broker for which the tables were made. It selects the default queries and the meaning of their columns.
        sql_format: SqlFormat = SqlFormat::Emqx, SQL_FORMAT_KEYWORDS;
        /// Query that returns a client's password hash. Placeholders such as `${username}` become parameters.
        sql_login_query: Option<String> = None, OrKeyword("default", SqlText);
        /// Query that returns a client's permissions. With `"none"`, only the access rules restrict the client. That
        /// is the default for `go-auth`.
        sql_acl_query: Option<String> = None, OrKeyword("default", SqlText) => protects("a custom ACL query");
        /// Query that returns a positive number or true if the client is a superuser.
        sql_superuser_query: Option<String> = None, OrKeyword("none", SqlText);
        /// Encoding of the password column. `"auto"` recognizes the [hash formats](database-logins.md#password-hashes)
        /// by their prefix or length.
        sql_hash: SqlHash = SqlHash::Auto, SQL_HASH_KEYWORDS;
        /// Whether the `salt` column is added before or after the password, or is ignored.
        sql_salt_position: SaltPosition = SaltPosition::Prefix, SALT_POSITION_KEYWORDS;
        /// Number of iterations if `sql_hash` selects PBKDF2.
        sql_pbkdf2_iterations: u32 = 4_096, Count(1..=10_000_000);
        /// URL of an LDAP directory with logins: `ldaps://HOST`, or `ldap://HOST` for StartTLS. The connection uses
        /// verified TLS, unless the URL ends with `?sslmode=disable`. See docs/database-logins.md.
        ldap_url: Option<String> = None, OrKeyword("none", ServiceUrl) => enables_login();
        /// DN of the account with which the broker searches the directory.
        ldap_bind_dn: Option<String> = None, OrKeyword("anonymous", AnyString);
        /// Password of `ldap_bind_dn`.
        ldap_password: Option<Secret> = None, OrKeyword("none", SecretString(1));
        /// CA certificates (PEM) that verify the directory server. `"system"` uses the system trust store.
        ldap_ca: Option<PathBuf> = None, OrKeyword("system", FilePath) => protects("the private CA of the directory");
        /// DN of the subtree that contains the users. It may contain placeholders.
        ldap_base_dn: Option<String> = None, OrKeyword("none", AnyString);
        /// Filter that selects a client's entry.
        ldap_filter: String = "(uid=${username})".to_owned(), AnyString => protects("a custom LDAP filter");
        /// Attribute that contains the user name. `"auto"` is the attribute that `ldap_filter` compares with the name.
        /// Of several alternatives, it is `uid` or `sAMAccountName`.
        ldap_name_attribute: Option<String> = None, OrKeyword("auto", AnyString) => protects("a custom name attribute");
        /// Where the directory keeps permissions: in EMQX's attributes of the user, or in groups as for
        /// mosquitto-go-auth. With `"none"`, only the access rules restrict the client.
        ldap_permissions: LdapPermissions = LdapPermissions::Emqx, LDAP_PERMISSIONS_KEYWORDS;
        /// Filter that matches an entry below `ldap_base_dn` if the client is a superuser.
        ldap_superuser_filter: Option<String> = None, OrKeyword("none", AnyString);
        /// DN of the subtree that contains the groups, for `ldap_permissions = "go-auth"`.
        ldap_group_dn: Option<String> = None, OrKeyword("none", AnyString);
        /// Filter that selects a client's groups.
        ldap_group_filter: String = "(member=${username})".to_owned(), AnyString;
        /// Attribute of a group that lists its topic filters.
        ldap_topic_attribute: Option<String> = None, OrKeyword("none", AnyString);
        /// Attribute of a group that contains the sum of its rights: 1 to receive, 2 to publish and 4 to subscribe. A
        /// group without the attribute has all three.
        ldap_access_attribute: Option<String> = None, OrKeyword("none", AnyString)
            => protects("the access attribute of groups");
        /// Applies the permissions in the SQL database and the LDAP directory also to clients that log in
        /// [by another method](database-logins.md#other-login-methods).
        database_acl_for_all: bool = true, Flag;
        /// Time within which a change in the SQL database or the LDAP directory applies to connected clients. The
        /// broker repeats each connected client's queries about once in this time.
        database_refresh: Duration = MINUTE, DurationRange(SECOND, DAY);
        /// Number of threads that verify password hashes. Each busy thread uses one CPU core, and 19 MiB of memory for
        /// a hash created by `nightjar passwd`.
        hash_threads: usize = 2, Count(1..=64) => per_node();
        /// Maximum number of password checks waiting for a thread. Further clients are rejected.
        hash_queue: usize = 256, Count(1..=1_000_000) => per_node();
        /// Time that a successful password check is cached, so that many clients can reconnect at once. Cache entries
        /// are unusable outside the broker process.
        verified_cache: Duration = 10 * MINUTE, DurationRange(Duration::ZERO, DAY);
        /// Number of further wrong passwords allowed per user name and address after the first failure. Later attempts
        /// are throttled. The other throttling limits in docs/authentication.md are multiples of this number.
        backoff_after: u32 = 10, Count(1..=1_000_000);
        /// Initial delay for throttled logins. The delay doubles with each further failure.
        backoff_first: Duration = SECOND, DurationRange(Duration::from_millis(1), HOUR);
        /// Maximum delay for throttled logins.
        backoff_max: Duration = MINUTE, DurationRange(SECOND, DAY);
        /// Policy for a client whose client ID belongs to another user's session. `"refuse"` rejects the client.
        /// `"end"` deletes the existing session and its queue.
        foreign_session: ForeignSession = ForeignSession::Refuse, FOREIGN_SESSION_KEYWORDS;
    }
}

impl Auth {
    /// `jwt_jwks`, if it names a file.
    #[must_use]
    pub fn jwks_file(&self) -> Option<&Path> {
        self.jwt_jwks.as_deref().filter(|path| path_as_url(path).is_none())
    }

    /// `jwt_jwks`, if it is a URL.
    #[must_use]
    pub fn jwks_url(&self) -> Option<&str> {
        self.jwt_jwks.as_deref().and_then(path_as_url)
    }

    /// Whether any authentication method is configured. Set `certificates` if a listener takes user names from client
    /// certificates.
    #[must_use]
    pub fn is_configured(&self, certificates: bool) -> bool {
        let has_keys = self.jwt_jwks.is_some() || self.jwt_secret.is_some() || self.jwt_public_key.is_some();
        let is_listed = |method: AuthMethod| self.chain.iter().flatten().any(|name| name == method.name());
        AuthMethod::ALL.into_iter().any(|method| match method {
            AuthMethod::Certificate => certificates,
            AuthMethod::Dynsec => self.admin_password.is_some() || is_listed(method),
            AuthMethod::Password | AuthMethod::Scram => self.password_file.is_some(),
            AuthMethod::Jwt => has_keys || self.jwt_discovery,
            AuthMethod::Http => self.http_url.is_some(),
            AuthMethod::Sql => self.sql_url.is_some(),
            AuthMethod::Ldap => self.ldap_url.is_some(),
        })
    }
}

section! {
    /// Authorization. By default, clients may publish and subscribe to any topic.
    Access = "access" {
        /// Access rules file. See docs/access-rules.md.
        rules: Option<PathBuf> = None, OrKeyword("none", FilePath) => protects("the access rules");
        /// ACL file in mosquitto's format, as an alternative to `rules`.
        mosquitto_acl: Option<PathBuf> = None, OrKeyword("none", FilePath) => protects("the access rules");
        /// Policy for an MQTT 3 client that publishes without permission. `"drop"` acknowledges and discards the
        /// message. `"auto"` does the same, but keeps the QoS 1 and 2 messages of a bridge as
        /// [dead letters](dead-letters.md#denied-messages-of-a-bridge). `"disconnect"` closes the connection. MQTT 5
        /// clients receive reason code 0x87.
        denied_publish: DeniedPublish = DeniedPublish::Auto, DENIED_PUBLISH_KEYWORDS;
        /// Lets clients choose their user name while no login method is configured, although `rules` or a mount point
        /// depends on that name. Otherwise the broker rejects a client that sends a name.
        unverified_names: bool = false, Flag;
        /// Mount points that may contain the [mount points of other tenants](topic-features.md#nested-tenants).
        parent_mount_points: Vec<String> = Vec::new(), MOUNT_POINT_LIST;
    }
}

section! {
    /// The admin endpoint, which serves health checks, metrics, the dashboard and the HTTP API that `nightjar ctl`
    /// uses.
    Admin = "admin" {
        /// IP address and port of the admin endpoint. With `"off"`, only the Unix socket is available.
        address: Option<SocketAddr> = Some(SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 9883)),
            OrKeyword("off", IpAddress { example_port: 9883 })
            => per_node() => takes_effect(When::Restart);
        /// Path of the admin Unix socket. `"auto"` is `admin.sock` in the data directory. See docs/api.md for which
        /// users can use the socket without a token.
        socket: Option<String> = None, OrKeyword("auto", AnyString) => per_node() => takes_effect(When::Restart);
        /// API token with full access. `"auto"` generates a token at the first start and stores it in `admin.token` in
        /// the data directory. Only the broker's system user can read that file.
        token: Option<Secret> = None, OrKeyword("auto", SecretString(16)) => bearer_token();
        /// API token with read-only access.
        read_token: Option<Secret> = None, OrKeyword("none", SecretString(16)) => bearer_token();
        /// [Role](accounts.md#roles) of `read_token`. Unlike a viewer, a monitor sees no payloads and no audit log.
        read_token_role: AdminRole = AdminRole::Monitor, READ_ROLE_KEYWORDS;
        /// Serves `/metrics` without a token. Metrics contain no client IDs or topic names.
        open_metrics: bool = true, Flag => protects("the token for metrics");
        /// Enables the web dashboard.
        page: bool = true, Flag;
        /// Maximum size of an API request body.
        max_body: usize = 1 << 20, Size(1 << 10..=256 << 20);
        /// Server certificate chain (PEM), or a list of chains. Enables HTTPS on `address`. Plain HTTP then serves only
        /// the health checks, and `/metrics` if it needs no token.
        certificate: Vec<PathBuf> = Vec::new(), PathList => per_node() => protects("HTTPS")
            => rotates(|_| Credential::Admin);
        /// Private key (PEM) for each `certificate`, in the same order.
        key: Vec<PathBuf> = Vec::new(), PathList => per_node() => rotates(|_| Credential::Admin);
        /// Reverse proxies that are trusted to report a client's address in the `X-Forwarded-For` header. The audit log
        /// and login throttling use that address.
        trusted_proxies: Vec<IpNet> = Vec::new(), NetworkList => protects("the list of trusted proxies");
        /// Host names that plain HTTP on a loopback `address` accepts besides `localhost`, such as the public name of a
        /// reverse proxy on the same machine.
        host_names: Vec<String> = Vec::new(), HOST_NAME_LIST;
        /// Issuer URL of the identity provider. Enables [single sign-on](https-and-sso.md#single-sign-on) through a proxy.
        sso_issuer: Option<String> = None, OrKeyword("off", AnyString);
        /// Audience that a single sign-on token must have, normally the proxy's client ID. It must not be in
        /// `auth.jwt_audience`.
        sso_audience: Option<String> = None, OrKeyword("none", AnyString);
        /// File or URL of the identity provider's JSON Web Key Set. `"discover"` finds it through OpenID Connect
        /// discovery.
        sso_jwks: Option<PathBuf> = None, OrKeyword("discover", PathOrUrl) => rotates(|_| Credential::Admin);
        /// CA certificates (PEM) that verify the identity provider. `"system"` uses the system trust store.
        sso_ca: Option<PathBuf> = None, OrKeyword("system", FilePath)
            => protects("the private CA of the identity provider");
        /// Request header in which the proxy passes the token.
        sso_header: String = "Authorization".to_owned(), AnyString;
        /// Claim with the name that the audit log records.
        sso_user_claim: String = "email".to_owned(), AnyString;
        /// Claim with the user's groups.
        sso_groups_claim: String = "groups".to_owned(), AnyString => protects("a custom groups claim");
        /// Roles of individual users, by the value of `sso_user_claim`. An e-mail address counts only if the token has
        /// `email_verified`.
        sso_users: Vec<(String, AdminRole)> = Vec::new(), UserRoles;
        /// Groups whose members are monitors.
        sso_monitors: Vec<String> = Vec::new(), GROUP_NAME_LIST;
        /// Groups whose members are viewers.
        sso_viewers: Vec<String> = Vec::new(), GROUP_NAME_LIST;
        /// Groups whose members are operators.
        sso_operators: Vec<String> = Vec::new(), GROUP_NAME_LIST;
        /// Groups whose members are administrators.
        sso_administrators: Vec<String> = Vec::new(), GROUP_NAME_LIST;
        /// The proxy's sign-out URL, which the dashboard's *Log out* button opens.
        sso_logout_url: Option<String> = None, OrKeyword("none", AnyString);
    }
}

impl Admin {
    /// Checks settings that depend on each other.
    pub(super) fn check(&self, auth: &Auth, reader: &mut Reader) {
        let mut require = |holds: bool, key: &str, problem: &str| {
            // Skip a setting whose value was already reported as invalid.
            if !holds && !reader.is_invalid(key) {
                reader.report_error(key, problem.to_owned());
            }
        };
        let problem = "expected as many keys as certificates, in the same order";
        require(self.certificate.len() == self.key.len(), "admin.key", problem);
        let groups = [&self.sso_monitors, &self.sso_viewers, &self.sso_operators, &self.sso_administrators];
        let has_roles = groups.map(Vec::len) != [0; 4] || !self.sso_users.is_empty();
        if self.sso_issuer.is_none() {
            return;
        }
        let problem = "single sign-on needs its own audience: set this to the proxy's client ID";
        require(self.sso_audience.is_some(), "admin.sso_audience", problem);
        let is_device_audience =
            self.sso_audience.as_ref().is_some_and(|audience| auth.jwt_audience.named().contains(audience));
        let problem = "this is also in auth.jwt_audience, so the tokens of devices would be accepted: \
             register the dashboard as a separate application";
        require(!is_device_audience, "admin.sso_audience", problem);
        let problem = "no group has a role: set admin.sso_viewers, admin.sso_operators or admin.sso_administrators, or list \
             users in admin.sso_users";
        require(has_roles, "admin.sso_issuer", problem);
        let is_header_name = self.sso_header.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        require(is_header_name, "admin.sso_header", "expected a header name, such as X-Forwarded-Access-Token");
        let is_link = |url: &String| ["/", "https://", "http://"].iter().any(|start| url.starts_with(start));
        let problem = "expected a path such as /oauth2/sign_out, or an http:// or https:// URL";
        require(self.sso_logout_url.iter().all(is_link), "admin.sso_logout_url", problem);
    }
}

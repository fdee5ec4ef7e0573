//! Settings of authentication, access rules and the admin API.

use crate::reader::Reader;
use crate::sections::{Described, Section, section};
use crate::value::network::{Hidden, IpAddress, Secret, Texts, WebAddress};
use crate::value::{Count, FilePath, Flag, Or, Plain, RawValue, Size, Span, ValueType, Word};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(86_400);

/// The authentication methods.
pub(super) const METHODS: Texts = Texts {
    each: |text| ["certificate", "dynsec", "password", "jwt", "http", "scram"].contains(&text),
    what: "certificate, dynsec, password, jwt, http, scram",
};
const ALGORITHMS: Texts = Texts {
    each: |text| {
        ["HS256", "HS384", "HS512", "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "EdDSA"]
            .contains(&text)
    },
    what: "HS256, HS384, HS512, RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, EdDSA",
};

/// Where a client sends its token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenIn {
    /// In the password field.
    Password,
    /// In the user name field.
    Username,
}

/// What happens if a client uses the identifier of another user's session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForeignSession {
    /// The new client is refused.
    Refuse,
    /// The session is deleted, and the new client gets a new one.
    End,
}

/// What happens if a client before MQTT 5 publishes without the right to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeniedPublish {
    /// The message is acknowledged and dropped.
    Drop,
    /// The connection is closed.
    Disconnect,
}

/// The requests and responses of the HTTP authentication service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum HttpFormat {
    /// Nightjar's own.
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
}

/// The encoding of requests to the HTTP authentication service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum HttpBody {
    /// `application/json`.
    Json,
    /// `application/x-www-form-urlencoded`.
    Form,
}

/// A path or a URL. Secrets in a URL are not shown.
struct PathOrUrl;

impl ValueType<PathBuf> for PathOrUrl {
    fn read(&self, found: &RawValue) -> Option<PathBuf> {
        FilePath.read(found)
    }

    fn show(&self, value: &PathBuf) -> String {
        as_url(value).map_or_else(|| FilePath.show(value), |url| WebAddress.show(&url.to_owned()))
    }

    fn expected(&self) -> String {
        "a path or a URL".to_owned()
    }
}

fn as_url(path: &Path) -> Option<&str> {
    path.to_str().filter(|text| text.contains("://"))
}

const HTTP_FORMAT: Word<HttpFormat> = Word(&[
    ("nightjar", HttpFormat::Nightjar),
    ("emqx", HttpFormat::Emqx),
    ("vernemq", HttpFormat::VerneMq),
    ("go-auth-json", HttpFormat::GoAuthJson),
    ("go-auth-status", HttpFormat::GoAuthStatus),
    ("go-auth-text", HttpFormat::GoAuthText),
    ("auto", HttpFormat::Auto),
]);
const HTTP_BODY: Word<HttpBody> = Word(&[("json", HttpBody::Json), ("form", HttpBody::Form)]);
const TOKEN_IN: Word<TokenIn> = Word(&[("password", TokenIn::Password), ("username", TokenIn::Username)]);
const OTHER_USER: Word<ForeignSession> = Word(&[("refuse", ForeignSession::Refuse), ("end", ForeignSession::End)]);
const DENIED: Word<DeniedPublish> = Word(&[("drop", DeniedPublish::Drop), ("disconnect", DeniedPublish::Disconnect)]);

section! {
    /// Authentication. A method is used if its file, key or address is set. Methods are tried in the order of `chain`;
    /// the first one that knows the user decides.
    Auth = "auth" {
        /// The authentication methods, in the order in which they are tried. `"all"` is every method that is set up, in the
        /// order certificate, dynsec (users that change while the broker runs), password, jwt, http, scram.
        chain: Option<Vec<String>> = None, Or("all", METHODS);
        /// The password of `admin`, the first administrator of users that change while the broker runs (see
        /// docs/dynamic-security.md). It makes one at a start if users have never been on, or there is none.
        admin_password: Option<Secret> = None, Or("none", Hidden(1));
        /// The password file, written by `nightjar passwd` or `mosquitto_passwd`.
        password_file: Option<PathBuf> = None, Or("none", FilePath);
        /// The key set (JWKS) that verifies tokens: a file, or a URL to download it from.
        jwt_jwks: Option<PathBuf> = None, Or("none", PathOrUrl);
        /// Downloads the key set of `jwt_issuer`, whose URL is found by OpenID Connect discovery.
        jwt_discovery: bool = false, Flag;
        /// How often the key set is downloaded. A key that the provider has withdrawn stays valid until then.
        jwt_refresh: Duration = 5 * MINUTE, Span(10 * SECOND, DAY);
        /// The CA certificates (PEM) for downloading the key set. `"system"` uses the system trust store.
        jwt_ca: Option<PathBuf> = None, Or("system", FilePath);
        /// The secret for tokens with HS256, HS384 or HS512.
        jwt_secret: Option<Secret> = None, Or("none", Hidden(16));
        /// The public key (PEM) for tokens with RS, PS, ES or EdDSA algorithms.
        jwt_public_key: Option<PathBuf> = None, Or("none", FilePath);
        /// Accepted algorithms. `"all"` is every one that fits a configured key.
        jwt_algorithms: Option<Vec<String>> = None, Or("all", ALGORITHMS);
        /// The required issuer (`iss`) of tokens.
        jwt_issuer: Option<String> = None, Or("any", Plain);
        /// The required audience of tokens.
        jwt_audience: Option<String> = None, Or("any", Plain);
        /// The claim that is compared with `jwt_audience`.
        jwt_audience_claim: String = "aud".to_owned(), Plain;
        /// The claim that must equal the MQTT client identifier. `"none"` disables the check. `"auto"` checks `client_id`
        /// if the token has that claim and its key was not downloaded from an identity provider.
        jwt_client_id_claim: Option<String> = Some("auto".to_owned()), Or("none", Plain);
        /// The claim with the user name.
        jwt_user_claim: String = "sub".to_owned(), Plain;
        /// The claim with the user's groups.
        jwt_groups_claim: String = "groups".to_owned(), Plain;
        /// The claim with topic filters to which the client may publish. A token without the claim grants nothing.
        /// `"auto"` reads `publish`, and does not restrict tokens that have no permission claim.
        jwt_publish_claim: String = "auto".to_owned(), Plain;
        /// The same for subscribing. `"auto"` reads `subscribe`.
        jwt_subscribe_claim: String = "auto".to_owned(), Plain;
        /// The claim with an ACL in one of EMQX's formats, usually `acl`. A token without the claim grants nothing.
        jwt_acl_claim: Option<String> = None, Or("none", Plain);
        /// The field of CONNECT that has the token: `"password"` or `"username"`.
        jwt_from: TokenIn = TokenIn::Password, TOKEN_IN;
        /// An HTTP service that decides. docs/authentication.md has its requests and answers.
        http_url: Option<String> = None, Or("none", WebAddress);
        /// The request and response format, for a service that was written for another broker.
        http_format: HttpFormat = HttpFormat::Nightjar, HTTP_FORMAT;
        /// The encoding of the request body.
        http_body: HttpBody = HttpBody::Json, HTTP_BODY;
        /// The CA certificates (PEM) for an `https` URL. `"system"` uses the system trust store.
        http_ca: Option<PathBuf> = None, Or("system", FilePath);
        /// How long an answer may take. Only the client that waits for it is delayed.
        http_timeout: Duration = 5 * SECOND, Span(Duration::from_millis(10), MINUTE);
        /// How long an answer is used again for the same credentials.
        http_cache: Duration = MINUTE, Span(Duration::ZERO, DAY);
        /// For how many of the most recent clients the answer is kept. The cache can hold twice as many.
        http_cache_size: usize = 10_000, Count(0..=10_000_000);
        /// How many requests run at a time.
        http_concurrency: usize = 8, Count(1..=256);
        /// Sent as `Authorization: Bearer`.
        http_token: Option<Secret> = None, Or("none", Hidden(1));
        /// Threads that check passwords. Each uses one core while it works, and 19 MiB for a hash of `nightjar passwd`.
        hash_threads: usize = 2, Count(1..=64);
        /// How many password checks may wait for a thread. Further clients are refused.
        hash_queue: usize = 256, Count(1..=1_000_000);
        /// How long a correct password is not checked again, so that many clients can reconnect at once. What is kept
        /// cannot be used outside this process.
        verified_cache: Duration = 10 * MINUTE, Span(Duration::ZERO, DAY);
        /// How many further wrong passwords the clients of one user name and address may try after their first failure,
        /// before they must wait. The other throttling limits in docs/authentication.md are multiples of this number.
        backoff_after: u32 = 10, Count(1..=1_000_000);
        /// The first waiting time. It doubles with each further failure.
        backoff_first: Duration = SECOND, Span(Duration::from_millis(1), HOUR);
        /// The longest waiting time.
        backoff_max: Duration = MINUTE, Span(SECOND, DAY);
        /// What happens if a client uses the identifier of another user's session: `"refuse"` refuses the client,
        /// `"end"` ends that session with its queue.
        session_of_other_user: ForeignSession = ForeignSession::Refuse, OTHER_USER;
    }
}

impl Auth {
    /// `jwt_jwks`, if it names a file.
    #[must_use]
    pub fn jwks_file(&self) -> Option<&Path> {
        self.jwt_jwks.as_deref().filter(|path| as_url(path).is_none())
    }

    /// `jwt_jwks`, if it is a URL.
    #[must_use]
    pub fn jwks_url(&self) -> Option<&str> {
        self.jwt_jwks.as_deref().and_then(as_url)
    }

    /// Whether there is any way to prove who one is. `certificates`: listeners take a user name from them.
    #[must_use]
    pub fn is_configured(&self, certificates: bool) -> bool {
        certificates
            || self.password_file.is_some()
            || self.jwt_jwks.is_some()
            || self.jwt_discovery
            || self.jwt_secret.is_some()
            || self.jwt_public_key.is_some()
            || self.http_url.is_some()
            || self.admin_password.is_some()
            || self.chain.iter().flatten().any(|method| method == "dynsec")
    }
}

section! {
    /// What clients may do. Without rules, every client may do everything.
    Access = "access" {
        /// The file with access rules: see docs/access-rules.md.
        rules: Option<PathBuf> = None, Or("none", FilePath);
        /// An ACL file of mosquitto, in place of `rules`.
        mosquitto_acl: Option<PathBuf> = None, Or("none", FilePath);
        /// What happens if a client before MQTT 5 publishes without permission: `"drop"` acknowledges and drops the
        /// message, `"disconnect"` closes the connection. MQTT 5 clients get 0x87.
        denied_publish: DeniedPublish = DeniedPublish::Drop, DENIED;
    }
}

section! {
    /// The admin API: health, metrics, the API of `nightjar ctl`, and the dashboard.
    Admin = "admin" {
        /// The address for HTTP. `"off"` leaves the Unix socket alone.
        address: Option<SocketAddr> = Some(SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 9883)), Or("off", IpAddress);
        /// The Unix socket. `"auto"` is `admin.sock` in the data folder. docs/api.md says who needs no token there.
        socket: Option<String> = None, Or("auto", Plain);
        /// The token for everything. `"auto"` makes one at the first start, and keeps it in `admin.token` in the data
        /// folder, which only the broker's user can read.
        token: Option<Secret> = None, Or("auto", Hidden(16));
        /// A token for reading alone.
        read_token: Option<Secret> = None, Or("none", Hidden(16));
        /// Serves `/metrics` without a token. Metrics name no client and no topic.
        open_metrics: bool = true, Flag;
        /// Serves the dashboard.
        page: bool = true, Flag;
        /// The largest request.
        max_body: usize = 1 << 20, Size(1 << 10..=256 << 20);
    }
}

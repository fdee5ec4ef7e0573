//! Settings of listeners: `[listeners.NAME]`.

use super::limits::RATE_LIMIT_TYPE;
use super::reader::Reader;
use crate::auth_method::AuthMethod;
use crate::referenced_files::Credential;
use crate::setting::{SettingInfo, SettingRole};
use crate::topics::{
    CLIENT_ID_NAMESPACE_KEYWORDS, CONTROL_CHARACTER_KEYWORDS, ClientIdNamespace, ControlCharacters,
    ESCAPE_PROPERTIES_KEYWORDS, EscapeProperties, MountPoint,
};
use crate::value::network::{FileMode, ListenAddress, ListenAddressValue, NetworkList, PathList, StringList};
use crate::value::{Count, Flag, OneOf, OrKeyword, OrUnlimited, RawValue, Size, ValueType};
use ipnet::IpNet;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

pub(super) const SECTION_DESCRIPTION: &str = "Listeners accept client connections. A listener name consists of lower-case letters, \
    digits, `-` and `_`. If no listener is configured, the broker starts `main` with the default settings. \
    You can also use `[[listeners]]`, whose entries are named 1, 2, 3 and so on.";

/// The name of the default listener.
pub(super) const DEFAULT_LISTENER_NAME: &str = "main";

const CONNECTION_LIMIT_TYPE: OrUnlimited<usize, Count<usize>> = OrUnlimited(usize::MAX, Count(1..=usize::MAX - 1));
const LISTENER_PROTOCOL_LIST: StringList =
    StringList { is_valid: |text| text == "mqtt" || text == "websocket", description: "\"mqtt\" and \"websocket\"" };
const WEBSOCKET_ORIGIN_LIST: StringList =
    StringList { is_valid: |text| text.contains("://"), description: "origins, such as \"https://example.org\"" };
const WEBSOCKET_PATH_LIST: StringList =
    StringList { is_valid: |text| text.starts_with('/'), description: "paths, such as \"/mqtt\"" };

/// Which part of a client certificate is the user name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Identity {
    /// The certificate does not supply the user name.
    None,
    /// The common name.
    CommonName,
    /// The first subject alternative name.
    AlternativeName,
}

/// Which clients may connect without credentials.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Anonymous {
    /// No client may connect without credentials.
    No,
    /// Only clients on this machine may connect without credentials.
    Local,
    /// Any client may connect without credentials.
    All,
}

/// The value type of a listener's `anonymous` setting: `true`, `false` or `"local"`.
struct AnonymousValue;

impl ValueType<Anonymous> for AnonymousValue {
    fn read(&self, found: &RawValue) -> Option<Anonymous> {
        if found.text() == Some("local") {
            return Some(Anonymous::Local);
        }
        Flag.read(found).map(|all| if all { Anonymous::All } else { Anonymous::No })
    }

    fn show(&self, value: &Anonymous) -> String {
        match value {
            Anonymous::No => "false",
            Anonymous::Local => "\"local\"",
            Anonymous::All => "true",
        }
        .to_owned()
    }

    fn expected(&self) -> String {
        "true, false or \"local\"".to_owned()
    }
}

const CERTIFICATE_IDENTITY_KEYWORDS: OneOf<Identity> =
    OneOf(&[("none", Identity::None), ("cn", Identity::CommonName), ("san", Identity::AlternativeName)]);

/// The key of a setting: the field name, unless the row specifies another key with `as`.
macro_rules! key {
    ($field:ident) => {
        stringify!($field)
    };
    ($field:ident $key:ident) => {
        stringify!($key)
    };
}

macro_rules! listener {
    ($( $(#[doc = $doc:literal])+ $field:ident $(as $key:ident)?: $type:ty = $default:expr, $kind:expr $(=> $role:ident($($what:expr)?))*; )+) => {
        /// The settings of one listener.
        #[derive(Clone, Debug, PartialEq)]
        pub struct Listener {
            /// The listener's name in the configuration and the log.
            pub name: String,
            /// Whether the listener accepts any clients without credentials. `anonymous_clients` tells whether they
            /// must be local.
            pub anonymous: bool,
            $( $(#[doc = $doc])+ pub $field: $type, )+
        }

        impl Default for Listener {
            fn default() -> Self {
                Self { name: DEFAULT_LISTENER_NAME.to_owned(), anonymous: true, $( $field: $default, )+ }
            }
        }

        pub(super) const SETTING_KEYS: &[&str] = &[$(key!($field $($key)?)),+];

        impl Listener {
            fn read_fields(name: &str, reader: &mut Reader) -> Self {
                let default = Self::default();
                let key = |field: &str| format!("listeners.{name}.{field}");
                let listener = Self {
                    name: name.to_owned(),
                    anonymous: default.anonymous,
                    $( $field: reader.value(&key(key!($field $($key)?)), &$kind, default.$field), )+
                };
                Self { anonymous: listener.anonymous_clients != Anonymous::No, ..listener }
            }

            /// All settings of this listener with their values.
            pub(super) fn describe(&self) -> Vec<SettingInfo> {
                vec![$( {
                    let key = format!("listeners.{}.{}", self.name, key!($field $($key)?));
                    let role = SettingRole::default()$(.$role($($what)?))*;
                    SettingInfo::new(key, concat!($($doc, "\n"),+), &$kind, &self.$field, role)
                } ),+]
            }
        }
    };
}

listener! {
    /// IP address and port to listen on, or `unix:` followed by a socket path. With port 0, the operating system
    /// chooses a free port.
    address: ListenAddress = ListenAddress::Ip(SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 1883)), ListenAddressValue
        => per_node();
    /// Allows anonymous clients: `true` from any host, `"local"` from this host only. The default is `"local"` for a
    /// loopback address or Unix socket when no authentication is configured, and `false` otherwise. See
    /// docs/authentication.md for which clients count as local.
    anonymous_clients as anonymous: Anonymous = Anonymous::Local, AnonymousValue;
    /// Protocols that the listener accepts. MQTT and MQTT over WebSocket can share a port.
    protocols: Vec<String> = vec!["mqtt".to_owned(), "websocket".to_owned()], LISTENER_PROTOCOL_LIST;
    /// Server certificate chain (PEM). Setting a certificate enables TLS. With several certificates, a client receives
    /// the first that matches its requested host name (SNI) and supported key types, such as RSA or ECDSA. The broker
    /// reloads changed files within ten seconds.
    certificate: Vec<PathBuf> = Vec::new(), PathList => per_node() => protects("TLS") => rotates(Credential::Listener);
    /// Private key (PEM) for each `certificate`, in the same order.
    key: Vec<PathBuf> = Vec::new(), PathList => per_node() => rotates(Credential::Listener);
    /// Files or directories with intermediate CA certificates (PEM). If `certificate` contains a single certificate,
    /// the broker uses them to complete the chain that it sends to clients.
    intermediates: Vec<PathBuf> = Vec::new(), PathList => per_node() => rotates(Credential::Listener);
    /// File with the CA certificates (PEM) that verify client certificates. Setting it enables mutual TLS (mTLS).
    client_ca: Vec<PathBuf> = Vec::new(), PathList => protects("client certificates") => rotates(Credential::Listener);
    /// Requires a client certificate when `client_ca` is set. With `false`, client certificates are optional.
    client_certificate_required: bool = true, Flag;
    /// Certificate revocation list (PEM) for client certificates. The log reports an expired list.
    crl: Vec<PathBuf> = Vec::new(), PathList => protects("revocation lists") => rotates(Credential::Listener);
    /// Takes the user name from the client certificate. `"cn"` uses the common name, and `"san"` uses the first subject
    /// alternative name.
    identity: Identity = Identity::None, CERTIFICATE_IDENTITY_KEYWORDS => protects("user names from certificates");
    /// Origins from which browsers may open a WebSocket connection. Clients that send no `Origin` header are not
    /// restricted.
    origins: Option<Vec<String>> = None, OrKeyword("any", WEBSOCKET_ORIGIN_LIST) => protects("the restriction of origins");
    /// Accepted WebSocket paths, without the query string.
    paths: Option<Vec<String>> = None, OrKeyword("any", WEBSOCKET_PATH_LIST) => protects("the restriction of paths");
    /// Requires a PROXY protocol header (version 1 or 2) on every connection. Only `trusted_proxies` may then connect.
    proxy_protocol: bool = false, Flag => protects("the PROXY protocol");
    /// Load balancers that are trusted to report a client's address, through the PROXY protocol or the
    /// `X-Forwarded-For` header of a WebSocket request.
    trusted_proxies: Vec<IpNet> = Vec::new(), NetworkList => protects("the list of trusted proxies");
    /// File permissions of the Unix socket.
    unix_mode: u32 = 0o660, FileMode => per_node();
    /// Authentication methods for this listener. With an empty list and `anonymous = true`, the listener ignores user
    /// names and passwords.
    authentication: Option<Vec<String>> = None, OrKeyword("default", AuthMethod::list_type())
        => protects("its own login methods");
    /// Applies `access.rules` or `access.mosquitto_acl` to this listener's clients. With `false`, these clients are
    /// authorized as if neither file were configured.
    access_rules: bool = true, Flag;
    /// Prefix that the broker adds to all topics of this listener's clients, and removes on delivery. `%u` stands for
    /// the user name, and `%c` for the client ID. Access rules apply to the full topics. See docs/topic-features.md.
    mount_point: Option<String> = None, OrKeyword("none", MountPoint) => protects("the mount point");
    /// Gives each mount point or each user its own set of client IDs, so that two tenants can both use `sensor-1`.
    /// Clients start with new sessions after a change. See docs/topic-features.md.
    client_id_namespace: ClientIdNamespace = ClientIdNamespace::Global, CLIENT_ID_NAMESPACE_KEYWORDS
        => protects("the namespace for client IDs");
    /// Replaces each client's ID with its user name, and rejects clients without one.
    use_username_as_clientid: bool = false, Flag => protects("user names as client IDs");
    /// Overrides `mqtt.control_characters` for this listener.
    control_characters: Option<ControlCharacters> = None, OrKeyword("default", CONTROL_CHARACTER_KEYWORDS);
    /// Overrides `mqtt.escape_properties` for this listener.
    escape_properties: Option<EscapeProperties> = None, OrKeyword("default", ESCAPE_PROPERTIES_KEYWORDS);
    /// Maximum number of clients on this listener. Further clients are rejected; see `mqtt.temporary_refusal`. The
    /// reason code, if sent, is 0x97 (0x03 in MQTT 3).
    max_connections: usize = 100_000, CONNECTION_LIMIT_TYPE;
    /// Rate limit for new connections to this listener, per second. The broker allows a burst of one second's quota and
    /// closes further connections.
    connection_rate: u64 = 0, RATE_LIMIT_TYPE;
    /// Overrides `mqtt.max_packet_size` for this listener.
    max_packet_size: Option<u32> = None, OrKeyword("default", Size(128..=268_435_455));
    /// Overrides `session.max_inflight` for this listener.
    max_inflight: Option<u16> = None, OrKeyword("default", Count(1..=65_535));
    /// Overrides `mqtt.max_subscriptions` for this listener.
    max_subscriptions: Option<usize> = None, OrKeyword("default", Count(1..=usize::MAX - 1));
    /// Overrides `mqtt.max_topic_levels` for this listener.
    max_topic_levels: Option<usize> = None, OrKeyword("default", Count(1..=32_768));
    /// Overrides `limits.publish_rate` for this listener.
    publish_rate: Option<u64> = None, OrKeyword("default", Count(1..=1_000_000_000));
    /// Overrides `limits.publish_bytes` for this listener.
    publish_bytes: Option<u64> = None, OrKeyword("default", Size(128..=1 << 40));
    /// Disconnects clients for minor protocol violations: slightly exceeding Receive Maximum, or resending a message
    /// without the DUP flag. By default, the broker tolerates and counts these violations.
    strict: bool = false, Flag;
}

impl Listener {
    /// Reads the listener's settings.
    pub(super) fn read(name: &str, reader: &mut Reader) -> Self {
        let key = |field: &str| format!("listeners.{name}.{field}");
        // Only the default listener has a default address.
        if name != DEFAULT_LISTENER_NAME && !reader.has_setting(&key("address")) {
            reader.report_error(&key("address"), format!("missing: expected {}", ListenAddressValue.expected()));
        }
        Self::read_fields(name, reader)
    }

    /// Applies the default of `anonymous`, unless it was set: only a local address without authentication allows
    /// anonymous clients.
    pub(super) fn apply_anonymous_default(&mut self, reader: &Reader, authentication: bool) {
        if !reader.has_setting(&format!("listeners.{}.anonymous", self.name)) {
            let is_open = self.address.is_local() && !authentication;
            self.anonymous = is_open;
            self.anonymous_clients = if is_open { Anonymous::Local } else { Anonymous::No };
        }
    }

    /// A phrase for the log that says which clients the listener accepts.
    #[must_use]
    pub fn open_to(&self) -> &'static str {
        match self.anonymous_clients {
            Anonymous::No => "authenticated clients",
            Anonymous::Local => "local clients",
            Anonymous::All => "all clients",
        }
    }

    /// Whether the listener uses TLS.
    #[must_use]
    pub fn is_tls(&self) -> bool {
        !self.certificate.is_empty()
    }

    /// Whether the listener accepts `protocol`.
    #[must_use]
    pub fn has_protocol(&self, protocol: &str) -> bool {
        self.protocols.iter().any(|enabled| enabled == protocol)
    }

    /// Whether user names can come from certificates.
    #[must_use]
    pub fn uses_certificate_names(&self) -> bool {
        self.identity != Identity::None && (!self.client_ca.is_empty() || self.proxy_protocol)
    }

    /// Checks settings that depend on each other.
    pub(super) fn check(&self, reader: &mut Reader) {
        let key = |field: &str| format!("listeners.{}.{field}", self.name);
        // A setting that was already reported as invalid must not also be reported as missing.
        let [bad_certificate, bad_key, bad_ca, bad_proxy_protocol, bad_proxies] =
            ["certificate", "key", "client_ca", "proxy_protocol", "trusted_proxies"]
                .map(|field| reader.is_invalid(&key(field)));
        let lacks_ca = self.client_ca.is_empty() && !bad_ca;
        let lacks_proxies = self.trusted_proxies.is_empty() && !bad_proxies;
        if self.certificate.len() != self.key.len() && !bad_certificate && !bad_key {
            let problem = "expected as many keys as certificates, in the same order";
            let field = if self.certificate.is_empty() { "key" } else { "certificate" };
            reader.report_error(&key(field), problem.to_owned());
        }
        for (field, list) in [("client_ca", &self.client_ca), ("crl", &self.crl)] {
            if list.len() > 1 {
                reader.report_error(
                    &key(field),
                    "expected one file; the file may contain several certificates or CRLs".to_owned(),
                );
            }
        }
        for (field, list) in [("client_ca", &self.client_ca), ("intermediates", &self.intermediates)] {
            if !list.is_empty() && !self.is_tls() && !bad_certificate {
                reader.report_error(&key(field), "expected certificate and key to be set as well".to_owned());
            }
        }
        if !self.crl.is_empty() && lacks_ca {
            reader.report_error(&key("crl"), "expected client_ca to be set as well".to_owned());
        }
        if self.identity != Identity::None && lacks_ca && !self.proxy_protocol && !bad_proxy_protocol {
            reader.report_error(&key("identity"), "expected client_ca to be set as well".to_owned());
        }
        if self.proxy_protocol && lacks_proxies && !matches!(self.address, ListenAddress::Unix(_)) {
            reader
                .report_error(&key("proxy_protocol"), "expected trusted_proxies to list the load balancers".to_owned());
        }
        if self.protocols.is_empty() {
            reader.report_error(&key("protocols"), format!("expected {}, or both", LISTENER_PROTOCOL_LIST.expected()));
        }
    }
}

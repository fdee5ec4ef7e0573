//! Translates listeners: their addresses, protocols and TLS options.

use super::{ImportedListener, Translator, unique_table_name};
use crate::conf::{OptionGroup, OptionValue};
use crate::report::OptionOutcome;
use crate::toml::quote;
use nightjar_config::is_mount_point;
use nightjar_platform::net::has_ipv6;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _};

const PSK_UNSUPPORTED_REASON: &str =
    "TLS with pre-shared keys is not supported: use a certificate (`nightjar cert dev` creates one for testing)";
const INVALID_MOUNT_POINT: &str = "its mount_point begins with $, or contains %, ${ or a wildcard. Choose another prefix, then add the \
    listener";
const CLIENT_ID_PREFIXES_REASON: &str = "clientid_prefixes is not supported. Restrict client IDs with access rules (`allow client \
    NAME* to ...`), then add the listener";
const LOOPBACK_ONLY_NOTE: &str =
    "the listener binds to loopback only, until you set its address to the interface's address";

/// Port and host of a listener.
struct ListenerAddress {
    port: u16,
    host: Option<String>,
}

impl Translator<'_> {
    /// Translates the listeners. If there are none, `local_ports` replace the default port on loopback.
    pub(super) fn translate_listeners(&mut self, local_ports: &[u16]) {
        for at in 0..self.conf.listeners.len() {
            self.translate_listener(at);
        }
        self.avoid_admin_port_conflict();
        let is_local_only = self.conf.listeners.is_empty();
        if is_local_only && !self.has_clientid_prefixes() {
            let ports = if local_ports.is_empty() { &[1883] } else { local_ports };
            ports.iter().for_each(|port| self.add_default_listener(*port));
        }
        for at in self.conf.option_indices(&self.conf.unopened_listener_options) {
            if is_local_only {
                self.report_honoured(
                    at,
                    "without a `listener` line, mosquitto ignores this option and listens on loopback only",
                );
            } else if self.opens_port_only_in_mosquitto(at) {
                let text = "this option belongs to no listener. mosquitto 2.0 opens port 1883 for it, but Nightjar \
                    does not. To keep that port, write `listener 1883` above the option";
                self.draft.set_outcome_as_loss(at, OptionOutcome::Unsupported, text);
            } else {
                self.report_honoured(at, "this option belongs to a listener on port 1883 that mosquitto does not open");
            }
        }
    }

    /// Whether this security option alone makes mosquitto 2.0 open port 1883. That is rarely intended, so Nightjar does
    /// not open the port.
    fn opens_port_only_in_mosquitto(&self, at: usize) -> bool {
        let option = self.option(at);
        matches!(option.name.as_str(), "password_file" | "psk_file")
            || (option.name == "allow_zero_length_clientid" && option.value == OptionValue::Flag(false))
    }

    /// Reports a listener that exists without any `listener`, `port` or `bind_address` line.
    pub(super) fn note_implied_listener(&mut self) {
        let is_implied = |kept: &&ImportedListener| {
            kept.conf_index.is_some() && self.opening_option_index(kept.conf_index).is_none()
        };
        if let Some(ImportedListener { table_names: tables, .. }) = self.imported_listeners.iter().find(is_implied) {
            let address = |table| {
                Some(format!("listeners.{table} at {}", self.toml.get(&format!("listeners.{table}"), "address")?))
            };
            let all: Vec<String> = tables.iter().filter_map(address).collect();
            self.draft.add_note(format!(
                "as in mosquitto, options above the first `listener` line create a separate listener: {}",
                all.join(" and ")
            ));
        }
    }

    /// Moves the admin API to another port if a listener uses its default one, because clients depend on the listener's
    /// port.
    fn avoid_admin_port_conflict(&mut self) {
        let Some(usual) = nightjar_config::Config::default().admin.address else { return };
        let Some(kept) = self.imported_listeners.iter().find(|kept| kept.port == usual.port()) else { return };
        let Some(port) =
            (usual.port()..=u16::MAX).find(|port| self.imported_listeners.iter().all(|kept| kept.port != *port))
        else {
            return;
        };
        let address = SocketAddr::new(usual.ip(), port).to_string();
        self.toml.set_string("admin", "address", &address);
        let text = format!(
            "listeners.{} uses the default admin port, so the admin API moves to admin.address = {address:?}",
            kept.table_names[0]
        );
        if let Some(at) = self.opening_option_index(kept.conf_index) {
            self.draft.replace_outcome(at, OptionOutcome::Changed, text);
        }
    }

    /// The index of the `listener`, `port` or `bind_address` option that opens this listener.
    pub(super) fn opening_option_index(&self, listener: Option<usize>) -> Option<usize> {
        let group = &self.conf.listeners[listener?];
        ["listener", "port", "bind_address"].iter().find_map(|name| self.conf.last_index_of(group, name))
    }

    fn has_clientid_prefixes(&self) -> bool {
        self.conf.last_index_of(&self.conf.global, "clientid_prefixes").is_some()
    }

    /// Whether clients use their certificate's whole subject as the user name. `use_identity_as_username`, which
    /// selects the common name, takes precedence.
    fn uses_subject_as_user_name(&self, group: &OptionGroup) -> bool {
        let is_on = |name| self.conf.flag_value(group, name) == Some(true);
        is_on("use_subject_as_username") && !is_on("use_identity_as_username")
    }

    /// Adds a loopback listener that rejects anonymous clients, for when every listener was omitted. Without any
    /// listener, Nightjar would open its default one.
    pub(super) fn add_closed_loopback_listener(&mut self) {
        let address = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1883).to_string();
        let tables = self.create_listener_tables("local", &[address]);
        self.draft.add_loss_note(format!(
            "no listener could be imported: Nightjar listens on loopback only (listeners.{}) and rejects anonymous \
             clients",
            tables[0]
        ));
        self.imported_listeners.push(ImportedListener {
            conf_index: None,
            table_names: tables,
            port: 1883,
            uses_certificate_names: false,
            allows_anonymous: false,
        });
    }

    /// Adds the loopback listener that mosquitto opens if none is configured. It accepts anonymous clients by default.
    fn add_default_listener(&mut self, port: u16) {
        let anonymous = self.conf.flag_value(&self.conf.global, "allow_anonymous").unwrap_or(true);
        let addresses =
            self.addresses_per_family(IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST), port, None);
        let tables = self.create_listener_tables("local", &addresses);
        self.draft.add_note(format!(
            "the configuration defines no listener: like mosquitto, Nightjar listens on loopback only (listeners.{})",
            tables[0]
        ));
        self.imported_listeners.push(ImportedListener {
            conf_index: None,
            table_names: tables,
            port,
            uses_certificate_names: false,
            allows_anonymous: anonymous,
        });
    }

    fn translate_listener(&mut self, at: usize) {
        let group = &self.conf.listeners[at];
        let Some(location) = self.parse_listener_address(group) else { return };
        if let Some(why) = self.listener_omission_reason(group) {
            return self.report_group_omitted(group, &format!("the listener is omitted: {why}"));
        }
        let Some(addresses) = self.resolve_bind_addresses(group, &location) else { return };
        let addresses: Vec<String> =
            addresses.into_iter().filter(|address| !self.used_addresses.contains(address)).collect();
        if addresses.is_empty() {
            return self.report_group_omitted(group, "the listener is omitted: another listener has the same address");
        }
        self.used_addresses.extend(addresses.iter().cloned());
        let kind = if location.port == 0 {
            "unix"
        } else if self.conf.text(group, "protocol") == Some("websockets") {
            "websockets"
        } else if self.conf.last_index_of(group, "certfile").is_some() {
            "tls"
        } else {
            "mqtt"
        };
        let name = if location.port == 0 { kind.to_owned() } else { format!("{kind}-{}", location.port) };
        let tables = self.create_listener_tables(&name, &addresses);
        let outcome = tables.iter().zip(&addresses).map(|(table, address)| format!("listeners.{table} at {address}"));
        let outcome = outcome.collect::<Vec<_>>().join(" and ");
        for name in ["listener", "port", "bind_address", "socket_domain"] {
            for option in self.conf.option_indices_named(group, name).collect::<Vec<_>>() {
                self.report_honoured(option, outcome.clone());
            }
        }
        let anonymous = self.allows_anonymous(group);
        self.imported_listeners.push(ImportedListener {
            conf_index: Some(at),
            table_names: tables,
            port: location.port,
            uses_certificate_names: false,
            allows_anonymous: anonymous,
        });
        self.translate_protocol(group);
        self.translate_mount_point(group);
        self.translate_tls(group);
        if self.uses_subject_as_user_name(group) {
            self.ports_without_user_names.push(location.port);
        }
        self.translate_proxy_protocol(group);
        self.translate_listener_limits(group);
    }

    /// Parses the listener's port and host from its `listener`, `port` and `bind_address` options.
    fn parse_listener_address(&mut self, group: &OptionGroup) -> Option<ListenerAddress> {
        let Some(at) = self.conf.last_index_of(group, "listener") else {
            let port = self.conf.number_value(group, "port").and_then(|port| u16::try_from(port).ok()).unwrap_or(1883);
            return Some(ListenerAddress { port, host: self.conf.text(group, "bind_address").map(str::to_owned) });
        };
        let mut words = self.option(at).text().split(' ').filter(|word| !word.is_empty());
        let port = words.next().and_then(crate::conf::parse_number).and_then(|port| u16::try_from(port).ok());
        let host = words.next().filter(|word| !word.starts_with('#')).map(str::to_owned);
        match port {
            Some(0) if host.is_none() => self.report_error(at, "expected the path of a Unix socket after port 0"),
            Some(port) => return Some(ListenerAddress { port, host }),
            None => self.report_error(at, "expected a port from 0 to 65535 and an optional address"),
        }
        None
    }

    /// The reason to omit the listener, if any. A listener is omitted if it depends on an unsupported option, without
    /// which more clients could connect.
    fn listener_omission_reason(&mut self, group: &OptionGroup) -> Option<&'static str> {
        let conf = self.conf;
        let has = |name| conf.last_index_of(group, name).is_some();
        let wants_certificates = conf.flag_value(group, "require_certificate") == Some(true);
        if conf.text(group, "protocol") == Some("http_api") {
            return Some("the admin API and the dashboard are served at admin.address");
        }
        // A `%` is literal in mosquitto's mount point, but Nightjar would read `%u` or `%c` as a placeholder.
        if conf.text(group, "mount_point").is_some_and(|prefix| prefix.contains('%') || !is_mount_point(prefix)) {
            return Some(INVALID_MOUNT_POINT);
        }
        if has("psk_hint") || conf.last_index_of(group, "psk_file").is_some() {
            return Some(PSK_UNSUPPORTED_REASON);
        }
        if self.has_clientid_prefixes() {
            return Some(CLIENT_ID_PREFIXES_REASON);
        }
        let is_on = |name| conf.flag_value(group, name) == Some(true);
        if (is_on("use_identity_as_username") || is_on("use_subject_as_username"))
            && has("certfile")
            && !wants_certificates
        {
            return Some(
                "mosquitto rejects all clients on this listener: user names from certificates need \
                 require_certificate",
            );
        }
        if self.uses_subject_as_user_name(group) && self.rules_may_contain(group, "") {
            return Some(
                "its ACL uses full certificate subjects. Change them to common names, then add the listener with \
                 identity = \"cn\"",
            );
        }
        if wants_certificates && !has("cafile") && !has("capath") {
            return Some("require_certificate needs a client CA: set cafile or capath");
        }
        (conf.text(group, "tls_keyform") == Some("engine")).then_some("its private key must be in a PEM file")
    }

    fn resolve_bind_addresses(&mut self, group: &OptionGroup, location: &ListenerAddress) -> Option<Vec<String>> {
        let domain = self.conf.text(group, "socket_domain");
        if let (0, Some(path)) = (location.port, &location.host) {
            return Some(vec![format!("unix:{}", self.absolute_path(path).display())]);
        }
        let with_port = |ip: IpAddr| SocketAddr::new(ip, location.port).to_string();
        let (any_v4, any_v6) = (IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED));
        // mosquitto binds to the interface and ignores the address. Nightjar cannot, so fall back to loopback.
        if let Some(at) = self.conf.last_index_of(group, "bind_interface") {
            self.draft.set_outcome_as_loss(at, OptionOutcome::Changed, LOOPBACK_ONLY_NOTE);
            return Some(vec![with_port(IpAddr::V4(Ipv4Addr::LOCALHOST))]);
        }
        match &location.host {
            None => Some(self.addresses_per_family(any_v4, any_v6, location.port, domain)),
            Some(host) => {
                let found: Vec<IpAddr> = match host.parse() {
                    Ok(ip) => vec![ip],
                    Err(_) => resolve_host(host, domain),
                };
                if found.is_empty() {
                    let at = self
                        .conf
                        .last_index_of(group, "listener")
                        .or_else(|| self.conf.last_index_of(group, "bind_address"))?;
                    self.report_error(at, format!("expected a local address, found {host:?}, which does not resolve"));
                    return None;
                }
                Some(found.into_iter().map(with_port).collect())
            }
        }
    }

    /// An address for each IP version that this machine supports.
    fn addresses_per_family(&mut self, v4: IpAddr, v6: IpAddr, port: u16, domain: Option<&str>) -> Vec<String> {
        let mut addresses = Vec::new();
        if domain != Some("ipv6") {
            addresses.push(SocketAddr::new(v4, port).to_string());
        }
        if domain == Some("ipv6") || (domain.is_none() && has_ipv6()) {
            addresses.push(SocketAddr::new(v6, port).to_string());
        } else if domain.is_none() {
            self.draft.add_note(
                "IPv6 is unavailable on this host. On a host with IPv6, add a listener at [::] for each listener at \
                 0.0.0.0",
            );
        }
        addresses
    }

    /// Creates a `[listeners.NAME]` table for each address, and returns the names.
    fn create_listener_tables(&mut self, name: &str, addresses: &[String]) -> Vec<String> {
        let mut taken: Vec<String> = self.imported_listeners.iter().flat_map(|kept| kept.table_names.clone()).collect();
        let mut tables = Vec::new();
        for address in addresses {
            let suffix = if !tables.is_empty() && address.starts_with('[') { "-v6" } else { "" };
            let table = unique_table_name(&format!("{name}{suffix}"), &taken);
            self.toml.set_string(&format!("listeners.{table}"), "address", address);
            // A mosquitto listener speaks only one protocol. `Self::translate_protocol` overrides this default.
            self.toml.set(&format!("listeners.{table}"), "protocols", "[\"mqtt\"]");
            taken.push(table.clone());
            tables.push(table);
        }
        tables
    }

    /// Sets `key` in all TOML tables of the most recently imported listener, and reports the option `at` as honoured.
    fn set_in_tables(&mut self, at: Option<usize>, key: &str, value: &str) {
        let tables = self.imported_listeners.last().map(|kept| kept.table_names.clone()).unwrap_or_default();
        if let (Some(at), Some(table)) = (at, tables.first()) {
            self.report_honoured(at, format!("listeners.{table}.{key} = {value}"));
        }
        tables.iter().for_each(|table| self.toml.set(&format!("listeners.{table}"), key, value));
    }

    fn translate_protocol(&mut self, group: &OptionGroup) {
        let at = self.conf.last_index_of(group, "protocol");
        let protocol = if self.conf.text(group, "protocol") == Some("websockets") { "websocket" } else { "mqtt" };
        self.set_in_tables(at, "protocols", &format!("[\"{protocol}\"]"));
        let origins: Vec<usize> = self.conf.option_indices_named(group, "websockets_origin").collect();
        if !origins.is_empty() {
            let list: Vec<String> = origins.iter().map(|&at| quote(self.option(at).text())).collect();
            let list = format!("[{}]", list.join(", "));
            origins.into_iter().for_each(|at| self.set_in_tables(Some(at), "origins", &list));
        }
    }

    fn translate_tls(&mut self, group: &OptionGroup) {
        let conf = self.conf;
        let (certificate, key) = (conf.last_index_of(group, "certfile"), conf.last_index_of(group, "keyfile"));
        if let (Some(at), None) | (None, Some(at)) = (certificate, key) {
            return self.report_error(at, "expected certfile and keyfile, both or neither");
        }
        let requires_certificate = conf.flag_value(group, "require_certificate") == Some(true);
        let is_tls = certificate.is_some();
        let authorities = if conf.last_index_of(group, "cafile").is_some() { "cafile" } else { "capath" };
        let files = [
            ("certfile", "certificate", true),
            ("keyfile", "key", true),
            (authorities, "client_ca", requires_certificate),
            // mosquitto also uses the CA certificates to complete its own certificate chain.
            (authorities, "intermediates", true),
            ("crlfile", "crl", requires_certificate),
        ];
        for (name, key, is_used) in files {
            if let Some(at) = conf.last_index_of(group, name).filter(|_| is_tls && is_used) {
                let path = quote(&self.absolute_path(self.option(at).text()).to_string_lossy());
                self.set_in_tables(Some(at), key, &path);
            }
        }
        for at in [authorities, "crlfile"].into_iter().filter_map(|name| conf.last_index_of(group, name)) {
            self.report_changed(at, "not needed: client certificates are not requested");
        }
        if let Some(at) = conf.last_index_of(group, "capath").filter(|_| authorities == "cafile") {
            self.report_changed(at, "only one CA file or directory is supported: cafile is used");
        }
        let requires_certificate = requires_certificate && is_tls && conf.last_index_of(group, authorities).is_some();
        if requires_certificate {
            self.set_in_tables(None, "client_certificate_required", "true");
        }
        if let Some(at) = conf.last_index_of(group, "require_certificate") {
            let text = if requires_certificate {
                "client_ca and client_certificate_required"
            } else {
                "client certificates are not requested"
            };
            self.report_honoured(at, text);
        }
        self.translate_certificate_identity(
            group,
            requires_certificate || conf.number_value(group, "enable_proxy_protocol").is_some(),
        );
        self.report_tls_options(group);
    }

    fn translate_certificate_identity(&mut self, group: &OptionGroup, possible: bool) {
        let conf = self.conf;
        if let Some(at) = conf.last_index_of(group, "use_identity_as_username") {
            match conf.flag_value(group, "use_identity_as_username") {
                Some(true) if possible => {
                    self.set_in_tables(Some(at), "identity", "\"cn\"");
                    if let Some(kept) = self.imported_listeners.last_mut() {
                        kept.uses_certificate_names = true;
                    }
                }
                Some(true) => self.report_unsupported(at, "user names from certificates require cafile"),
                _ => self.report_honoured(at, "identity is \"none\""),
            }
        }
        let instead = "set identity to \"cn\" or \"san\", and update access rules and users to match those names";
        match self.uses_subject_as_user_name(group) {
            true => self.report_lost_flag(group, "use_subject_as_username", instead),
            false => self.report_fixed_flag(group, "use_subject_as_username", false, instead),
        }
        if let Some(at) = conf.last_index_of(group, "use_username_as_clientid") {
            let is_on = conf.flag_value(group, "use_username_as_clientid") == Some(true);
            self.set_in_tables(Some(at), "use_username_as_clientid", &is_on.to_string());
        }
    }

    fn translate_mount_point(&mut self, group: &OptionGroup) {
        if let Some(at) = self.conf.last_index_of(group, "mount_point") {
            self.set_in_tables(Some(at), "mount_point", &quote(self.option(at).text()));
        }
    }

    fn report_tls_options(&mut self, group: &OptionGroup) {
        self.report_lost_flag(
            group,
            "disable_client_cert_date_checks",
            "expired certificates are rejected: renew them",
        );
        if let Some(at) = self.conf.last_index_of(group, "tls_keyform") {
            self.report_honoured(at, "private keys must be in PEM files");
        }
        if let Some(at) = self.conf.last_index_of(group, "tls_version") {
            match self.option(at).text() {
                "tlsv1.2" => self.report_honoured(at, "TLS 1.2 and 1.3 are enabled"),
                "tlsv1.3" => self.report_changed(at, "TLS 1.2 is also enabled"),
                _ => self.report_changed(at, "versions older than TLS 1.2 are not supported"),
            }
        }
    }

    fn translate_proxy_protocol(&mut self, group: &OptionGroup) {
        if let Some(at) = self.conf.last_index_of(group, "enable_proxy_protocol") {
            let text = "proxy_protocol = true (version 1 or 2); add the load balancers to trusted_proxies, which \
                currently allows loopback only";
            self.draft.set_outcome_as_loss(at, OptionOutcome::Changed, text);
            self.set_in_tables(None, "proxy_protocol", "true");
            self.set_in_tables(None, "trusted_proxies", "[\"127.0.0.0/8\", \"::1/128\"]");
        }
        self.report_lost_flag(
            group,
            "proxy_protocol_v2_require_tls",
            "configure the load balancer to reject clients without TLS",
        );
    }

    /// Translates a listener's connection limit.
    fn translate_listener_limits(&mut self, group: &OptionGroup) {
        if let Some(at) = self.conf.last_index_of(group, "max_connections") {
            let value = match self.conf.number_value(group, "max_connections") {
                Some(most @ 1..) => most.to_string(),
                _ => "\"unlimited\"".to_owned(),
            };
            if let (Some([first, _, ..]), Ok(1_u64..)) =
                (self.imported_listeners.last().map(|kept| &kept.table_names[..]), value.parse())
            {
                let text = format!(
                    "listeners.{first}.max_connections = {value}; the limit applies separately to each address of \
                         the listener"
                );
                self.report_changed(at, text);
            }
            self.set_in_tables(Some(at), "max_connections", &value);
        }
    }
}

fn resolve_host(host: &str, domain: Option<&str>) -> Vec<IpAddr> {
    let wanted = |ip: &IpAddr| match domain {
        Some("ipv4") => ip.is_ipv4(),
        Some(_) => ip.is_ipv6(),
        None => ip.is_ipv4() || has_ipv6(),
    };
    let mut found: Vec<IpAddr> = (host, 0)
        .to_socket_addrs()
        .map(|all| all.map(|address| address.ip()).filter(wanted).collect())
        .unwrap_or_default();
    found.sort();
    found.dedup();
    found
}

//! Translates the `postgres`, `mysql` and `ldap` backends of mosquitto-go-auth.

use super::Translator;
use super::go_auth::GoAuthOptions;
use crate::report::OptionOutcome;
use nightjar_config::DatabaseUrl;
use nightjar_telemetry::percent_encode;

/// The backends that can be converted, each with the prefix of its options.
pub(super) const DATABASE_BACKENDS: [(&str, &str); 3] = [("postgres", "pg"), ("mysql", "mysql"), ("ldap", "ldap")];

/// What the converted backends provide.
#[derive(Default)]
pub(super) struct ConvertedDatabases {
    pub(super) backends: Vec<&'static str>,
    /// Whether a backend has permissions.
    pub(super) has_acl: bool,
    /// Whether a backend allows everything, because it checks permissions but has no ACL query.
    pub(super) allows_everything: bool,
}

/// The options of one backend.
struct Backend<'o, 'c> {
    options: &'o GoAuthOptions<'c>,
    prefix: &'static str,
}

impl<'c> Backend<'_, 'c> {
    fn value(&self, name: &str) -> Option<&'c str> {
        self.options.value(&format!("{}_{name}", self.prefix)).filter(|value| !value.is_empty())
    }

    fn require(&self, name: &str) -> Result<&'c str, String> {
        self.value(name).ok_or_else(|| format!("auth_opt_{}_{name} is missing", self.prefix))
    }

    fn handles(&self, check: &str) -> bool {
        self.options.backend_handles(self.prefix, check)
            && (check != "superuser" || self.options.value("disable_superuser") != Some("true"))
    }

    fn sql_url(&self, scheme: &str) -> Result<String, String> {
        let host = self.value("host").unwrap_or("localhost");
        if host.starts_with('/') || self.value("protocol").is_some_and(|protocol| protocol != "tcp") {
            return Err("Unix sockets are not supported; configure a host and a port".to_owned());
        }
        self.require("userquery")?;
        let host = if host.contains(':') && !host.starts_with('[') { format!("[{host}]") } else { host.to_owned() };
        let port = self.value("port").map(|port| format!(":{port}")).unwrap_or_default();
        let is_plain =
            matches!((scheme, self.value("sslmode")), ("postgres", Some("disable")) | ("mysql", None | Some("false")));
        let [user, database] = [self.require("user")?, self.require("dbname")?].map(percent_encode);
        let url =
            format!("{scheme}://{user}@{host}{port}/{database}{}", if is_plain { "?sslmode=disable" } else { "" });
        DatabaseUrl::parse_sql(&url).map(|_| url)
    }

    fn ldap_url(&self) -> Result<String, String> {
        ["user_dn", "user_filter", "bind_dn", "bind_password"]
            .iter()
            .try_for_each(|name| self.require(name).map(drop))?;
        let url = self.value("url").unwrap_or("ldap://localhost").trim_end_matches('/');
        // go-auth never uses StartTLS.
        let url = if url.starts_with("ldap://") { format!("{url}?sslmode=disable") } else { url.to_owned() };
        DatabaseUrl::parse_ldap(&url).map(|_| url)
    }
}

impl Translator<'_> {
    /// Writes the settings of the backends that can be converted, and reports why the others cannot.
    pub(super) fn convert_go_auth_databases(&mut self, options: &GoAuthOptions<'_>) -> ConvertedDatabases {
        let mut converted = ConvertedDatabases::default();
        for (name, prefix) in DATABASE_BACKENDS.into_iter().filter(|(name, _)| options.has_backend(name)) {
            let backend = Backend { options, prefix };
            let has_acl = match name {
                _ if !backend.handles("user") => {
                    Err("it checks no passwords, and cannot provide only permissions".into())
                }
                "ldap" => self.convert_ldap_backend(&backend),
                _ if !converted.backends.is_empty() => Err("only one SQL database is supported".to_owned()),
                _ => self.convert_sql_backend(&backend, name),
            };
            match has_acl {
                Ok(has_acl) => {
                    converted.backends.push(name);
                    converted.has_acl |= has_acl && backend.handles("acl");
                    converted.allows_everything |= !has_acl && backend.handles("acl");
                }
                Err(why) => self.draft.add_loss_note(format!("go-auth's {name} backend is not imported: {why}")),
            }
        }
        if !converted.backends.is_empty() {
            self.draft.add_note("test a login of go-auth's database with `nightjar check-login USER --config FILE`");
        }
        converted
    }

    /// Returns whether the backend has an ACL query.
    fn convert_sql_backend(&mut self, backend: &Backend<'_, '_>, scheme: &str) -> Result<bool, String> {
        self.toml.set_string("auth", "sql_url", &backend.sql_url(scheme)?);
        self.toml.set_string("auth", "sql_format", "go-auth");
        self.report_backend_options(
            backend,
            &["host", "port", "user", "dbname", "protocol", "sslmode"],
            "auth.sql_url",
        );
        match (scheme, backend.value("sslmode")) {
            (_, Some("require" | "verify-ca" | "skip-verify" | "preferred")) => self.draft.add_loss_note(
                "the database's certificate and host name are now verified: set auth.sql_ca if a private CA has issued it",
            ),
            // go-auth has changed its default from `disable` to `verify-full`.
            ("postgres", None) => self.draft.add_note(
                "the database connection uses verified TLS: if the server has none, add ?sslmode=disable to auth.sql_url",
            ),
            _ => {}
        }
        self.copy_backend_options(backend, "user", &[("password", "sql_password"), ("userquery", "sql_login_query")]);
        self.copy_backend_options(backend, "superuser", &[("superquery", "sql_superuser_query")]);
        self.copy_backend_options(backend, "acl", &[("aclquery", "sql_acl_query")]);
        for (name, key) in [("sslrootcert", "sql_ca"), ("sslcert", "sql_certificate"), ("sslkey", "sql_key")] {
            if let Some(path) = backend.value(name) {
                self.set_path("auth", key, &self.absolute_path(path));
                self.report_backend_options(backend, &[name], &format!("auth.{key}"));
            }
        }
        Ok(backend.value("aclquery").is_some())
    }

    /// Returns whether the backend has attributes for permissions.
    fn convert_ldap_backend(&mut self, backend: &Backend<'_, '_>) -> Result<bool, String> {
        self.toml.set_string("auth", "ldap_url", &backend.ldap_url()?);
        self.report_backend_options(backend, &["url"], "auth.ldap_url");
        let users = [
            ("bind_dn", "ldap_bind_dn"),
            ("bind_password", "ldap_password"),
            ("user_dn", "ldap_base_dn"),
            ("user_filter", "ldap_filter"),
        ];
        self.copy_backend_options(backend, "user", &users);
        self.copy_backend_options(backend, "superuser", &[("superuser_filter", "ldap_superuser_filter")]);
        let groups = [
            ("group_dn", "ldap_group_dn"),
            ("acl_topic_pattern_attribute", "ldap_topic_attribute"),
            ("acl_acc_attribute", "ldap_access_attribute"),
            ("group_filter", "ldap_group_filter"),
        ];
        self.copy_backend_options(backend, "acl", &groups);
        let [has_base, has_topics, has_access, _] = groups.map(|(name, _)| backend.value(name).is_some());
        let uses_groups = has_base && has_topics && backend.handles("acl");
        self.toml.set_string("auth", "ldap_permissions", if uses_groups { "go-auth" } else { "none" });
        Ok(has_topics || has_access)
    }

    /// Copies options to the settings in `[auth]`, if go-auth uses the backend for `check`.
    fn copy_backend_options(&mut self, backend: &Backend<'_, '_>, check: &str, names: &[(&str, &str)]) {
        for (name, key) in names {
            match backend.value(name) {
                Some(value) if backend.handles(check) => {
                    self.toml.set_string("auth", key, value);
                    self.report_backend_options(backend, &[name], &format!("auth.{key}"));
                }
                _ => self.report_backend_options(backend, &[name], "not used, as in go-auth"),
            }
        }
    }

    fn report_backend_options(&mut self, backend: &Backend<'_, '_>, names: &[&str], text: &str) {
        for at in names.iter().filter_map(|name| backend.options.option_index(&format!("{}_{name}", backend.prefix))) {
            self.draft.replace_outcome(at, OptionOutcome::Honoured, text);
        }
    }
}

//! Stores the generated permissions of clients in PostgreSQL and OpenLDAP.

use crate::generate::{LoginMethod, TestClient};
use crate::postgres::Postgres;
use crate::site::USER_PASSWORD;
use crate::support::slapd::Slapd;

pub(crate) struct Databases {
    postgres: Postgres,
    directory: Slapd,
}

impl Databases {
    pub(crate) fn start() -> Self {
        let (postgres, directory) = (Postgres::start(), Slapd::start(None));
        postgres.query(
            "create table mqtt_user (username text, password_hash text, salt text, is_superuser boolean);
            create table mqtt_acl (username text, permission text, action text, topic text, qos text, retain boolean)",
        );
        directory.modify(&Slapd::entry("ldap", &format!("userPassword: {USER_PASSWORD}")));
        Self { postgres, directory }
    }

    /// Lines for `[auth]`.
    pub(crate) fn settings(&self) -> String {
        format!(
            "sql_url = '{}'\nsql_hash = 'plain'\nldap_url = 'ldap://127.0.0.1:{}?sslmode=disable'\nldap_base_dn = 'dc=test'\n",
            self.postgres.url(),
            self.directory.port
        )
    }

    /// Replaces the account of a client, if its login method is a database.
    pub(crate) fn store_account(&self, actor: &TestClient) {
        let (name, credentials) = (actor.name, actor.credentials_with_marker());
        let (acl, is_superuser) = (&credentials["acl"], &credentials["is_superuser"]);
        if actor.login_method == LoginMethod::Sql {
            self.postgres.query(&format!(
                "truncate mqtt_user, mqtt_acl; insert into mqtt_user values ('{name}', '{USER_PASSWORD}', null, {is_superuser});
                insert into mqtt_acl select '{name}', permission, action, topic, btrim(qos, '[]'), retain
                from json_populate_recordset(null::mqtt_acl, '{acl}')"
            ));
        } else if actor.login_method == LoginMethod::Ldap {
            self.directory.modify(&format!(
                "dn: uid={name},dc=test\nchangetype: modify\nreplace: mqttAclRule\nmqttAclRule: {acl}\n-\n\
                 replace: isSuperuser\nisSuperuser: {is_superuser}\n"
            ));
        }
    }
}

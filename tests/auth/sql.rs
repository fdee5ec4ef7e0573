//! Logins from real PostgreSQL and MariaDB servers, with the tables of EMQX, VerneMQ and mosquitto-go-auth.

use crate::postgres::{PgBouncer, Postgres};
use crate::support::mariadb::MariaDb;
use crate::support::secrets::{Authority, SignedCertificate, password_line};
use crate::support::{Broker, Connect, WAIT_TIMEOUT, wait_until};
use crate::{LISTENER_CONFIG, RULES_FILE_CONFIG, check_login, login_reason_code, start_with_auth, writable_topics};

pub(crate) const WRONG_CREDENTIALS: u8 = 0x86;
pub(crate) const NOT_AUTHORIZED: u8 = 0x87;
pub(crate) const ADMINISTRATIVE_ACTION: u8 = 0x98;
pub(crate) const FAST_REFRESH: &str = "database_refresh = '1s'\n";
/// SHA-256 of the salt `ab` followed by the password `c`.
pub(crate) const SALTED_HASH: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
/// bcrypt of the password `secret`.
const BCRYPT_HASH: &str = "$2b$06$abcdefghijklmnopqrstuuxLa0AkDDSrQ9VwNnETzOsObiucpMYgC";

pub(crate) enum Server {
    Postgres(Postgres),
    MariaDb(MariaDb),
}

impl Server {
    pub(crate) fn postgres(certificate: Option<&SignedCertificate>) -> Self {
        let server = certificate.map_or_else(Postgres::start, Postgres::start_with_tls);
        server.query("create user nightjar password 'db secret'; grant pg_read_all_data to nightjar");
        Self::Postgres(server)
    }

    pub(crate) fn mariadb(certificate: Option<&SignedCertificate>) -> Self {
        Self::MariaDb(MariaDb::start(certificate))
    }

    /// Runs a test with each kind of server.
    pub(crate) fn each(test: impl Fn(Self)) {
        test(Self::postgres(None));
        test(Self::mariadb(None));
    }

    #[track_caller]
    pub(crate) fn query(&self, sql: &str) -> String {
        match self {
            Self::Postgres(server) => server.query(sql),
            Self::MariaDb(server) => server.query(&format!("use mqtt; {sql}")),
        }
    }

    pub(crate) fn port(&self) -> u16 {
        match self {
            Self::Postgres(server) => server.port,
            Self::MariaDb(server) => server.port,
        }
    }

    pub(crate) fn url(&self, host: &str) -> String {
        match self {
            Self::Postgres(server) => format!("postgres://nightjar@{host}:{}/postgres", server.port),
            Self::MariaDb(server) => format!("mysql://nightjar@{host}:{}/mqtt", server.port),
        }
    }

    /// The lines of `[auth]` for a connection without TLS.
    pub(crate) fn settings(&self) -> String {
        format!("sql_url = '{}?sslmode=disable'\nsql_password = 'db secret'\n", self.url("127.0.0.1"))
    }

    pub(crate) fn crash(&mut self) {
        match self {
            Self::Postgres(server) => server.crash(),
            Self::MariaDb(server) => server.crash(),
        }
    }

    pub(crate) fn start_again(&mut self) {
        match self {
            Self::Postgres(server) => server.start_again(),
            Self::MariaDb(server) => server.start_again(),
        }
    }

    /// Creates EMQX's tables with the users `alice` and `root`, whose password is `c`.
    pub(crate) fn with_emqx_tables(self) -> Self {
        self.query(&format!(
            "create table mqtt_user (username varchar(100) unique, password_hash char(100), salt varchar(35),
                is_superuser boolean default false);
            create table mqtt_acl (id int, ipaddress varchar(60) default '', username varchar(100), clientid varchar(100),
                action varchar(9), permission varchar(5), topic varchar(255), qos smallint, retain smallint);
            insert into mqtt_user values ('alice', '{SALTED_HASH}', 'ab', false), ('root', '{}', 'ab', true);
            insert into mqtt_acl (id, username, permission, action, topic, qos, retain) values
                (7, 'alice', 'deny', 'publish', 'a/secret', null, null), (8, 'alice', 'allow', 'all', 'a/#', null, 0),
                (9, 'alice', 'allow', 'publish', 'own/${{username}}/${{clientid}}', 1, null)",
            SALTED_HASH.to_uppercase()
        ));
        self
    }
}

pub(crate) fn connect(user: &str, client_id: &str, password: &str) -> Connect {
    Connect::v5(client_id).user(user, Some(password.as_bytes()))
}

/// Asserts that the broker closes the connection without a CONNACK, so that the client retries.
#[track_caller]
pub(crate) fn expect_temporary_refusal(broker: &Broker, connect: &Connect) {
    assert_eq!(connect.send_to(broker).expect_closed(), []);
}

#[track_caller]
pub(crate) fn wait_for_service_alert(broker: &Broker, is_active: bool) {
    wait_until("the alert changes", WAIT_TIMEOUT, || {
        broker.ctl_json(&["alerts"]).to_string().contains("login_service_failing") == is_active
    });
}

#[test]
fn emqx_tables_work_without_a_setting_and_the_deciding_row_is_named() {
    Server::each(|server| {
        let server = server.with_emqx_tables();
        let broker = start_with_auth(&server.settings(), &[]);
        for (user, password) in
            [("alice", "wrong"), ("alice", ""), ("alice", SALTED_HASH), ("' or ''='", "c"), ("😀", "c")]
        {
            assert_eq!(login_reason_code(&broker, "c1", user, password), WRONG_CREDENTIALS, "{user} {password}");
        }
        // PostgreSQL now returns the deny after the allow.
        server.query("update mqtt_acl set topic = 'a/secret' where id = 7");
        let offline = broker.ctl(&["acl", "test", "alice", "c1", "publish", "a/secret"]);
        assert!(offline.starts_with("denied: sql: ACL row with id 7 (deny publish a/secret)"), "{offline}");
        let topics = ["a/x", "a/secret", "own/alice/c1", "own/alice/c2", "b"];
        let mut alice = connect("alice", "c1", "c").open(&broker);
        assert_eq!(writable_topics(&mut alice, &topics), ["a/x", "own/alice/c1"]);
        assert_eq!(
            (alice.retain("a/x", "x", 1), alice.publish("own/alice/c1", "x", 2)),
            (NOT_AUTHORIZED, NOT_AUTHORIZED)
        );
        assert_eq!(alice.subscribe("a/+", 1), 1);
        let explained = broker.ctl_text(&["explain", "c1", "a/x"]);
        assert!(explained.contains("sql: ACL row with id 8 (allow all a/# retain=0)"), "{explained}");
        assert_eq!(writable_topics(&mut connect("root", "c2", "c").open(&broker), &topics), topics);
    });
}

#[test]
fn another_spelling_of_a_name_evades_no_deny_ban_or_password_file() {
    let server = Server::mariadb(None).with_emqx_tables();
    server.query(
        "insert into mqtt_acl (username, permission, action, topic) values ('alice', 'deny', 'publish', 'x/${username}');
        alter table mqtt_user add clientid varchar(20) default 'c1'",
    );
    let query = "SELECT * FROM mqtt_user WHERE username = \"${username}\" AND clientid = ${clientid}";
    let auth = format!(
        "{}sql_login_query = '{query}'\npassword_file = '{{folder}}/pw'\n{RULES_FILE_CONFIG}",
        server.settings()
    );
    let rules = "deny user alice to publish on locked\nallow authenticated to all on #";
    let broker = start_with_auth(&auth, &[("rules", rules), ("pw", &password_line("root", "other"))]);
    let spellings = ["ALICE", "alice ", "álice"];
    for name in spellings {
        let mut client = connect(name, "c1", "c").open(&broker);
        assert_eq!(writable_topics(&mut client, &["locked", "x/alice", "open"]), ["open"], "{name}");
    }
    assert_eq!(login_reason_code(&broker, "C1", "alice", "c"), WRONG_CREDENTIALS);
    assert_eq!(login_reason_code(&broker, "c1", "ROOT", "c"), WRONG_CREDENTIALS);
    broker.ctl(&["ban", "add", "user", "alice", "--reason", "test"]);
    assert_eq!(spellings.map(|name| login_reason_code(&broker, "c1", name, "c")), [0x8a; 3]);
}

#[test]
fn a_query_by_client_id_gives_the_client_no_name_of_its_choice() {
    let server = Server::postgres(None);
    let id = "0a0b0c0d-0000-4000-8000-00000000000e";
    server.query(&format!("create table device (id uuid, password text); insert into device values ('{id}', 'pw')"));
    let query = "select password from device where id = ${clientid} and password = ${password}";
    let auth = format!("sql_login_query = '{query}'\nsql_acl_query = 'none'\nsql_hash = 'plain'\n{FAST_REFRESH}");
    let broker = start_with_auth(&(server.settings() + &auth), &[]);
    for other in ["not a UUID", &id.to_uppercase()] {
        assert_eq!(login_reason_code(&broker, other, "admin", "pw"), WRONG_CREDENTIALS, "{other}");
    }
    let mut client = connect("admin", id, "pw").open(&broker);
    assert_eq!(broker.ctl_json(&["clients", "show", id])["user"], id);
    server.query("update device set password = 'new'");
    client.expect_disconnect(&[NOT_AUTHORIZED]);
}

#[test]
fn vernemq_tables_work_with_their_hashes_fallback_rows_and_mount_points() {
    Server::each(|server| {
        let (json, own, any) = match server {
            Server::Postgres(_) => ("json", "crypt('own', gen_salt('bf'))", "crypt('any', gen_salt('md5'))"),
            Server::MariaDb(_) => ("text", "password('own')", "sha2('any', 256)"),
        };
        if let Server::Postgres(_) = server {
            server.query("create extension pgcrypto");
        }
        server.query(&format!(
            r##"create table vmq_auth_acl (mountpoint varchar(10), client_id varchar(128), username varchar(128),
                password varchar(128), publish_acl {json}, subscribe_acl {json});
            insert into vmq_auth_acl values
                ('', '*', 'ann', {any}, '[{{"pattern": "any/%c", "allowed_retain": false}}]', null),
                ('', 'c1', 'ann', {own}, '[{{"pattern": "own/%u"}}]', '[{{"pattern": "s/#", "max_qos": 1}}]'),
                ('', '*', 'modified', {own}, '[{{"pattern": "#", "modifiers": {{"topic": "x"}}}}]', '[]'),
                ('', '*', 'small', {own}, '[{{"pattern": "#", "max_payload_size": 128}}]', '[]'),
                ('site', '*', 'bob', {own}, '[{{"pattern": "%m/x"}}]', '[]')"##
        ));
        let auth = format!("[auth]\n{}sql_format = 'vernemq'\n", server.settings());
        let broker = Broker::configured(&format!("{LISTENER_CONFIG}{auth}"), &[]);
        let topics = ["own/ann", "any/c1", "any/c2"];
        let mut own = connect("ann", "c1", "own").open(&broker);
        assert_eq!((writable_topics(&mut own, &topics), own.subscribe("s/x", 2)), (vec!["own/ann"], 1));
        assert_eq!(writable_topics(&mut connect("ann", "c1", "any").open(&broker), &topics), ["any/c1"]);
        assert_eq!(connect("ann", "c2", "any").open(&broker).retain("any/c2", "x", 1), NOT_AUTHORIZED);
        for (user, id) in [("ann", "c2"), ("ann", "C1"), ("modified", "c3"), ("small", "c3"), ("bob", "c3")] {
            assert_ne!(login_reason_code(&broker, id, user, "own"), 0, "{user} {id}");
        }
        assert!(check_login(&broker, "small", "own", &[], 1).contains("limits messages to 128 bytes"));
        check_login(&broker, "small", "own", &["mqtt.max_packet_size=128B"], 0);
        let refusal = check_login(&broker, "modified", "own", &[], 1);
        assert!(refusal.contains("publish_acl entry 1 (#): the field \"modifiers\" is not supported"), "{refusal}");
        let tenant = Broker::configured(&format!("{LISTENER_CONFIG}mount_point = 'site/'\n{auth}"), &[]);
        assert_eq!(writable_topics(&mut connect("bob", "c1", "own").open(&tenant), &["site/x", "x"]), ["site/x"]);
        assert_eq!(login_reason_code(&tenant, "c1", "ann", "own"), WRONG_CREDENTIALS);
    });
}

#[test]
fn go_auth_queries_decide_receiving_and_subscribing_separately() {
    Server::each(|server| {
        server.query(&format!(
            "create table account (name varchar(20), pass varchar(200), is_admin boolean);
            create table acl (name varchar(20), topic varchar(50), rw int);
            insert into account values ('ann', '{BCRYPT_HASH}', false), ('boss', '{BCRYPT_HASH}', true);
            insert into acl values ('ann', 'd/#', 4), ('ann', 'd/%u', 1), ('ann', 'w/%c', 2), ('ann', 'r', 1)"
        ));
        let (user, access) = if let Server::Postgres(_) = server { ("$1", "$2") } else { ("?", "?") };
        let auth = format!(
            "sql_format = 'go-auth'\nsql_login_query = 'select pass from account where name = {user} limit 1'\n\
             sql_superuser_query = 'select count(*) from account where name = {user} and is_admin'\n\
             sql_acl_query = 'select topic from acl where name = {user} and rw = {access}'"
        );
        let broker = start_with_auth(&(server.settings() + &auth), &[]);
        assert_eq!(login_reason_code(&broker, "c1", "ann", "Secret"), WRONG_CREDENTIALS);
        let (mut ann, mut boss) =
            (connect("ann", "c1", "secret").open(&broker), connect("boss", "c2", "secret").open(&broker));
        assert_eq!((ann.subscribe("d/+", 1), ann.subscribe("r", 1)), (1, NOT_AUTHORIZED));
        assert_eq!(writable_topics(&mut ann, &["w/c1", "w/c2", "d/ann"]), ["w/c1"]);
        assert_eq!(writable_topics(&mut boss, &["d/bob", "d/ann"]).len(), 2);
        assert_eq!(ann.expect_publish().topic, "d/ann");
    });
}

#[test]
fn changed_rows_reach_connected_clients_and_keep_their_queues() {
    Server::each(|server| {
        let server = server.with_emqx_tables();
        let broker = start_with_auth(&(server.settings() + FAST_REFRESH), &[]);
        let (alice, mut root) = (connect("alice", "c1", "c").persistent(), connect("root", "c2", "c").open(&broker));
        let mut client = alice.open(&broker);
        assert_eq!(client.subscribe("a/#", 1), 1);
        server.query(
            "insert into mqtt_acl (username, permission, action, topic) values ('alice', 'allow', 'publish', 'b')",
        );
        client.expect_disconnect(&[ADMINISTRATIVE_ACTION]);
        for (change, undo) in [("salt = 'xx'", "salt = 'ab'"), ("username = 'gone'", "username = 'alice'")] {
            let mut client = alice.open(&broker);
            assert_eq!(writable_topics(&mut client, &["b"]), ["b"]);
            server.query(&format!("update mqtt_user set {change} where not is_superuser"));
            client.expect_disconnect(&[NOT_AUTHORIZED]);
            assert_eq!(alice.open_any(&broker).1, WRONG_CREDENTIALS, "the cache has the old row");
            assert_eq!(root.publish("a/x", change, 1), 0);
            server.query(&format!("update mqtt_user set {undo} where not is_superuser"));
            let mut client = alice.open(&broker);
            client.expect_payload(change);
            client.ping();
            client.disconnect();
        }
    });
}

#[test]
fn an_offline_session_queues_messages_for_a_permission_that_is_restored() {
    let server = Server::postgres(None).with_emqx_tables();
    let broker = start_with_auth(&(server.settings() + FAST_REFRESH + "http_cache = '0s'"), &[]);
    let (alice, mut root) = (connect("alice", "c1", "c").persistent(), connect("root", "c2", "c").open(&broker));
    let mut client = alice.open(&broker);
    assert_eq!(client.subscribe("a/#", 1), 1);
    server.query("update mqtt_acl set username = 'typo' where username = 'alice'");
    client.expect_disconnect(&[ADMINISTRATIVE_ACTION]);
    alice.open(&broker).disconnect();
    wait_until("the session is offline", WAIT_TIMEOUT, || {
        broker.ctl_text(&["explain", "c1", "a/x"]).contains("unless the client's permissions in its database deny it")
    });
    server.query("update mqtt_acl set username = 'alice' where username = 'typo'");
    assert_eq!(root.publish("a/x", "kept", 1), 0);
    alice.open(&broker).expect_payload("kept");
}

#[test]
fn an_import_of_users_replaces_no_login_of_the_database() {
    let mut server = Server::postgres(None).with_emqx_tables();
    let broker = start_with_auth(&server.settings(), &[("devices.csv", "user,password\nalice,new\npump,new\n")]);
    let file = broker.scratch().join("devices.csv");
    let import = ["user", "import-csv", file.to_str().unwrap()];
    assert!(broker.ctl(&import).contains("users added: 1; existing users left unchanged: 1"));
    server.crash();
    assert!(broker.ctl_text(&import).contains("cannot check which users the database has"));
}

#[test]
fn an_outage_refuses_temporarily_and_takes_nothing_away() {
    Server::each(|server| {
        let mut server = server.with_emqx_tables();
        server.crash();
        let broker = start_with_auth(&(server.settings() + FAST_REFRESH), &[]);
        let (alice, root) = (connect("alice", "c1", "c").persistent(), connect("root", "c2", "c"));
        let wait_for_login = |connect: &Connect| {
            let mut client = None;
            wait_until("the login succeeds", WAIT_TIMEOUT, || {
                client = connect.try_open(broker.port(), WAIT_TIMEOUT);
                client.is_some()
            });
            client.unwrap()
        };
        expect_temporary_refusal(&broker, &alice);
        server.start_again();
        let mut client = wait_for_login(&alice);
        assert_eq!(client.subscribe("a/#", 1), 1);
        client.disconnect();
        let mut root = root.open(&broker);
        // A missing table is an outage too. Only the refresh of the connected client can notice either.
        for (number, fails_query) in [true, false].into_iter().enumerate() {
            wait_for_service_alert(&broker, false);
            if fails_query {
                drop(server.query("alter table mqtt_user rename to hidden"))
            } else {
                server.crash()
            }
            wait_for_service_alert(&broker, true);
            assert_eq!(root.publish("a/x", number.to_string(), 1), 0);
            // With other credentials than before, the cache cannot answer. A clean start must not end the session.
            expect_temporary_refusal(&broker, &connect("alice", "c1", "wrong"));
            assert!(broker.ctl(&["acl", "test", "alice", "c1", "publish", "a/x"]).contains("could not log in now"));
            if fails_query {
                drop(server.query("alter table hidden rename to mqtt_user"))
            } else {
                server.start_again()
            }
        }
        let mut client = wait_for_login(&alice);
        assert_eq!([client.expect_publish().text(), client.expect_publish().text()], ["0", "1"]);
        root.ping();
        assert!(!broker.log().contains("db secret"));
    });
}

#[test]
fn a_locked_table_leaves_no_query_behind_and_pgbouncer_works() {
    let server = Server::postgres(None).with_emqx_tables();
    let Server::Postgres(postgres) = &server else { unreachable!() };
    let pooler = PgBouncer::start(postgres, true);
    let pooled = start_with_auth(&format!("sql_url = '{}'", crate::postgres::postgres_url(pooler.port)), &[]);
    assert_eq!(["c1", "c2", "c3"].map(|id| login_reason_code(&pooled, id, "alice", "c")), [0; 3]);
    let auth =
        "http_timeout = '1s'\nsql_acl_query = 'select * from mqtt_acl, pg_sleep(600) where username = ${username}'";
    let broker = start_with_auth(&(server.settings() + auth), &[]);
    expect_temporary_refusal(&broker, &connect("alice", "c1", "c"));
    wait_until("the query is cancelled", WAIT_TIMEOUT, || {
        server.query("select count(*) from pg_stat_activity where usename = 'nightjar'") == "0"
    });
}

#[test]
fn tls_is_required_and_verified() {
    let (authority, other) = (Authority::new(), Authority::new());
    for start in [Server::postgres, Server::mariadb] {
        let server = start(Some(&authority.sign("localhost", 1))).with_emqx_tables();
        let auth =
            format!("sql_url = '{}'\nsql_password = 'db secret'\nsql_ca = '{{folder}}/ca'", server.url("localhost"));
        let broker = start_with_auth(&auth, &[("ca", &authority.certificate())]);
        assert_eq!(login_reason_code(&broker, "c1", "alice", "c"), 0);
        let plain = start(None);
        for (url, expected) in
            [(server.url("127.0.0.1"), "TLS: invalid server"), (plain.url("localhost"), "does not support TLS")]
        {
            let failure = check_login(&broker, "alice", "c", &[&format!("auth.sql_url={url}")], 7);
            assert!(failure.contains(expected), "{failure}");
        }
        broker.write("ca", &other.certificate());
        let failure = check_login(&broker, "alice", "c", &[], 7);
        assert!(failure.contains("check auth.sql_ca"), "{failure}");
    }
}

#[test]
fn check_login_shows_the_permissions_or_names_the_mistake() {
    Server::each(|server| {
        let server = server.with_emqx_tables();
        server.query("insert into mqtt_user values ('clear', 'canary', null, false)");
        let broker = start_with_auth(&server.settings(), &[]);
        let query = |select: &str| format!("auth.sql_login_query={select} mqtt_user where username = ${{username}}");
        for (user, setting, code, expected) in [
            ("alice", "log.level=info", 0, "ACL row with id 7 (deny publish a/secret)\n"),
            ("alice", "log.level=info", 0, "everything else: denied"),
            ("root", "log.level=info", 0, "superuser"),
            ("nobody", "log.level=info", 1, "auth.sql_login_query returns no row"),
            ("clear", "log.level=info", 1, "set auth.sql_hash"),
            ("alice", "auth.sql_salt_position=suffix", 1, "only with auth.sql_salt_position=prefix"),
            (
                "alice",
                &query("select password_hash as h from"),
                7,
                "a column named password_hash or password, found h;",
            ),
            ("alice", &query("select passwort from"), 7, "passwort"),
            ("alice", &query("select 'x' as password union select salt from"), 2, "AS username"),
            (
                "alice",
                "auth.sql_acl_query=select topic from mqtt_acl",
                7,
                "sql_acl_query: expected a column named permission",
            ),
            (
                "alice",
                "auth.sql_acl_query=select mqtt_acl.*, '^a' as clientid_re from mqtt_acl",
                0,
                "is ignored: the condition clientid_re is not",
            ),
            ("alice", "auth.sql_password=canary", 7, "cannot connect to 127.0.0.1"),
            ("alice", "auth.sql_login_query=select 1", 2, "expected a placeholder"),
        ] {
            let output = check_login(&broker, user, "c", &[setting], code);
            assert!(output.contains(expected), "{setting}: {output}");
            assert!(
                ["canary", "db secret", &SALTED_HASH[..8]].iter().all(|secret| !output.contains(secret)),
                "{output}"
            );
        }
    });
}

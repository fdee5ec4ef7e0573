//! Tables, queries and servers as their owners have them: none widens access, and none keeps a valid client out.

use crate::postgres::{PgBouncer, postgres_url};
use crate::sql::{
    ADMINISTRATIVE_ACTION, FAST_REFRESH, NOT_AUTHORIZED, SALTED_HASH, Server, WRONG_CREDENTIALS, connect,
};
use crate::support::command::{nightjar, run_ok};
use crate::support::secrets::{Authority, password_line};
use crate::support::{Broker, WAIT_TIMEOUT, wait_until};
use crate::{RULES_FILE_CONFIG, check_login, login_reason_code, start_with_auth, writable_topics};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

fn add_rows(server: &Server, columns: &str, rows: &str) {
    server.query(&format!(
        "delete from mqtt_acl; insert into mqtt_acl (id, username, permission, action, topic{columns}) values {rows}"
    ));
}

#[test]
fn an_allow_row_applies_only_to_its_client_and_address() {
    Server::each(|server| {
        let server = server.with_emqx_tables();
        add_rows(
            &server,
            ", clientid, ipaddress",
            "(1, 'alice', 'allow', 'all', 'one', 'c1', ''), (2, 'alice', 'allow', 'all', 'two', 'c2', null),
            (3, 'alice', 'allow', 'all', 'near', '', '127.0.0.0/8'), (4, 'alice', 'allow', 'all', 'far', null, '192.0.2.7'),
            (5, 'alice', 'allow', 'all', 'typo', null, 'localhost'), (6, 'alice', 'deny', 'all', 'denied', 'c2', ''),
            (7, 'alice', 'allow', 'all', 'denied', '', '')",
        );
        let broker = start_with_auth(&server.settings(), &[]);
        let topics = ["one", "two", "near", "far", "typo", "denied"];
        assert_eq!(writable_topics(&mut connect("alice", "c1", "c").open(&broker), &topics), ["one", "near"]);
    });
}

#[test]
fn an_unusual_row_neither_refuses_the_login_nor_widens_access() {
    let server = Server::postgres(None).with_emqx_tables();
    add_rows(
        &server,
        "",
        "(1, 'alice', 'deny', 'all', ''), (2, 'alice', 'allow', 'all', 'x/${cert_common_name}'),
        (3, 'alice', 'deny', 'all', 'a/zone/${zone}/x'), (4, 'alice', 'DENY', 'write', 'a/typo'),
        (5, 'alice', 'deny', 'all', 'a/caf%c3%a9'), (6, 'alice', 'allow', 'all', 'x/%u'), (7, 'alice', 'allow', 'all', 'a/#')",
    );
    let broker = start_with_auth(&server.settings(), &[]);
    let topics = ["a/x", "a/zone/1/x", "a/typo", "a/caf%c3%a9", "x/alice", "x/"];
    assert_eq!(writable_topics(&mut connect("alice", "c1", "c").open(&broker), &topics), ["a/x"]);
    broker.wait_log(&["WARN", "ACL row with id 2", "is ignored"]);
    assert!(check_login(&broker, "alice", "c", &[], 0).contains("is read as deny all a/zone/#"));
}

#[test]
fn a_client_id_cannot_choose_the_acl_rows() {
    let id = "00000000-0000-4000-8000-000000000007";
    for (server, column, unfit) in
        [(Server::postgres(None), "uuid", "text"), (Server::mariadb(None), "text character set utf8mb3", "🔧")]
    {
        let server = server.with_emqx_tables();
        server.query(&format!("alter table mqtt_acl add device {column}"));
        let acl = "sql_acl_query = 'select * from mqtt_acl where username = ${username} or device = ${clientid}'\n";
        let broker =
            start_with_auth(&(server.settings() + acl + RULES_FILE_CONFIG), &[("rules", "allow everyone to all on #")]);
        assert_eq!(writable_topics(&mut connect("alice", id, "c").open(&broker), &["a/secret", "b"]), ["b"]);
        assert_eq!(login_reason_code(&broker, unfit, "alice", "c"), WRONG_CREDENTIALS);
    }
    let server = Server::postgres(None).with_emqx_tables();
    add_rows(
        &server,
        ", clientid",
        "(1, 'alice', 'allow', 'all', 'own', 'fixed'), (2, 'alice', 'allow', 'all', 'other', 'c1')",
    );
    let query =
        r#"sql_login_query = "select *, 'fixed' as clientid_override from mqtt_user where username = ${username}""#;
    let broker = start_with_auth(&(server.settings() + query), &[]);
    assert_eq!(writable_topics(&mut connect("alice", "c1", "c").open(&broker), &["own", "other"]), ["own"]);
}

#[test]
fn vernemq_and_go_auth_rows_see_the_group_and_restrict_other_methods() {
    let server = Server::postgres(None);
    server.query(
        r##"create table vmq_auth_acl (mountpoint text, client_id text, username text, password text, publish_acl json, subscribe_acl json);
        create table acl as select * from (values ('worker', '$share/g/jobs/#'), ('viewer', 'jobs/#'), ('boss', '#')) v (name, topic);
        insert into vmq_auth_acl select '', 'c', name, 'pw', '[]', json_build_array(json_build_object('pattern', topic)) from acl"##,
    );
    let go_auth = "sql_format = 'go-auth'\nsql_login_query = 'select password from vmq_auth_acl where username = $1'\n\
                   sql_acl_query = 'select topic from acl where name = $1 and $2 > 0'";
    for (format, password) in
        ["sql_format = 'vernemq'", go_auth].into_iter().flat_map(|format| [(format, "pw"), (format, "file")])
    {
        let users = if password == "file" { &["worker", "viewer", "boss", "stranger"][..] } else { &["stranger"] };
        let file: String = users.iter().map(|user| password_line(user, password)).collect();
        let auth = format!("{}sql_hash = 'plain'\npassword_file = '{{folder}}/pw'\n{format}", server.settings());
        let broker = start_with_auth(&auth, &[("pw", &file)]);
        for (user, expected) in
            [("worker", [0, 1, 0]), ("viewer", [1, 0, 0]), ("boss", [1, 1, 1]), ("stranger", [0, 0, 0])]
        {
            let mut client = connect(user, "c", password).open(&broker);
            let granted = ["jobs/#", "$share/g/jobs/#", "$share/other/jobs/#"]
                .map(|filter| u8::from(client.subscribe(filter, 1) == 1));
            assert_eq!(granted, expected, "{user} with {password} and {format}");
            client.disconnect();
        }
    }
}

#[test]
fn a_setting_limits_the_acl_table_to_its_own_users() {
    let server = Server::postgres(None).with_emqx_tables();
    let file = password_line("alice", "file") + &password_line("bob", "file");
    let auth = server.settings() + FAST_REFRESH + "password_file = '{folder}/pw'\n";
    let broker = start_with_auth(&auth, &[("pw", &file)]);
    let topics = ["a/x", "a/secret", "b"];
    assert!(
        broker
            .ctl(&["acl", "test", "alice", "c1", "publish", "a/secret"])
            .starts_with("denied: sql: ACL row with id 7")
    );
    assert!(check_login(&broker, "alice", "file", &[], 0).contains("deny publish a/secret"));
    server.query("delete from mqtt_user where username = 'alice'");
    let preview = run_ok(nightjar().args(["check-login", "alice", "--no-password", "-c"]).arg(broker.config_path()));
    assert!(preview.contains("deny publish a/secret"), "{preview}");
    let mut alice = connect("alice", "c1", "file").open(&broker);
    assert_eq!(writable_topics(&mut alice, &topics), ["a/x"]);
    assert_eq!(writable_topics(&mut connect("bob", "c2", "file").open(&broker), &topics), topics);
    broker.configure(&format!("{}[auth]\n{auth}database_acl_for_all = false", crate::LISTENER_CONFIG));
    broker.reload();
    alice.expect_disconnect(&[ADMINISTRATIVE_ACTION]);
    assert_eq!(writable_topics(&mut connect("alice", "c1", "file").open(&broker), &topics), topics);
}

#[test]
fn a_copied_login_query_works_or_names_the_change() {
    Server::each(|server| {
        let server = server.with_emqx_tables();
        server.query(
            "create view device as select username as name, password_hash, salt, 'root' as email from mqtt_user",
        );
        let broker = start_with_auth(&server.settings(), &[]);
        let own = match server {
            Server::Postgres(_) => ["name::text = $1", "name ILIKE $1"],
            Server::MariaDb(_) => ["BINARY name = ?", "name = BINARY ?"],
        };
        let query = |text: &str| format!("auth.sql_login_query={text}");
        let select = |condition: &str| query(&format!("SELECT password_hash, salt FROM device WHERE {condition}"));
        let with =
            query("WITH d AS (SELECT * FROM device) SELECT password_hash, salt FROM d WHERE name = ${username};");
        let aliased = query(
            "SELECT password_hash, salt, name AS username FROM device WHERE email = ${username} OR name = ${username}",
        );
        for setting in own.into_iter().chain(["${username} = name"]).map(select).chain([with, aliased]) {
            assert!(check_login(&broker, "alice", "c", &[&setting], 0).contains(r#"as the user "alice""#), "{setting}");
        }
        let refusal = check_login(&broker, "alice", "c", &[&select("email = ${username} OR name = ${username}")], 2);
        assert!(refusal.contains("auth.sql_login_query") && refusal.contains("AS username"), "{refusal}");
    });
}

#[test]
fn every_column_type_works_through_pgbouncer() {
    let server = Server::postgres(None);
    server.query(&format!(
        "create extension citext; create type permission as enum ('allow', 'deny');
        create table mqtt_user (id uuid default gen_random_uuid(), username citext, password_hash bytea, salt char(9), is_superuser numeric);
        create table mqtt_acl (id serial, username citext, permission permission, action text, topic text, ipaddress inet);
        insert into mqtt_user values (default, 'alice', '{SALTED_HASH}', 'ab', 0);
        insert into mqtt_acl select n, 'alice', 'allow', 'publish', 'm/' || n, '127.0.0.1' from generate_series(1, 3000) n"
    ));
    let Server::Postgres(postgres) = &server else { unreachable!() };
    let pooler = PgBouncer::start(postgres, true);
    let broker = start_with_auth(&format!("sql_url = '{}'", postgres_url(pooler.port)), &[]);
    for id in ["c1", "c2"] {
        assert_eq!(writable_topics(&mut connect("ALICE", id, "c").open(&broker), &["m/3000", "m/0"]), ["m/3000"]);
    }
}

fn wait_for_refresh(server: &Server, broker: &Broker, user: &str) {
    server.query(&format!(
        "insert into mqtt_user (username, password_hash, salt) values ('{user}', '{SALTED_HASH}', 'ab')"
    ));
    let mut canary = connect(user, user, "c").open(broker);
    server.query(&format!("delete from mqtt_user where username = '{user}'"));
    canary.expect_disconnect(&[NOT_AUTHORIZED]);
}

#[test]
fn a_reused_name_inherits_nothing_but_a_rewritten_row_keeps_everything() {
    Server::each(|server| {
        let server = server.with_emqx_tables();
        server.query("alter table mqtt_user add id serial");
        if let Server::MariaDb(_) = server {
            server.query("set global init_connect = 'set autocommit = 0'");
        }
        let settings = ["mqtt.delayed_publish=true"];
        let config = format!("{}[auth]\n{}{FAST_REFRESH}http_cache = '0s'", crate::LISTENER_CONFIG, server.settings());
        let mut broker = Broker::configured_with(&config, &[], &settings);
        let replace = |salt: &str| {
            server.query(&format!(
                "begin; delete from mqtt_user where username = 'alice'; update mqtt_acl set id = id + 10;
                insert into mqtt_user (username, password_hash, salt) values ('alice', '{SALTED_HASH}', '{salt}'); commit"
            ))
        };
        let queue =
            |broker: &Broker, text| assert_eq!(connect("root", "c2", "c").open(broker).publish("a/x", text, 1), 0);
        let alice = |password| connect("alice", "c1", password).persistent();
        let mut client = alice("c").open(&broker);
        assert_eq!((client.subscribe("a/x", 1), client.publish("$delayed/3600/a/later", "later", 1)), (1, 0));
        replace("ab");
        ["one", "two"].into_iter().for_each(|canary| wait_for_refresh(&server, &broker, canary));
        client.ping();
        client.disconnect();
        for (change, password) in [("a", "bc"), ("ab", "c")] {
            queue(&broker, change);
            server.query(&format!("update mqtt_user set salt = '{change}' where username = 'alice'"));
            let mut client = alice(password).open(&broker);
            client.expect_payload(change);
            client.ping();
            client.disconnect();
        }
        queue(&broker, "private");
        broker.kill();
        replace("");
        broker.start_again();
        let mut other = connect("alice", "c3", "abc").open(&broker);
        assert!(!alice("abc").open(&broker).session_present);
        other.ping();
        wait_until("the message and the delayed message are dead letters", WAIT_TIMEOUT, || {
            let letters = broker.ctl(&["dead-letters", "show", "--json"]);
            letters.contains("a/x") && letters.contains("a/later")
        });
    });
}

#[test]
fn a_name_keeps_its_session_under_another_method_only_if_it_had_both_at_once() {
    let server = Server::postgres(None).with_emqx_tables();
    server.query("alter table mqtt_user add id serial");
    let broker = start_with_auth(&(server.settings() + "password_file = '{folder}/pw'"), &[("pw", "")]);
    let resumes = |user, password| {
        let client = connect(user, user, password).persistent().open(&broker);
        let is_present = client.session_present;
        client.disconnect();
        is_present
    };
    assert_eq!([resumes("alice", "c"), resumes("root", "c")], [false; 2]);
    broker.write("pw", &(password_line("alice", "file") + &password_line("root", "file")));
    broker.reload();
    assert!(resumes("alice", "file"));
    server.query("delete from mqtt_user");
    assert_eq!([resumes("alice", "file"), resumes("root", "file"), resumes("root", "file")], [true, false, true]);
}

#[test]
fn the_certificates_that_mysql_generates_need_verify_ca() {
    let (authority, other) = (Authority::new(), Authority::new());
    let server =
        Server::mariadb(Some(&authority.sign("MySQL_Server_Auto_Generated_Server_Certificate", 1))).with_emqx_tables();
    let url = server.url("127.0.0.1");
    let auth = format!("sql_url = '{url}?sslmode=verify-ca'\nsql_password = 'db secret'\nsql_ca = '{{folder}}/ca'");
    let broker = start_with_auth(&auth, &[("ca", &(authority.certificate() + "\0"))]);
    assert_eq!(login_reason_code(&broker, "c1", "alice", "c"), 0);
    assert!(check_login(&broker, "alice", "c", &[&format!("auth.sql_url={url}")], 7).contains("not valid for name"));
    broker.write("ca", &other.certificate());
    assert!(check_login(&broker, "alice", "c", &[], 7).contains("check auth.sql_ca"));
}

/// A relay like a firewall that forgets its connections: after the returned counter is raised, those that are open carry
/// nothing, and stay open.
pub(crate) fn forgetful_relay(target: u16) -> (u16, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (port, generation) = (listener.local_addr().unwrap().port(), Arc::new(AtomicUsize::new(0)));
    let current = Arc::clone(&generation);
    std::thread::spawn(move || {
        for near in listener.incoming().flatten() {
            let (far, own) = (TcpStream::connect(("127.0.0.1", target)).unwrap(), current.load(Ordering::SeqCst));
            for (mut from, mut to) in
                [(&near, &far), (&far, &near)].map(|(from, to)| (from.try_clone().unwrap(), to.try_clone().unwrap()))
            {
                let current = Arc::clone(&current);
                std::thread::spawn(move || {
                    let mut bytes = [0; 4096];
                    while let Ok(length @ 1..) = std::io::Read::read(&mut from, &mut bytes) {
                        if current.load(Ordering::SeqCst) == own {
                            let _ = std::io::Write::write_all(&mut to, &bytes[..length]);
                        }
                    }
                });
            }
        }
    });
    (port, generation)
}

#[test]
fn a_silently_dropped_connection_fails_no_login() {
    Server::each(|server| {
        let server = server.with_emqx_tables();
        let (port, generation) = forgetful_relay(server.port());
        let auth =
            server.settings().replace(&format!(":{}/", server.port()), &format!(":{port}/")) + "http_timeout = '3s'";
        let broker = start_with_auth(&auth, &[]);
        for id in ["c1", "c2", "c3"] {
            assert_eq!(login_reason_code(&broker, id, "alice", "c"), 0);
            generation.fetch_add(1, Ordering::SeqCst);
        }
    });
}

#[test]
fn no_output_shows_a_key_in_a_query() {
    Server::each(|server| {
        let server = server.with_emqx_tables();
        let query = r#"sql_login_query = "select password_hash from mqtt_user where username = ${username} and 1 = 'canary-key' and""#;
        let broker = start_with_auth(&(server.settings() + query), &[]);
        let outputs = [check_login(&broker, "alice", "c", &[], 7), broker.ctl(&["config"])];
        assert!(outputs.iter().all(|text| text.contains("sql_login_query") && !text.contains("canary")), "{outputs:?}");
        let mistakes = match server {
            Server::Postgres(_) => {
                ["-- the user's hash\n password_hash 'canary-key'", "password_hash $k$canary-key$k$"]
            }
            Server::MariaDb(_) => ["aes_decrypt(password_hash, 'canary-key')", "aes_decrypt(password_hash, 0xca9a41)"],
        };
        for list in mistakes {
            let query =
                format!("auth.sql_login_query=select salt, {list} from mqtt_user where username = ${{username}}");
            let output = check_login(&broker, "alice", "c", &[&query], 7);
            assert!(!output.contains("canary") && !output.contains("ca9a41"), "{output}");
        }
    });
}

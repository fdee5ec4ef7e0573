//! What the PostgreSQL sink stores, and how it handles errors.

use crate::servers::Postgres;
use crate::support::burst::publish_all;
use crate::support::secrets::Authority;
use crate::support::{Broker, Publish, wait_until};
use crate::{
    CONDITION_TIMEOUT, bridge_config, config_with_listener, publish_numbers, start_with_sink, wait_for_bridge_error,
    wait_for_bridge_state, wait_for_empty_queue,
};

const TABLE_SETTING: &str = "table = 'mqtt'";

#[test]
fn check_05_arbitrary_topics_and_payloads_are_stored_verbatim() {
    let (database, topic) = (Postgres::start(), "a'); drop table mqtt;--");
    let deep = "[".repeat(100_000) + &"]".repeat(100_000);
    let cases: [(&[u8], &str); 10] = [
        (br#"{"v":1}"#, r#"{"v": 1}"#),
        (b"21.5", "21.5"),
        (b"\x00\xff", "NULL"),
        (br#"{"a":"\u0000"}"#, "NULL"),
        (br#""\ud83d""#, "NULL"),
        (br#""\ud83d\ude00""#, "\"😀\""),
        (b"1e999999", "NULL"),
        (b"0e-16384", "NULL"),
        (deep.as_bytes(), "NULL"),
        (b"", "NULL"),
    ];
    let broker = start_with_sink(&database.url(), "topics = ['# out 1']\ntable = 'mqtt'");
    let mut expected = Vec::new();
    for setting in [&["table=mqtt"][..], &["table=none", "statement=insert into mqtt values ($1, $2, $3, $4)"]] {
        broker.ctl(&[&["bridge", "set", "out"], setting].concat());
        let mut client = broker.v5("publisher");
        for (payload, json) in cases {
            client.publish(topic, payload, 1);
            let hex: String = payload.iter().map(|byte| format!("{byte:02x}")).collect();
            expected.push(format!("{topic}|{hex}|{json}|t"));
        }
        assert_eq!(wait_for_empty_queue(&broker)["set_aside"]["refused"], 0);
    }
    let columns = "topic, encode(payload, 'hex'), coalesce(json::text, 'NULL'), now() - time between '0s' and '5min'";
    assert!(database.query(&format!("select {columns} from mqtt order by time")).lines().eq(&expected));
    assert_eq!(database.query("select bridge, upto from nightjar_progress"), "out|20");
}

#[test]
fn check_06_an_overflow_keeps_the_newest_messages() {
    let mut database = Postgres::start();
    database.create_table("");
    let broker = start_with_sink(&database.url(), "table = 'mqtt'\nqueue_messages = 1000");
    publish_numbers(&broker, 0..5_000);
    wait_for_empty_queue(&broker);
    database.query("truncate mqtt");
    database.crash();
    wait_for_bridge_state(&broker, "waiting");
    publish_numbers(&broker, 5_000..75_000);
    database.start_again();
    wait_for_empty_queue(&broker);
    database.assert_stored_numbers(74_000..75_000);
}

#[test]
fn check_07_a_row_that_violates_a_constraint_becomes_a_dead_letter() {
    let database = Postgres::start();
    database.create_table(", check (json <> '617'), unique (json) deferrable initially deferred");
    let broker = start_with_sink(&database.url(), "table = 'mqtt'\ndead_letter = 'dead/'\nmode = 'paused'");
    let mut letters = broker.v5("letters");
    letters.subscribe("dead/#", 1);
    publish_numbers(&broker, 0..1_000);
    broker.ctl(&["bridge", "resume", "out"]);
    letters.expect_payload("617");
    assert_eq!(wait_for_empty_queue(&broker)["set_aside"]["refused"], 1);
    database.assert_stored_numbers((0..1_000).filter(|number| *number != 617));
    // The deferred constraint fails at COMMIT.
    publish_numbers(&broker, [1_000, 5, 1_001]);
    letters.expect_payload("5");
    wait_for_empty_queue(&broker);
    database.assert_stored_numbers((0..1_002).filter(|number| *number != 617));
}

#[test]
fn check_08_the_sink_waits_for_a_dropped_or_unsuitable_table() {
    let database = Postgres::start();
    let broker = start_with_sink(&database.url(), TABLE_SETTING);
    wait_for_bridge_state(&broker, "connected");
    database.query("drop table mqtt");
    publish_numbers(&broker, 0..100);
    wait_for_bridge_error(&broker, "42P01");
    database.query("create table mqtt (time bigint, topic text, payload bytea, json jsonb)");
    wait_for_bridge_error(&broker, "change it to timestamptz");
    database.query("drop table mqtt");
    database.create_table(", site text not null");
    assert_eq!(wait_for_bridge_error(&broker, "23502")["queue"]["messages"], 100);
    database.query("alter table mqtt drop column site");
    wait_for_empty_queue(&broker);
    database.assert_stored_numbers(0..100);
}

#[test]
fn a_statement_may_leave_parameters_unused_and_runs_in_order() {
    let database = Postgres::start();
    database.query("create table readings (time timestamptz, topic text, v float8, n serial)");
    let broker =
        start_with_sink(&database.url(), r#"statement = "insert into readings select $1, $2, ($4->>'v')::float8""#);
    let payload =
        |number: u32| if number == 150 { r#"{"v":"high"}"#.to_owned() } else { format!(r#"{{"v":{number}}}"#) };
    let messages = (0..300).map(|number| Publish::new("t/1", payload(number)));
    publish_all(&mut broker.v5("publisher"), messages);
    assert_eq!(wait_for_empty_queue(&broker)["set_aside"]["refused"], 1);
    let expected = (0..300).filter(|number| *number != 150).map(|number| number.to_string());
    assert!(database.query("select v from readings order by n").lines().eq(expected));
}

#[test]
fn a_statement_that_fails_for_every_message_loses_none() {
    let database = Postgres::start();
    database.query("create table readings (v float8 check (v not in (10, 11, 12)), site text not null, n serial)");
    let mut broker =
        start_with_sink(&database.url(), "statement = 'insert into readings select $4::float8'\nmode = 'paused'");
    publish_numbers(&broker, 0..50);
    broker.ctl(&["bridge", "resume", "out"]);
    let status = wait_for_bridge_error(&broker, "rejects every message");
    assert_eq!((&status["queue"]["messages"], &status["set_aside"]["refused"]), (&50.into(), &0.into()));
    broker.crash();
    broker.ctl(&["bridge", "set", "out", "statement=insert into readings select $4::float8, 'a'"]);
    assert_eq!(wait_for_empty_queue(&broker)["set_aside"]["refused"], 3);
    let expected = (0..50).filter(|number| !(10..=12).contains(number)).map(|number| number.to_string());
    assert!(database.query("select v from readings order by n").lines().eq(expected));
}

#[test]
fn tls_and_the_password_are_verified_and_commits_are_synchronous() {
    let (authority, other) = (Authority::new(), Authority::new());
    let database = Postgres::start_with_tls(&authority.sign("localhost", 1));
    database.query(
        r#"create user nightjar password 'p w'; alter user nightjar set synchronous_commit = off;
        grant create on schema public to nightjar; create schema "Plant";
        create table "Plant"."a""b" (time timestamptz, topic text, payload bytea, json jsonb,
            sync text default current_setting('synchronous_commit'));
        grant usage on schema "Plant" to nightjar"#,
    );
    let address = format!("postgres://nightjar@localhost:{}/postgres", database.port);
    let tables =
        bridge_config(&address, "table = 'Plant.a\"b'\nca = '{folder}/ca'\npassword_file = '{folder}/password'");
    let broker =
        Broker::configured(&config_with_listener(&tables), &[("ca", &other.certificate()), ("password", "wrong")]);
    publish_numbers(&broker, 0..5_000);
    wait_for_bridge_error(&broker, "TLS");
    broker.write("ca", &authority.certificate());
    wait_for_bridge_error(&broker, "28P01");
    broker.write("password", "p w\n");
    wait_for_bridge_error(&broker, "42501");
    database.query(r#"grant insert on "Plant"."a""b" to nightjar"#);
    wait_for_empty_queue(&broker);
    assert_eq!(database.query(r#"select count(*), sync from "Plant"."a""b" group by sync"#), "5000|on");
    database.query("alter system set ssl = off");
    database.query("select pg_reload_conf()");
    wait_until("TLS is off", CONDITION_TIMEOUT, || database.query("show ssl") == "off");
    broker.ctl(&["bridge", "set", "out", "batch_messages=10"]);
    wait_for_bridge_error(&broker, "does not support TLS");
}

//! PostgreSQL as hosting providers configure it.

use crate::commit_proxy::{CommitFault, CommitProxy};
use crate::exactly_once::start_database;
use crate::servers::{PgBouncer, Postgres, postgres_url};
use crate::support::Broker;
use crate::support::broker::free_port;
use crate::support::secrets::Authority;
use crate::{
    assert_bridge_test, bridge_config, config_with_listener, publish_numbers, start_with_sink, wait_for_bridge_error,
    wait_for_bridge_state, wait_for_outcome_counts,
};
use serde_json::json;

const CREATE_WRITER_SQL: &str = "create user writer password 's3cret/'; revoke create on schema public from public";

fn writer_url(database: &Postgres) -> String {
    database.url().replace("postgres@", "writer:s3cret%2F@")
}

#[test]
fn a_url_with_a_password_options_and_channel_binding_works() {
    let authority = Authority::new();
    let database = Postgres::start_with_tls(&authority.sign("localhost", 1));
    database.query(&format!("{CREATE_WRITER_SQL}; create schema iot authorization writer"));
    let query = "sslmode=require&channel_binding=require&options=-csearch_path%3Diot";
    let address = format!("postgresql://writer:s3cret%2F@localhost:{}/postgres?{query}", database.port);
    let broker = Broker::configured(
        &config_with_listener(&bridge_config(&address, "table = 'mqtt'")),
        &[("ca", &authority.certificate())],
    );
    publish_numbers(&broker, [1]);
    assert!(!wait_for_bridge_error(&broker, "set `ca`").to_string().contains("s3cret"));
    broker.ctl(&["bridge", "set", "out", &format!("ca={}/ca", broker.scratch().display())]);
    wait_for_outcome_counts(&broker);
    assert_eq!(database.query("select json from iot.mqtt"), "1");
    // The user postgres is trusted without SCRAM, so its connection cannot use channel binding.
    assert_bridge_test(
        &broker,
        &[&format!("address={}", address.replace("writer", "postgres"))],
        false,
        "channel binding",
    );
    assert!(!broker.log().contains("s3cret"));
}

#[test]
fn the_writable_one_of_several_hosts_is_used() {
    let (standby, mut primary) = (start_database(), start_database());
    standby.query("alter database postgres set default_transaction_read_only = on");
    let hosts = [free_port(), standby.port, primary.port].map(|port| format!("127.0.0.1:{port}")).join(",");
    let address = format!("postgres://postgres@{hosts}/postgres?sslmode=disable&target_session_attrs=read-write");
    let broker = start_with_sink(&address, "table = 'mqtt'");
    publish_numbers(&broker, 0..5);
    wait_for_outcome_counts(&broker);
    primary.assert_stored_numbers(0..5);
    primary.crash();
    publish_numbers(&broker, 5..10);
    wait_for_bridge_error(&broker, "read-only");
    standby.query("set transaction read write; alter database postgres reset all");
    wait_for_outcome_counts(&broker);
    standby.assert_stored_numbers(5..10);
}

#[test]
fn tables_are_created_in_the_users_schema_without_default_grants() {
    let database = Postgres::start();
    database.query(&format!(
        r#"{CREATE_WRITER_SQL}; create schema "I.oT" authorization writer; create schema iot authorization writer; create role "An on";
        create table public.nightjar_progress ();
        alter default privileges for role writer grant all on tables to "An on", public"#
    ));
    let broker = start_with_sink(&writer_url(&database), "table = 'iot.mqtt'");
    publish_numbers(&broker, [1]);
    wait_for_outcome_counts(&broker);
    broker.ctl(&["bridge", "set", "out", "table=none", "statement=insert into iot.mqtt values ($1, $2, $3, $4)"]);
    publish_numbers(&broker, [2]);
    wait_for_outcome_counts(&broker);
    assert_eq!(database.query("select upto from iot.nightjar_progress"), "2");
    for table in ["iot.mqtt", "iot.nightjar_progress"] {
        assert_eq!(database.query(&format!("select has_table_privilege('An on', '{table}', 'select,update')")), "f");
    }
}

#[test]
fn an_existing_progress_row_is_preferred_to_the_tables_schema() {
    let database = start_database();
    let proxy = CommitProxy::start_for_port(database.port);
    let mut broker = start_with_sink(&proxy.url, "table = 'mqtt'\nack_timeout = '1h'");
    proxy.inject_fault(CommitFault::WithholdResponse, || publish_numbers(&broker, 0..10));
    broker.kill();
    database.query(
        "create schema iot; alter table mqtt set schema iot; create view mqtt as table iot.mqtt;
        create table iot.nightjar_progress (like nightjar_progress including all)",
    );
    broker.configure(&config_with_listener(&bridge_config(&database.url(), "table = 'iot.mqtt'")));
    broker.start_again();
    wait_for_outcome_counts(&broker);
    database.assert_stored_numbers(0..10);
}

#[test]
fn row_level_security_can_be_enabled_while_the_sink_runs() {
    let database = start_database();
    database.query(&format!("{CREATE_WRITER_SQL}; create schema own authorization writer; grant insert on mqtt to writer; grant usage on mqtt_n_seq to writer"));
    let broker = start_with_sink(&writer_url(&database), "table = 'mqtt'");
    wait_for_bridge_state(&broker, "connected");
    database.query("alter table mqtt enable row level security");
    publish_numbers(&broker, 0..10);
    wait_for_bridge_error(&broker, "violates row-level security");
    // Pause the sink while the policy changes. Otherwise, if one message were rejected just before the next is
    // accepted, the sink would treat the rejected message as bad.
    broker.ctl(&["bridge", "pause", "out"]);
    wait_for_bridge_state(&broker, "paused");
    database.query("create policy small on mqtt for insert to writer with check (json <> '5')");
    broker.ctl(&["bridge", "resume", "out"]);
    assert_eq!(wait_for_outcome_counts(&broker)["dead"], json!({"rejected": 1}));
    database.assert_stored_numbers((0..10).filter(|number| *number != 5));
}

#[test]
fn every_message_is_stored_in_any_encoding() {
    let database = Postgres::start();
    for (encoding, expected) in [("sql_ascii", "t/é|°C\nt/€|😀\nt/a|€"), ("latin1", "t/é|°C\nt/%E2%82%AC|\nt/a|")]
    {
        database.query(&format!("create database {encoding} encoding '{encoding}' template template0"));
        let broker = start_with_sink(&database.url().replace("/postgres?", &format!("/{encoding}?")), "table = 'mqtt'");
        for (topic, payload) in
            [("t/é", r#"["\u00b0C","\u0001"]"#), ("t/€", r#"["\ud83d\ude00"]"#), ("t/a", r#"["€"]"#)]
        {
            broker.v5("publisher").publish(topic, payload, 1);
        }
        assert_eq!(wait_for_outcome_counts(&broker)["delivered"], 3);
        assert_eq!(
            database.query_in_database(encoding, "select topic, json->>0 from mqtt order by time").unwrap(),
            expected
        );
    }
}

#[test]
fn a_transaction_pooler_is_shared_and_keeps_exactly_once() {
    let database = Postgres::start();
    database.create_table(", check (json <> '15')");
    let statement = "statement = 'insert into mqtt values (default, $1, $2, $3, $4)'";
    for (forgets, setting) in
        [(true, "table = 'mqtt'"), (false, "table = 'mqtt'"), (true, statement), (false, statement)]
    {
        let pooler = PgBouncer::start(&database, forgets);
        let proxy = CommitProxy::start_for_port(pooler.port);
        let broker = start_with_sink(&proxy.url, setting);
        for first in [0, 10, 20] {
            publish_numbers(&broker, first..first + 10);
            wait_for_outcome_counts(&broker);
            // The sink has returned the only server connection, and has left nothing in it.
            assert_eq!(pooler.query("select name from pg_prepared_statements where name like 's%'").unwrap(), "");
        }
        assert!(!broker.log().contains("cannot write"), "{}", broker.log());
        assert_bridge_test(&broker, &[&format!("address={}", postgres_url(pooler.port))], true, "");
        match setting == statement {
            true => publish_numbers(&broker, 30..40),
            false => proxy.inject_fault(CommitFault::LoseResponse, || publish_numbers(&broker, 30..40)),
        }
        wait_for_outcome_counts(&broker);
        database.assert_stored_numbers((0..40).filter(|number| *number != 15));
        database.query("truncate mqtt");
    }
}

#[test]
fn a_direct_connection_prepares_its_statement_once() {
    let authority = Authority::new();
    let database = Postgres::start_with_tls(&authority.sign("localhost", 1));
    database.create_table("");
    database.run_before_each_row("new.topic = (select name from pg_prepared_statements)");
    let tables = bridge_config(
        &format!("postgres://postgres@localhost:{}/postgres", database.port),
        "table = 'mqtt'\nbatch_messages = 1\nca = '{folder}/ca'",
    );
    let broker = Broker::configured(&config_with_listener(&tables), &[("ca", &authority.certificate())]);
    publish_numbers(&broker, 0..3);
    wait_for_outcome_counts(&broker);
    assert_eq!(database.query("select count(topic), count(distinct topic) from mqtt"), "3|1");
}

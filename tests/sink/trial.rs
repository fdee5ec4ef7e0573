//! `ctl bridge test`, and the masking of webhook paths.

use crate::cluster::Cluster;
use crate::endpoint::Endpoint;
use crate::servers::{Postgres, TimeSeriesDatabase};
use crate::support::secrets::password_line;
use crate::support::{Broker, Connect, wait_until};
use crate::{
    CONDITION_TIMEOUT, assert_bridge_test, bridge_config, bridge_status, config_with_listener, publish_numbers,
    run_bridge_test, start_with_sink, wait_for_bridge_state, wait_for_outcome_counts,
};
use std::process::Command;

const SEND_MESSAGE_ARGUMENTS: [&str; 5] = ["--topic", "t/a", "--message", "7", "--send"];

#[test]
fn a_preview_equals_the_request_and_changes_nothing() {
    let endpoint = Endpoint::start(401);
    let broker = start_with_sink(
        &format!("{}/s3cret", endpoint.url),
        "mode = 'paused'\ntoken = 's3cret'\nheaders = ['X-Key: s3cret']",
    );
    assert_bridge_test(&broker, &[], true, "only --send checks");
    assert_bridge_test(&broker, &["--queued"], false, "no such queued message");
    assert_bridge_test(&broker, &["--topic", "other"], false, "no outgoing rule");
    assert_bridge_test(&broker, &["--topic", "t/a", "--message", "\u{1b}[2J", "format=raw"], true, r"\u{1b}[2J");
    publish_numbers(&broker, [1]);
    assert_bridge_test(&broker, &["--queued", "--send", "filter=payload > 1"], true, "not written (filtered)");
    assert_bridge_test(&broker, &["filter=payload >"], false, "filter: syntax error");
    assert!(endpoint.requests().is_empty());
    assert_bridge_test(&broker, &["--queued", "--send"], false, "HTTP 401");
    let (_, preview) = run_bridge_test(&broker, &["--queued"]);
    endpoint.set_response_status(200);
    broker.ctl(&["bridge", "resume", "out"]);
    assert_eq!(wait_for_outcome_counts(&broker)["delivered"], 1);
    assert!(preview.contains(endpoint.accepted_requests()[0].body_text()), "{preview}");
}

#[test]
fn databases_are_checked_without_a_write() {
    let (database, influx, broker) =
        (Postgres::start(), TimeSeriesDatabase::start_influxdb(), Broker::configured(&config_with_listener(""), &[]));
    let address = format!("address={}", database.url());
    let settings = [&address, "topics=t/# out 1", "table=mqtt"];
    assert_bridge_test(
        &broker,
        &[&settings, &SEND_MESSAGE_ARGUMENTS[..4]].concat(),
        true,
        "topic: t/a\npayload: 7\njson: 7",
    );
    assert_eq!(database.query("select count(*) from pg_tables where schemaname = 'public'"), "0");
    assert_bridge_test(&broker, &[&settings, &SEND_MESSAGE_ARGUMENTS[..]].concat(), true, "accepted the message");
    assert_eq!(database.query("select json from mqtt"), "7");
    database.query("create user reader password 's3cret'; grant create on schema public to reader");
    assert_bridge_test(
        &broker,
        &[&address.replace("postgres@", "reader:s3cret@"), settings[1], settings[2]],
        false,
        "42501",
    );
    let address = format!("address={}/write?db=plant", influx.origin);
    for (password, succeeds, expected) in
        [("password=s3cret", false, "HTTP 401"), ("password=secret", true, "accepted")]
    {
        assert_bridge_test(
            &broker,
            &[&address, settings[1], "format=influx", "username=admin", password],
            succeeds,
            expected,
        );
    }
    let without_database =
        [&address.replace("?db=plant", ""), settings[1], "format=influx", "username=admin", "password=secret"];
    assert_bridge_test(&broker, &without_database, false, "database is required");
    assert_eq!(broker.ctl(&["--json", "bridge", "list"]).trim(), "[]");
}

#[test]
fn an_mqtt_test_leaves_the_running_bridge_and_no_session() {
    let remote = Broker::configured(
        &config_with_listener("anonymous = true\n[auth]\npassword_file = '{folder}/users'"),
        &[("users", &password_line("site", "s3cret"))],
    );
    let broker =
        start_with_sink(&format!("mqtt://127.0.0.1:{}", remote.port()), "username = 'site'\npassword = 's3cret'");
    wait_for_bridge_state(&broker, "connected");
    let mut reader = Connect::v5("reader").open(&remote);
    reader.subscribe("t/#", 1);
    for version in ["version=auto", "version=3.1.1"] {
        assert_bridge_test(&broker, &[version, "password=wrong"], false, "refused");
        assert_bridge_test(&broker, &[&[version], &SEND_MESSAGE_ARGUMENTS[..]].concat(), true, "accepted the message");
        reader.expect_payload("7");
    }
    wait_until("the sessions end", CONDITION_TIMEOUT, || !remote.ctl(&["sessions", "list"]).contains("nightjar-test-"));
    assert_eq!(bridge_status(&broker)["connects"], 1);
}

#[test]
fn the_error_for_an_invalid_address_quotes_no_secret() {
    let broker = Broker::configured(&config_with_listener(""), &[]);
    for address in [
        "host=db password=s3cret",
        "hooks.example/s3cret",
        "http:/hook/s3cret",
        "http//hook/s3cret",
        "htps://hook/s3cret",
    ] {
        let (_, output) = run_bridge_test(&broker, &[&format!("address={address}"), "topics=t/# out 1"]);
        assert!(output.contains("address: expected") && !output.contains("s3cret"), "{output}");
    }
}

#[test]
fn only_an_administrator_sees_the_path_of_a_webhook() {
    let (endpoint, cluster) = (Endpoint::start(404), Cluster::prepare_with_settings(3, &[]));
    let token = "a-token-that-only-reads-things";
    for node in 0..3 {
        cluster.append_config(node, &bridge_config(&format!("{}/s3cret{node}", endpoint.url), ""));
    }
    cluster.append_config(0, &format!("[admin]\nread_token = '{token}'\n"));
    let cluster = cluster.start_all();
    publish_numbers(&cluster[0], [1]);
    endpoint.wait_for_requests(2);
    let get = |path: &str| {
        let mut curl = Command::new("curl");
        curl.arg("--unix-socket").arg(cluster[0].data().join("admin.sock"));
        curl.args(["-sf", "--noproxy", "*", "--oauth2-bearer", token, &format!("http://localhost/api/v1/{path}")]);
        String::from_utf8(curl.output().unwrap().stdout).unwrap()
    };
    let status: serde_json::Value = serde_json::from_str(&get("cluster")).unwrap();
    let named =
        status["nodes"].as_array().unwrap().iter().map(|node| format!("?node={}", node["name"].as_str().unwrap()));
    for query in named.chain([String::new(), "?nodes=all".to_owned()]) {
        for path in ["bridges", "bridges/out", "config", "config/diff", "alerts"] {
            let body = get(&format!("{path}{query}"));
            assert!(!body.is_empty() && !body.contains("s3cret"), "{path}{query}: {body}");
        }
    }
    assert!((0..3).all(|node| !cluster[node].log().contains("s3cret")));
    assert!(cluster[0].ctl(&["--json", "bridge", "list"]).contains("/hook/s3cret0"));
}

//! The settings of sinks.

use crate::endpoint::Endpoint;
use crate::support::Broker;
use crate::support::command::{nightjar, stdout_and_stderr};
use crate::{bridge_config, config_with_listener, publish_numbers, start_with_sink};

/// Runs `check-config --effective`. Returns whether the settings are valid, and all output.
fn check_sink_config(address: &str, lines: &str) -> (bool, String) {
    let broker = Broker::prepare_with_config(&config_with_listener(&bridge_config(address, lines)), &[]);
    broker.write("secret", "s3cret");
    let output = nightjar().args(["check-config", "--effective", "--config"]).arg(broker.config_path()).output();
    let output = output.unwrap();
    (output.status.success(), stdout_and_stderr(&output))
}

#[test]
fn invalid_settings_are_reported_with_their_fix() {
    let (http, postgres) = ("http://localhost/hook", "postgres://ann@localhost/db?sslmode=disable");
    for (address, lines, expected) in [
        (http, "topics = ['a in 1']", "change the direction to out"),
        (http, "topics = ['a both 1']", "change the direction to out"),
        (http, "keep_alive = '5s'", "keep_alive: does not apply to an HTTP sink: remove it"),
        (http, "preset = 'aws-iot'", "preset: does not apply"),
        (http, "table = 'a'", "table: does not apply to an HTTP sink"),
        (http, "format = 'raw'\nbatch_messages = 2", "one message per request"),
        (http, "influx_topic = '{a}'", "requires format"),
        (http, "format = 'influx'\ninflux_topic = 'a{b}'", "influx_topic: expected each level"),
        (http, "token_file = '{folder}/none'", "token_file: "),
        (http, "signing_secret_file = '{folder}/secret'", "openssl rand"),
        (http, "headers = ['Authorization: s3cret']", "set token_file"),
        (http, "headers = ['Host: s3cret']", "headers: expected"),
        (http, "headers = 's3cret'", "headers: expected"),
        ("http://localhost/write?precision=s&p=s3cret", "format = 'influx'", "remove the parameter precision"),
        ("http://localhost/write?p=s3cret", "", "format: missing: the address looks like an InfluxDB endpoint"),
        ("http://ann:s3cret@localhost", "", "set password_file"),
        ("postgres://ann:s3cret/@localhost/db", "table = 'a'", "set password_file"),
        ("htps://localhost/s3cret", "", "address: expected"),
        (http, "filter = 'payload >'", "filter: syntax error"),
        (http, "exclude = ['a/#/b']", "exclude: expected a list of topic filters"),
        (http, "fields = 'payload'", "use body instead"),
        (http, "format = 'influx'\neach = 'payload'", "overwrite each other"),
        ("mqtt://localhost", "filter = 'value_json.a'", "filter: unknown variable value_json"),
        ("mqtt://localhost", "body = 'topic'", "body: does not apply to an MQTT bridge"),
        ("kafka://localhost", "", "expected a Kafka topic"),
        ("kafka://localhost/a", "username = 'a'\npassword = 's3cret'", "sasl_mechanism: missing"),
        ("kafka://localhost/a", "ca = '{folder}/secret'", "change it to kafkas://"),
        ("postgres://ann@localhost/db?sslmode=prefer", "table = 'a'", "sslmode=disable"),
        ("postgres://localhost/db", "table = 'a'", "username: missing"),
        (postgres, "", "requires table or statement"),
        (postgres, "table = 'a'\nstatement = 'select'", "not both"),
        (postgres, "table = 'a'\nformat = 'raw'", "format: does not apply to a PostgreSQL sink"),
        ("mqtt://localhost", "format = 'raw'", "format: does not apply to an MQTT bridge"),
    ] {
        let (is_valid, output) = check_sink_config(address, lines);
        assert!(!is_valid && output.contains(expected) && !output.contains("s3cret"), "{address} {lines}: {output}");
    }
}

#[test]
fn the_effective_configuration_has_only_applicable_settings_and_no_secrets() {
    let (is_valid, output) = check_sink_config("http://localhost/hook?key=s3cret", "headers = ['X-Key: s3cret']");
    let table = output.split("[bridges.out]").nth(1).and_then(|rest| rest.split("\n\n").next()).expect(&output);
    assert!(is_valid && !output.contains("s3cret") && !table.contains("keep_alive"), "{output}");
    assert!(table.contains("address = \"http://localhost/***\"") && table.contains("max_inflight = 2000"), "{table}");
}

#[test]
fn a_reload_applies_a_changed_url_query() {
    let endpoint = Endpoint::start(200);
    let broker = start_with_sink(&format!("{}?key=1", endpoint.url), "");
    broker.configure(&config_with_listener(&bridge_config(&format!("{}?key=2", endpoint.url), "")));
    assert!(broker.reload().contains("bridges.out.address"));
    publish_numbers(&broker, [1]);
    assert_eq!(endpoint.wait_for_requests(1)[0].request_target, "/hook?key=2");
}

#[test]
fn adding_a_sink_at_run_time_reports_no_other_changes() {
    let (endpoint, broker) = (Endpoint::start(200), crate::support::Broker::configured(&config_with_listener(""), &[]));
    broker.ctl(&["bridge", "add", "out", "--address", &endpoint.url, "--topic", "t/# out 1"]);
    broker.wait_log(&["sink connected"]);
    assert!(!broker.log().contains("other changes"), "{}", broker.log());
}

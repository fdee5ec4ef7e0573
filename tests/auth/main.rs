//! Tokens, identity providers, the HTTP service, databases, bans and login throttling, against the real process.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

#[path = "../sink/servers.rs"]
#[allow(dead_code, reason = "the sink tests use the rest")]
mod postgres;

mod anonymous;
mod bans;
mod callout;
mod certificates;
mod emqx;
mod ldap;
mod providers;
mod rules;
mod sql;
mod sql_defaults;
mod storm;
mod throttling;
mod tokens;
mod vernemq;
mod warnings;

use nightjar_test_support as support;
use serde_json::{Value, json};
use support::command::{nightjar, run_with_code, stdout_and_stderr};
use support::http_server::HttpServer;
use support::secrets::{in_seconds, token};
use support::{Broker, Client, Connect};

const CONDITION_TIMEOUT: std::time::Duration = support::secs(60);
const LISTENER_CONFIG: &str = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\n";
const RULES_FILE_CONFIG: &str = "[access]\nrules = \"{folder}/rules\"\n";
const JWT_SECRET: &str = "a secret that signs tokens";

/// Starts a broker with these lines in `[auth]`.
fn start_with_auth(auth: &str, files: &[(&str, &str)]) -> Broker {
    Broker::configured(&format!("{LISTENER_CONFIG}[auth]\n{auth}"), files)
}

/// Starts a login service, and a broker that does not cache its responses. The rules file applies only if `lines`,
/// which follow `[auth]`, contain [`RULES_FILE_CONFIG`].
fn start_with_login_service(format: &str, listener: &str, lines: &str) -> (HttpServer, Broker) {
    let service = HttpServer::start(None);
    let auth = format!("http_url = '{}/'\nhttp_format = '{format}'\nhttp_cache = '0s'", service.origin);
    let config = format!("{LISTENER_CONFIG}{listener}\n[auth]\n{auth}\n{lines}");
    (service, Broker::configured(&config, &[("rules", "allow everyone to all on open/#")]))
}

/// Publishes to `x`, and returns the topic on which the observer receives the message.
#[track_caller]
fn observe_full_topic(client: &mut Client, observer: &mut Client) -> String {
    assert_eq!((observer.subscribe("#", 1), client.publish("x", "where", 1)), (1, 0));
    observer.expect_payload("where").topic
}

/// Tries to connect with these credentials, and returns the reason code of CONNACK.
fn login_reason_code(broker: &Broker, client_id: &str, user: &str, password: &str) -> u8 {
    Connect::v5(client_id).user(user, Some(password.as_bytes())).open_any(broker).1
}

#[track_caller]
fn connect_as_ann(broker: &Broker, client_id: &str, password: &str) -> Client {
    Connect::v5(client_id).user("ann", Some(password.as_bytes())).open(broker)
}

/// The topics among `topics` that the client may publish to.
fn writable_topics<'t>(client: &mut Client, topics: &[&'t str]) -> Vec<&'t str> {
    topics.iter().copied().filter(|topic| client.publish(topic, "x", 1) < 0x80).collect()
}

/// Valid claims with `changes` applied. A null value removes a claim.
fn claims_with(changes: &Value) -> Value {
    let mut claims = json!({"sub": "ann", "iss": "tests", "aud": "mqtt", "exp": in_seconds(3_600)});
    let fields = claims.as_object_mut().unwrap();
    fields.extend(changes.as_object().unwrap().clone());
    fields.retain(|_, value| !value.is_null());
    claims
}

fn signed_token(changes: &Value) -> String {
    token(JWT_SECRET, &claims_with(changes).to_string())
}

/// Runs `nightjar`, asserts that it succeeds, and returns its standard output and standard error.
#[track_caller]
fn run_nightjar(broker: &Broker, arguments: &[&str]) -> String {
    stdout_and_stderr(&run_with_code(nightjar().args(arguments).arg("--data").arg(broker.data()), 0))
}

/// Runs `nightjar check-login` with the broker's configuration and these settings, and returns its output.
#[track_caller]
fn check_login(broker: &Broker, user: &str, password: &str, settings: &[&str], code: i32) -> String {
    broker.write("tried-password", password);
    let mut command = nightjar();
    command.args(["check-login", user, "--config"]).arg(broker.config_path());
    command.arg("--password-file").arg(broker.scratch().join("tried-password"));
    stdout_and_stderr(&run_with_code(command.args(settings.iter().flat_map(|setting| ["--set", setting])), code))
}

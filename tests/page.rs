//! Tests the dashboard in a real browser, against a fake admin API and against real brokers.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

use nightjar_test_support as support;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use support::broker::free_port;
use support::{Broker, Connect, need};

const ADMIN_TOKEN: &str = "a-token-for-the-test-of-the-page";
/// An offline session whose identifier would be markup if it was not escaped.
const MARKUP_CLIENT_ID: &str = "away <img src=x onerror=alert(1)>";

/// The command for one of the scripts.
fn script_command(name: &str) -> Command {
    let directory: PathBuf = std::path::absolute("tests/page").unwrap();
    let works = |program: &str| Command::new(program).arg("--version").stdin(Stdio::null()).output().is_ok();
    let chromium = std::env::var("CHROMIUM").unwrap_or_else(|_| "/usr/bin/chromium".to_owned());
    let driven = works("node") && directory.join("node_modules/playwright-core").exists();
    need("Chromium, driven by Node.js and playwright-core", driven && works(&chromium));
    let mut command = Command::new("node");
    command.arg(directory.join(name)).stdin(Stdio::null());
    command
}

fn run_and_expect_ok(mut command: Command) {
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{}\n{text}{}", output.status, String::from_utf8_lossy(&output.stderr));
    assert!(text.contains("ok: "), "{text}");
}

#[test]
fn every_screen_with_a_fake_broker() {
    run_and_expect_ok(script_command("screens.mjs"));
}

#[test]
fn accounts_and_roles_with_a_fake_broker() {
    run_and_expect_ok(script_command("accounts.mjs"));
}

#[test]
fn everyday_tasks_with_a_fake_broker() {
    run_and_expect_ok(script_command("tasks.mjs"));
}

#[test]
fn the_topic_page_with_a_fake_broker() {
    run_and_expect_ok(script_command("topic.mjs"));
}

#[test]
fn load_balancing_with_a_fake_broker() {
    run_and_expect_ok(script_command("balancer.mjs"));
}

#[test]
fn refreshes_continue_after_a_slow_response_or_a_change_of_the_clock() {
    run_and_expect_ok(script_command("refresh.mjs"));
}

#[test]
fn users_and_roles_on_a_real_broker() {
    let mut command = script_command("users.mjs");
    let port = free_port();
    let (address, token) = (format!("admin.address=127.0.0.1:{port}"), format!("admin.token={ADMIN_TOKEN}"));
    let broker = Broker::with(&[&address, &token]);
    command.args([&format!("http://127.0.0.1:{port}/"), ADMIN_TOKEN]);
    run_and_expect_ok(command);
    let mut pump = Connect::v5("c").user("pump", Some(b"secret")).open(&broker);
    assert_eq!((pump.publish("plant/pump/level", "7", 1), pump.publish("plant/other", "7", 1)), (16, 0x87));
}

#[test]
fn the_page_with_a_cluster_and_many_clients() {
    let mut command = script_command("cluster.mjs");
    command.args([support::broker::program(), "20000".to_owned()]);
    command.args((0..9).map(|_| free_port().to_string()));
    run_and_expect_ok(command);
}

#[test]
fn silent_devices_and_topics_on_a_cluster() {
    let mut command = script_command("devices.mjs");
    command.arg(support::broker::program()).args((0..9).map(|_| free_port().to_string()));
    run_and_expect_ok(command);
}

#[test]
fn history_streams_and_replays_on_a_cluster() {
    let mut command = script_command("streams.mjs");
    command.arg(support::broker::program()).args((0..9).map(|_| free_port().to_string()));
    run_and_expect_ok(command);
}

#[test]
fn a_team_works_over_https_behind_haproxy() {
    let works = |program: &&str| Command::new(program).arg("-v").stdin(Stdio::null()).output().is_ok();
    let haproxy = ["haproxy", "/usr/sbin/haproxy"].into_iter().find(works);
    need("haproxy", haproxy.is_some());
    let mut command = script_command("team.mjs");
    command.env("HAPROXY", haproxy.unwrap());
    command.arg(support::broker::program()).args((0..10).map(|_| free_port().to_string()));
    run_and_expect_ok(command);
}

#[test]
fn the_dashboard_works_behind_nginx() {
    let works = |program: &&str| Command::new(program).arg("-v").stdin(Stdio::null()).output().is_ok();
    let nginx = ["nginx", "/usr/sbin/nginx"].into_iter().find(works);
    need("nginx", nginx.is_some());
    let mut command = script_command("proxy.mjs");
    command.env("NGINX", nginx.unwrap());
    command.arg(support::broker::program()).args((0..3).map(|_| free_port().to_string()));
    run_and_expect_ok(command);
}

#[test]
fn payloads_are_read_compared_and_plotted() {
    run_and_expect_ok(script_command("payloads.mjs"));
}

#[test]
fn the_page_with_a_real_broker() {
    let mut command = script_command("broker.mjs");
    let port = free_port();
    let address = format!("admin.address=127.0.0.1:{port}");
    let token = format!("admin.token={ADMIN_TOKEN}");
    let bridge = ["bridges.hub.address=mqtt://127.0.0.1:1", "bridges.hub.topics=bridged/# out 1 \"\" far/"];
    let broker = Broker::with(&[&address, &token, bridge[0], bridge[1]]);
    let mut offline = Connect::v5(MARKUP_CLIENT_ID).clean(true).expiry(3600).open(&broker);
    offline.subscribe("page/#", 1);
    offline.disconnect();
    command.args([&format!("http://127.0.0.1:{port}/"), ADMIN_TOKEN, MARKUP_CLIENT_ID]);
    run_and_expect_ok(command);
}

//! The dashboard and admin API behind HAProxy.

use super::stack::ProcessStack;
use super::started_stack;
use crate::deployment::NODE_SERVICES;
use crate::support::{secs, wait_until};
use serde_json::{Value, json};
use std::collections::BTreeSet;

const LOAD_BALANCER_ADDRESS: &str = "haproxy:9880";
/// The address of the host, which is the gateway of the containers' network.
const HOST_ADDRESS: &str = "172.16.83.1";

/// Sends a request with the cookie of the last login, and a forged address. Returns the body if it succeeds.
fn request_with_login_cookie(stack: &ProcessStack, server: &str, path: &str, options: &[&str]) -> Option<Value> {
    let mut curl = stack.program_command("curl");
    curl.args(["-sf", "-m", "20", "-b", "cookies", "-c", "cookies", "-H", "X-Forwarded-For: 192.0.2.1"]).args(options);
    let output = curl.arg(format!("http://{server}/api/v1/{path}")).output().unwrap();
    output.status.success().then(|| serde_json::from_slice(&output.stdout).unwrap())
}

#[track_caller]
fn log_in_at(stack: &ProcessStack, server: &str) {
    let body = json!({ "token": stack.read_credential("nightjar_admin_token") }).to_string();
    request_with_login_cookie(stack, server, "login", &["-H", "Content-Type: application/json", "-d", &body])
        .expect("the login works");
}

#[track_caller]
pub(super) fn log_in(stack: &ProcessStack) {
    log_in_at(stack, LOAD_BALANCER_ADDRESS);
}

/// Waits until consecutive requests succeed, and reach exactly these nodes.
#[track_caller]
pub(super) fn wait_until_served_by(stack: &ProcessStack, nodes: &[&str]) {
    let receiver = |_| {
        let listed = request_with_login_cookie(stack, LOAD_BALANCER_ADDRESS, "nodes", &[])?;
        Some(listed.as_array()?.iter().find(|node| node["this"] == true)?["name"].as_str()?.to_owned())
    };
    wait_until(&format!("{nodes:?} serve the dashboard"), secs(60), || {
        let reached: Option<BTreeSet<_>> = (0..2 * NODE_SERVICES.len()).map(receiver).collect();
        reached.is_some_and(|reached| reached.iter().eq(nodes))
    });
}

#[test]
fn a_login_survives_the_loss_of_nodes() {
    let stack = started_stack();
    log_in(&stack);
    wait_until_served_by(&stack, &NODE_SERVICES);

    log_in_at(&stack, "node1:9883");
    // A login does not wait long for the replication of its entry.
    let mut logins = Vec::new();
    wait_until("both logins are in the audit log", secs(60), || {
        let audit = request_with_login_cookie(&stack, LOAD_BALANCER_ADDRESS, "audit", &[]).unwrap();
        logins =
            audit["items"].as_array().unwrap().iter().filter(|entry| entry["action"] == "log in").cloned().collect();
        logins.len() >= 2
    });
    // Only the address of a direct connection has a port.
    let addresses: Vec<_> = logins.iter().filter_map(|entry| entry["address"].as_str()?.split(':').next()).collect();
    assert_eq!(addresses, [HOST_ADDRESS, HOST_ADDRESS], "{logins:?}");

    // A node that is alive but not ready gets no requests while others are ready.
    stack.run("docker compose exec node1 nightjar ctl cluster drain node1");
    wait_until_served_by(&stack, &NODE_SERVICES[1..]);
    stack.run("docker compose exec node1 nightjar ctl cluster resume node1");
    wait_until_served_by(&stack, &NODE_SERVICES);

    stack.kill("node1");
    for _ in NODE_SERVICES {
        request_with_login_cookie(&stack, LOAD_BALANCER_ADDRESS, "login", &[])
            .expect("HAProxy tries another node, which knows the login");
    }
    wait_until_served_by(&stack, &NODE_SERVICES[1..]);

    stack.kill("node2");
    wait_until("HAProxy has no ready node", secs(60), || {
        stack.run("curl -s -o /dev/null -w '%{http_code}' http://haproxy:8404/readyz") == "503"
    });
    wait_until_served_by(&stack, &NODE_SERVICES[2..]);
    stack.run("rm cookies");
    log_in(&stack);
    wait_until_served_by(&stack, &NODE_SERVICES[2..]);
}

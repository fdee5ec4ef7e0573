//! The recipes of the manual, read from their page.

use super::secrets::{GENERATED_SECRETS, SETUP_COMMAND};
use super::stack::ProcessStack;
use super::{add_a_user, started_stack, wait_on_all_nodes};
use crate::deployment::{KillOnDrop, NODE_SERVICES};
use crate::engine::{run, succeeds};
use crate::manual::{find_block, recipe_commands};
use crate::read_source_file;
use crate::support::{secs, wait_until};
use crate::traffic::{Brokers as _, create_session, expect_numbers, no_message_is_lost, publish_numbers};
use std::fs::{self, File};

/// Prints the authorization header and the body of each request.
const WEBHOOK_RECEIVER_SCRIPT: &str = "
import http.server, socketserver
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.headers['Authorization'], self.rfile.read(int(self.headers['Content-Length'])), flush=True)
        self.send_response_only(204)
        self.end_headers()
socketserver.ThreadingTCPServer(('172.16.83.1', 8080), Handler).serve_forever()
";

/// Appends a line that the manual quotes to a file in the clone.
fn append_line_from_manual(stack: &ProcessStack, line: &str, file: &str) {
    assert!(read_source_file("docs/deployment.md").contains(&format!("`{line}`")), "{line}");
    stack.run(&format!("echo '{line}' >> {file}"));
}

fn restrict_topics(stack: &ProcessStack) {
    append_line_from_manual(stack, "allow authenticated to all on site/%u/#", "deploy/compose/access.local.rules");
    fs::write(stack.path("deploy/compose/access.local.toml"), find_block("toml [access]").text).unwrap();
}

fn ann_may_publish(stack: &ProcessStack, node: &str, topic: &str) -> bool {
    let mut client = stack.client_command("mosquitto_pub", node, "ann", "secret");
    let output = client.args(["-V", "5", "-q", "1", "-t", topic, "-n"]).output().unwrap();
    output.status.success() && output.stderr.is_empty()
}

/// Creates a CA in `directory`, and a certificate with the file names of the recipe.
fn issue_certificate(stack: &ProcessStack, directory: &str) {
    stack.run(&format!("nightjar cert dev {directory} --name haproxy"));
    stack.run(&format!("cp {directory}/server.crt mqtts.crt && cp {directory}/server.key mqtts.key"));
}

fn wait_for_tls(stack: &ProcessStack, ca: &str) {
    // HAProxy uses round-robin, so one attempt per node reaches all of them.
    wait_on_all_nodes("TLS works", |_| {
        succeeds(stack.nightjar_client("mosquitto_pub").args([
            "-p",
            "8883",
            "--cafile",
            ca,
            "-q",
            "1",
            "-t",
            "site/client",
            "-n",
        ]))
    });
}

fn enable_tls(stack: &ProcessStack) {
    issue_certificate(stack, "first");
    append_line_from_manual(stack, "MQTTS_PORT=8883", ".env");
    stack.run_with_container_control(&recipe_commands("mqtts.crt")).unwrap();
    wait_for_tls(stack, "first/ca.crt");
}

#[test]
fn access_rules_and_a_sink_take_effect_without_a_reload() {
    let stack = started_stack();
    let mut server = stack.program_command("python3");
    server.args(["-c", WEBHOOK_RECEIVER_SCRIPT]).stdout(File::create(stack.path("requests")).unwrap());
    let _server = KillOnDrop(server.spawn().unwrap());
    stack.run(&recipe_commands("webhook_token"));
    let sink = find_block("toml [bridges.webhook]").text.replace("https://hooks.example", "http://172.16.83.1:8080");
    fs::write(stack.path("deploy/compose/webhook.local.toml"), sink).unwrap();
    add_a_user(&stack);

    restrict_topics(&stack);
    wait_on_all_nodes("the rules apply", |node| !ann_may_publish(&stack, node, "site/bob/1"));
    assert!(NODE_SERVICES.iter().all(|node| ann_may_publish(&stack, node, "site/ann/1")));
    wait_until("the webhook has a message from each node", secs(60), || {
        let requests = fs::read_to_string(stack.path("requests")).unwrap();
        requests.lines().filter(|line| line.starts_with("Bearer TOKEN") && line.contains("site/ann/1")).count() >= 3
    });
    stack.run("echo 'allow user ann to all on site/#' >> deploy/compose/access.local.rules");
    wait_on_all_nodes("the edit applies", |node| ann_may_publish(&stack, node, "site/bob/1"));
}

#[test]
fn tls_can_be_enabled_and_renewed() {
    let stack = started_stack();
    issue_certificate(&stack, "wrong");
    stack.run("cp wrong/ca.crt mqtts.crt && echo MQTTS_PORT=8883 >.env");
    stack.expect_refusal(&recipe_commands("mqtts.crt"), "cannot use mqtts.crt and mqtts.key");
    enable_tls(&stack);
    assert!(stack.resolve_project().published_ports("haproxy").contains(&(String::new(), "8883".to_owned())));

    let shared = "deploy/compose/secrets/mount-shared";
    issue_certificate(&stack, "second");
    assert!(
        stack
            .run_failing(&format!("cp mqtts.crt {shared} && {SETUP_COMMAND}"))
            .contains("cannot use mqtts.crt and mqtts.key")
    );
    assert!(
        stack
            .run_failing(&format!("rm {shared}/mqtts.* && {SETUP_COMMAND}"))
            .contains("TLS needs mqtts.crt and mqtts.key")
    );
    stack.run("docker compose exec node1 cat /run/secrets/mqtts.crt | cmp - first/server.crt");
    stack.run(&format!("cp mqtts.* {shared} && {SETUP_COMMAND}"));
    wait_for_tls(&stack, "second/ca.crt");
}

#[test]
fn a_backup_restores_data_secrets_and_configuration_on_another_host() {
    let (old, new) = (started_stack(), ProcessStack::new());
    let (backup, restore) = (recipe_commands("manage.sh backup"), recipe_commands("manage.sh restore"));
    old.run(&format!("echo secret | {SETUP_COMMAND} passwd add --stdin ann"));
    restrict_topics(&old);
    enable_tls(&old);
    create_session(old.nightjar_client("mosquitto_sub"), "offline", "site/client/1");
    publish_numbers(|| old.nightjar_client("mosquitto_pub"), "site/client/1", &[0, 1, 2], || ());
    let credentials = GENERATED_SECRETS.map(|name| old.read_credential(name));
    old.run(&format!("rm -r {}/*", old.volume_path("secrets").display()));
    old.run_with_container_control(&backup).unwrap();
    assert_eq!(old.run("stat -c %a ../nightjar-backup"), "700");
    assert!(old.run_with_container_control(&backup).unwrap_err().contains("exists"));
    assert!(old.run_with_container_control(&restore).unwrap_err().contains("has containers"));
    super::LONG_RUNNING_SERVICES.iter().for_each(|service| old.kill(service));
    assert!(old.run_with_container_control(&restore).unwrap_err().contains("cannot restore the backup on node1"));
    old.run(&format!("cp -a ../nightjar-backup first {}", new.path("..").display()));

    new.run(SETUP_COMMAND);
    assert!(new.run_with_container_control(&restore).unwrap_err().contains("this deployment has a different"));
    new.run(&format!(
        "find {} -mindepth 2 -delete && rm -r .env deploy/compose/secrets",
        new.volume_path("").display()
    ));
    new.run_with_container_control(&restore).unwrap();
    new.wait_for_nodes(&NODE_SERVICES);
    assert_eq!(GENERATED_SECRETS.map(|name| new.read_credential(name)), credentials);
    expect_numbers(new.nightjar_client("mosquitto_sub"), "offline", "site/client/1", 3);
    assert!(ann_may_publish(&new, "haproxy", "site/ann/1") && !ann_may_publish(&new, "haproxy", "site/bob/1"));
    wait_for_tls(&new, "../first/ca.crt");
}

#[test]
fn a_volume_is_replaced_only_while_the_other_nodes_are_a_majority() {
    let (stack, replace) = (started_stack(), recipe_commands("manage.sh replace"));
    let marker = stack.volume_path("node2-data/marker");
    no_message_is_lost(&stack, "replace", || {
        fs::write(&marker, "").unwrap();
        stack.run_with_container_control(&replace).unwrap();
        assert!(!marker.exists());
        stack.wait_for_nodes(&NODE_SERVICES);

        // A lost volume: the node restarts with an empty one.
        stack.kill("node2");
        fs::remove_dir_all(stack.volume_path("node2-data")).unwrap();
        stack.compose_up(&["node2"]);
        stack.run_with_container_control(&replace).unwrap();
        stack.wait_for_nodes(&NODE_SERVICES);
    });
    fs::write(&marker, "").unwrap();
    stack.kill("node3");
    assert!(stack.run_with_container_control(&replace).unwrap_err().contains("not a majority"));
    assert!(
        stack.run_with_container_control(&replace.replace("node2", "haproxy")).unwrap_err().contains("no node named")
    );
    assert!(marker.exists());
}

#[test]
fn the_cluster_secret_is_rotated_while_clients_stay_connected() {
    let (stack, rotate) = (started_stack(), recipe_commands("manage.sh rotate-secret"));
    let mut client = stack.nightjar_client("mosquitto_sub");
    client.args(["-d", "-q", "1", "-t", "done", "-C", "1"]).stdout(File::create(stack.path("client")).unwrap());
    let mut client = KillOnDrop(client.spawn().unwrap());
    let first = stack.read_credential("cluster_secret");
    no_message_is_lost(&stack, "rotate", || drop(stack.run_with_container_control(&rotate).unwrap()));
    let second = stack.read_credential("cluster_secret");

    // The secret is now on the host, and an earlier rotation was interrupted.
    stack.run(&format!("sh deploy/compose/secrets.sh && {SETUP_COMMAND} rotate add"));
    stack.run_with_container_control(&rotate).unwrap();
    let third = stack.run("cat deploy/compose/secrets/cluster_secret");
    assert!(first != second && second != third && third.len() == first.len());
    run(stack.nightjar_client("mosquitto_pub").args(["-q", "1", "-t", "done", "-n"]));
    wait_until("the client has its message", secs(60), || client.0.try_wait().unwrap().is_some());
    assert_eq!(stack.run("grep -c 'sending CONNECT' client"), "1");

    stack.kill("node3");
    assert!(
        stack
            .run_with_container_control(&rotate)
            .unwrap_err()
            .contains("timed out waiting until all nodes have reloaded")
    );
    assert_eq!(stack.run("docker compose exec node1 cat /run/secrets/cluster_secret"), third);
    stack.start("node3");
    stack.wait_for_nodes(&NODE_SERVICES);
}

#[test]
fn rotated_passwords_replace_the_old_ones_and_the_bridge_keeps_working() {
    let stack = started_stack();
    let rotate = |name: &str, hosts: &[&str], user: &str| {
        let old = stack.read_credential(name);
        stack.run(&recipe_commands("secrets rotate").replace("nightjar_client_password", name));
        let new = stack.read_credential(name);
        for host in hosts {
            wait_until(&format!("{host} accepts the new {name}"), secs(60), || stack.accepts_login(host, user, &new));
            assert!(!stack.accepts_login(host, user, &old), "{host} accepts the old {name}");
        }
    };
    no_message_is_lost(&stack, "password", || rotate("mosquitto_bridge_password", &["mosquitto"], "nightjar"));
    rotate("mosquitto_client_password", &["mosquitto"], "client");
    rotate("nightjar_client_password", &NODE_SERVICES, "client");
}

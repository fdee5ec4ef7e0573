//! `setup.sh`, `credentials.sh` and `secrets.sh`, with no broker running.

use super::stack::Stack;
use crate::engine::works;
use crate::manual::commands;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;

pub(super) const RANDOM: [&str; 6] = [
    "nightjar_admin_token",
    "nightjar_client_password",
    "mosquitto_bridge_password",
    "mosquitto_client_password",
    "grafana_password",
    "cluster_secret",
];
const SETUP: &str = "docker compose run --rm secrets";

/// The regular files in a service's volume.
fn delivered(stack: &Stack, service: &str) -> BTreeMap<String, String> {
    let entries = fs::read_dir(stack.volume(&format!("{service}-secrets"))).unwrap().map(Result::unwrap);
    let files = entries.filter(|entry| entry.file_type().unwrap().is_file());
    let read = |entry: fs::DirEntry| {
        assert_eq!(entry.metadata().unwrap().permissions().mode() & 0o077, 0, "{entry:?}");
        (entry.file_name().into_string().unwrap(), fs::read_to_string(entry.path()).unwrap())
    };
    files.map(read).collect()
}

fn names(stack: &Stack, service: &str) -> String {
    delivered(stack, service).into_keys().collect::<Vec<_>>().join(" ")
}

fn everything(stack: &Stack) -> [BTreeMap<String, String>; 5] {
    ["node1", "node2", "node3", "mosquitto", "grafana"].map(|service| delivered(stack, service))
}

#[track_caller]
fn assert_complete(stack: &Stack) {
    let of_node = "cluster.toml cluster_secret mosquitto_bridge_password nightjar_admin_token nightjar_passwords";
    assert_eq!(names(stack, "node1"), of_node);
    assert_eq!(names(stack, "mosquitto"), "mosquitto_bridge_password mosquitto_passwords");
    assert_eq!(names(stack, "grafana"), "grafana_password");
    let [node1, node2, node3, ..] = everything(stack);
    assert!(node1 == node2 && node2 == node3);
    for (service, user, secret) in [
        ("node1-secrets/nightjar", "client", "nightjar_client_password"),
        ("mosquitto-secrets/mosquitto", "client", "mosquitto_client_password"),
        ("mosquitto-secrets/mosquitto", "nightjar", "mosquitto_bridge_password"),
    ] {
        let file = stack.volume(&format!("{service}_passwords"));
        stack.run(&format!(
            "echo {} | nightjar passwd check --stdin {} {user}",
            stack.credential(secret),
            file.display()
        ));
    }
}

/// A clone of the first release after `secrets.sh` and `git pull`.
fn with_certificates() -> Stack {
    let stack = Stack::of_commit("05fe04b");
    stack.run("sh deploy/compose/secrets.sh");
    stack.pull();
    stack
}

#[test]
fn secrets_are_random_stable_and_delivered_only_where_needed() {
    let (stack, other) = (Stack::new(), Stack::new());
    assert!(stack.fails("docker compose run --rm credentials").contains("docker compose up"));
    stack.run(SETUP);
    // Concurrent runs must agree.
    other.run(&format!("{SETUP} & first=$!; {SETUP}; wait $first"));
    assert_complete(&stack);
    assert_complete(&other);
    let values: BTreeSet<_> = RANDOM.iter().flat_map(|name| [stack.credential(name), other.credential(name)]).collect();
    assert!(values.len() == 2 * RANDOM.len() && values.iter().all(|value| value.len() >= 48), "{values:?}");
    assert_eq!(fs::read_dir(stack.path("deploy/compose/secrets")).unwrap().count(), 0);

    let first = everything(&stack);
    stack.run(SETUP);
    assert_eq!(everything(&stack), first);
    let printed = stack.run(commands("sh docker compose up -d").last().unwrap());
    assert!(printed.contains(&stack.credential("nightjar_client_password")), "{printed}");
    assert!(printed.contains(&stack.credential("nightjar_admin_token")), "{printed}");
    stack.run(&format!("echo new | {SETUP} passwd change --stdin client"));
    assert!(stack.run("docker compose run --rm credentials").contains("(changed or removed)"));
}

#[test]
fn interrupted_generation_is_completed_by_the_next_run() {
    let stack = Stack::new();
    // The program is slow to start in this many runs.
    stack.replace_program("nightjar", "echo cluster.secret_file");
    // Each run puts one file in place, and then stops with a truncated temporary file.
    stack.replace_program("mv", r#"[ ! -e /tmp/moved ] || { : >"$2"; exit 1; }; : >/tmp/moved; exec /bin/mv "$@""#);
    let runs = (1..60).find(|_| works(&mut stack.shell(SETUP))).expect("the runs make no progress");
    assert!(runs > 20, "{runs}");
    assert_complete(&stack);
}

/// The files in it are readable by all users, so only the directory protects them.
#[track_caller]
fn assert_directory_is_private(stack: &Stack) {
    assert_eq!(stack.run("stat -c %a deploy/compose/secrets"), "700");
}

#[test]
fn secrets_sh_copies_the_secrets_in_use() {
    for has_started in [false, true] {
        let stack = Stack::new();
        let before = has_started.then(|| {
            stack.run(&format!("echo secret | {SETUP} passwd add --stdin ann"));
            assert_directory_is_private(&stack);
            everything(&stack)
        });
        stack.run(&format!("sh deploy/compose/secrets.sh && sh deploy/compose/secrets.sh && {SETUP}"));
        assert_complete(&stack);
        assert_directory_is_private(&stack);
        assert!(before.is_none_or(|before| before == everything(&stack)));
        for name in RANDOM {
            assert_eq!(stack.run(&format!("cat deploy/compose/secrets/{name}")), stack.credential(name));
        }
    }
}

#[test]
fn secrets_sh_renews_certificates_and_fills_other_directories() {
    let stack = with_certificates();
    stack.run(SETUP);
    let of_node = "cluster_ca mosquitto_bridge_password nightjar_admin_token nightjar_passwords";
    assert_eq!(names(&stack, "node2"), format!("{of_node} node2_certificate node2_key"));
    let old = delivered(&stack, "node2");
    commands("sh rm deploy/compose").iter().for_each(|command| drop(stack.run(command)));
    let new = delivered(&stack, "node2");
    let changed: Vec<_> = new.keys().filter(|name| old.get(*name) != new.get(*name)).collect();
    assert_eq!(changed, ["cluster_ca", "node2_certificate", "node2_key"]);

    let token =
        stack.run("sh deploy/compose/secrets.sh other && test -s other/node3_key && cat other/nightjar_admin_token");
    assert_ne!(token, stack.credential("nightjar_admin_token"));
}

#[test]
fn the_operators_files_reach_the_nodes_and_can_be_removed() {
    let stack = Stack::new();
    stack.run(
        "mkdir -p deploy/compose/secrets/mount-{shared/tls,node2} && cd deploy/compose/secrets && \
        echo all >mount-shared/tls/server.key && echo one >mount-node2/own",
    );
    stack.up(&[]);
    stack.create(&["node1", "node2"]);
    assert_eq!(stack.run("docker compose exec node1 cat /run/secrets/shared/tls/server.key"), "all");
    assert_eq!(stack.run("docker compose exec node2 cat /run/secrets/node/own"), "one");
    stack.fails("docker compose exec node1 cat /run/secrets/own");
    stack.run(&format!("rm deploy/compose/secrets/mount-node2/own && {SETUP}"));
    assert_complete(&stack);
}

#[test]
fn unusable_secrets_give_an_error_that_names_the_fix() {
    let stack = with_certificates();
    let token = "deploy/compose/secrets/nightjar_admin_token";
    for damage in ["touch", "mkdir", "ln -s /elsewhere"] {
        let error = stack.fails(&format!("rm -rf {token} && {damage} {token} && {SETUP}"));
        assert!(error.contains(token) && error.contains("replace it with a file"), "{error}");
    }
    stack.run(&format!("rm {token} deploy/compose/secrets/{{node3_*,cluster_ca_key}}"));
    let error = stack.fails(SETUP);
    assert!(error.contains("node3 has no certificate; put cluster_ca_key"), "{error}");
    assert!(stack.fails(&format!("{SETUP} password")).contains("passwd add"));

    let stack = Stack::new();
    stack.replace_program("nightjar", "echo auth.jwt_secret_file");
    assert!(stack.fails(SETUP).contains("docker compose build"));
}

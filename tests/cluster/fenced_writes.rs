//! Administrative writes on a node that the cluster fences before it has committed them.

use crate::cluster::{Cluster, START_TIMEOUT};
use crate::create_offline_session;
use crate::links::LinkMode;
use crate::support::broker::free_port;
use crate::support::command::stdout_and_stderr;
use crate::support::{Connect, wait_until};
use serde_json::Value;
use std::process::{Child, Stdio};

/// One kind of write.
struct Write {
    command: &'static str,
    /// Words that select the command's entry in the audit log.
    audit_words: &'static str,
    /// A query, and a text that the write adds to its output or removes from it.
    effect: (&'static str, &'static str),
}

const fn write(command: &'static str, audit_words: &'static str, query: &'static str, text: &'static str) -> Write {
    Write { command, audit_words, effect: (query, text) }
}

const WRITES: &[Write] = &[
    write("sessions delete offline", "end offline", "sessions list", "offline"),
    write("retained delete r/quiet", "remove r/quiet", "retained list", "r/quiet"),
    write("retained delete r/notified --notify", "remove r/notified", "retained list", "r/notified"),
    write("retained edit r/edited changed", "edit r/edited", "retained show r/edited", "changed"),
    write("publish r/published new --qos 1 --retain", "r/published", "retained list", "r/published"),
    write("delayed cancel later --all", "cancel later", "delayed list", "later"),
    write("dead-letters replay --destination returned", "replay returned", "dead-letters list", "returned"),
    write("dead-letters discard --destination erased", "discard erased", "dead-letters list", "erased"),
    write("stream set created --topic c", "created", "stream list", "created"),
    write("stream stop halted", "stop halted", "stream show halted", "stopped"),
    write("stream remove obsolete", "remove obsolete", "stream list", "obsolete"),
    write("replay start target t --yes --no-wait", "start replay", "replay list", "target"),
    write("api-key add robot --role viewer", "robot", "api-key list", "robot"),
    write("role add sensors", "sensors", "role list", "sensors"),
    write("bridge remove retired --yes", "retired", "sessions list", "$bridge/retired"),
    write("sessions delete online", "end online", "sessions list", "online"),
];

fn ctl(cluster: &Cluster, node: usize, command: &str) -> Value {
    cluster.ctl(node, &command.split(' ').collect::<Vec<_>>())
}

impl Write {
    fn start(&self, cluster: &Cluster, node: usize) -> Child {
        let mut command = cluster[node].ctl_command(&self.command.split(' ').collect::<Vec<_>>());
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    }

    fn has_text(&self, cluster: &Cluster, node: usize) -> bool {
        ctl(cluster, node, self.effect.0).to_string().contains(self.effect.1)
    }

    /// Waits until `observer` has the entry that `writer` has made for this command.
    fn audit_result(&self, cluster: &Cluster, observer: usize, writer: usize) -> Value {
        let newest = || ctl(cluster, observer, &format!("audit {}", self.audit_words))[0].clone();
        wait_until(&format!("`{}` is audited", self.command), START_TIMEOUT, || {
            newest()["node"] == format!("n{}", writer + 1)
        });
        newest()["result"].take()
    }
}

/// Creates the objects that [`WRITES`] change.
fn create_objects(cluster: &Cluster, node: usize) {
    for (name, topic) in [("halted", "h"), ("obsolete", "o"), ("recorded", "t")] {
        ctl(cluster, node, &format!("stream set {name} --topic {topic}"));
    }
    let address = format!("mqtt://127.0.0.1:{}", free_port());
    for name in ["target", "retired"] {
        cluster.ctl(node, &["bridge", "add", name, "--address", &address, "--topic", "t out 1"]);
    }
    for name in ["offline", "online", "returned", "erased"] {
        create_offline_session(cluster, node, &Connect::v5(name).persistent(), "t");
    }
    let mut publisher = cluster[node].v5("publisher");
    for topic in ["t", "$delayed/3600/later", "r/quiet", "r/notified", "r/edited"] {
        assert!(publisher.retain(topic, "old", 1) < 0x80);
    }
    for name in ["returned", "erased"] {
        cluster.ctl(node, &["sessions", "delete", name]);
    }
    create_offline_session(cluster, node, &Connect::v5("returned").persistent(), "t");
}

#[test]
fn a_fenced_node_reports_success_only_for_committed_writes() {
    let cluster = Cluster::with_links_and_settings(3, &["store.shards=1", "mqtt.delayed_publish=true"]);
    let observer = cluster.control_group_leader(0).unwrap();
    let victim = (observer + 1) % 3;
    create_objects(&cluster, observer);
    let before: Vec<bool> = WRITES.iter().map(|write| write.has_text(&cluster, observer)).collect();

    // The slow links need half a minute for this message. Writes wait behind it, while the node keeps its lease.
    let mut online = cluster.connect_client(victim, &Connect::v5("online").persistent());
    cluster.set_links_of(victim, LinkMode::Slow);
    online.retain("large", vec![0; 10 << 20], 0);
    online.ping();
    let running: Vec<Child> = WRITES.iter().map(|write| write.start(&cluster, victim)).collect();
    // The last command has begun its write once it has closed this connection.
    online.expect_closed();
    cluster.set_links_of(victim, LinkMode::Closed);
    // The session is still attached to the unreachable node, so this takeover fences that node.
    cluster.connect_client(observer, &Connect::v5("online").persistent()).disconnect();
    cluster.restore_all_links();
    cluster[victim].wait_log(&["was fenced"]);
    let outputs: Vec<_> = running.into_iter().map(|child| child.wait_with_output().unwrap()).collect();
    wait_until("the node is ready again", START_TIMEOUT, || cluster.is_ready(victim));

    let mut dropped_writes = 0;
    for ((write, output), before) in WRITES.iter().zip(outputs).zip(before) {
        // The audit entry follows the write in the same log, so the observer now has the write, or never will.
        let result = write.audit_result(&cluster, observer, victim);
        let is_visible = || write.has_text(&cluster, observer) != before;
        let report = format!("{}: audited as {result}: {}", write.command, stdout_and_stderr(&output));
        println!("{report}");
        assert_eq!(output.status.success(), result == "ok", "{report}");
        assert!(result == "unknown" || is_visible() == (result == "ok"), "{report}");
        if !is_visible() {
            dropped_writes += usize::from(result == "unknown");
            let repeated = write.start(&cluster, victim).wait_with_output().unwrap();
            assert!(repeated.status.success(), "{}: {repeated:?}", write.command);
            wait_until(write.command, START_TIMEOUT, is_visible);
        }
    }
    println!("dropped writes: {dropped_writes}");
    assert!(dropped_writes > 0, "the node was fenced during a write");
}

#[test]
fn a_committed_change_that_a_node_cannot_apply_is_audited_as_unknown() {
    let cluster = Cluster::with_links_and_settings(3, &["store.shards=1"]);
    let address = format!("mqtt://127.0.0.1:{}", free_port());
    cluster.ctl(0, &["bridge", "add", "edited", "--address", &address, "--topic", "t out 1"]);
    // A directory in the place of the temporary file makes the write fail, as a full disk would.
    std::fs::create_dir(cluster[0].data().join("bridges.toml.new")).unwrap();
    let write = write("bridge set edited client_id=renamed", "edited", "bridge show edited", "client_id");
    let output = write.start(&cluster, 0).wait_with_output().unwrap();
    assert!(stdout_and_stderr(&output).contains("the cluster has the change"), "{output:?}");
    wait_until("the change is audited", START_TIMEOUT, || write.audit_result(&cluster, 1, 0) == "unknown");
    wait_until("another node has the change", START_TIMEOUT, || write.has_text(&cluster, 1));
}

//! Listeners without `SO_REUSEPORT`.

use crate::support::Broker;
use crate::support::broker::free_port;
use crate::{run_shell, start_with_fallbacks};
use std::collections::BTreeSet;
use std::fs;

/// The number of sockets that listen on the broker's port.
fn count_listening_sockets(broker: &Broker) -> usize {
    let listening = format!("0100007F:{:04X} 00000000:0000 0A", broker.port());
    fs::read_to_string("/proc/net/tcp").unwrap().matches(&listening).count()
}

/// The descriptors that each of the broker's event loops waits for.
fn event_loop_descriptors(broker: &Broker) -> BTreeSet<BTreeSet<u32>> {
    let descriptors = fs::read_dir(format!("/proc/{}/fdinfo", broker.pid())).unwrap().flatten();
    let watched = |line: &str| line.strip_prefix("tfd:")?.split_whitespace().next()?.parse().ok();
    let details = descriptors.filter_map(|entry| fs::read_to_string(entry.path()).ok());
    details.map(|text| text.lines().filter_map(watched).collect()).collect()
}

#[test]
fn several_workers_accept_from_one_socket() {
    const BUSY_LOOP_DESCRIPTORS: usize = 20;
    let broker = start_with_fallbacks(Broker::prepare(&["node.workers=4"]));
    assert_eq!(count_listening_sockets(&broker), 1);
    let mut clients = Vec::new();
    while event_loop_descriptors(&broker).iter().filter(|watched| watched.len() >= BUSY_LOOP_DESCRIPTORS).count() < 2 {
        assert!(clients.len() < 800, "one worker accepts all connections: {:?}", event_loop_descriptors(&broker));
        for _ in 0..20 {
            let mut client = broker.v5(&format!("client-{}", clients.len()));
            client.subscribe("all", 0);
            clients.push(client);
        }
    }
    broker.v5("publisher").publish("all", "hello", 1);
    for client in &mut clients {
        client.expect_payload("hello");
    }
}

#[test]
fn a_second_process_is_refused_the_port_and_the_directory() {
    let broker = start_with_fallbacks(Broker::prepare(&["node.workers=2"]));
    for (arguments, code, expected) in [
        (format!("--data other --listen 127.0.0.1:{}", broker.port()), 1, "already in use".to_owned()),
        (format!("--data $DATA --listen 127.0.0.1:{}", free_port()), 4, broker.pid().to_string()),
    ] {
        let output = run_shell(&broker, &format!("timeout 60 $N serve {arguments} --set admin.address=off"));
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(&expected), "{output:?}");
    }
    broker.v5("client").ping();
}

#[test]
fn a_socket_path_that_is_too_long_is_explained() {
    let (broker, path) = (Broker::prepare(&[]), "s".repeat(104));
    let listen = format!("--listen 127.0.0.1:{} --set admin.address=off", broker.port());
    let output =
        run_shell(&broker, &format!("timeout 60 $N serve --data $DATA {listen} --set admin.socket=$PWD/{path}"));
    let message = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{message}");
    assert!(message.contains("allows 103: choose a shorter path") && message.contains("admin.socket"), "{message}");
}

//! Users, and the backlogs of bridges and sinks.

use crate::archive::{HUB_PORT, connect, expect_messages, numbered_text, parts, reserve_stored_ports, start_hub};
use crate::support::broker::program;
use crate::support::http_server::HttpServer;
use crate::support::{Broker, Connect, WAIT_TIMEOUT, wait_until};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;

/// `managed` has the user `pump` with a role, and a bridge that was added at run time and has five messages.
#[test]
fn users_and_run_time_bridges_open_on_the_stored_ports() {
    let ports = reserve_stored_ports();
    for (part, is_restored) in parts("managed", 3).flat_map(|part| [(part, false), (part, true)]) {
        let (_hub, mut reader) = start_hub(&ports);
        let broker = if is_restored { part.restore(&[]) } else { part.open("", &[]) };
        let mut logins = vec![("pump".to_owned(), "secret".to_owned())];
        if part.release == "c610e0aa" {
            logins.extend((0..3).map(|n| (format!("meter-{n}"), format!("secret {n}"))));
        }
        for (n, (user, password)) in (5..).zip(&logins) {
            let mut client = Connect::v5(user).user(user, Some(password.as_bytes())).open(&broker);
            assert_eq!([client.publish("plant/level", n.to_string(), 1), client.publish("other", "", 1)], [0, 0x87]);
        }
        let expected: Vec<_> = (0..5 + logins.len()).map(|n| ("plant/level".to_owned(), n.to_string())).collect();
        expect_messages(&mut reader, &expected);
    }
}

/// `sink` has five messages that a webhook has seen but not accepted, and a delayed message. A receiver recognizes a
/// duplicate by its ID and time, so an upgrade must change neither.
#[test]
fn a_sink_keeps_the_ids_of_its_messages() {
    for part in parts("sink", 4) {
        let hook = HttpServer::start(None);
        hook.respond("/in", 200, "");
        let bridge = format!("[bridges.hook]\naddress = '{}/in'\ntopics = ['plant/# out 1']\n", hook.origin);
        let _broker = part.open(&(bridge + "batch_messages = 100\n"), &["mqtt.delayed_publish=true"]);
        let batches = || hook.requests().into_iter().map(|request| serde_json::from_str::<Vec<Value>>(&request.body));
        let messages = || batches().flat_map(Result::unwrap).collect::<Vec<_>>();
        wait_until("six messages arrive", WAIT_TIMEOUT, || messages().len() == 6);
        let (now, seen) = (messages(), part.recorded("/seen.json"));
        for (n, message) in now[..5].iter().enumerate() {
            let then = seen[format!("level {n}")].as_object().unwrap();
            assert!(then.iter().all(|(field, value)| message[field] == *value), "{then:?} became {message}");
        }
        assert_eq!(now[5]["payload"], "later");
    }
}

/// mosquitto and Nightjar have taken turns with these volumes. Each run has added 50 messages for a session and a
/// bridge, and has retained its number.
#[test]
fn the_volumes_of_mosquitto_open_on_the_stored_ports() {
    let ports = reserve_stored_ports();
    for (name, runs) in [("drop-in-stopped", 2), ("drop-in-killed", 3), ("drop-in-returned", 3)] {
        for part in parts(name, 6) {
            let (_hub, mut reader) = start_hub(&ports);
            let mut broker = prepare_drop_in();
            part.extract("/data", broker.scratch());
            broker.launch();
            let mut old = connect(&broker, Connect::v311("old"));
            let expected: Vec<_> = (0..50 * runs).map(|n| ("plant/level".to_owned(), numbered_text(n))).collect();
            expect_messages(&mut old, &expected);
            expect_messages(&mut reader, &expected);
            old.subscribe("state", 1);
            old.expect_payload((runs - 1).to_string());
        }
    }
}

/// Prepares a broker that runs as `nightjar mosquitto`.
fn prepare_drop_in() -> Broker {
    let mut broker = Broker::prepare(&[]);
    let (port, directory) = (broker.port(), broker.scratch().display().to_string());
    let config = format!(
        "user root\nlistener {port} 127.0.0.1\nallow_anonymous true\npersistence true\n\
         persistence_location {directory}/data/\nconnection hub\naddress 127.0.0.1:{HUB_PORT}\n\
         remote_clientid site\nlocal_clientid local.site\ntopic plant/# out 1\n"
    );
    broker.write("mosquitto.conf", &config);
    broker.write("drop-in", &format!("#!/bin/sh\nexec '{}' mosquitto -c '{directory}/mosquitto.conf'\n", program()));
    let script = format!("{directory}/drop-in");
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    broker.set_program(Some(&script));
    broker
}

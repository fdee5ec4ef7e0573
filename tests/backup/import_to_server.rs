//! `import --to`: what another server has taken, and what it has not.

use crate::export_import::{retained, stopped};
use crate::support::{Broker, Connect, Mosquitto, secs};
use crate::{done, failed, run, write_lines};
use serde_json::json;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};

fn address(port: u16) -> String {
    format!("mqtt://127.0.0.1:{port}")
}

#[test]
fn retained_messages_are_published_to_any_server() {
    let broker = stopped();
    let file = broker.scratch().join("lines");
    fs::write(&file, done(&[&"store", &"export", &"--data", &broker.data()])).unwrap();
    let (nightjar, mosquitto, careless) = (Broker::start(), Mosquitto::start(), Mosquitto::with("max_qos 0"));
    for port in [nightjar.port(), mosquitto.port(), careless.port()] {
        let said = done(&[&"store", &"import", &file, &"--to", &address(port), &"--retained", &"sensors/#"]);
        assert!(said.contains("2 retained messages"), "{said}");
        assert_eq!(said.contains("QoS 0 only"), port == careless.port(), "{said}");
        let found = retained(Connect::v311("r").try_open(port, secs(5)).unwrap());
        assert_eq!(found["sensors/1"], "21.5 °C".as_bytes());
        assert_eq!(found.len(), 2, "{found:?}");
    }
    failed(2, &[&"store", &"import", &file, &"--to", &address(nightjar.port()), &"--client", &"reader"]);
}

#[test]
fn what_a_server_does_not_take_is_named_and_holds_nothing_up() {
    let mut mosquitto = Mosquitto::prepare();
    let (rules, file) = (mosquitto.folder().join("rules"), mosquitto.folder().join("lines"));
    fs::write(&rules, "topic readwrite open/#\n").unwrap();
    let (port, rules) = (mosquitto.port(), rules.display());
    mosquitto.configure(&format!(
        "listener {port} 127.0.0.1\nallow_anonymous true\nacl_file {rules}\nmessage_size_limit 9\n"
    ));
    mosquitto.launch();
    let retain = |(topic, payload)| json!({"type": "retained", "topic": topic, "payload": payload});
    let messages = [
        ("open/1", "x"),
        ("shut", "x"),
        ("open/large", "0123456789"),
        ("open/\t", "x"),
        ("$own", "x"),
        ("open/2", "x"),
    ];
    write_lines(&file, messages.map(retain));
    let output = run(&[&"store", &"import", &file, &"--to", &address(port)]);
    let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    for part in [": 2 retained", "1 were skipped", "3 were refused", "line 2, \"shut\"", "packet too large", "line 4, "]
    {
        assert!(output.status.code() == Some(1) && said.contains(part), "{part}: {said}");
    }
    assert_eq!(retained(mosquitto.client(4, "r")).keys().collect::<Vec<_>>(), ["open/1", "open/2"]);
}

/// The body of the next packet, which is short.
fn read_body(stream: &mut TcpStream) -> Vec<u8> {
    let mut head = [0; 2];
    stream.read_exact(&mut head).unwrap();
    let mut body = vec![0; head[1].into()];
    stream.read_exact(&mut body).unwrap();
    body
}

#[test]
fn an_old_server_confirms_nothing_and_one_that_goes_away_leaves_a_count() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("lines");
    let retain = |topic| json!({"type": "retained", "topic": topic, "payload": "x", "content_type": "text/plain"});
    write_lines(&file, ["a", "b"].map(retain));
    for (answers, expected) in [
        (2, ["2 were published without expiry and properties", "MQTT 3.1.1"]),
        (1, ["of 2 messages, the server accepted 1", "the first unacknowledged message is line 2, \"b\""]),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let server = std::thread::spawn(move || {
            // It closes at MQTT 5.
            read_body(&mut listener.accept().unwrap().0);
            let (mut stream, _) = listener.accept().unwrap();
            drop(listener);
            read_body(&mut stream);
            stream.write_all(&[0x20, 2, 0, 0]).unwrap();
            for publish in [read_body(&mut stream), read_body(&mut stream)].iter().take(answers) {
                stream.write_all(&[0x40, 2, publish[3], publish[4]]).unwrap();
            }
            if answers == 2 {
                read_body(&mut stream);
            }
        });
        let output = run(&[&"store", &"import", &file, &"--to", &address(port)]);
        assert_eq!(output.status.success(), answers == 2, "{output:?}");
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(expected.iter().all(|part| said.contains(part)), "{said}");
        server.join().unwrap();
    }
}

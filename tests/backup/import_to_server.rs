//! `import --to`: publishing to another server, and reporting the messages that it rejects.

use crate::export_import::{read_retained_messages, stopped_broker_with_data};
use crate::support::command::stdout_and_stderr;
use crate::support::{Broker, Connect, Mosquitto, secs};
use crate::{run_nightjar, run_nightjar_failing, run_nightjar_ok, write_lines};
use serde_json::json;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};

fn local_mqtt_url(port: u16) -> String {
    format!("mqtt://127.0.0.1:{port}")
}

#[test]
fn retained_messages_are_published_to_any_server() {
    let broker = stopped_broker_with_data();
    let file = broker.scratch().join("lines");
    fs::write(&file, run_nightjar_ok(&[&"store", &"export", &"--data", &broker.data()])).unwrap();
    let (nightjar, mosquitto, qos0_only) = (Broker::start(), Mosquitto::start(), Mosquitto::with("max_qos 0"));
    for port in [nightjar.port(), mosquitto.port(), qos0_only.port()] {
        let output_text =
            run_nightjar_ok(&[&"store", &"import", &file, &"--to", &local_mqtt_url(port), &"--retained", &"sensors/#"]);
        assert!(output_text.contains("2 retained messages"), "{output_text}");
        assert_eq!(output_text.contains("QoS 0 only"), port == qos0_only.port(), "{output_text}");
        let found = read_retained_messages(Connect::v311("r").try_open(port, secs(5)).unwrap());
        assert_eq!(found["sensors/1"], "21.5 °C".as_bytes());
        assert_eq!(found.len(), 2, "{found:?}");
    }
    run_nightjar_failing(
        2,
        &[&"store", &"import", &file, &"--to", &local_mqtt_url(nightjar.port()), &"--client", &"reader"],
    );
}

#[test]
fn rejected_messages_are_reported_and_do_not_block_the_import() {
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
    let output = run_nightjar(&[&"store", &"import", &file, &"--to", &local_mqtt_url(port)]);
    let output_text = stdout_and_stderr(&output);
    for part in [": 2 retained", "1 were skipped", "3 were refused", "line 2, \"shut\"", "packet too large", "line 4, "]
    {
        assert!(output.status.code() == Some(1) && output_text.contains(part), "{part}: {output_text}");
    }
    assert_eq!(read_retained_messages(mosquitto.client(4, "r")).keys().collect::<Vec<_>>(), ["open/1", "open/2"]);
}

/// Reads the body of the next packet, which must be shorter than 128 bytes.
fn read_packet_body(stream: &mut TcpStream) -> Vec<u8> {
    let mut head = [0; 2];
    stream.read_exact(&mut head).unwrap();
    let mut body = vec![0; head[1].into()];
    stream.read_exact(&mut body).unwrap();
    body
}

#[test]
fn import_reports_an_mqtt_3_fallback_and_the_progress_before_a_disconnect() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("lines");
    let retain = |topic| json!({"type": "retained", "topic": topic, "payload": "x", "content_type": "text/plain"});
    write_lines(&file, ["a", "b"].map(retain));
    for (answers, expected) in [
        (2, ["2 were published without expiry and properties", "MQTT 3.1.1"]),
        (1, ["of 2 messages, the server accepted 1", "the first unacknowledged message is line 2, \"b\""]),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let server = std::thread::spawn(move || {
            // Close the MQTT 5 connection, so that the client falls back to MQTT 3.1.1.
            read_packet_body(&mut listener.accept().unwrap().0);
            let (mut stream, _) = listener.accept().unwrap();
            drop(listener);
            read_packet_body(&mut stream);
            stream.write_all(&[0x20, 2, 0, 0]).unwrap();
            for publish in [read_packet_body(&mut stream), read_packet_body(&mut stream)].iter().take(answers) {
                stream.write_all(&[0x40, 2, publish[3], publish[4]]).unwrap();
            }
            if answers == 2 {
                read_packet_body(&mut stream);
            }
        });
        let output = run_nightjar(&[&"store", &"import", &file, &"--to", &local_mqtt_url(port)]);
        assert_eq!(output.status.success(), answers == 2, "{output:?}");
        let output_text = stdout_and_stderr(&output);
        assert!(expected.iter().all(|part| output_text.contains(part)), "{output_text}");
        server.join().unwrap();
    }
}

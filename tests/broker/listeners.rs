//! Listeners: multiple listeners, multiple protocols on one port, and connections that use the wrong protocol.

use crate::support::broker::free_port;
use crate::support::secrets::Authority;
use crate::support::stream::frame;
use crate::support::{Broker, Client, Connect, Packet, Publish, Stream, V5, V311, WAIT_TIMEOUT, need, wait_until};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

const PLAIN_LISTENER_CONFIG: &str = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n";

/// Returns a configuration with a plain listener and a TLS listener on `port`, followed by `extra`.
fn tls_config(port: u16, extra: &str) -> String {
    format!(
        "{PLAIN_LISTENER_CONFIG}[listeners.tls]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n\
         certificate = \"{{folder}}/server.crt\"\nkey = \"{{folder}}/server.key\"\n{extra}"
    )
}

/// Starts a broker with a plain and a TLS listener. Also returns the certificate authority and the TLS port.
fn start_with_tls(extra: &str) -> (Broker, Authority, u16) {
    let authority = Authority::new();
    let server = authority.sign("localhost", 1);
    let port = free_port();
    let (ca, revoked) = (authority.certificate(), authority.revocations(&[]));
    let files = [
        ("server.crt", server.certificate.as_str()),
        ("server.key", server.key.as_str()),
        ("ca.crt", ca.as_str()),
        ("crl", revoked.as_str()),
    ];
    (Broker::configured(&tls_config(port, extra), &files), authority, port)
}

#[test]
fn clients_of_two_tcp_listeners_and_a_unix_socket_exchange_messages() {
    let second = free_port();
    let config = format!(
        "{PLAIN_LISTENER_CONFIG}[listeners.second]\naddress = \"127.0.0.1:{second}\"\nanonymous = true\n\
         [listeners.local]\naddress = \"unix:{{folder}}/mqtt.sock\"\nunix_mode = \"0600\"\nanonymous = true\n"
    );
    let mut broker = Broker::configured(&config, &[]);
    let path = broker.scratch().join("mqtt.sock");
    for _ in 0..2 {
        let mode = std::fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let mut clients = [
            Connect::v5("one").open(&broker),
            Connect::v311("two").open_over(Stream::tcp(second)),
            Connect::v5("three").open_over(Stream::unix(&path)),
            Connect::v5("four").open_over(Stream::unix(&path).websocket()),
        ];
        clients.iter_mut().for_each(|client| assert_eq!(client.subscribe("t/+", 1), 1));
        for from in 0..clients.len() {
            let text = from.to_string();
            clients[from].send_publish(Publish::new(&format!("t/{from}"), &text));
            clients.iter_mut().for_each(|client| drop(client.expect_payload(&text)));
        }
        broker.wait_log(&["connected", "client=\"three\"", "listener=local"]);
        // A killed broker leaves its socket file behind, which is replaced at the next start.
        broker.crash();
    }
    broker.terminate();
    assert!(!path.exists(), "the file of a Unix socket goes with its listener");
}

#[test]
fn mqtt_and_websocket_share_a_port_with_and_without_tls() {
    let (broker, authority, port) = start_with_tls("");
    let ca = authority.certificate();
    let plain = || Stream::tcp(broker.port());
    let tls = || Stream::tcp(port).tls(&ca, None);
    let mut watcher = broker.v5("watcher");
    watcher.subscribe("#", 1);
    let large = "x".repeat(300_000);
    for version in [V311, V5] {
        for (transport, stream) in
            [("tcp", plain()), ("ws", plain().websocket()), ("tls", tls()), ("wss", tls().websocket())]
        {
            let mut client = Connect::of(version, transport).open_over(stream);
            client.subscribe("own", 1);
            assert_eq!(client.publish("own", &large, 1), 0);
            watcher.expect_payload(&large);
            client.expect_payload(&large);
            let reported = format!("transport=\"{transport}\"");
            broker.wait_log(&["connected", &format!("client=\"{transport}\""), &reported]);
            client.disconnect();
        }
    }
}

#[test]
fn mosquitto_clients_connect_over_tls() {
    let (broker, _, port) = start_with_tls("");
    let mut watcher = broker.v5("watcher");
    watcher.subscribe("hello", 1);
    for version in ["311", "5"] {
        let ca = broker.scratch().join("ca.crt");
        let output = Command::new("mosquitto_pub")
            .args(["-h", "localhost", "-p", &port.to_string(), "-V", version, "-q", "1", "-t", "hello", "-m", "world"])
            .arg("--cafile")
            .arg(ca)
            .output();
        let Ok(output) = output else { return println!("mosquitto_pub is not there") };
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        watcher.expect_payload("world");
    }
}

#[test]
fn a_certificate_gives_the_user_name_if_configured() {
    let extra = "client_ca = \"{folder}/ca.crt\"\ncrl = \"{folder}/crl\"\nidentity = \"cn\"\n";
    let (broker, authority, port) = start_with_tls(extra);
    let ca = authority.certificate();
    let device = authority.sign("device-7", 7);
    let client_identity = Some((device.certificate.as_str(), device.key.as_str()));
    Connect::v5("known").open_over(Stream::tcp(port).tls(&ca, client_identity)).ping();
    broker.wait_log(&["connected", "client=\"known\"", "user=\"device-7\""]);
    // A client without a certificate, or with a certificate from another authority, is rejected.
    let stranger = Authority::new().sign("device-7", 7);
    for client_identity in [None, Some((stranger.certificate.as_str(), stranger.key.as_str()))] {
        let mut client = Client::over(Stream::tcp(port).tls(&ca, client_identity), V5);
        client.try_send(&Connect::v5("unknown").encode());
        assert_eq!(client.expect_closed(), []);
    }
    assert!(!broker.log().contains("client=\"unknown\""));
}

#[test]
fn the_wrong_protocol_is_refused_with_an_explanation() {
    let (broker, authority, port) = start_with_tls("");
    let ca = authority.certificate();
    // Send plain MQTT to a TLS listener.
    let mut client = Connect::v311("plain").send_to_port(port);
    assert!(client.bytes_until_closed().is_empty());
    broker.wait_log(&["refused", "no TLS on a listener with TLS"]);
    // Send HTTP to a TLS listener and to a plain listener.
    for (port, explanation) in [(port, "this port speaks TLS"), (broker.port(), "this port speaks MQTT")] {
        let mut http = Client::over(Stream::tcp(port), V311);
        http.send(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n");
        let answer = String::from_utf8(http.bytes_until_closed()).unwrap();
        assert!(answer.starts_with("HTTP/1.1 400 ") && answer.contains(explanation), "{answer}");
    }
    // Start a TLS handshake with a plain listener.
    let mut client = Client::over(Stream::tcp(broker.port()).tls(&ca, None), V311);
    client.try_send(&Connect::v311("tls").encode());
    assert_eq!(client.expect_closed(), []);
    broker.wait_log(&["refused", "TLS on a listener without TLS"]);
    // Send bytes that belong to no known protocol.
    let mut client = broker.socket();
    client.send_hex("00010203");
    assert_eq!(client.expect_closed(), []);
    broker.v5("next").ping();
}

#[test]
fn a_listener_only_accepts_its_configured_protocols() {
    let port = free_port();
    let config = format!(
        "{PLAIN_LISTENER_CONFIG}protocols = [\"mqtt\"]\n[listeners.web]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n\
         protocols = [\"websocket\"]\npaths = [\"/mqtt\"]\norigins = [\"https://app.example/\", \"https://*.example\"]\n"
    );
    let broker = Broker::configured(&config, &[]);
    broker.wait_log(&["WARN", "this origin can never match", "https://*.example"]);
    let (_, answer) = Stream::tcp(broker.port()).upgrade("/mqtt", "");
    assert!(answer.starts_with("HTTP/1.1 400 "), "{answer}");
    broker.v5("mqtt").ping();
    let mut client = Connect::v5("no-websocket").send_to_port(port);
    assert_eq!(client.expect_closed(), []);
    broker.wait_log(&["refused", "only accepts WebSocket"]);
    for (path, extra, status) in [
        ("/mqtt?client=1", "", "101"),
        ("/mqtt", "Origin: https://app.example\r\n", "101"),
        ("/mqtt", "Origin: https://evil.example\r\n", "403"),
        ("/other", "", "404"),
    ] {
        let (stream, answer) = Stream::tcp(port).upgrade(path, extra);
        assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{path} {extra}: {answer}");
        if status == "101" {
            Connect::v5("ws").open_over(stream).ping();
        }
    }
    broker.wait_log(&["refused", "the origin https://evil.example is not allowed"]);
}

#[test]
fn the_websocket_subprotocol_is_chosen_from_the_clients_offer() {
    let broker = Broker::start();
    for (offered, chosen) in [
        ("mqtt", Some("mqtt")),
        ("mqttv3.1", Some("mqttv3.1")),
        ("mqttv3.1, mqtt", Some("mqtt")),
        ("mqtt-v5", Some("mqtt-v5")),
        ("chat", None),
    ] {
        let (stream, answer) =
            Stream::tcp(broker.port()).upgrade("/", &format!("Sec-WebSocket-Protocol: {offered}\r\n"));
        assert!(answer.starts_with("HTTP/1.1 101 "), "{answer}");
        let reported = answer.lines().find_map(|line| line.strip_prefix("Sec-WebSocket-Protocol: "));
        assert_eq!(reported, chosen, "{offered}");
        Connect::v311("sub").open_over(stream).ping();
    }
    let (stream, answer) = Stream::tcp(broker.port()).upgrade("/", "");
    assert!(!answer.to_lowercase().contains("sec-websocket-protocol"), "{answer}");
    Connect::v5("none").open_over(stream).ping();
}

#[test]
fn only_trusted_proxies_can_report_addresses() {
    let (second, third) = (free_port(), free_port());
    let config = format!(
        "{PLAIN_LISTENER_CONFIG}[listeners.foreign]\naddress = \"127.0.0.1:{second}\"\nanonymous = true\nproxy_protocol = true\n\
         trusted_proxies = [\"192.0.2.1\"]\n[listeners.web]\naddress = \"127.0.0.1:{third}\"\nanonymous = true\n\
         trusted_proxies = [\"127.0.0.1\"]\n"
    );
    let broker = Broker::configured(&config, &[]);
    let header = b"PROXY TCP4 192.0.2.7 127.0.0.1 12345 1883\r\n";
    let mut client = Client::over(Stream::tcp(second).after_sending(header), V5);
    client.try_send(&Connect::v5("untrusted").encode());
    assert_eq!(client.expect_closed(), []);
    broker.wait_log(&["refused", "address=127.0.0.1", "only trusted_proxies may connect here"]);
    // A PROXY header on a listener without PROXY protocol is invalid MQTT.
    let mut client = Client::over(Stream::tcp(broker.port()).after_sending(header), V5);
    client.try_send(&Connect::v5("unasked").encode());
    client.bytes_until_closed();
    // The forwarding header is only used from trusted addresses.
    for (port, id, address) in [(third, "believed", "192.0.2.9"), (broker.port(), "doubted", "127.0.0.1")] {
        let (stream, _) = Stream::tcp(port).upgrade("/", "X-Forwarded-For: 10.0.0.1, 192.0.2.9\r\n");
        Connect::v5(id).open_over(stream).ping();
        broker.wait_log(&["connected", &format!("client=\"{id}\""), &format!("address={address}")]);
    }
    assert!(!broker.log().contains("untrusted\"") && !broker.log().contains("unasked\""));
}

#[test]
fn mqttjs_connects_over_websocket() {
    let modules = std::path::absolute("tests/interop/node_modules/mqtt").unwrap();
    need("MQTT.js", modules.exists());
    let (broker, authority, port) = start_with_tls("");
    std::fs::write(broker.scratch().join("authority.crt"), authority.certificate()).unwrap();
    let script = r#"
        const mqtt = require(process.argv[2]), fs = require('fs'), ca = fs.readFileSync(process.argv[3]);
        const run = (url, version) => new Promise((done, fail) => {
            const client = mqtt.connect(url, { protocolVersion: version, ca, reconnectPeriod: 0 });
            client.on('error', fail);
            client.on('connect', () => client.subscribe('js', { qos: 1 }, () => client.publish('js', 'hello', { qos: 1 })));
            client.on('message', (_, text) => client.end(() => text.toString() === 'hello' ? done() : fail(text)));
        });
        (async () => {
            for (const version of [4, 5]) for (const url of process.argv.slice(4)) await run(url, version);
        })().catch((error) => { console.error(error); process.exit(1); });
    "#;
    let mut node = Command::new("node")
        .arg("-")
        .arg(&modules)
        .arg(broker.scratch().join("authority.crt"))
        .args([format!("ws://localhost:{}/mqtt", broker.port()), format!("wss://localhost:{port}/mqtt")])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    node.stdin.take().unwrap().write_all(script.as_bytes()).unwrap();
    let output = node.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn a_renewed_certificate_is_loaded_without_disconnects() {
    let (broker, authority, port) = start_with_tls("");
    let ca = authority.certificate();
    let mut before = Connect::v5("before").open_over(Stream::tcp(port).tls(&ca, None));
    let other = Authority::new();
    let renewed = other.sign("localhost", 2);
    broker.write("server.crt", &renewed.certificate);
    broker.write("server.key", &renewed.key);
    assert!(broker.reload().contains(" reloaded"));
    let mut after = Connect::v5("after").open_over(Stream::tcp(port).tls(&other.certificate(), None));
    after.ping();
    before.ping();
    // A certificate without its new key is not loaded.
    broker.write("server.key", &authority.sign("localhost", 3).key);
    assert!(broker.reload().contains("not reloaded"));
    Connect::v5("still").open_over(Stream::tcp(port).tls(&other.certificate(), None)).ping();
    assert!(matches!(after.publish("t", "x", 1), 0x10));
    after.send(&[0xc0, 0]);
    assert_eq!(after.recv(), Packet::Pingresp);
}

/// Opens one connection over each transport.
fn connect_over_each_transport(broker: &Broker, ca: &str, port: u16) -> [(&'static str, Stream); 4] {
    let plain = || Stream::tcp(broker.port());
    let tls = || Stream::tcp(port).tls(ca, None);
    [("tcp", plain()), ("ws", plain().websocket()), ("tls", tls()), ("wss", tls().websocket())]
}

#[test]
fn a_slow_reader_gets_everything_over_every_transport() {
    const MESSAGE_COUNT: usize = 300;
    let (broker, authority, port) = start_with_tls("");
    let mut publisher = broker.v5("publisher");
    let body = "x".repeat(20_000);
    for (name, stream) in connect_over_each_transport(&broker, &authority.certificate(), port) {
        let mut late_client = Connect::v5(name).persistent().open_over(stream);
        late_client.subscribe("t", 1);
        for n in 0..MESSAGE_COUNT {
            publisher.send_publish(Publish::new("t", format!("{n:04}{body}")).qos(1));
        }
        for _ in 0..MESSAGE_COUNT {
            assert!(matches!(publisher.recv(), Packet::Ack { code: 0, .. }));
        }
        for n in 0..MESSAGE_COUNT {
            late_client.expect_payload(format!("{n:04}{body}"));
        }
        late_client.expect_nothing();
        late_client.disconnect();
    }
}

#[test]
fn the_final_disconnect_arrives_over_every_transport() {
    let (mut broker, authority, port) = start_with_tls("");
    let ca = authority.certificate();
    for (name, stream) in connect_over_each_transport(&broker, &ca, port) {
        let mut old = Connect::v5(name).open_over(stream);
        broker.v5(name).ping();
        old.expect_disconnect(&[0x8e]);
        assert!(old.stream().ended_cleanly(), "taken over by {name}");
    }
    for (name, stream) in connect_over_each_transport(&broker, &ca, port) {
        let mut client = Connect::v311(name).open_over(stream);
        client.send(&[0xe0, 0]);
        client.expect_closed();
        assert!(client.stream().ended_cleanly(), "DISCONNECT by {name}");
    }
    let mut clients =
        connect_over_each_transport(&broker, &ca, port).map(|(name, stream)| Connect::v5(name).open_over(stream));
    broker.terminate();
    for client in &mut clients {
        client.expect_disconnect(&[0x8b]);
        assert!(client.stream().ended_cleanly(), "the broker stops");
    }
}

#[test]
fn a_websocket_close_frame_is_answered() {
    let broker = Broker::start();
    let mut client = Connect::v311("ws").open_over(Stream::tcp(broker.port()).websocket());
    client.stream().frames().send_raw(&frame(0x88, &[3, 0xe8]));
    assert_eq!(client.expect_closed(), []);
    assert_eq!(client.stream().frames().control, [(8, vec![3, 0xe8])]);
    // Frames that clients may not send: unmasked, reserved bits, unknown opcode, long ping, fragmented ping.
    for bad in [
        vec![0x82, 2, 0xc0, 0],
        frame(0xc2, &[0xc0, 0]),
        frame(0x83, &[0xc0, 0]),
        frame(0x89, &[0; 126]),
        frame(0x09, b""),
        frame(0x80, &[0xc0, 0]),
    ] {
        let mut client = Connect::v5("bad").open_over(Stream::tcp(broker.port()).websocket());
        client.stream().frames().send_raw(&bad);
        let seen = client.expect_closed();
        assert!(!seen.contains(&Packet::Pingresp), "{bad:x?} was taken: {seen:?}");
    }
    broker.v5("next").ping();
}

#[test]
fn an_oversized_message_closes_a_websocket_too() {
    let broker = Broker::with(&["mqtt.max_packet_size=10KiB"]);
    let mut client = Connect::v5("ws").open_over(Stream::tcp(broker.port()).websocket());
    // A frame that holds many packets may exceed the packet size limit, but a single packet may not.
    let small = Publish::new("t", "x".repeat(1_000)).encode(V5);
    client.send(&small.repeat(8));
    client.ping();
    client.send(&Publish::new("t", "x".repeat(11_000)).encode(V5));
    client.expect_closed_by_broker(&[0x95]);
}

/// Browsers coalesce pending packets, so a frame may be larger than the maximum packet size [MQTT-6.0.0-2].
#[test]
fn a_websocket_frame_may_hold_more_than_the_maximum_packet_size() {
    let broker = Broker::configured(&format!("{PLAIN_LISTENER_CONFIG}max_packet_size = \"64KiB\"\n"), &[]);
    let mut reader = broker.v5("reader");
    reader.subscribe("t", 0);
    let mut writer = Connect::v311("writer").open_over(Stream::tcp(broker.port()).websocket());
    let packets: Vec<u8> = (0..100).flat_map(|_| Publish::new("t", "x".repeat(1000)).encode(V311)).collect();
    writer.stream().frames().send_raw(&frame(0x82, &packets));
    for _ in 0..100 {
        reader.expect_payload("x".repeat(1000));
    }
    writer.ping();
}

#[test]
fn a_websocket_upgrade_accepts_large_cookies() {
    let broker = Broker::start();
    let cookies: Vec<_> = (0..4).map(|number| format!("session{number}={}", "x".repeat(4_096))).collect();
    let (stream, answer) = Stream::tcp(broker.port()).upgrade("/", &format!("Cookie: {}\r\n", cookies.join("; ")));
    assert!(answer.starts_with("HTTP/1.1 101 "), "{answer}");
    Connect::v5("page").open_over(stream).ping();
}

#[test]
fn an_expired_crl_causes_a_warning() {
    let (mut broker, authority, _) = start_with_tls("client_ca = \"{folder}/ca.crt\"\ncrl = \"{folder}/crl\"\n");
    broker.write("crl", &authority.revocations_until(2021, &[]));
    broker.restart();
    broker.wait_log(&["WARN", "a revocation list has expired", "listener=tls"]);
}

#[test]
fn an_ipv6_listener_does_not_accept_ipv4() {
    need("IPv6", std::net::TcpListener::bind("[::1]:0").is_ok());
    let port = free_port();
    let _broker = Broker::configured(
        &format!("{PLAIN_LISTENER_CONFIG}[listeners.six]\naddress = \"[::]:{port}\"\nanonymous = true\n"),
        &[],
    );
    assert!(std::net::TcpStream::connect(("::1", port)).is_ok());
    assert!(std::net::TcpStream::connect(("127.0.0.1", port)).is_err());
}

#[test]
fn load_balancer_health_checks_are_not_logged() {
    let broker = Broker::configured(
        &format!("{PLAIN_LISTENER_CONFIG}proxy_protocol = true\ntrusted_proxies = [\"127.0.0.1\"]\n"),
        &[],
    );
    let local = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";
    let (itself, client) = (b"PROXY TCP4 127.0.0.1 127.0.0.1 1 2\r\n", b"PROXY TCP4 192.0.2.7 127.0.0.1 1 2\r\n");
    for header in [&b""[..], local, itself, client] {
        send_port_probes(broker.port(), header);
    }
    // A client that has sent part of a CONNECT is not a probe.
    Client::over(Stream::tcp(broker.port()).after_sending(client).after_sending(&[0x10]), V311).fin();
    broker.wait_log(&["refused", "closed before CONNECT"]);
    assert_eq!(broker.log().matches(" refused ").count(), 1, "{}", broker.log());
}

/// Opens two connections that send only `header`. Resets the first and closes the second.
fn send_port_probes(port: u16, header: &[u8]) {
    Client::over(Stream::tcp(port).after_sending(header), V311).rst();
    let mut closing = Client::over(Stream::tcp(port).after_sending(header), V311);
    closing.stream().socket().shutdown(std::net::Shutdown::Write).unwrap();
    closing.expect_closed();
}

#[test]
fn port_probes_are_logged_only_at_debug_level() {
    let (broker, _authority, tls_port) = start_with_tls("[log]\nlevel = \"debug\"\n");
    send_port_probes(broker.port(), b"");
    send_port_probes(tls_port, b"");
    wait_until("four probes", WAIT_TIMEOUT, || broker.log().matches("DEBUG refused ").count() >= 4);
    assert!(!broker.log().contains("INFO refused "), "{}", broker.log());
    // An abandoned handshake can indicate a certificate problem.
    Client::over(Stream::tcp(tls_port).after_sending(&[0x16]), V311).fin();
    broker.wait_log(&["INFO refused ", "listener=tls", "closed before CONNECT"]);
}

#[test]
fn probes_of_a_proxy_listener_from_an_untrusted_address_are_logged_once() {
    let config = format!(
        "{PLAIN_LISTENER_CONFIG}proxy_protocol = true\ntrusted_proxies = [\"192.0.2.1\"]\n[log]\nlevel = \"debug\"\n"
    );
    let broker = Broker::configured(&config, &[]);
    for _ in 0..10 {
        broker.socket().fin();
    }
    wait_until("ten probes", WAIT_TIMEOUT, || broker.log().matches("only trusted_proxies").count() >= 10);
    assert_eq!(broker.log().matches("INFO refused ").count(), 1, "{}", broker.log());
}

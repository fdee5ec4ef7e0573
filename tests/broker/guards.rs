//! Connection guards: which clients count as local, when credentials expire, and how many resources an unauthenticated
//! client may use.

use crate::support::broker::free_port;
use crate::support::command::nightjar;
use crate::support::secrets::{Authority, in_seconds, password_line, token};
use crate::support::{Broker, Client, Connect, Read, Stream, V5, Will, ms, secs, wait_until};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

#[test]
fn by_default_only_local_clients_may_connect_anonymously() {
    let balanced = free_port();
    let config = format!(
        "[listeners.main]\naddress = \"127.0.0.1:{{port}}\"\n[listeners.balanced]\naddress = \"127.0.0.1:{balanced}\"\n\
         proxy_protocol = true\ntrusted_proxies = [\"127.0.0.1\"]\n"
    );
    let broker = Broker::configured(&config, &[]);
    broker.wait_log(&["listener", "name=main", "open_to=\"local clients\""]);
    let code = |stream: Stream| Connect::v5("c").open_any_over(stream).1;
    let by_proxy = |header: &str| code(Stream::tcp(balanced).after_sending(header.as_bytes()));
    assert_eq!(code(Stream::tcp(broker.port())), 0);
    assert_eq!(by_proxy("PROXY TCP4 127.0.0.1 127.0.0.1 4711 1883\r\n"), 0);
    assert_eq!(by_proxy("PROXY TCP4 203.0.113.7 127.0.0.1 4711 1883\r\n"), 0x87);
    assert_eq!(by_proxy("PROXY UNKNOWN\r\n"), 0x87);
    for (fields, expected) in [
        ("Origin: http://localhost:8080\r\n", 0),
        ("Origin: https://a.example\r\n", 0x87),
        ("Origin: null\r\n", 0x87),
        ("X-Forwarded-For: 203.0.113.7\r\n", 0x87),
    ] {
        let stream = Stream::tcp(broker.port()).upgrade("/mqtt", fields).0;
        assert_eq!(code(stream), expected, "{fields}");
    }
    broker.wait_log(&["refused", "listeners.NAME.anonymous"]);
    // An explicit `anonymous = true` admits every client.
    broker.configure(&config.replace("[listeners.balanced]", "anonymous = true\n[listeners.balanced]"));
    broker.reload();
    assert_eq!(code(Stream::tcp(broker.port()).upgrade("/mqtt", "Origin: https://a.example\r\n").0), 0);
}

#[test]
fn a_connection_closes_when_its_certificate_expires() {
    let authority = Authority::new();
    let server = authority.sign("localhost", 1);
    let port = free_port();
    let config = format!(
        "[listeners.main]\naddress = \"127.0.0.1:{{port}}\"\n[listeners.tls]\naddress = \"127.0.0.1:{port}\"\n\
         certificate = \"{{folder}}/server.crt\"\nkey = \"{{folder}}/server.key\"\nclient_ca = \"{{folder}}/ca.crt\"\n\
         identity = \"cn\"\n"
    );
    let ca = authority.certificate();
    let files = [("server.crt", server.certificate.as_str()), ("server.key", server.key.as_str()), ("ca.crt", &ca)];
    let _broker = Broker::configured(&config, &files);
    let device = authority.sign_for("dev", 2, 4);
    let own = Some((device.certificate.as_str(), device.key.as_str()));
    let mut client = Connect::v5("dev").open_over(Stream::tcp(port).tls(&ca, own));
    client.ping();
    client.expect_disconnect(&[0xa0]);
}

#[test]
fn partial_connect_packets_share_a_memory_limit() {
    // Unauthenticated clients may use one sixteenth of the high watermark.
    let broker = Broker::with(&["limits.memory_high_watermark=512MiB"]);
    let connect = Connect::v5("large").user("u", Some(&[b'p'; 60_000])).will(Will::new("t", [0; 60_000]));
    let (bytes, count) = (connect.encode(), 600);
    let mut half: Vec<Client> = (0..count).map(|_| broker.socket_for(V5)).collect();
    for client in &mut half {
        client.try_send(&bytes[..bytes.len() - 9]);
    }
    let mut closed = 0;
    wait_until("some are refused", secs(10), || {
        closed = half.iter_mut().map(|client| usize::from(matches!(client.read_packet(ms(1)), Read::Closed))).sum();
        closed > count / 3
    });
    assert!(closed < count, "those within the limit may go on");
    // A small CONNECT does not count against the memory limit for unauthenticated clients.
    broker.v5("small").ping();
}

/// A small CONNECT can grow when it is decoded, and SCRAM keeps an unauthenticated connection waiting.
#[test]
fn decoded_connects_awaiting_authentication_share_the_memory_limit() {
    use crate::support::prop;
    use crate::support::secrets::{scram_first, scram_line};
    let config = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\n[auth]\npassword_file = \"{folder}/passwords\"\n\
        [limits]\nmemory_high_watermark = \"256MiB\"\n";
    let broker = Broker::configured(config, &[("passwords", &scram_line("ann", "pencil"))]);
    let start_login = |first: String, properties: usize| {
        let connect = Connect::v5("")
            .prop(crate::logins::auth_method_property("SCRAM-SHA-256"))
            .prop(crate::logins::auth_data_property(&first));
        let mut client =
            (0..properties).fold(connect, |connect, _| connect.prop(prop::user("a", "b"))).send_to(&broker);
        let waits = matches!(client.read_packet(secs(30)), Read::Packet(crate::support::Packet::Auth { .. }));
        waits.then_some(client)
    };
    let waiting: Vec<Client> = (0..400).map_while(|_| start_login(scram_first("eve"), 560)).collect();
    assert!((100..300).contains(&waiting.len()), "{}", waiting.len());
    assert!(start_login(scram_first("ann"), 0).is_some(), "a small CONNECT does not count against the budget");
    assert!(start_login(scram_first("ann") + &"x".repeat(2_000), 0).is_none());
}

#[test]
fn a_refused_login_logs_the_client_id_but_not_the_token() {
    let config = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\n[auth]\npassword_file = \"{folder}/passwords\"\n\
                  jwt_secret = \"a secret that signs tokens\"\njwt_from = \"username\"\n[log]\nlevel = \"trace\"\n";
    let broker = Broker::configured(config, &[("passwords", &password_line("ann", "right"))]);
    let claims = format!(r#"{{"sub":"dev","client_id":"meter-1","exp":{}}}"#, in_seconds(3_600));
    let token = token("a secret that signs tokens", &claims);
    for name in [&token[..], &token[1..], &token[..token.len() / 2]] {
        assert_ne!(Connect::v5("meter-7").user(name, None).open_any(&broker).1, 0);
    }
    Connect::v5("meter-1").user(&token, None).open(&broker).ping();
    assert_ne!(Connect::v5("boiler-7").user("ann", Some(b"wrong")).open_any(&broker).1, 0);
    broker.wait_log(&["refused address=127.0.0.1:", " client=\"boiler-7\" user=\"ann\""]);
    let signature = token.rsplit('.').next().unwrap();
    assert!(!broker.log().contains(&token[5..60]) && !broker.log().contains(signature), "{}", broker.log());
}

#[test]
fn unknown_users_get_the_same_challenge_after_a_restart() {
    use crate::logins::{start_scram, start_with_passwords};
    use crate::support::secrets::scram_line;
    let mut broker = start_with_passwords(&(scram_line("ann", "pencil") + &scram_line("bob", "pen")));
    let salt = |broker: &Broker, user: &str| {
        let challenge = start_scram(broker, user).1;
        challenge.split_once(",s=").map(|(_, rest)| rest.to_owned()).unwrap()
    };
    let before: Vec<_> = ["ann", "nobody", "eve"].map(|user| salt(&broker, user)).into();
    assert!(
        before[1] != before[2] && before.iter().all(|salt_and_count| salt_and_count.len() == before[0].len()),
        "{before:?}"
    );
    broker.restart();
    assert_eq!(["ann", "nobody", "eve"].map(|user| salt(&broker, user)).to_vec(), before);
}

#[test]
fn data_files_are_accessible_only_to_their_owner() {
    let mut broker = Broker::prepare(&[]);
    // Use the default mode of `mkdir`.
    std::fs::create_dir(broker.data()).unwrap();
    std::fs::set_permissions(broker.data(), std::fs::Permissions::from_mode(0o755)).unwrap();
    broker.start_again();
    Connect::v5("away").persistent().open(&broker).subscribe("t", 1);
    broker.v5("p").publish("t", "a secret", 1);
    broker.terminate();
    // Loosen the file permissions, as copying the directory would. The broker must not change files that are not its
    // own.
    let other = broker.data().join("server.crt");
    std::fs::create_dir(broker.data().join("backups")).unwrap();
    for name in ["server.crt", "admin.token", "peer-addresses", "jwks-cache.json", "backups/nightjar-1.backup"] {
        std::fs::write(broker.data().join(name), "some content").unwrap();
    }
    assert!(Command::new("chmod").args(["-R", "go+rX"]).arg(broker.data()).status().unwrap().success());
    broker.start_again();
    broker.terminate();
    assert_eq!(other.metadata().unwrap().permissions().mode() & 0o044, 0o044);
    std::fs::remove_file(other).unwrap();
    let mut directories = vec![broker.data()];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory).unwrap() {
            let entry = entry.unwrap();
            let mode = entry.metadata().unwrap().permissions().mode();
            assert_eq!(mode & 0o077, 0, "{:?} has mode {mode:o}", entry.path());
            if entry.file_type().unwrap().is_dir() {
                directories.push(entry.path());
            }
        }
    }
}

#[test]
fn the_admin_token_variable_is_not_parsed_as_a_setting() {
    let output =
        nightjar().arg("check-config").env("NIGHTJAR_ADMIN_TOKEN", "a-token-of-enough-characters").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn user_rules_without_authentication_cause_a_warning() {
    let config = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\n[access]\nrules = \"{folder}/rules\"\n";
    let broker = Broker::configured(config, &[("rules", "allow user boss to all on #\n")]);
    broker.wait_log(&["WARN", "authentication is not configured"]);
    broker.write("rules", "allow everyone to all on #\n");
    assert!(broker.reload().contains("reloaded"));
    assert_eq!(broker.log().matches("authentication is not configured").count(), 1);
}

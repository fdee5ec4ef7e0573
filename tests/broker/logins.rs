//! Authentication: passwords, SCRAM over AUTH packets, expiring JWTs, and an external HTTP service.

use crate::support::secrets::{in_seconds, password_line, scram_first, scram_last, scram_line, token};
use crate::support::wire::{self, Value};
use crate::support::{Broker, Client, Connect, Packet, Prop, Publish, V5, V31, V311, VERSIONS, Will, prop, wait_until};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

const LISTENER_AND_AUTH_CONFIG: &str = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\n[auth]\n";
const JWT_SECRET: &str = "a secret that signs tokens";

pub(crate) fn start_with_passwords(users: &str) -> Broker {
    Broker::configured(
        &format!("{LISTENER_AND_AUTH_CONFIG}password_file = \"{{folder}}/passwords\"\n"),
        &[("passwords", users)],
    )
}

#[test]
fn only_the_right_password_is_accepted() {
    let broker = start_with_passwords(&password_line("ann", "right"));
    for version in VERSIONS {
        let ann = || Connect::of(version, "ann");
        let v5 = version == V5;
        for (connect, before_v5, code) in [
            (ann().user("ann", Some(b"wrong")), 5, 0x86),
            (ann().user("ann", None), 5, 0x86),
            (ann().user("nobody", Some(b"right")), 5, 0x86),
            (ann().user("", Some(b"right")), 5, 0x86),
            (ann(), 5, 0x87),
        ] {
            let (mut client, found) = connect.open_any(&broker);
            assert_eq!(found, if v5 { code } else { before_v5 }, "{connect:?}");
            client.expect_closed();
        }
        ann().user("ann", Some(b"right")).open(&broker).ping();
    }
    broker.wait_log(&["refused", "wrong user name or password", "nobody"]);
}

#[test]
fn repeated_failures_cause_a_delay() {
    let config = format!(
        "{LISTENER_AND_AUTH_CONFIG}password_file = \"{{folder}}/passwords\"\nbackoff_after = 2\nbackoff_first = \"1h\"\n\
        backoff_max = \"1h\"\n"
    );
    let users = password_line("ann", "right") + &password_line("bob", "right");
    let broker = Broker::configured(&config, &[("passwords", &users)]);
    let mut ann = Connect::v5("ann").user("ann", Some(b"right")).open(&broker);
    let fail = |password: &str| Connect::v5("eve").user("ann", Some(password.as_bytes())).open_any(&broker).1;
    let banned = |code: u8| code == 0x8a;
    // Repeating the same wrong password counts as one failure.
    assert!((0..5).all(|_| !banned(fail("wrong"))));
    assert!((0..5).any(|n| banned(fail(&n.to_string()))));
    assert!(banned(fail("right")), "a throttled guess is not answered");
    // Other user names from this address are throttled only after logins with 200 different names have failed.
    Connect::v5("bob").user("bob", Some(b"right")).open(&broker).ping();
    let first_banned =
        (0..1_000).position(|n| banned(Connect::v5("eve").user(&n.to_string(), None).open_any(&broker).1));
    assert!(first_banned >= Some(200), "{first_banned:?}");
    assert_eq!(Connect::v311("eve").user("ann", Some(b"right")).open_any(&broker).1, 5);
    Connect::v5("again").user("ann", Some(b"right")).open(&broker).ping();
    ann.ping();
}

pub(crate) fn auth_method_property(name: &str) -> Prop {
    Prop(prop::AUTH_METHOD, Value::Text(name.into()))
}

pub(crate) fn auth_data_property(text: &str) -> Prop {
    Prop(prop::AUTH_DATA, Value::Bin(text.as_bytes().into()))
}

const SCRAM_METHOD: &str = "SCRAM-SHA-256";

/// Builds an AUTH packet.
fn auth_packet(reason: u8, name: &str, text: &str) -> Vec<u8> {
    wire::packet(
        0xf0,
        &[&[reason][..], &wire::properties(&[auth_method_property(name), auth_data_property(text)])].concat(),
    )
}

/// Reads the next packet, which must be AUTH with this reason. Returns its data.
#[track_caller]
fn expect_auth_packet(client: &mut Client, reason: u8) -> String {
    match client.recv() {
        Packet::Auth { code, props } => {
            assert_eq!(code, reason);
            assert_eq!(wire::text(&props, prop::AUTH_METHOD), Some(SCRAM_METHOD), "[MQTT-4.12.0-5]");
            auth_data_of(&props)
        }
        other => panic!("expected AUTH, got {other:?}"),
    }
}

fn auth_data_of(props: &[Prop]) -> String {
    let data = props.iter().find_map(|prop| match &prop.1 {
        Value::Bin(data) if prop.0 == prop::AUTH_DATA => Some(data.clone()),
        _ => None,
    });
    String::from_utf8(data.unwrap_or_default()).unwrap()
}

/// Starts a SCRAM exchange. Returns the client and the broker's challenge.
#[track_caller]
pub(crate) fn start_scram(broker: &Broker, user: &str) -> (Client, String) {
    let connect =
        Connect::v5("scram").prop(auth_method_property(SCRAM_METHOD)).prop(auth_data_property(&scram_first(user)));
    let mut client = connect.send_to(broker);
    let challenge = expect_auth_packet(&mut client, 0x18);
    (client, challenge)
}

#[test]
fn scram_authenticates_both_sides_and_supports_reauthentication() {
    let broker = start_with_passwords(&scram_line("ann", "pencil"));
    let (mut client, challenge) = start_scram(&broker, "ann");
    let (last, proof) = scram_last("ann", "pencil", &challenge);
    client.send(&auth_packet(0x18, SCRAM_METHOD, &last));
    match client.recv() {
        Packet::Connack { code: 0, props, .. } => {
            assert_eq!(wire::text(&props, prop::AUTH_METHOD), Some(SCRAM_METHOD), "[MQTT-4.12.0-5]");
            assert_eq!(auth_data_of(&props), proof, "the broker knows the user too");
        }
        other => panic!("{other:?}"),
    }
    client.ping();
    broker.wait_log(&["connected", "client=\"scram\"", "user=\"ann\""]);

    // Re-authentication while messages are in flight [MQTT-4.12.1-1].
    client.subscribe("t", 1);
    client.send(&auth_packet(0x19, SCRAM_METHOD, &scram_first("ann")));
    let challenge = expect_auth_packet(&mut client, 0x18);
    assert_eq!(client.publish("t", "meanwhile", 1), 0);
    client.expect_payload("meanwhile");
    let (last, proof) = scram_last("ann", "pencil", &challenge);
    client.send(&auth_packet(0x18, SCRAM_METHOD, &last));
    assert_eq!(expect_auth_packet(&mut client, 0), proof);
    client.ping();

    // A failed re-authentication closes the connection [MQTT-4.12.1-2].
    client.send(&auth_packet(0x19, SCRAM_METHOD, &scram_first("ann")));
    let challenge = expect_auth_packet(&mut client, 0x18);
    client.send(&auth_packet(0x18, SCRAM_METHOD, &scram_last("ann", "wrong", &challenge).0));
    client.expect_disconnect(&[0x87]);
}

#[test]
fn repeated_scram_failures_cause_a_delay() {
    let config = format!(
        "{LISTENER_AND_AUTH_CONFIG}password_file = \"{{folder}}/passwords\"\nbackoff_after = 2\nbackoff_first = \"1h\"\n\
        backoff_max = \"1h\"\n"
    );
    let broker = Broker::configured(&config, &[("passwords", &scram_line("ann", "pencil"))]);
    for _ in 0..3 {
        let (mut client, challenge) = start_scram(&broker, "ann");
        client.send(&auth_packet(0x18, SCRAM_METHOD, &scram_last("ann", "wrong", &challenge).0));
        assert!(matches!(client.recv(), Packet::Connack { code: 0x86 | 0x87, .. }));
    }
    // A throttled client does not even get a challenge.
    let connect =
        Connect::v5("scram").prop(auth_method_property(SCRAM_METHOD)).prop(auth_data_property(&scram_first("ann")));
    assert_eq!(connect.open_any(&broker).1, 0x8a);
}

#[test]
fn scram_works_only_if_listed_in_the_authentication_chain() {
    for (chain, code) in [("\"password\"", 0x8c), ("\"scram\"", 0x18)] {
        let config = format!("{LISTENER_AND_AUTH_CONFIG}password_file = \"{{folder}}/passwords\"\nchain = [{chain}]\n");
        let broker = Broker::configured(&config, &[("passwords", &scram_line("ann", "pencil"))]);
        let mut client = Connect::v5("scram")
            .prop(auth_method_property(SCRAM_METHOD))
            .prop(auth_data_property(&scram_first("ann")))
            .send_to(&broker);
        match client.recv() {
            Packet::Connack { code: found, .. } => assert_eq!(found, code),
            other => assert!(matches!(other, Packet::Auth { code: 0x18, .. }) && code == 0x18),
        }
    }
}

#[test]
fn scram_rejects_wrong_proofs() {
    let broker = start_with_passwords(&(scram_line("ann", "pencil") + &scram_line("bob", "pencil")));
    for (user, password) in [("ann", "wrong"), ("nobody", "pencil")] {
        let (mut client, challenge) = start_scram(&broker, user);
        client.send(&auth_packet(0x18, SCRAM_METHOD, &scram_last(user, password, &challenge).0));
        assert!(matches!(client.recv(), Packet::Connack { code: 0x86 | 0x87, .. }));
        client.expect_closed();
    }
    // An unsupported method is rejected, both in CONNECT and in AUTH.
    let (mut client, code) = Connect::v5("other").prop(auth_method_property("GSSAPI")).open_any(&broker);
    assert_eq!(code, 0x8c);
    client.expect_closed();
    let (mut client, challenge) = start_scram(&broker, "ann");
    client.send(&auth_packet(0x18, "SCRAM-SHA-1", &scram_last("ann", "pencil", &challenge).0));
    client.expect_closed_by_broker(&[0x82, 0x8c]);
    // [MQTT-3.1.2-30]: only AUTH and DISCONNECT are allowed before CONNACK.
    let (mut client, _) = start_scram(&broker, "ann");
    client.send_publish(Publish::new("t", "x"));
    client.expect_closed_by_broker(&[0x82]);
    // The broker also rejects AUTH when CONNECT named no method, and re-authentication as another user.
    let mut plain = Connect::v5("plain").user("ann", Some(b"pencil")).open(&broker);
    plain.send(&auth_packet(0x19, SCRAM_METHOD, &scram_first("ann")));
    plain.expect_disconnect(&[0x82]);
    let (mut client, challenge) = start_scram(&broker, "ann");
    client.send(&auth_packet(0x18, SCRAM_METHOD, &scram_last("ann", "pencil", &challenge).0));
    assert!(matches!(client.recv(), Packet::Connack { code: 0, .. }));
    client.send(&auth_packet(0x19, SCRAM_METHOD, &scram_first("bob")));
    let challenge = expect_auth_packet(&mut client, 0x18);
    client.send(&auth_packet(0x18, SCRAM_METHOD, &scram_last("bob", "pencil", &challenge).0));
    client.expect_disconnect(&[0x87]);
}

/// The token's permissions apply to a delayed will, although the connection that presented the token has closed.
#[test]
fn a_delayed_will_keeps_the_permissions_of_its_token() {
    let rules = "allow user watch to subscribe on will/#\nallow group devices to publish on will/grouped\n\
                 deny everyone to publish on will/#\n";
    let config =
        format!("{LISTENER_AND_AUTH_CONFIG}jwt_secret = \"{JWT_SECRET}\"\n[access]\nrules = \"{{folder}}/rules\"\n");
    let broker = Broker::configured(&config, &[("rules", rules)]);
    let exp = in_seconds(3_600);
    let connect_as = |name: &str, claims: &str| {
        let token = token(JWT_SECRET, &format!(r#"{{"sub":"{name}","exp":{exp}{claims}}}"#));
        Connect::v5(name).user(name, Some(token.as_bytes())).persistent()
    };
    let mut watch = connect_as("watch", "").open(&broker);
    watch.subscribe("will/#", 1);
    let will = |name: &str| Will::new(&format!("will/{name}"), name).qos(1).delay(1);
    assert_eq!(connect_as("neither", "").will(will("neither")).open_any(&broker).1, 0x87);
    for (name, claims) in [("granted", r#","publish":["will/#"]"#), ("grouped", r#","groups":["devices"]"#)] {
        connect_as(name, claims).will(will(name)).open(&broker).rst();
        watch.expect_payload(name);
    }
}

#[test]
fn a_token_is_valid_until_it_expires() {
    let rules = "allow user root to all on #\nallow group readers to subscribe on read/#\n";
    let config = format!(
        "{LISTENER_AND_AUTH_CONFIG}jwt_secret = \"{JWT_SECRET}\"\njwt_issuer = \"tests\"\n[access]\nrules = \"{{folder}}/rules\"\n"
    );
    let broker = Broker::configured(&config, &[("rules", rules)]);
    let exp = in_seconds(3_600);
    let sign = |claims: &str| token(JWT_SECRET, &format!("{{\"iss\":\"tests\",{claims}}}"));
    let connect_as = |version, token: &str| Connect::of(version, "dev").user("ignored", Some(token.as_bytes()));
    let right = sign(&format!(r#""sub":"ann","exp":{exp},"groups":["readers"],"publish":["own/%u/%c"]"#));
    for version in [V31, V311, V5] {
        let mut client = connect_as(version, &right).open(&broker);
        let v5 = version == V5;
        assert_eq!(client.subscribe("read/1", 1), 1);
        assert_eq!(client.subscribe("other", 1), if v5 { 0x87 } else { 0x80 });
        assert_eq!(client.publish("own/ann/dev", "x", 1), if v5 { 0x10 } else { 0 });
        assert_eq!(client.publish("own/bob/dev", "x", 1), if v5 { 0x87 } else { 0 });
        client.disconnect();
    }
    broker.wait_log(&["connected", "user=\"ann\""]);
    for wrong in [
        sign(&format!(r#""sub":"ann","exp":{}"#, in_seconds(-3_600))),
        sign(r#""sub":"ann""#),
        sign(&format!(r#""exp":{exp}"#)),
        sign(&format!(r#""sub":"ann","exp":{exp},"client_id":"other""#)),
        sign(&format!(r#""sub":"ann","exp":{exp},"nbf":{exp}"#)),
        token(JWT_SECRET, &format!(r#"{{"iss":"other","sub":"ann","exp":{exp}}}"#)),
        token("another secret of that length", &format!(r#"{{"iss":"tests","sub":"ann","exp":{exp}}}"#)),
        format!("{}.", right.rsplit_once('.').unwrap().0),
        // An unsigned token, whose header is {"alg":"none","typ":"JWT"}.
        format!("eyJhbGciOiJub25lIiwidHlwIjoiSldUIn0.{}.", right.split('.').nth(1).unwrap()),
        "no token".to_owned(),
    ] {
        assert_eq!(connect_as(V5, &wrong).open_any(&broker).1, 0x86, "{wrong}");
    }
    // Clocks may differ by half a minute, so this token is valid for two more seconds.
    let soon = sign(&format!(r#""sub":"ann","exp":{}"#, in_seconds(-28)));
    let mut v5 = connect_as(V5, &soon).open(&broker);
    v5.expect_disconnect(&[0xa0]);
    let soon = sign(&format!(r#""sub":"ann","exp":{}"#, in_seconds(-28)));
    let mut v311 = connect_as(V311, &soon).open(&broker);
    assert_eq!(v311.expect_closed(), []);
    connect_as(V5, &right).open(&broker).ping();
}

/// A mock HTTP authentication service. It chooses its response by user name, and records the requests.
struct AuthService {
    port: u16,
    requests: Arc<Mutex<Vec<String>>>,
}

impl AuthService {
    fn start() -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        let requests = Arc::<Mutex<Vec<String>>>::default();
        let recorded = Arc::clone(&requests);
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let (mut stream, recorded) = (BufReader::new(stream.unwrap()), Arc::clone(&recorded));
                std::thread::spawn(move || while Self::answer_request(&mut stream, &recorded).is_some() {});
            }
        });
        Self { port, requests }
    }

    /// Answers one request. Returns `None` when the connection is closed.
    fn answer_request(stream: &mut BufReader<std::net::TcpStream>, recorded: &Mutex<Vec<String>>) -> Option<()> {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if stream.read_line(&mut head).ok()? == 0 {
                return None;
            }
        }
        let lower = head.to_lowercase();
        let length = lower.split("content-length: ").nth(1)?.split("\r\n").next()?.parse().ok()?;
        let mut body = vec![0; length];
        stream.read_exact(&mut body).ok()?;
        let body: String = String::from_utf8(body).ok()?.split_whitespace().collect();
        let (status, answer) = match () {
            () if body.contains(r#""user":"ann""#) => {
                (200, r##"{"allow":true,"groups":["makers"],"publish":["own/%u"],"subscribe":["#"]}"##)
            }
            () if body.contains(r#""user":"brief""#) => (200, r#"{"allow":true,"expires_in":1}"#),
            () if body.contains(r#""user":"broken""#) => (200, "what?"),
            () if body.contains(r#""user":"down""#) => (500, ""),
            () if body.contains(r#""user":"silent""#) => loop {
                std::thread::park();
            },
            () => (403, ""),
        };
        recorded.lock().unwrap().push(head + &body);
        write!(stream.get_mut(), "HTTP/1.1 {status} X\r\nContent-Length: {}\r\n\r\n{answer}", answer.len()).ok()
    }
}

#[test]
fn an_http_service_authenticates_clients() {
    let service = AuthService::start();
    let rules = "allow group makers to publish on made/#\nallow user root to all on #\n";
    let config = format!(
        "{LISTENER_AND_AUTH_CONFIG}http_url = \"http://127.0.0.1:{}/auth\"\nhttp_token = \"bearer-of-tests\"\nhttp_timeout = \"1s\"\n\
         http_cache = \"1h\"\n[access]\nrules = \"{{folder}}/rules\"\n",
        service.port
    );
    let broker = Broker::configured(&config, &[("rules", rules)]);
    let connect_as = |version, user: &str| Connect::of(version, "dev").user(user, Some(b"pw"));
    let mut client = connect_as(V5, "ann").open(&broker);
    let request = service.requests.lock().unwrap()[0].clone();
    for part in [r#""client_id":"dev""#, r#""user":"ann""#, r#""password":"pw""#, r#""address":"127.0.0.1""#] {
        assert!(request.contains(part), "{part} in {request}");
    }
    assert!(request.to_lowercase().contains("authorization: bearer bearer-of-tests"), "{request}");
    assert_eq!(client.subscribe("own/ann", 1), 1);
    assert_eq!(client.publish("own/ann", "mine", 1), 0);
    client.expect_payload("mine");
    assert_eq!(client.publish("own/bob", "x", 1), 0x87);
    assert_eq!(client.publish("made/1", "x", 1), 0x10);
    // The answer is cached for the same credentials.
    connect_as(V5, "ann").open(&broker).ping();
    assert_eq!(service.requests.lock().unwrap().len(), 1);
    Connect::v5("dev").user("ann", Some(b"other")).open(&broker).ping();
    assert_eq!(service.requests.lock().unwrap().len(), 2);

    for (user, v5, before) in [
        ("eve", 0x86, 5),
        ("down", Connect::CLOSED, Connect::CLOSED),
        ("broken", Connect::CLOSED, Connect::CLOSED),
        ("silent", Connect::CLOSED, Connect::CLOSED),
    ] {
        assert_eq!(connect_as(V5, user).open_any(&broker).1, v5, "{user}");
        assert_eq!(connect_as(V311, user).open_any(&broker).1, before, "{user}");
    }
    let mut brief = connect_as(V5, "brief").open(&broker);
    brief.expect_disconnect(&[0xa0]);
    // After the expiry, the broker queries the service again.
    wait_until("the client is accepted again", crate::support::WAIT_TIMEOUT, || {
        connect_as(V5, "brief").open_any(&broker).1 == 0
    });
}

#[test]
fn a_listener_can_limit_the_authentication_methods() {
    let second = crate::support::broker::free_port();
    let config = format!(
        "[listeners.main]\naddress = \"127.0.0.1:{{port}}\"\nanonymous = true\nauthentication = [\"jwt\"]\n\
         [listeners.second]\naddress = \"127.0.0.1:{second}\"\nauthentication = [\"password\"]\n[auth]\n\
         password_file = \"{{folder}}/passwords\"\njwt_secret = \"{JWT_SECRET}\"\n"
    );
    let broker = Broker::configured(&config, &[("passwords", &password_line("ann", "pw"))]);
    let token = token(JWT_SECRET, &format!(r#"{{"sub":"ann","exp":{}}}"#, in_seconds(3_600)));
    let code = |port: u16, password: Option<&str>| {
        let connect = Connect::v5("c");
        let connect = match password {
            Some(password) => connect.user("ann", Some(password.as_bytes())),
            None => connect,
        };
        let mut client = connect.send_to_port(port);
        match client.recv() {
            Packet::Connack { code, .. } => code,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(
        (code(broker.port(), None), code(broker.port(), Some("pw")), code(broker.port(), Some(&token))),
        (0, 0x86, 0)
    );
    assert_eq!((code(second, None), code(second, Some("pw")), code(second, Some(&token))), (0x87, 0, 0x86));
}

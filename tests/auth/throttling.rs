//! Valid clients connect from an address that they share with failing ones.

use crate::support::http_server::HttpServer;
use crate::support::secrets::{Authority, in_seconds, password_line};
use crate::support::{Broker, Connect, Stream};
use crate::{JWT_SECRET, LISTENER_CONFIG, login_reason_code, signed_token, start_with_auth};
use serde_json::json;

#[test]
fn two_hundred_stale_devices_do_not_lock_out_valid_clients() {
    let users = (0..210).map(|device| device.to_string()).chain(["fleet".to_owned()]);
    let passwords: String = users.map(|user| password_line(&user, "current")).collect();
    let service = HttpServer::start(None);
    for method in ["password_file = \"{folder}/passwords\"".to_owned(), format!("http_url = \"{}/\"", service.origin)] {
        for shared_name in [false, true] {
            let broker = start_with_auth(&method, &[("passwords", &passwords)]);
            let login = |device: usize, password: &str| {
                service.respond("/", 200, json!({"allow": password == "current"}));
                let id = device.to_string();
                login_reason_code(&broker, &id, if shared_name { "fleet" } else { &id }, password)
            };
            for round in 0..3 {
                (0..200).for_each(|device| assert_eq!(login(device, &format!("old{device}")), 0x86));
                assert_eq!(login(200 + round, "current"), 0, "{method}, {shared_name}");
            }
            assert_eq!(login(0, "current"), 0, "a device whose password was updated");
        }
    }
}

#[test]
fn tokens_and_certificates_are_verified_while_their_address_is_throttled() {
    let authority = Authority::new();
    let (ca, server, device) = (authority.certificate(), authority.sign("localhost", 1), authority.sign("meter", 2));
    let service = HttpServer::start(None);
    service.respond("/", 204, "");
    let config = format!(
        "{LISTENER_CONFIG}{}client_certificate_required = false\n[auth]\nbackoff_after = 1\njwt_secret = \"{JWT_SECRET}\"\n\
         http_url = \"{}/\"\nchain = [\"http\", \"jwt\", \"certificate\"]",
        crate::callout::TLS_CONFIG,
        service.origin
    );
    let broker = Broker::configured(&config, &[("ca", &ca), ("chain", &server.certificate), ("key", &server.key)]);
    let login = |password: &str, certificate| {
        let stream = Stream::tcp(broker.port()).tls(&ca, certificate);
        Connect::v5("").user("ann", Some(password.as_bytes())).open_any_over(stream).1
    };
    assert_eq!((0..100).position(|guess| login(&guess.to_string(), None) == 0x8a), Some(25));
    assert_eq!(login(&signed_token(&json!({})), None), 0);
    assert_eq!(login("", Some((&device.certificate, &device.key))), 0);
}

#[test]
fn expired_tokens_are_not_counted_as_guesses() {
    let broker = start_with_auth(&format!("backoff_after = 1\njwt_secret = \"{JWT_SECRET}\""), &[]);
    for age in 100..300 {
        assert_eq!(login_reason_code(&broker, "pump", "jwt", &signed_token(&json!({"exp": in_seconds(-age)}))), 0x86);
    }
    assert_eq!(login_reason_code(&broker, "pump", "jwt", &signed_token(&json!({}))), 0);
}

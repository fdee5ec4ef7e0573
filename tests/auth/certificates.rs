//! Signing requests, renewals, and the alerts before certificates expire.

use crate::support::broker::free_port;
use crate::support::command::{nightjar, run_ok, run_with_code, stdout_and_stderr};
use crate::support::secrets::Authority;
use crate::support::{Broker, Client, Connect, Stream, WAIT_TIMEOUT, need, wait_until};
use std::fs;
use std::path::Path;
use std::process::Command;

const DAY_SECONDS: i64 = 86_400;

#[track_caller]
fn cert(directory: &Path, arguments: &str, code: i32) -> String {
    stdout_and_stderr(&run_with_code(nightjar().current_dir(directory).arg("cert").args(arguments.split(' ')), code))
}

#[track_caller]
fn openssl(directory: &Path, arguments: &str) {
    need("openssl", Command::new("openssl").arg("version").output().is_ok());
    run_ok(Command::new("openssl").current_dir(directory).args(arguments.split(' ')));
}

fn start_with_client_ca(ca: &str, certificate: &str, key: &str) -> (Broker, u16) {
    let port = free_port();
    let config = format!(
        "{}[listeners.tls]\naddress = '127.0.0.1:{port}'\ncertificate = '{{folder}}/crt'\nkey = '{{folder}}/key'\n\
         client_ca = '{{folder}}/ca'\nidentity = 'cn'",
        crate::LISTENER_CONFIG
    );
    (Broker::configured(&config, &[("ca", ca), ("crt", certificate), ("key", key)]), port)
}

fn connect(port: u16, id: &str, ca: &str, certificate: &str, key: &str) -> Client {
    Connect::v5(id).open_over(Stream::tcp(port).tls(ca, Some((certificate, key))))
}

#[test]
fn signed_and_renewed_certificates_keep_their_keys_and_names() {
    let temporary = tempfile::tempdir().unwrap();
    let directory = temporary.path();
    let read = |name: &str| fs::read_to_string(directory.join(name)).unwrap();
    cert(directory, "dev . --name broker.example --days 30", 0);
    assert!(cert(directory, "show server.crt", 0).contains("expires in 29 days"));
    cert(directory, "dev . --force", 0);
    assert!(cert(directory, "show server.crt", 0).contains("broker.example"));
    let request = "req -new -newkey rsa:2048 -noenc -subj /O=Plant/CN=pump -keyout pump.key -out pump.csr";
    openssl(directory, &format!("{request} -addext basicConstraints=CA:TRUE -addext subjectAltName=DNS:admin"));
    let signed = cert(directory, "sign . pump.csr --days 36500", 0);
    assert!(signed.contains("O=Plant, CN=pump") && signed.contains("expires in 36499 days"), "{signed}");
    assert!(!signed.contains("CA certificate") && !signed.contains("admin"), "{signed}");
    assert!(cert(directory, "sign . pump.csr", 1).contains("already exists"));
    let (old_ca, old_pump) = (read("ca.crt"), read("pump.crt"));
    let renewed = cert(directory, "renew . ca.crt server.crt pump.crt --days 400", 0);
    assert_eq!(renewed.matches("expires in 399 days").count(), 3, "{renewed}");
    assert!(
        renewed.contains("broker.example")
            && renewed.contains("O=Plant, CN=pump")
            && renewed.contains("CA certificate")
    );
    openssl(directory, "verify -x509_strict -CAfile ca.crt server.crt pump.crt client.crt");
    let (broker, port) = start_with_client_ca(&read("ca.crt"), &read("server.crt"), &read("server.key"));
    for certificate in [&old_pump, &read("pump.crt")] {
        let _client = connect(port, "c", &old_ca, certificate, &read("pump.key"));
        assert_eq!(broker.ctl_json(&["clients", "show", "c"])["user"], "pump");
    }
    let mut connected = connect(port, "stays", &old_ca, &old_pump, &read("pump.key"));
    broker.write("ca", &old_ca);
    broker.reload();
    connected.ping();
    cert(directory, "revoke . pump.crt", 0);
    fs::write(directory.join("old.crt"), old_pump).unwrap();
    for file in ["pump.crt", "old.crt"] {
        assert!(cert(directory, &format!("renew . {file}"), 1).contains("is revoked"), "{file}");
    }
    fs::write(directory.join("foreign.crt"), Authority::new().sign("pump", 1).certificate).unwrap();
    assert!(cert(directory, "renew . foreign.crt", 1).contains("this CA has issued"));
    cert(directory, "dev . --node node1 --days 10", 0);
    assert!(cert(directory, "renew . node1.pem", 0).contains("node1, localhost"));
    openssl(directory, "verify -CAfile cluster-ca.pem node1.pem");
}

#[test]
fn an_alert_names_the_clients_and_authorities_that_expire_soon() {
    let (authority, other) = (Authority::new(), Authority::new());
    let (ca, server) = (authority.certificate(), authority.sign("localhost", 1));
    let (broker, port) = start_with_client_ca(&ca, &server.certificate, &server.key);
    let _clients = [("late", 80), ("fine", 100), ("early", 10)].map(|(name, days)| {
        let own = authority.sign_for(name, 2, days * DAY_SECONDS);
        connect(port, name, &ca, &own.certificate, &own.key)
    });
    let has_alert = |text: &str| broker.ctl_text(&["alerts", "--json"]).contains(text);
    wait_until("the clients are reported", WAIT_TIMEOUT, || {
        has_alert("certificates of 2 connected clients") && has_alert("early")
    });
    let listed = broker.ctl_json(&["clients", "list", "--expiring"]);
    assert_eq!(
        listed.as_array().unwrap().iter().map(|client| &client["client_id"]).collect::<Vec<_>>(),
        ["early", "late"]
    );
    assert!(!has_alert("client_ca"));
    broker.write("ca", &(ca + &other.sign_for("old CA", 3, 30 * DAY_SECONDS).certificate));
    wait_until("the CA is reported", crate::CONDITION_TIMEOUT, || {
        has_alert("in listeners.tls.client_ca expires in 29 days")
    });
}

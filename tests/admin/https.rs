//! HTTPS for the dashboard and the API.

use crate::http::{AdminClient, FULL_ACCESS_TOKEN, Response, read_response};
use crate::support::command::nightjar;
use crate::support::secrets::{Authority, SignedCertificate};
use crate::support::{Stream, WAIT_TIMEOUT, wait_until};
use serde_json::json;
use std::io::Write as _;
use std::process::Output;

fn write_certificate(admin: &AdminClient, signed: &SignedCertificate) {
    admin.broker.write("admin.key", &signed.key);
    admin.broker.write("admin.crt", &signed.certificate);
}

fn start_with_https(authority: &Authority) -> AdminClient {
    let mut admin = AdminClient::prepare(&[]);
    write_certificate(&admin, &authority.sign("localhost", 1));
    admin.broker.configure(
        "[listeners.main]\naddress = \"127.0.0.1:{port}\"\n\
         [admin]\ncertificate = \"{folder}/admin.crt\"\nkey = \"{folder}/admin.key\"\n",
    );
    admin.broker.start_with_existing_config();
    wait_until("the broker is ready", WAIT_TIMEOUT, || admin.request("GET", "/readyz", &[], None).status == 200);
    admin
}

fn log_in(admin: &AdminClient, authority: &Authority) -> Response {
    let mut stream = Stream::tcp(admin.port).tls(&authority.certificate(), None);
    let body = json!({"token": FULL_ACCESS_TOKEN}).to_string();
    let head = "Host: mqtt.example\r\nConnection: close\r\nContent-Type: application/json";
    write!(stream, "POST /api/v1/login HTTP/1.1\r\n{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    read_response(stream)
}

fn ctl_status(admin: &AdminClient, trusted: &Authority) -> Output {
    admin.broker.write("trusted.crt", &trusted.certificate());
    let mut command = nightjar();
    command.args(["ctl", "status", "--url", &format!("https://localhost:{}", admin.port), "--ca"]);
    command
        .arg(admin.broker.scratch().join("trusted.crt"))
        .env("NIGHTJAR_ADMIN_TOKEN", FULL_ACCESS_TOKEN)
        .output()
        .unwrap()
}

#[test]
fn with_a_certificate_only_probes_and_metrics_use_plain_http() {
    let authority = Authority::new();
    let admin = start_with_https(&authority);
    let response = log_in(&admin, &authority);
    assert!(response.header("set-cookie").is_some_and(|cookie| cookie.contains("; Secure")), "{response:?}");
    let statuses = ["/livez", "/metrics", "/", "/api/v1/status", "/api/v1/login"].map(|path| admin.get(path).status);
    assert_eq!(statuses, [200, 200, 400, 400, 400]);
    assert_eq!(admin.request_over_socket("GET", "/api/v1/status").status, 200);
}

#[test]
fn a_cookie_is_secure_behind_an_https_proxy_but_not_over_plain_http() {
    let admin = AdminClient::open(&[r#"admin.host_names=["mqtt.example"]"#]);
    for (scheme, is_secure) in [("http", false), ("https", true)] {
        let head = ["Host: mqtt.example".to_owned(), format!("X-Forwarded-Proto: {scheme}")];
        let response = admin.request("POST", "/api/v1/login", &head, Some(&json!({"token": FULL_ACCESS_TOKEN})));
        assert_eq!(response.header("set-cookie").unwrap().contains("; Secure"), is_secure, "{scheme}");
    }
}

#[test]
fn a_renewed_certificate_is_used_without_a_reload_and_a_broken_one_is_not() {
    let (old, new) = (Authority::new(), Authority::new());
    let admin = start_with_https(&old);
    assert!(ctl_status(&admin, &old).status.success());
    let untrusted = ctl_status(&admin, &new);
    assert!(
        !untrusted.status.success() && String::from_utf8_lossy(&untrusted.stderr).contains("--ca"),
        "{untrusted:?}"
    );

    admin.broker.write("admin.crt", "-----BEGIN CERTIFICATE-----\n");
    admin.broker.wait_log(&["keeping the previous ones", "section=admin"]);
    assert_eq!(log_in(&admin, &old).status, 200);
    write_certificate(&admin, &new.sign("localhost", 2));
    wait_until("the new certificate is served", WAIT_TIMEOUT, || ctl_status(&admin, &new).status.success());
}

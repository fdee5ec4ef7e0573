//! Authentication, authorization and request limits of the admin API.

use crate::http::{AdminClient, FULL_ACCESS_TOKEN, READ_ONLY_TOKEN, bearer_header};
use crate::support::broker::free_port;
use crate::support::{Broker, Connect, Stream, WAIT_TIMEOUT};
use serde_json::json;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;

#[test]
fn health_needs_no_token() {
    let admin = AdminClient::open(&[]);
    for path in ["/livez", "/readyz", "/startupz"] {
        let response = admin.request("GET", path, &[], None);
        assert_eq!((response.status, &response.json()["ok"]), (200, &json!(true)), "{path}");
    }
    let ready = admin.request("GET", "/readyz", &[], None).json();
    let names: Vec<&str> = ready["checks"].as_array().unwrap().iter().map(|c| c["name"].as_str().unwrap()).collect();
    assert_eq!(names, ["store", "listeners", "certificates", "running", "loops"]);
    assert_eq!(admin.request("GET", "/metrics", &[], None).status, 200);
}

#[test]
fn all_other_paths_need_a_token() {
    let admin = AdminClient::open(&["admin.open_metrics=false"]);
    for path in ["/api/v1/status", "/api/v1/clients", "/api/v1/config", "/metrics", "/api/v1/nothing"] {
        let response = admin.request("GET", path, &[], None);
        assert_eq!(response.status, 401, "{path}");
        assert!(response.json()["error"].is_string());
        assert_eq!(response.header("www-authenticate"), Some("Bearer"));
        for wrong in ["wrong", "", &FULL_ACCESS_TOKEN[1..], &format!("{FULL_ACCESS_TOKEN}x")] {
            assert_eq!(admin.request("GET", path, &[bearer_header(wrong)], None).status, 401, "{path}");
        }
    }
    assert_eq!(
        admin.request("GET", "/api/v1/status", &[format!("Authorization: Basic {FULL_ACCESS_TOKEN}")], None).status,
        401
    );
    assert_eq!(admin.get("/api/v1/status").status, 200);
}

#[test]
fn a_read_token_cannot_change_anything() {
    let admin = AdminClient::open(&[]);
    let _client = admin.broker.v5("a");
    let reader = [bearer_header(READ_ONLY_TOKEN)];
    assert_eq!(admin.request("GET", "/api/v1/clients/a", &reader, None).status, 200);
    for (method, path) in [
        ("DELETE", "/api/v1/clients/a"),
        ("POST", "/api/v1/reload"),
        ("PUT", "/api/v1/log"),
        ("POST", "/api/v1/publish"),
    ] {
        let response = admin.request(method, path, &reader, Some(&json!({"topic": "t", "level": "debug"})));
        assert_eq!(response.status, 403, "{method} {path}");
        assert!(response.json()["error"].is_string());
    }
    assert_eq!(admin.get("/api/v1/clients/a").status, 200);
}

#[test]
fn the_brokers_user_needs_no_token_on_the_unix_socket() {
    let mut admin = AdminClient::open(&[]);
    assert_eq!(admin.request_over_socket("GET", "/api/v1/status").status, 200);
    assert_eq!(admin.request_over_socket("POST", "/api/v1/reload").status, 200);
    let path = admin.broker.data().join("admin.sock");
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    // A socket file that a crash left behind is replaced; a clean stop removes it.
    admin.broker.crash();
    assert_eq!(admin.request_over_socket("GET", "/api/v1/status").status, 200);
    admin.broker.terminate();
    assert!(!path.exists());
}

#[test]
fn a_token_is_generated_at_the_first_start() {
    let mut admin = AdminClient::open(&["admin.token=auto"]);
    assert_eq!(admin.request("GET", "/livez", &[], None).status, 200);
    let path = admin.broker.data().join("admin.token");
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    let token = std::fs::read_to_string(&path).unwrap();
    assert!(!admin.broker.log().contains(token.trim()));
    admin.broker.restart();
    assert_eq!(std::fs::read_to_string(&path).unwrap(), token);
    assert_eq!(admin.request("GET", "/api/v1/status", &[bearer_header(token.trim())], None).status, 200);
}

#[test]
fn a_login_returns_a_cookie_that_replaces_the_token() {
    let admin = AdminClient::open(&[]);
    assert_eq!(admin.request("POST", "/api/v1/login", &[], Some(&json!({"token": "wrong"}))).status, 401);
    let response = admin.request("POST", "/api/v1/login", &[], Some(&json!({"token": FULL_ACCESS_TOKEN})));
    assert_eq!((response.status, &response.json()["scope"]), (200, &json!("full")));
    let cookie = response.header("set-cookie").unwrap();
    assert!(
        cookie.contains("HttpOnly") && cookie.contains("SameSite=Strict") && !cookie.contains(FULL_ACCESS_TOKEN),
        "{cookie}"
    );
    let cookie = format!("Cookie: {}", cookie.split(';').next().unwrap());
    assert_eq!(admin.request("GET", "/api/v1/status", std::slice::from_ref(&cookie), None).status, 200);
    // A page of another origin may not use the cookie.
    let foreign = [cookie.clone(), "Origin: http://evil.example".to_owned()];
    assert_eq!(admin.request("POST", "/api/v1/reload", &foreign, None).status, 401);
    let own = [cookie, "Origin: http://localhost".to_owned()];
    assert_eq!(admin.request("POST", "/api/v1/reload", &own, None).status, 200);
    let forged = ["Cookie: nightjar=AAAA".to_owned()];
    assert_eq!(admin.request("GET", "/api/v1/status", &forged, None).status, 401);
}

#[test]
fn requests_with_a_foreign_host_name_are_rejected() {
    let admin = AdminClient::open(&[]);
    for host in ["evil.example", "evil.example:9883", "localhost.evil.example"] {
        let response = admin.request("GET", "/livez", &[format!("Host: {host}")], None);
        assert_eq!(response.status, 421, "{host}");
    }
    assert_eq!(admin.request("GET", "/livez", &[format!("Host: 127.0.0.1:{}", admin.port)], None).status, 200);
    // Load balancers send probes without a Host header.
    assert_eq!(admin.send_raw_request(b"GET /readyz HTTP/1.0\r\n\r\n").status, 200);
}

#[test]
fn changes_are_logged() {
    let admin = AdminClient::open(&[]);
    let _client = admin.broker.v5("a");
    admin.delete("/api/v1/clients/a");
    let line = admin.broker.wait_log(&["admin change", "disconnect client"]);
    assert!(line.contains("scope=\"full\"") && line.contains("127.0.0.1") && line.contains("what=\"a\""), "{line}");
    assert!(!admin.broker.log().contains(FULL_ACCESS_TOKEN));
}

#[test]
fn the_page_may_only_load_from_its_own_origin() {
    let admin = AdminClient::open(&[]);
    let page = admin.request("GET", "/", &[], None);
    assert_eq!((page.status, page.header("content-type")), (200, Some("text/html; charset=utf-8")));
    assert!(page.header("content-security-policy").unwrap().starts_with("default-src 'self'"));
    assert_eq!(admin.request("GET", "/page/app.js", &[], None).status, 200);
    assert_eq!(admin.request("GET", "/page/none.js", &[], None).status, 404);
    let without = AdminClient::open(&["admin.page=false"]);
    assert_eq!(without.request("GET", "/", &[], None).status, 404);
}

#[test]
fn oversized_requests_are_rejected() {
    let admin = AdminClient::open(&["admin.max_body=2KiB"]);
    let large = json!({"topic": "t", "payload": "x".repeat(4_000)});
    assert_eq!(admin.send("POST", "/api/v1/publish", &large).status, 413);
    let head = format!("GET /livez HTTP/1.1\r\nHost: localhost\r\nX: {}\r\n\r\n", "x".repeat(200_000));
    assert!([400, 431, 0].contains(&admin.send_raw_request(head.as_bytes()).status));
    assert_eq!(admin.request("GET", "/livez", &[], None).status, 200);
}

#[test]
fn errors_are_returned_as_json() {
    let admin = AdminClient::open(&[]);
    for (method, path, body, status) in [
        ("GET", "/api/v1/nothing", None, 404),
        ("POST", "/api/v1/status", None, 405),
        ("GET", "/api/v1/clients/nobody", None, 404),
        ("DELETE", "/api/v1/clients/nobody", None, 404),
        ("DELETE", "/api/v1/sessions/nobody", None, 404),
        ("DELETE", "/api/v1/retained/nothing", None, 404),
        ("GET", "/api/v1/clients?cursor=%21", None, 400),
        ("GET", "/api/v1/clients?limit=many", None, 400),
        ("GET", "/api/v1/retained?filter=a%2F%23%2Fb", None, 422),
        ("GET", "/api/v1/rules/test?action=fly&topic=t", None, 422),
        ("POST", "/api/v1/publish", Some(json!({"topic": "a/#"})), 422),
        ("POST", "/api/v1/publish", Some(json!({"topic": "$SYS/x"})), 422),
        ("POST", "/api/v1/publish", Some(json!({"payload": "x"})), 422),
        ("POST", "/api/v1/publish", Some(json!({"topic": "t", "qos": 3})), 422),
        ("POST", "/api/v1/publish", Some(json!({"topic": "t", "payload_base64": "!"})), 422),
        ("PUT", "/api/v1/log", Some(json!({"level": "loud"})), 422),
    ] {
        let response = admin.request(method, path, &[bearer_header(FULL_ACCESS_TOKEN)], body.as_ref());
        assert_eq!(response.status, status, "{method} {path}: {}", response.text());
        assert!(response.json()["error"].is_string(), "{method} {path}");
    }
}

#[test]
fn an_address_in_use_is_reported_with_its_setting() {
    let admin = AdminClient::open(&[]);
    let address = format!("admin.address=127.0.0.1:{}", admin.port);
    let mut second = crate::support::Broker::prepare(&[&address]);
    second.launch();
    let status = second.wait_exit(crate::support::secs(30));
    assert_ne!(status.code(), Some(0));
    let log = second.log();
    assert!(log.contains(&admin.port.to_string()) && log.contains("admin.address"), "{log}");
}

#[test]
fn replacing_a_token_ends_its_sessions() {
    let admin = free_port();
    let broker = Broker::with(&[&format!("admin.address=127.0.0.1:{admin}")]);
    broker.wait_log(&["the admin API is listening"]);
    let file = broker.data().join("admin.token");
    let token = std::fs::read_to_string(&file).unwrap();
    let fields = format!("Authorization: Bearer {}\r\nSec-WebSocket-Protocol: mqtt\r\n", token.trim());
    let (stream, head) = Stream::tcp(admin).upgrade("/mqtt", &fields);
    assert!(head.starts_with("HTTP/1.1 101 "), "{head}");
    let mut console = Connect::v5("console").open_over(stream);
    let mut trace = std::net::TcpStream::connect(("127.0.0.1", admin)).unwrap();
    let request = format!(
        "GET /api/v1/trace?client=c&seconds=600 HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nAuthorization: Bearer {}\r\n\r\n",
        token.trim()
    );
    trace.write_all(request.as_bytes()).unwrap();
    let mut ended = String::new();
    let mut client = broker.v5("c");
    broker.reload();
    console.ping();
    std::fs::write(&file, "another-token-0123456789\n").unwrap();
    broker.reload();
    console.expect_disconnect(&[0x87]);
    client.publish("t", "x", 1);
    trace.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    trace.read_to_string(&mut ended).unwrap();
    assert!(ended.starts_with("HTTP/1.1 200"), "{ended}");
}

#[test]
fn probes_are_answered_despite_many_idle_keep_alive_connections() {
    let admin = AdminClient::open(&[]);
    assert_eq!(admin.get("/livez").status, 200);
    let page = |_| {
        let mut stream = std::net::TcpStream::connect(("127.0.0.1", admin.port)).unwrap();
        // Shorter than the time after which an idle connection is closed.
        stream.set_read_timeout(Some(std::time::Duration::from_secs(10))).unwrap();
        stream.write_all(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
        let mut status = [0; 12];
        stream.read_exact(&mut status).unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
        stream
    };
    let _open: Vec<_> = (0..300).map(page).collect();
    assert_eq!(admin.send_raw_request(b"GET /readyz HTTP/1.0\r\n\r\n").status, 200);
}

#[test]
fn an_options_probe_is_answered_despite_many_open_traces() {
    let admin = AdminClient::open(&[]);
    assert_eq!(admin.get("/livez").status, 200);
    let trace = |_| {
        let mut stream = std::net::TcpStream::connect(("127.0.0.1", admin.port)).unwrap();
        stream.set_read_timeout(Some(std::time::Duration::from_secs(10))).unwrap();
        write!(
            stream,
            "GET /api/v1/trace?client=c HTTP/1.1\r\nHost: localhost\r\n{}\r\n\r\n",
            bearer_header(FULL_ACCESS_TOKEN)
        )
        .unwrap();
        let mut status = [0; 12];
        stream.read_exact(&mut status).unwrap();
        (stream, status.ends_with(b"200"))
    };
    let open: Vec<_> = (0..200).map(trace).collect();
    assert_eq!(open.iter().filter(|(_, runs)| *runs).count(), 48);
    assert_eq!(admin.send_raw_request(b"OPTIONS /readyz HTTP/1.0\r\n\r\n").status, 200);
}

/// Browsers send the cookies of a host to all of its ports.
#[test]
fn dashboards_on_one_host_keep_their_logins() {
    let nodes = [(); 3].map(|()| AdminClient::open(&[]));
    let host = |admin: &AdminClient| format!("Host: localhost:{}", admin.port);
    let mut jar = std::collections::BTreeMap::new();
    for admin in &nodes {
        let response =
            admin.request("POST", "/api/v1/login", &[host(admin)], Some(&json!({"token": FULL_ACCESS_TOKEN})));
        let cookie = response.header("set-cookie").unwrap().split(';').next().unwrap().to_owned();
        jar.insert(cookie.split('=').next().unwrap().to_owned(), cookie);
    }
    let cookies = format!("Cookie: {}", jar.into_values().collect::<Vec<_>>().join("; "));
    for admin in &nodes {
        assert_eq!(admin.request("GET", "/api/v1/status", &[host(admin), cookies.clone()], None).status, 200);
    }
}

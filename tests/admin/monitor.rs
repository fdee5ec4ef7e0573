//! The role `monitor` sees no payloads and no audit log.

use crate::document::api_operations;
use crate::http::{AdminClient, READ_ONLY_TOKEN, bearer_header};
use crate::parameters::with_names;
use crate::support::http_server::HttpServer;
use crate::support::{Connect, Will, wait_until};
use crate::team::{Credential, SLOW_TIMEOUT, expect_success};
use serde_json::json;

const PAYLOAD: &str = "confidential";

/// The routes whose responses contain [`PAYLOAD`] as text or in base64.
fn routes_with_payload(admin: &AdminClient, credential: &Credential) -> Vec<String> {
    let document = nightjar_admin::document();
    let routes = api_operations(&document).filter(|(method, path, _)| *method == "get" && !path.ends_with("trace"));
    let has_payload = |path: &String| {
        let text = admin.request("GET", path, credential, None).text();
        text.contains(PAYLOAD) || text.contains("Y29uZmlkZW50aWFs")
    };
    routes.map(|(_, path, _)| with_names(path, "x")).filter(has_payload).collect()
}

#[test]
fn a_monitor_finds_no_payload_on_any_route() {
    let admin = AdminClient::open(&[]);
    let receiver = HttpServer::start(None);
    receiver.respond("/", 500, format!("cannot read {PAYLOAD}"));
    expect_success(admin.send("PUT", "/api/v1/bridges/x", &json!({"address": receiver.origin, "topics": ["x out 1"]})));
    expect_success(admin.send("PUT", "/api/v1/streams/x", &json!({"topics": ["x"]})));
    let mut client = Connect::v5("x").persistent().will(Will::new("x", PAYLOAD)).open(&admin.broker);
    client.subscribe("x", 1);
    admin.broker.v5("publisher").retain("x", PAYLOAD, 1);
    let quotes_payload = || admin.get("/api/v1/bridges/x").text().contains(PAYLOAD);
    wait_until("the bridge reports the receiver's error", SLOW_TIMEOUT, quotes_payload);

    assert!(routes_with_payload(&admin, &admin.add_api_key("viewer", "viewer")).len() > 3);
    let bundle = admin.broker.ctl(&["support-bundle", "-"]);
    assert!(bundle.contains("last_error") && !bundle.contains(PAYLOAD), "{bundle}");
    for monitor in [[bearer_header(READ_ONLY_TOKEN)], admin.add_api_key("monitor", "monitor")] {
        assert_eq!(routes_with_payload(&admin, &monitor), [""; 0]);
        let status = |path| admin.request("GET", path, &monitor, None).status;
        assert_eq!(["/api/v1/audit", "/api/v1/trace?topic=x", "/mqtt"].map(status), [403; 3]);
        assert_eq!(["/api/v1/status", "/api/v1/alerts", "/api/v1/clients/x", "/metrics"].map(status), [200; 4]);
    }
}

//! The HTTP service: formats of other brokers, client certificates, TLS and the cache.

use crate::support::http_server::HttpServer;
use crate::support::secrets::Authority;
use crate::support::service::run_before_start;
use crate::support::wire::text;
use crate::support::{Broker, Connect, Packet, Stream};
use crate::{
    LISTENER_CONFIG, connect_as_ann, login_reason_code, observe_full_topic, run_nightjar, start_with_login_service,
    writable_topics,
};
use serde_json::{Value, json};

pub(crate) const TLS_CONFIG: &str =
    "certificate = \"{folder}/chain\"\nkey = \"{folder}/key\"\nclient_ca = \"{folder}/ca\"\nidentity = \"cn\"\n";
const ALLOW_RESPONSE: &str = r#"{"allow": true}"#;

fn start_service_and_broker(auth: &str) -> (HttpServer, Broker) {
    let service = HttpServer::start(None);
    let broker = crate::start_with_auth(&format!("http_url = \"{}/\"\n{auth}", service.origin), &[]);
    (service, broker)
}

#[test]
fn each_format_accepts_only_its_own_approvals() {
    // Any 2xx status is an approval in go-auth-status, unless the body has restrictions of another format.
    let responses = [
        (200, ALLOW_RESPONSE, "nightjar auto"),
        (200, r#"{"result": "allow", "is_superuser": false}"#, "emqx auto"),
        (200, r#"{"result": "ok", "modifiers": {"max_inflight_messages": 5}}"#, "vernemq auto"),
        (200, r#"{"result": "ok", "modifiers": {"max_message_size": 1024}}"#, ""),
        (200, r#"{"Ok": true, "Error": ""}"#, "go-auth-json auto"),
        (200, "ok", "go-auth-text auto"),
        (200, "", "auto"),
        (204, "", "emqx"),
        (200, r#"{"allow": false}"#, ""),
        (200, r#"{"result": "deny"}"#, ""),
        (200, r#"{"result": "ignore"}"#, ""),
        (200, r#"{"result": "allow", "expire_at": 1}"#, ""),
        (200, r#"{"result": "next"}"#, ""),
        (200, r#"{"result": {"error": "not_allowed"}}"#, ""),
        (200, r#"{"result": "ok", "modifiers": {"mountpoint": "tenant"}}"#, ""),
        (200, r#"{"ok": false}"#, ""),
        (200, "<html>", ""),
        (200, "{}", ""),
        (400, ALLOW_RESPONSE, ""),
        (500, ALLOW_RESPONSE, ""),
    ];
    for format in ["nightjar", "emqx", "vernemq", "go-auth-json", "go-auth-text", "go-auth-status", "auto"] {
        let (service, broker) = start_service_and_broker(&format!("http_format = \"{format}\"\nhttp_cache = \"0s\""));
        for (status, body, accepting) in responses {
            service.respond("/", status, body);
            let expected = accepting.contains(format)
                || (format == "go-auth-status" && status < 300 && !body.contains("modifiers"));
            assert_eq!(login_reason_code(&broker, "c", "ann", "pw") == 0, expected, "{format}: {status} {body}");
        }
    }
}

#[test]
fn requests_have_the_fields_of_their_format() {
    let request = |auth: &str| {
        let (service, broker) = start_service_and_broker(auth);
        login_reason_code(&broker, "c", "ann", "a&b");
        service.requests().remove(0)
    };
    let fields: Value = request("http_format = \"emqx\"").body.parse().unwrap();
    assert_eq!(fields, json!({"clientid": "c", "username": "ann", "password": "a&b", "peerhost": "127.0.0.1"}));
    let fields: Value = request("http_format = \"emqx4\"").body.parse().unwrap();
    assert_eq!(fields, json!({"clientid": "c", "username": "ann", "password": "a&b", "ipaddr": "127.0.0.1"}));
    let vernemq = request("http_format = \"vernemq\"");
    let mut fields: Value = vernemq.body.parse().unwrap();
    assert!(vernemq.head.contains("vernemq-hook: auth_on_register") && fields["peer_port"].take().as_u64() > Some(0));
    let expected = json!({"client_id": "c", "username": "ann", "password": "a&b", "peer_addr": "127.0.0.1",
        "peer_port": null, "mountpoint": "", "clean_session": true});
    assert_eq!(fields, expected);
    let form = request("http_format = \"go-auth-status\"\nhttp_body = \"form\"").body;
    let mut fields: Vec<_> = form.split('&').collect();
    fields.sort_unstable();
    assert_eq!(fields, ["clientid=c", "password=a%26b", "username=ann"]);
}

#[test]
fn an_emqx_response_may_have_permissions() {
    let (service, broker) = start_service_and_broker("http_format = \"emqx\"");
    for (is_superuser, expected) in [(false, &["a"][..]), (true, &["a", "b"])] {
        service.respond("/", 200, json!({"result": "allow", "is_superuser": is_superuser, "acl": {"pub": ["a"]}}));
        assert_eq!(
            writable_topics(&mut connect_as_ann(&broker, &is_superuser.to_string(), "pw"), &["a", "b"]),
            expected
        );
    }
}

#[test]
fn a_response_may_replace_the_mount_point_of_the_listener() {
    let (service, broker) = start_with_login_service("nightjar", "mount_point = 't/'", "");
    service.respond("/", 200, ALLOW_RESPONSE);
    let mut observer = connect_as_ann(&broker, "observer", "pw");
    for (assigned, topic) in [(json!(null), "x"), (json!("t/a"), "a/x"), (json!("t/b/"), "b/x")] {
        service.respond("/", 200, json!({"allow": true, "mount_point": assigned}));
        assert_eq!(observe_full_topic(&mut connect_as_ann(&broker, "c", "pw"), &mut observer), topic);
    }
}

#[test]
fn a_configured_mount_point_field_is_required() {
    let (service, broker) = start_with_login_service(
        "emqx",
        "",
        "http_mount_point_field = 'client_attrs.tns'\n[access]\nparent_mount_points = ['7']",
    );
    let assign = |tenant: &Value| {
        service.respond("/", 200, json!({"result": "allow", "mount_point": "other", "client_attrs": {"tns": tenant}}));
    };
    assign(&json!(7));
    let mut observer = connect_as_ann(&broker, "observer", "pw");
    assign(&json!("7/a"));
    assert_eq!(observe_full_topic(&mut connect_as_ann(&broker, "c", "pw"), &mut observer), "a/x");
    for invalid in json!([null, "", true, ["a"], "+", "a/#", "$SYS", "%c"]).as_array().unwrap() {
        assign(invalid);
        assert_eq!(login_reason_code(&broker, "c", "ann", "pw"), Connect::CLOSED, "{invalid}");
    }
    broker.wait_log(&["client_attrs.tns: expected"]);
    service.respond("/", 204, "");
    assert_eq!(login_reason_code(&broker, "c", "ann", "pw"), Connect::CLOSED, "an approval without a body");
}

#[test]
fn a_404_is_reported_as_a_probable_misconfiguration() {
    let (_service, broker) = start_service_and_broker("");
    assert_eq!(login_reason_code(&broker, "pump", "ann", "pw"), 0x86);
    broker.wait_log(&["WARN", "404", "auth.http_url"]);
    broker.wait_log(&["refused", "pump", "404"]);
}

#[test]
fn kicking_a_client_invalidates_its_cached_login() {
    const ASSIGNED_CLIENT_IDENTIFIER: u8 = 0x12;
    let (service, broker) = start_service_and_broker("http_cache = \"1h\"");
    for client_id in ["pump", ""] {
        service.respond("/", 200, ALLOW_RESPONSE);
        connect_as_ann(&broker, client_id, "pw");
        service.respond("/", 403, "");
        let mut client = Connect::v5(client_id).user("ann", Some(b"pw")).send_to(&broker);
        let Packet::Connack { code: 0, props, .. } = client.recv() else { panic!("the login is cached") };
        client.ping();
        run_nightjar(
            &broker,
            &["ctl", "clients", "kick", text(&props, ASSIGNED_CLIENT_IDENTIFIER).unwrap_or(client_id)],
        );
        assert_eq!(login_reason_code(&broker, client_id, "ann", "pw"), 0x86);
    }
}

#[test]
fn the_service_decides_about_each_certificate() {
    let (authority, service) = (Authority::new(), HttpServer::start(None));
    let (ca, server) = (authority.certificate(), authority.sign("localhost", 1));
    let config =
        format!("{LISTENER_CONFIG}{TLS_CONFIG}authentication = [\"http\"]\n[auth]\nhttp_url = \"{}/\"", service.origin);
    let broker = Broker::configured(&config, &[("ca", &ca), ("chain", &server.certificate), ("key", &server.key)]);
    for (name, allow) in [("meter-1", true), ("meter-2", false)] {
        service.respond("/", 200, json!({"allow": allow}));
        let device = authority.sign(name, 2);
        let stream = Stream::tcp(broker.port()).tls(&ca, Some((&device.certificate, &device.key)));
        assert_eq!(Connect::v5("same").user("admin", Some(b"unchecked")).open_any_over(stream).1 == 0, allow);
        let fields: Value = service.requests().pop().unwrap().body.parse().unwrap();
        assert!(fields["cert_subject"] == format!("CN={name}") && fields["cert_common_name"] == name, "{fields}");
    }
    broker.wait_log(&["connected", "user=\"meter-1\""]);
}

#[test]
fn https_uses_the_system_trust_store() {
    let authority = Authority::new();
    let service = HttpServer::start(Some(&authority.sign("localhost", 1)));
    service.respond("/", 200, ALLOW_RESPONSE);
    for (trusted, code) in [(&authority, 0), (&Authority::new(), Connect::CLOSED)] {
        let mut broker = Broker::prepare(&[&format!("auth.http_url={}/", service.origin)]);
        broker.write("ca", &trusted.certificate());
        let export = format!("export SSL_CERT_FILE='{}/ca'", broker.scratch().display());
        run_before_start(&mut broker, &export);
        broker.start_again();
        assert_eq!(login_reason_code(&broker, "c", "ann", "pw"), code);
    }
}

//! Alert webhooks follow the retry rules of sinks, and the manual's recipes work.

use crate::endpoint::{Endpoint, NO_RESPONSE};
use crate::support::broker::free_port;
use crate::support::{Broker, missing, ms, wait_until};
use crate::{CONDITION_TIMEOUT, start_with_sink};
use serde_json::{Value, json};
use std::process::{Child, Command};

/// Starts a broker that raises `bridge_down`.
fn start_with_alert() -> Broker {
    start_with_sink(&format!("mqtt://127.0.0.1:{}", free_port()), "")
}

fn wait_for(what: &str, condition: impl Fn() -> bool) {
    wait_until(what, 3 * CONDITION_TIMEOUT, || {
        std::thread::sleep(ms(250));
        condition()
    });
}

/// The `--body` of the manual's recipe for a service.
fn recipe(service: &str) -> String {
    let command = include_str!("../../docs/alerts.md").split_once(&format!("webhook set {service} ")).unwrap().1;
    command.split('"').nth(1).unwrap().replace("\\\n", "")
}

#[test]
fn a_failing_webhook_raises_an_alert_and_blocks_no_other_notice() {
    let broker = start_with_alert();
    let add = |name: &str, status: u16| {
        let endpoint = Endpoint::start(status);
        broker.ctl(&["alerts", "webhook", "set", name, &format!("{}?key=s3cret", endpoint.url), "--no-test"]);
        endpoint
    };
    let choosy = [400, 500].map(|status| {
        let endpoint = add(&format!("a{status}"), status);
        endpoint.set_response_script(move |request| {
            (if request.messages()[0]["alert"]["kind"] == "bridge_down" { status } else { 200 }, String::new())
        });
        endpoint
    });
    let (_broken, limited, _silent) = (add("broken", 400), add("limited", 429), add("silent", NO_RESPONSE));
    limited.set_response_script(|_| (429, "Retry-After: 3600\r\n".to_owned()));
    let list = || serde_json::from_str::<Value>(&broker.ctl(&["--json", "alerts", "webhook"])).unwrap();
    wait_for("the rejected notices are counted", || list()[0]["rejected"] == 1 && list()[1]["rejected"] == 1);
    for endpoint in &choosy {
        assert_eq!(endpoint.accepted_requests()[0].messages()[0]["alert"]["kind"], "webhook_failing");
    }
    let alerts = broker.ctl_text(&["alerts"]);
    assert!(alerts.contains("The webhook broken") && alerts.contains("check the format: ***"), "{alerts}");
    assert!(!(alerts + &broker.log()).contains("s3cret"));
    assert_eq!((limited.requests().len(), &list()[2]["rejected"]), (1, &json!(0)));
    let repaired = add("broken", 200);
    assert_eq!(repaired.wait_for_requests(1)[0].messages()[0]["alert"]["kind"], "bridge_down");
    wait_for("the alert clears", || !broker.ctl_text(&["alerts"]).contains("The webhook broken"));
}

#[test]
fn a_body_expression_builds_the_request() {
    let (broker, endpoint) = (Broker::start(), Endpoint::start(200));
    let set = |body: &str| broker.ctl_text(&["alerts", "webhook", "set", "chat", &endpoint.url, "--body", body]);
    for (service, pointer) in [("discord", "/content"), ("teams", "/attachments/0/content/body/0/inlines/0/text")] {
        let output = set(&recipe(service));
        assert!(output.contains("was sent"), "{output}");
        let request = endpoint.requests().pop().unwrap();
        assert!(request.messages()[0].pointer(pointer).unwrap().as_str().unwrap().starts_with("Nightjar: "));
        assert_eq!(request.headers["content-type"], "application/json");
    }
    for (body, error) in
        [("{text: 1}", "needs quotes"), ("payload.txet", "lacks payload.txet"), ("none", "nothing was sent")]
    {
        assert!(set(body).contains(error), "{body}");
    }
    endpoint.set_response_script(|request| (400, request.body_text().to_owned()));
    let output = set("{'routing_key': 's3cret-0123456789abcdef'}")
        + &broker.ctl(&["--json", "alerts", "webhook"])
        + &broker.log();
    assert!(output.contains("routing_key") && !output.contains("s3cret"), "{output}");
}

struct Alertmanager(Child);

impl Drop for Alertmanager {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn an_alert_fires_and_resolves_in_alertmanager() {
    let (directory, address) = (tempfile::tempdir().unwrap(), format!("127.0.0.1:{}", free_port()));
    std::fs::write(directory.path().join("config"), "route: {receiver: nobody}\nreceivers: [{name: nobody}]").unwrap();
    let mut command = Command::new("prometheus-alertmanager");
    command.args([
        "--config.file=config",
        "--storage.path=.",
        "--cluster.listen-address=",
        "--web.listen-address",
        &address,
    ]);
    let _server =
        Alertmanager(command.current_dir(&directory).spawn().unwrap_or_else(|_| missing("prometheus-alertmanager")));
    let url = format!("http://{address}/api/v2/alerts");
    let active = || -> Value {
        let output = Command::new("curl").args(["-sf", "--noproxy", "*", &url]).output().unwrap();
        serde_json::from_slice(&output.stdout).unwrap_or_default()
    };
    wait_for("Alertmanager starts", || active().is_array());
    let broker = start_with_alert();
    broker.ctl(&["alerts", "webhook", "set", "alertmanager", &url, "--body", &recipe("alertmanager")]);
    wait_for("the alert fires", || active()[0]["labels"]["alertname"] == "bridge_down");
    // Without this end, Alertmanager would resolve the alert after five minutes.
    assert!(active()[0]["endsAt"].as_str().unwrap().starts_with("2200"));
    broker.ctl(&["bridge", "pause", "out"]);
    wait_for("the alert resolves", || active() == json!([]));
}

//! The `/metrics` endpoint and its documentation.

use crate::http::{AdminClient, single_node_cluster_settings};
use crate::support::wire::PUBACK;
use crate::support::{Connect, secs, wait_until};
use nightjar_admin::{METRICS, MetricKind, manual};
use std::collections::BTreeSet;
use std::fs;

/// The name of the metric that a series belongs to.
fn metric_name_of_series(series: &str) -> Option<&'static str> {
    METRICS.iter().map(|metric| (metric.name, metric.kind)).find_map(|(name, kind)| {
        let parts: &[&str] = if kind == MetricKind::Histogram { &["_bucket", "_sum", "_count", ""] } else { &[""] };
        parts.iter().any(|part| series.strip_suffix(part) == Some(name)).then_some(name)
    })
}

#[test]
fn exactly_the_documented_metrics_are_served() {
    let admin = AdminClient::open(&[
        "bridges.hub.address=mqtt://127.0.0.1:1",
        "bridges.hub.topics=secret/bridged out 1",
        "streams.all.topics=secret/#",
    ]);
    let mut client = Connect::v5("secret-client").clean(false).expiry(300).open(&admin.broker);
    client.subscribe("secret/topic", 1);
    client.publish("secret/topic", "x", 1);
    let response = admin.request("GET", "/metrics", &[], None);
    assert!(response.header("content-type").unwrap().starts_with("application/openmetrics-text"));
    let text = response.text();
    assert!(text.ends_with("# EOF\n"));
    assert!(!text.contains("secret"), "{text}");
    let series: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
    let mut seen = BTreeSet::new();
    for line in &series {
        let name = line.split(['{', ' ']).next().unwrap();
        seen.insert(metric_name_of_series(name).unwrap_or_else(|| panic!("{name} is in no row of the table")));
        let value = line.rsplit(' ').next().unwrap();
        assert!(value.parse::<f64>().is_ok(), "{line}");
    }
    // These metrics exist only with TLS, during an alert and in a cluster.
    let conditional = ["nightjar_certificate_expiry_timestamp_seconds", "nightjar_alert_subjects"];
    let silent = |name: &&str| conditional.contains(name) || name.starts_with("nightjar_cluster_");
    let missing: Vec<&str> = METRICS.iter().map(|m| m.name).filter(|n| !seen.contains(n) && !silent(n)).collect();
    assert!(missing.is_empty(), "{missing:?}\n{text}");
    assert!(text.contains("nightjar_messages_dropped_total{reason=\"queue_full\"} 0"), "{text}");
    assert!(text.contains("nightjar_clients_connected 1"), "{text}");
    for line in [
        "nightjar_bridge_connected{bridge=\"hub\"} 0",
        "nightjar_bridge_state{bridge=\"hub\",state=\"connected\"} 0",
        "nightjar_bridge_messages_total{bridge=\"hub\",rule=\"1\",direction=\"out\"} 0",
        "nightjar_bridge_dead_letters_total{bridge=\"hub\",reason=\"closed_at\"} 0",
    ] {
        assert!(text.lines().any(|served| served.trim_suffix(".0") == line), "{line}\n{text}");
    }
    let acks = series.iter().find(|line| line.starts_with("nightjar_ack_latency_seconds_count ")).unwrap();
    assert_ne!(acks.rsplit(' ').next(), Some("0"));
}

#[test]
fn a_cluster_has_metrics_of_its_own() {
    let admin = AdminClient::open(&single_node_cluster_settings().each_ref().map(String::as_str));
    let text = admin.get("/metrics").text();
    for name in METRICS.iter().map(|metric| metric.name).filter(|name| name.starts_with("nightjar_cluster_")) {
        assert!(text.lines().any(|line| line.split(' ').next() == Some(name)), "{name}\n{text}");
    }
    let is_served = |line: &str| text.lines().any(|served| served.trim_suffix(".0") == line);
    assert!(is_served("nightjar_cluster_nodes_up 1") && is_served("nightjar_cluster_has_quorum 1"), "{text}");
}

#[test]
fn the_manuals_page_of_metrics_is_up_to_date() {
    let path = "docs/metrics.md";
    assert_eq!(fs::read_to_string(path).unwrap(), manual(), "run `make config-docs`");
}

/// The current value of a metric.
fn metric_value(admin: &AdminClient, name: &str) -> f64 {
    let page = admin.get("/metrics").text();
    let line = page.lines().find(|line| line.split(' ').next() == Some(name));
    line.and_then(|line| line.rsplit(' ').next()?.parse().ok()).unwrap_or_else(|| panic!("{name} in\n{page}"))
}

#[test]
fn f66_the_metrics_count_clients_only() {
    let mut admin = AdminClient::open(&["sys.interval=1s"]);
    for n in 0..3 {
        Connect::v311(&format!("away{n}")).persistent().open(&admin.broker).disconnect();
    }
    let clients: Vec<_> = (0..5).map(|n| admin.broker.v311(&format!("here{n}"))).collect();
    let silent: Vec<_> = (0..20).map(|_| admin.broker.socket()).collect();
    let numbers = |admin: &AdminClient| {
        let names = ["nightjar_clients_connected", "nightjar_sessions", "nightjar_sessions_disconnected"];
        names.map(|name| metric_value(admin, name))
    };
    for _ in 0..10 {
        drop(admin.broker.v311("turn"));
        assert!(numbers(&admin).iter().all(|number| *number >= 0.0));
    }
    wait_until("what is at rest", secs(10), || numbers(&admin) == [5.0, 3.0, 3.0]);
    drop((clients, silent));
    admin.broker.restart();
    wait_until("the same after a restart", secs(20), || numbers(&admin) == [0.0, 3.0, 3.0]);
}

/// Netdata and others read only the older Prometheus text format, which has no `info` type.
#[test]
fn the_accept_header_can_select_the_prometheus_text_format() {
    let admin = AdminClient::open(&[]);
    let request = |accept: &str| admin.request("GET", "/metrics", &[format!("Accept: {accept}")], None);
    for accept in
        ["text/plain;version=0.0.4;q=1,*/*;q=0.1", "text/plain", "application/openmetrics-text;q=0.5,text/plain"]
    {
        let response = request(accept);
        assert!(response.header("content-type").unwrap().starts_with("text/plain"), "{accept}");
        let text = response.text();
        assert!(text.contains("# TYPE nightjar_build_info gauge\n") && !text.contains("# EOF"), "{text}");
        for line in text.lines().filter_map(|line| line.strip_prefix("# TYPE ")) {
            let (name, kind) = line.split_once(' ').unwrap();
            assert!(
                ["counter", "gauge", "histogram"].contains(&kind) && METRICS.iter().any(|metric| metric.name == name),
                "{line}"
            );
        }
    }
    for accept in ["application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5", "*/*"] {
        assert!(
            request(accept).header("content-type").unwrap().starts_with("application/openmetrics-text"),
            "{accept}"
        );
    }
}

#[test]
fn subscriber_acknowledgements_are_persisted_without_further_traffic() {
    let cluster = single_node_cluster_settings();
    for settings in [&[][..], &cluster.each_ref().map(String::as_str)] {
        let mut admin = AdminClient::open(settings);
        let connect = Connect::v5("reader").persistent().manual();
        let mut reader = connect.open(&admin.broker);
        reader.subscribe("t", 1);
        let mut publisher = admin.broker.v5("p");
        (0..20).for_each(|number| assert_eq!(publisher.publish("t", number.to_string(), 1), 0));
        let sent: Vec<_> = (0..20).map(|_| reader.expect_publish()).collect();
        for message in &sent[..19] {
            reader.ack(PUBACK, message.id);
            // Makes the broker read each PUBACK separately.
            reader.ping();
        }
        let has_one = || admin.get("/metrics").text().contains("\nnightjar_queue_messages 1.0\n");
        wait_until("one message is left", secs(5), has_one);
        admin.broker.crash();
        let mut reader = connect.open(&admin.broker);
        reader.expect_payload("19");
        reader.expect_nothing();
    }
}

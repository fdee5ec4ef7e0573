//! What a bridge reports about its backlog and its losses.

use crate::endpoint::Endpoint;
use crate::site::{Site, bridge_config, reader_connect};
use serde_json::Value;

fn oldest_ms(status: &Value) -> u64 {
    status["queue"]["oldest_ms"].as_u64().unwrap_or(0)
}

#[test]
fn every_node_reports_drops_and_the_backlog_age_after_a_restart() {
    for nodes in [1, 3] {
        let bridge = bridge_config("mqtt://127.0.0.1:1").replace("out 1'", "out 1', 'plain/#'") + "queue_messages = 2";
        let mut site = Site::start(&vec![&*bridge; nodes]);
        site.wait_for_alert("bridge_down", true);
        // This SUBACK shows that all nodes have caught up.
        site.create_offline_session(&reader_connect());
        site.publish_numbers("plain/n", 0..7);
        site.wait_for_ctl("bridge list", |bridges| bridges[0]["queue"]["dropped"] == 7);
        site.publish_numbers("t/n", 0..5);
        site.wait_for_ctl("bridge show out", |status| oldest_ms(status) >= 2_000);
        site.kill_and_restart();
        for node in 0..nodes {
            let status = site.ctl_at(node, "bridge show out");
            assert!(oldest_ms(&status) >= 2_000 && status["queue"]["dropped"] == 10, "{status}");
        }
        site.wait_for_ctl("alerts", |alerts| alerts.to_string().contains("3 messages (queue_full) and 7 messages"));
    }
}

#[test]
fn dead_letter_counts_survive_a_restart_without_a_new_alert() {
    let endpoint = Endpoint::start(200);
    endpoint
        .set_response_script(|request| (if request.payload_numbers().contains(&1) { 400 } else { 200 }, String::new()));
    let mut site = Site::start(&[&bridge_config(&endpoint.url)]);
    site.publish_numbers("t/n", 0..3);
    site.wait_for_dead_letters("rejected", 1);
    site.kill_and_restart();
    assert_eq!(site.ctl("bridge show out")["set_aside"]["refused"], 1);
    assert!(!site.ctl("alerts").to_string().contains("bridge_refused"));
}

#[test]
fn a_rule_without_a_qos_is_reported_if_it_queues_nothing() {
    const WARNING: &str = "a rule without a QoS queues nothing";
    let site = Site::start(&[&bridge_config("mqtt://127.0.0.1:1").replace(" out 1", "")]);
    site.cluster[0].wait_log(&["bridges.out.topics", WARNING]);
    for (name, scheme, rule, queue_qos0, warns) in [
        ("plain", "mqtt", "a/# out retain=drop", false, true),
        ("incoming", "mqtt", "a/# in", true, true),
        ("explicit", "mqtt", "a/# out 0", false, false),
        ("upgraded", "mqtt", "a/#", true, false),
        ("sink", "http", "a/#", false, false),
    ] {
        let (address, setting) = (format!("{scheme}://127.0.0.1:1"), format!("queue_qos0={queue_qos0}"));
        let output =
            site.cluster.ctl_output(0, &["bridge", "add", name, "--address", &address, "--topic", rule, &setting]);
        assert!(output.status.success(), "{output:?}");
        assert_eq!(String::from_utf8_lossy(&output.stderr).contains(WARNING), warns, "{name}");
    }
}

#[test]
fn every_node_shows_the_time_remaining_and_how_to_go_faster() {
    let remote = Site::start(&[""]);
    let bridge = bridge_config(&format!("mqtt://127.0.0.1:{}", remote.cluster.mqtt_port(0)));
    let site = Site::start(&[&*format!("{bridge}mode = 'paused'\ncatch_up_rate = 10"); 3]);
    site.wait_for_ctl("bridge show out --all", |status| status["state"] == "paused");
    site.publish_numbers("t/n", 0..2_000);
    assert!(site.ctl("bridge show out --all")["catch_up"].is_null());
    site.ctl("bridge resume out");
    for node in 0..3 {
        site.wait_for_ctl_at(node, "bridge list --all", |bridges| {
            let catch_up = &bridges[0]["catch_up"];
            catch_up["remaining_seconds"].as_u64().is_some_and(|seconds| (20..2_000).contains(&seconds))
                && catch_up["advice"].as_str().is_some_and(|advice| advice.contains("bridges.out.catch_up_rate"))
        });
    }
}

#[test]
fn a_slow_sink_has_an_estimate_but_no_advice_to_raise_its_rate() {
    let endpoint = Endpoint::start(200);
    endpoint.set_response_script(|_| {
        std::thread::sleep(crate::support::ms(100));
        (200, String::new())
    });
    for rate in ["", "catch_up_rate = 10000"] {
        let site =
            Site::start(&[&format!("{}batch_messages = 1\nmax_inflight = 2\n{rate}", bridge_config(&endpoint.url))]);
        site.publish_numbers("t/n", 0..1_000);
        site.wait_for_ctl("bridge show out", |status| status["catch_up"]["remaining_seconds"].is_u64());
        assert!(site.ctl("bridge show out")["catch_up"]["advice"].is_null());
    }
}

//! A bridge that was deleted from the configuration keeps its backlog and blocks nobody.

use crate::site::{ALLOW_ALL_RULES, Site, bridge_config, expect_numbers, reader_connect};
use crate::support::Connect;

fn paused_bridge(address: &str, more: &str) -> String {
    format!("{}mode = 'paused'\n{more}\n", bridge_config(address))
}

#[track_caller]
fn wait_for_counts(site: &Site, queued: u64, missed: u64) {
    site.wait_for_ctl("queue $bridge/out", |account| {
        account["queued"] == queued && account["discarded"]["queue_full"] == missed && account["delivered"] == 0
    });
}

#[test]
fn other_sessions_keep_the_whole_total_limit() {
    const LIMIT: &str = "[limits]\nqueued_messages_total = 20";
    for (address, backlog, kept) in [("mqtt://127.0.0.1:1", 0, 10), ("http://127.0.0.1:1/", 20, 20)] {
        let mut site = Site::start(&[&paused_bridge(address, LIMIT)]);
        site.publish_numbers("t/n", 0..backlog);
        site.reload_config(LIMIT, ALLOW_ALL_RULES);
        site.publish_numbers("t/n", backlog..30);
        wait_for_counts(&site, kept, 30 - kept);
        site.create_offline_session(&reader_connect());
        site.kill_and_restart();
        site.publish_numbers("t/n", 30..50);
        assert_eq!(site.connect(&Connect::v5("late")).publish("t/n", "50", 1), 0x97, "the limit still applies");
        expect_numbers(&mut site.connect(&reader_connect()), 30..50);
        wait_for_counts(&site, kept, 50 - kept);
        site.wait_for_ctl("alerts", |alerts| alerts.to_string().contains(&format!("dropped {} messages", 50 - kept)));
    }
}

#[test]
fn a_restored_bridge_delivers_its_oldest_messages_and_the_missed_retained_value() {
    for policy in ["refuse", "drop_oldest"] {
        let remote = Site::start(&[""]);
        remote.create_offline_session(&reader_connect());
        let bridge = bridge_config(&format!("mqtt://127.0.0.1:{}", remote.cluster.mqtt_port(0)));
        let bridge = format!("{bridge}queue_messages = 10\nqueue_overflow = '{policy}'");
        let mut site = Site::start(&[&bridge]);
        site.wait_for_ctl("bridge show out", |status| status["state"] == "connected");
        site.reload_config("", ALLOW_ALL_RULES);
        remote.wait_for_ctl("clients list", |clients| *clients == serde_json::json!([]));
        site.publish_numbers("t/n", 0..30);
        wait_for_counts(&site, 9, 21);
        site.connect(&Connect::v5("sensor")).retain("t/state", "on", 1);
        wait_for_counts(&site, 9, 22);
        site.cluster.terminate(0);
        site.write_config(0, &bridge, ALLOW_ALL_RULES);
        site.cluster.start_again(0);
        let mut reader = remote.connect(&reader_connect());
        expect_numbers(&mut reader, 0..9);
        reader.expect_payload("on");
        assert_eq!(site.ctl("bridge show out")["queue"]["dropped"], 22);
    }
}

#[test]
fn a_low_disk_stops_the_queue_instead_of_the_publishers() {
    let mut site = Site::start(&[&paused_bridge("mqtt://127.0.0.1:1", "")]);
    site.publish_numbers("t/n", 0..3);
    site.reload_config("[limits]\ndisk_low_watermark = '1000TiB'", ALLOW_ALL_RULES);
    site.cluster[0].wait_log(&["below limits.disk_low_watermark"]);
    site.publish_numbers("t/n", 3..10);
    wait_for_counts(&site, 3, 7);
}

#[test]
fn a_cluster_tells_a_deleted_bridge_from_one_whose_node_is_down() {
    let bridge = paused_bridge("mqtt://127.0.0.1:1", "queue_messages = 3\nqueue_overflow = 'refuse'");
    let mut site = Site::start(&["", &bridge, ""]);
    site.wait_for_ctl("bridge show out --all", |status| status["state"] == "paused");
    // This SUBACK shows that all nodes have caught up.
    site.create_offline_session(&reader_connect());
    site.publish_numbers("t/n", 0..3);
    let publish = |site: &Site| site.connect(&Connect::v5("sensor")).publish("t/n", "x", 1);
    site.cluster.terminate(1);
    site.wait_for_alert("bridge_missing", true);
    assert_eq!(publish(&site), 0x97);
    site.write_config(1, "", ALLOW_ALL_RULES);
    site.cluster.start_again(1);
    site.wait_for_ctl("queue $bridge/out", |_| publish(&site) == 0);
    wait_for_counts(&site, 3, 1);
    site.reload_node(1, &bridge, ALLOW_ALL_RULES);
    site.wait_for_ctl("queue $bridge/out", |_| publish(&site) == 0x97);
}

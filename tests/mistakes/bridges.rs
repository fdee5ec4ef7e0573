//! Backlogs and dead letters of bridges and sinks.

use crate::endpoint::{Endpoint, NO_RESPONSE, Request};
use crate::site::{ALLOW_ALL_RULES, Site, bridge_config, expect_numbers, reader_connect};
use crate::support::Connect;
use serde_json::json;

const SHOW_QUEUE_COMMAND: &str = "queue $bridge/out";

fn bridge_config_to(remote: &Site) -> String {
    bridge_config(&format!("mqtt://127.0.0.1:{}", remote.cluster.mqtt_port(0)))
}

fn start_remote_with_reader(tables: &str) -> Site {
    let remote = Site::start(&[tables]);
    remote.create_offline_session(&reader_connect());
    remote
}

#[test]
fn a_missing_bridge_keeps_its_queue_until_it_is_renamed() {
    let endpoint = Endpoint::start(503);
    let mut site = Site::start(&[&bridge_config(&endpoint.url)]);
    site.publish_numbers("t/n", 0..5);
    let first = endpoint.wait_for_requests(1)[0].messages();
    site.reload_config("", ALLOW_ALL_RULES);
    site.publish_numbers("t/n", 5..10);
    site.kill_and_restart();
    site.wait_for_alert("bridge_missing", true);
    endpoint.set_response_status(200);
    site.reload_config(&bridge_config(&endpoint.url).replace(".out", ".new"), ALLOW_ALL_RULES);
    site.wait_for_ctl("bridge show new", |status| status["state"] == "connected");
    site.publish_numbers("t/n", 10..11);
    assert_eq!(site.ctl("bridge rename out new"), json!({"replayed": 10, "kept": {"already_received": 1}}));
    site.wait_for_ctl("queue $bridge/new", |account| account["delivered"] == 11);
    assert_eq!(endpoint.accepted_requests()[1].messages(), first, "the ID and the time are unchanged");
    site.wait_for_dead_letters("duplicate", 1);
    assert_eq!(site.ctl("dead-letters replay --all --to-bridge new")["replayed"], 0);
    site.wait_for_alert("bridge_missing", false);
}

#[test]
fn unmatched_messages_return_when_the_rule_is_corrected() {
    let remote = start_remote_with_reader("");
    let correct = bridge_config_to(&remote);
    let mut site = Site::start(&[&format!("{correct}mode = 'paused'")]);
    site.publish_numbers("t/n", 0..50);
    site.reload_config(&correct.replace("t/#", "typo/#"), ALLOW_ALL_RULES);
    site.wait_for_dead_letters("unmatched", 50);
    site.reload_config(&correct, ALLOW_ALL_RULES);
    expect_numbers(&mut remote.connect(&reader_connect()), 0..50);
    site.wait_for_dead_letters("unmatched", 0);
}

#[test]
fn messages_queued_at_the_remote_survive_a_wrong_incoming_rule_and_a_crash() {
    for nodes in [1, 3] {
        let remote = Site::start(&[""]);
        let port = remote.cluster.mqtt_port(0);
        let correct = format!(
            "[bridges.out]\naddress = 'mqtt://127.0.0.1:{port}'\ntopics = ['# both 2 t/ us/']\n\
             client_id = 'site'\nlocal_user = 'site'\n"
        );
        let mut site = Site::start(&vec![&*correct; nodes]);
        site.create_offline_session(&reader_connect());
        remote.wait_for_ctl("sessions show site", |session| session.to_string().contains("us/#"));
        site.reload_config(&format!("{correct}mode = 'paused'"), ALLOW_ALL_RULES);
        remote.wait_for_ctl("clients list", |clients| *clients == json!([]));
        remote.publish_numbers("us/n", 0..49);
        remote.connect(&Connect::v5("sensor")).retain("us/n", "49", 1);
        remote.publish_numbers("us/secret", 0..1);
        let rules = format!("deny user site to publish on t/secret\n{ALLOW_ALL_RULES}");
        site.reload_config(&correct.replace("us/", "uss/"), &rules);
        site.wait_for_dead_letters("unmatched", 51);
        remote.wait_for_ctl("queue site", |account| account["delivered"] == 51);
        site.kill_and_restart();
        site.reload_config(&correct, &rules);
        expect_numbers(&mut site.connect(&reader_connect()), 0..50);
        site.wait_for_dead_letters("unmatched", 1);
        assert_eq!(site.ctl(SHOW_QUEUE_COMMAND)["accepted"], 0, "nothing returns to the remote");
    }
}

#[test]
fn unmatched_incoming_messages_follow_a_renamed_bridge() {
    let remote = Site::start(&[""]);
    let port = remote.cluster.mqtt_port(0);
    let correct = format!(
        "[bridges.out]\naddress = 'mqtt://127.0.0.1:{port}'\ntopics = ['# both 1 t/ us/']\nclient_id = 'site'\n"
    );
    let mut site = Site::start(&[&correct]);
    site.create_offline_session(&reader_connect());
    remote.wait_for_ctl("sessions show site", |session| session.to_string().contains("us/#"));
    site.reload_config(&format!("{correct}mode = 'paused'"), ALLOW_ALL_RULES);
    remote.wait_for_ctl("clients list", |clients| *clients == json!([]));
    remote.publish_numbers("us/n", 0..5);
    site.reload_config(&correct.replace("us/", "uss/"), ALLOW_ALL_RULES);
    remote.wait_for_ctl("queue site", |account| account["delivered"] == 5);
    assert_eq!(site.ctl("dead-letters replay --all")["kept"], json!({"incoming": 5}));
    site.ctl("bridge rename out new");
    site.reload_config(&correct, ALLOW_ALL_RULES);
    expect_numbers(&mut site.connect(&reader_connect()), 0..5);
}

#[test]
fn a_bridge_waits_while_the_remote_rejects_everything() {
    let mut remote = start_remote_with_reader("");
    remote.reload_config("", &format!("deny everyone to publish on t/#\n{ALLOW_ALL_RULES}"));
    let site = Site::start(&[&format!("{}max_inflight = 10", bridge_config_to(&remote))]);
    (0..50).for_each(|number| site.publish_numbers(&format!("t/n/{number}"), number..number + 1));
    site.wait_for_alert("bridge_refused", true);
    assert_eq!(site.ctl(SHOW_QUEUE_COMMAND)["queued"], 50);
    remote.reload_config("", &format!("deny everyone to publish on t/bad\n{ALLOW_ALL_RULES}"));
    site.wait_for_ctl(SHOW_QUEUE_COMMAND, |account| account["delivered"] == 50);

    site.publish_numbers("t/bad", 0..50);
    site.publish_numbers("t/n", 50..51);
    site.wait_for_dead_letters("rejected", 50);
    remote.wait_for_ctl("queue reader", |account| account["queued"] == 51);
}

#[test]
fn a_replay_does_not_replace_a_newer_retained_value() {
    let remote = start_remote_with_reader("");
    let mut site = Site::start(&[&format!("{}mode = 'paused'\nqueue_age = '1s'", bridge_config_to(&remote))]);
    let mut publisher = site.connect(&Connect::v5("publisher"));
    publisher.retain("t/n", "old", 1);
    site.wait_for_dead_letters("queue_age", 1);
    site.reload_config(&bridge_config_to(&remote), ALLOW_ALL_RULES);
    site.wait_for_ctl("bridge show out", |status| status["state"] == "connected");
    publisher.retain("t/n", "new", 1);
    assert_eq!(site.ctl("dead-letters replay --bridge out")["replayed"], 1);
    site.wait_for_ctl(SHOW_QUEUE_COMMAND, |account| account["queued"] == 0);
    let mut late = remote.connect(&Connect::v5("late"));
    late.subscribe("t/n", 1);
    late.expect_payload("new");
}

#[test]
fn messages_that_keep_failing_do_not_block_others() {
    let endpoint = Endpoint::start(200);
    let is_bad = |request: &Request| request.payload_numbers().iter().any(|number| *number < 20 || *number == 25);
    endpoint.set_response_script(move |request| (if is_bad(request) { 500 } else { 200 }, String::new()));
    let site = Site::start(&[&format!("{}batch_messages = 8", bridge_config(&endpoint.url))]);
    site.publish_numbers("t/bad", 0..20);
    site.publish_numbers("t/n", 20..40);
    site.wait_for_dead_letters("rejected", 21);
    site.wait_for_ctl(SHOW_QUEUE_COMMAND, |account| account["delivered"] == 19);
    assert!(endpoint.accepted_payload_numbers().is_sorted());
    assert!(site.ctl("dead-letters show")[0]["detail"].as_str().unwrap().contains("500"));
}

#[test]
fn a_node_without_the_sink_records_times_and_obeys_its_refuse_policy() {
    let endpoint = Endpoint::start(503);
    let sink =
        format!("{}queue_messages = 3\nqueue_overflow = 'refuse'\nmode = 'paused'", bridge_config(&endpoint.url));
    let site = Site::start(&[&sink, "", ""]);
    site.wait_for_ctl("bridge show out", |status| status["state"] == "paused");
    // This SUBACK shows that all nodes have caught up.
    site.create_offline_session(&reader_connect());
    let mut publisher = site.cluster[2].v5("publisher");
    assert_eq!([0, 1, 2, 3].map(|number| publisher.publish("t/n", number.to_string(), 1)), [0, 0, 0, 0x97]);
    site.ctl("bridge remove out --yes");
    site.wait_for_dead_letters("bridge_removed", 3);
    assert!(site.ctl("dead-letters show")[0]["arrived_at"].is_string());
}

#[test]
fn a_full_queue_refuses_messages_from_bridges_in_both_directions() {
    const REFUSE_OVERFLOW_CONFIG: &str = "[session]\nqueue_messages = 5\nqueue_overflow = 'refuse'\n";
    for pulls in [false, true] {
        let mut hub = start_remote_with_reader(REFUSE_OVERFLOW_CONFIG);
        let site = Site::start(&[&if pulls { String::new() } else { bridge_config_to(&hub) }]);
        if pulls {
            hub.reload_config(
                &(bridge_config_to(&site).replace("out 1", "in 1") + REFUSE_OVERFLOW_CONFIG),
                ALLOW_ALL_RULES,
            );
            hub.wait_for_ctl("bridge show out", |status| status["state"] == "connected");
        }
        site.publish_numbers("t/n", 0..30);
        hub.wait_for_alert("queue_full", true);
        let mut client = hub.connect(&reader_connect());
        let mut numbers = std::collections::BTreeSet::new();
        while numbers.len() < 30 {
            numbers.insert(client.expect_publish().text());
        }
    }
}

#[test]
fn a_running_bridge_is_renamed_with_its_backlog_and_its_remote_session() {
    for nodes in [1, 3] {
        let remote = start_remote_with_reader("");
        let table = bridge_config_to(&remote).replace("out 1'", "out 1', 'in/# in 1'");
        let mut site = Site::start(&vec![table.as_str(); nodes]);
        site.wait_for_ctl("bridge show out --all", |status| status["state"] == "connected");
        site.ctl("bridge pause out");
        site.wait_for_ctl("bridge show out --all", |status| status["state"] == "paused");
        site.publish_numbers("t/n", 0..20);
        remote.publish_numbers("in/n", 0..3);
        assert_eq!(site.ctl("bridge rename out typo"), json!({"replayed": 20, "kept": {}}));
        assert_eq!(site.ctl("bridge rename typo new"), json!({"replayed": 20, "kept": {}}));
        site.kill_and_restart();
        site.reload_config(&table.replace(".out", ".new"), ALLOW_ALL_RULES);
        let mut client = site.connect(&reader_connect());
        client.subscribe("in/#", 1);
        site.cluster.ctl(0, &["bridge", "resume", "new"]);
        expect_numbers(&mut remote.connect(&reader_connect()), 0..20);
        expect_numbers(&mut client, 0..3);
        site.wait_for_alert("bridge_missing", false);
    }
}

#[test]
fn failing_messages_that_fill_the_window_block_no_other_topic() {
    for status in [400, 500, NO_RESPONSE] {
        let endpoint = Endpoint::start(200);
        endpoint.set_response_script(move |request| {
            (if request.payload_numbers()[0] < 3 { status } else { 200 }, String::new())
        });
        let site = Site::start(&[&format!("{}max_inflight = 3\nack_timeout = '1s'", bridge_config(&endpoint.url))]);
        site.publish_numbers("t/bad", 0..3);
        site.publish_numbers("t/n", 3..9);
        site.wait_for_ctl(SHOW_QUEUE_COMMAND, |account| account["delivered"] == 6 && account["dead"]["rejected"] == 3);
        assert_eq!(endpoint.accepted_payload_numbers(), Vec::from_iter(3..9));
    }
}

#[test]
fn a_node_without_the_bridges_queues_or_counts_qos0_messages_durably() {
    let counting = format!("{}mode = 'paused'\n", bridge_config("mqtt://127.0.0.1:1"));
    let tables = format!("{counting}{}queue_qos0 = true", counting.replace(".out", ".keeps"));
    let mut site = Site::start(&[&tables, "", ""]);
    site.wait_for_ctl("bridge list", |bridges| bridges[0]["state"] == "paused" && bridges[1]["state"] == "paused");
    // This SUBACK shows that all nodes have caught up.
    site.create_offline_session(&reader_connect());
    let mut publisher = site.cluster[2].v5("publisher");
    for qos in [0, 0, 1] {
        publisher.publish("t/n", "x", qos);
    }
    let expected = json!({"accepted": 3, "delivered": 0, "queued": 1, "dead": {}, "discarded": {"qos0_offline": 2}});
    site.wait_for_ctl(SHOW_QUEUE_COMMAND, |account| *account == expected);
    site.kill_and_restart();
    site.wait_for_ctl(SHOW_QUEUE_COMMAND, |account| *account == expected);
    site.wait_for_ctl("queue $bridge/keeps", |account| account["queued"] == 3);
}

#[test]
fn allowed_topics_pass_a_denied_backlog_after_a_partial_correction() {
    let mut remote = start_remote_with_reader("");
    remote.reload_config("", &format!("deny everyone to publish on t/#\n{ALLOW_ALL_RULES}"));
    let site = Site::start(&[&format!("{}max_inflight = 5", bridge_config_to(&remote))]);
    (0..100).for_each(|number| site.publish_numbers(&format!("t/bad/{number}"), 0..1));
    site.publish_numbers("t/n", 0..5);
    site.wait_for_alert("bridge_refused", true);
    remote.reload_config("", &format!("deny everyone to publish on t/bad/#\n{ALLOW_ALL_RULES}"));
    expect_numbers(&mut remote.connect(&reader_connect()), 0..5);
}

//! Edits of filters, topics and permissions: they destroy no backlog, and raise an alert if they stop messages.

use crate::CONDITION_TIMEOUT;
use crate::endpoint::Endpoint;
use crate::site::{ALLOW_ALL_RULES, DENY_READER_RULES, Site, bridge_config, expect_numbers, reader_connect};
use crate::support::{Client, Connect, prop, wait_until};
use nightjar_base::{ShardId, Wall};
use nightjar_shard::{Expected, Op, Record, RecordChange};
use nightjar_store::{DiscardEffects, Store, StoreConfig};
use serde_json::{Value, json};
use std::sync::atomic::{AtomicBool, Ordering};

const STREAM: &str = "[streams.s]\ntopics = ['t/#']\n";

fn address_of(remote: &Site) -> String {
    format!("mqtt://127.0.0.1:{}", remote.cluster.mqtt_port(0))
}

/// The subjects of the alerts of one kind, including those in `others`.
fn alert_subjects(alerts: &Value, kind: &str) -> Vec<String> {
    let mut subjects = Vec::new();
    for alert in alerts["alerts"].as_array().into_iter().flatten().filter(|alert| alert["kind"] == kind) {
        let others = alert["others"].as_array().unwrap().iter().map(|other| &other["name"]);
        subjects.extend(others.chain([&alert["subject"]]).map(|name| name.as_str().unwrap().to_owned()));
    }
    subjects.sort();
    subjects
}

#[track_caller]
fn wait_for_subjects(site: &Site, kind: &str, expected: &[&str]) {
    site.wait_for_ctl("alerts", |alerts| !alerts.is_null() && alert_subjects(alerts, kind) == expected);
}

#[test]
fn an_edited_filter_keeps_the_backlog_that_the_old_filter_accepted() {
    for (nodes, is_sink, restarts) in [(1, true, false), (1, false, true), (3, true, true)] {
        let (endpoint, remote) = (Endpoint::start(200), Site::start(&[""]));
        remote.create_offline_session(&reader_connect());
        let bridge = bridge_config(&if is_sink { endpoint.url.clone() } else { address_of(&remote) });
        let (correct, wrong) = (format!("{bridge}filter = 'payload < 20'\n"), format!("{bridge}exclude = ['t/#']\n"));
        let mut site = Site::start(&vec![&*format!("{correct}mode = 'paused'"); nodes]);
        site.publish_numbers("t/n", 0..30);
        if restarts {
            (0..nodes).for_each(|node| site.write_config(node, &wrong, ALLOW_ALL_RULES));
            site.kill_and_restart();
        } else {
            site.reload_config(&wrong, ALLOW_ALL_RULES);
        }
        site.wait_for_dead_letters("expression", 20);
        site.publish_numbers("t/n", 0..5);
        site.wait_for_ctl("queue $bridge/out", |account| account["discarded"] == json!({"filtered": 15}));
        site.kill_and_restart();
        assert_eq!(site.ctl("dead-letters replay --all")["replayed"], 20);
        site.wait_for_dead_letters("expression", 20);
        site.reload_config(&correct, ALLOW_ALL_RULES);
        site.ctl("dead-letters replay --all");
        site.wait_for_ctl("queue $bridge/out", |account| account["delivered"] == 20);
    }
}

#[test]
fn a_failover_to_a_node_with_another_filter_keeps_the_backlog() {
    let endpoint = Endpoint::start(503);
    let correct = bridge_config(&endpoint.url);
    let mut site = Site::start(&[&*correct; 3]);
    site.publish_numbers("t/n", 0..10);
    let runs_bridge = |node: &usize| site.ctl_at(*node, "bridge show out")["queue"]["under_way"].as_u64() > Some(0);
    let mut owner = None;
    wait_until("a node sends the backlog", CONDITION_TIMEOUT, || {
        owner = (0..3).find(runs_bridge);
        owner.is_some()
    });
    let others = site.cluster.other_nodes(owner.unwrap());
    others.iter().for_each(|node| site.reload_node(*node, &format!("{correct}filter = 'false'"), ALLOW_ALL_RULES));
    site.cluster.kill(owner.unwrap());
    site.wait_for_ctl_at(others[0], "queue $bridge/out", |account| account["dead"] == json!({"expression": 10}));
}

fn incoming_bridge(remote: &Site, qos: u8) -> String {
    let address = address_of(remote);
    format!(
        "[bridges.out]\naddress = '{address}'\ntopics = ['t/# in {qos}']\nclient_id = 'site'\nlocal_user = 'site'\n"
    )
}

/// Starts a site with a reader, and pauses its bridge while the remote queues 50 messages.
fn site_with_incoming_backlog(remote: &Site, bridge: &str) -> Site {
    let mut site = Site::start(&[bridge]);
    site.create_offline_session(&reader_connect());
    remote.wait_for_ctl("sessions show site", |session| session.to_string().contains("t/#"));
    site.reload_config(&format!("{bridge}mode = 'paused'"), ALLOW_ALL_RULES);
    remote.wait_for_ctl("clients list", |clients| *clients == json!([]));
    let mut publisher = remote.connect(&Connect::v5("sensor"));
    (0..50).for_each(|number| assert_eq!(publisher.publish("t/n", number.to_string(), 2), 0));
    site
}

#[test]
fn an_incoming_backlog_that_is_denied_survives_a_crash_and_returns_after_the_correction() {
    for qos in [1, 2] {
        let remote = Site::start(&[""]);
        let bridge = incoming_bridge(&remote, qos);
        let mut site = site_with_incoming_backlog(&remote, &bridge);
        site.reload_config(&bridge, &format!("deny user site to publish on t/#\n{ALLOW_ALL_RULES}"));
        remote.wait_for_ctl("queue site", |account| account["delivered"] == 50);
        site.kill_and_restart();
        site.wait_for_dead_letters("unmatched", 50);
        site.wait_for_ctl("bridge show out", |status| status["state"] == "connected");
        site.reload_config(&bridge, ALLOW_ALL_RULES);
        expect_numbers(&mut site.connect(&reader_connect()), 0..50);
        site.wait_for_dead_letters("unmatched", 0);
    }
}

#[test]
fn an_edited_filter_keeps_the_backlog_of_the_remote() {
    let remote = Site::start(&[""]);
    let bridge = incoming_bridge(&remote, 1);
    let correct = format!("{bridge}filter = 'payload < 40'\n");
    let mut site = site_with_incoming_backlog(&remote, &correct);
    site.reload_config(&format!("{bridge}filter = 'payload < 0'"), ALLOW_ALL_RULES);
    remote.wait_for_ctl("queue site", |account| account["delivered"] == 50);
    site.wait_for_dead_letters("unmatched", 40);
    wait_until("new messages are filtered", CONDITION_TIMEOUT, || {
        remote.publish_numbers("t/n", 0..1);
        std::thread::sleep(crate::support::secs(1));
        site.ctl("bridge show out")["filtered"].as_u64() > Some(10)
    });
    site.reload_config(&correct, ALLOW_ALL_RULES);
    expect_numbers(&mut site.connect(&reader_connect()), 0..40);
}

/// Rules that let `reader` read these topics of the stream.
fn reader_rules(topics: &str) -> String {
    format!("allow client reader to subscribe on $stream/s {topics}\nallow everyone to publish on t/#\n")
}

fn stream_reader(site: &Site) -> Client {
    site.connect(&Connect::v5("reader").clean(false).expiry(1_000_000))
}

fn site_with_offline_stream_reader(nodes: usize, topics: &str) -> Site {
    let mut site = Site::start(&vec![STREAM; nodes]);
    site.reload_config(STREAM, &reader_rules(topics));
    let mut reader = stream_reader(&site);
    assert_eq!(reader.subscribe("$stream/s", 1), 1);
    reader.disconnect();
    site
}

#[test]
fn a_stream_reader_waits_only_for_topics_that_it_could_read_before() {
    for nodes in [1, 3] {
        let mut site = site_with_offline_stream_reader(nodes, "t/a/# t/+/b");
        for (topic, numbers) in [("t/never", 90..95), ("t/a/x", 0..5), ("t/never", 95..99), ("t/x/b", 5..10)] {
            site.publish_numbers(topic, numbers);
        }
        (0..nodes).for_each(|node| site.write_config(node, STREAM, &reader_rules("t/a/# t/+/typo")));
        site.kill_and_restart();
        let mut reader = stream_reader(&site);
        expect_numbers(&mut reader, 0..5);
        wait_for_subjects(&site, "stream_reader_waiting", &["reader"]);
        assert!(site.ctl("alerts").to_string().contains("t/x/b"));
        site.reload_config(STREAM, &reader_rules("t/a/# t/+/b"));
        expect_numbers(&mut reader, 5..10);
        site.publish_numbers("t/never", 0..1);
        site.publish_numbers("t/a/x", 10..11);
        expect_numbers(&mut reader, 10..11);
        wait_for_subjects(&site, "stream_reader_waiting", &[]);
    }
}

/// Leaves the messages 0 to 9 in the queue of an offline stream reader, which then loses their topic.
fn site_with_denied_messages_in_the_queue(nodes: usize, other_filter: Option<&str>) -> Site {
    let mut site = site_with_offline_stream_reader(nodes, "t/# other");
    let mut reader = site.connect(&Connect::v5("reader").clean(false).expiry(1_000_000).manual());
    other_filter.into_iter().for_each(|filter| assert_eq!(reader.subscribe(filter, 1), 1));
    site.publish_numbers("t/lost", 0..10);
    expect_numbers(&mut reader, 0..10);
    reader.disconnect();
    site.reload_config(STREAM, &reader_rules("t/kept other"));
    site
}

#[test]
fn a_stream_reader_waits_at_a_message_in_its_queue() {
    for nodes in [1, 3] {
        let mut site = site_with_denied_messages_in_the_queue(nodes, None);
        site.publish_numbers("t/kept", 10..11);
        site.kill_and_restart();
        let mut reader = stream_reader(&site);
        wait_for_subjects(&site, "stream_reader_waiting", &["reader"]);
        assert!(site.ctl("explain reader").to_string().contains("may no longer read t/lost"));
        site.reload_config(STREAM, &reader_rules("t/#"));
        expect_numbers(&mut reader, 0..11);
        wait_for_subjects(&site, "stream_reader_waiting", &[]);
        site.wait_for_dead_letters("denied", 0);
    }
}

#[test]
fn denied_messages_in_the_queue_become_dead_letters_after_the_grace_period() {
    let mut site = site_with_denied_messages_in_the_queue(1, None);
    let _reader = stream_reader(&site);
    wait_for_subjects(&site, "stream_reader_waiting", &["reader"]);
    restart_after_running_for(&mut site, 70);
    let mut reader = stream_reader(&site);
    site.wait_for_dead_letters("denied", 10);
    site.wait_for_ctl("alerts", |alerts| alerts.to_string().contains("skipped 10 messages"));
    site.publish_numbers("t/kept", 10..11);
    expect_numbers(&mut reader, 10..11);
}

#[test]
fn denied_stream_messages_do_not_block_other_subscriptions() {
    let site = site_with_denied_messages_in_the_queue(1, Some("other"));
    let _reader = stream_reader(&site);
    site.wait_for_dead_letters("denied", 10);
}

#[test]
fn a_dry_run_names_a_stream_reader_that_would_lose_a_recorded_topic() {
    let mut site = site_with_offline_stream_reader(1, "t/# other");
    let _reader = stream_reader(&site);
    for (topics, is_affected) in [("t/#", false), ("typo/# other", true)] {
        site.write_config(0, STREAM, &reader_rules(topics));
        let preview = site.ctl("reload --dry-run").to_string();
        assert_eq!(preview.contains("could no longer receive"), is_affected, "{preview}");
    }
}

#[test]
fn a_transient_stream_reader_waits_too() {
    let mut site = Site::start(&[STREAM]);
    site.reload_config(STREAM, &reader_rules("t/#"));
    let mut reader = site.connect(&Connect::v5("reader"));
    reader.subscribe("$stream/s", 1);
    for (number, rules) in (0..).zip([reader_rules("typo/#"), reader_rules("t/#").replace("$stream/s", "")]) {
        site.reload_config(STREAM, &rules);
        site.publish_numbers("t/n", number..number + 1);
        wait_for_subjects(&site, "stream_reader_waiting", &["reader"]);
        site.reload_config(STREAM, &reader_rules("t/#"));
        expect_numbers(&mut reader, number..number + 1);
        wait_for_subjects(&site, "stream_reader_waiting", &[]);
    }
}

/// Kills a standalone broker, adds `minutes` to its stored running time, and starts it again.
fn restart_after_running_for(site: &mut Site, minutes: u64) {
    const KEY: &str = "retention/clock";
    site.cluster.kill(0);
    let opened = Store::open(StoreConfig { shards: 2, ..StoreConfig::new(site.cluster[0].data()) }).unwrap();
    let store = opened.start_standalone(Box::new(DiscardEffects)).unwrap();
    let mut clock: Value = serde_json::from_str(&store.lock(ShardId(0)).record(KEY).unwrap().value).unwrap();
    clock["running_ms"] = json!(clock["running_ms"].as_u64().unwrap() + minutes * 60_000);
    let record = Some(Record { value: clock.to_string().into(), expires: None });
    let changes = vec![RecordChange { key: KEY.into(), expected: Expected::Any, record }];
    store.submit(&mut vec![(ShardId(0), Op::ChangeRecords { changes, now: Wall(0) })], None);
    store.stop();
    site.cluster.start_again(0);
}

#[test]
fn a_stream_reader_skips_after_the_grace_period_and_the_gap_is_reported() {
    let mut site = site_with_offline_stream_reader(1, "t/#");
    site.publish_numbers("t/lost", 0..7);
    site.reload_config(STREAM, &reader_rules("t/kept"));
    let _reader = stream_reader(&site);
    wait_for_subjects(&site, "stream_reader_waiting", &["reader"]);

    restart_after_running_for(&mut site, 40);
    let _reader = stream_reader(&site);
    site.wait_for_ctl("alerts", |alerts| (10..=21).any(|left| alerts.to_string().contains(&format!("in {left} min"))));

    restart_after_running_for(&mut site, 30);
    let _reader = stream_reader(&site);
    site.wait_for_ctl("alerts", |alerts| alerts.to_string().contains("skipped 7 messages"));
    site.kill_and_restart();
    wait_for_subjects(&site, "stream_reader_skipped", &["reader"]);
    site.publish_numbers("t/kept", 7..8);
    assert!(stream_reader(&site).expect_payload("7").props.contains(&prop::user("stream-skipped", "7")));
}

#[test]
fn only_an_edit_that_stops_a_busy_destination_raises_an_alert() {
    let endpoint = Endpoint::start(200);
    // Each bridge has its settings before and after the edit.
    let bridges = [
        ("filter", "topics = ['t/# out 1']", "topics = ['t/# out 1']\nfilter = 'payload > 99'"),
        ("idle", "topics = ['idle/# out 1']", "topics = ['typo/# out 1']"),
        ("narrowed", "topics = ['t/# out 1']", "topics = ['t/a out 1']"),
        ("one-of-two", "topics = ['t/a out 1', 't/b out 1']", "topics = ['t/a out 1', 't/typo out 1']"),
        ("stricter", "topics = ['t/# out 1']", "topics = ['t/# out 1']\nfilter = 'payload > 1'"),
        ("topics", "topics = ['t/# out 1']", "topics = ['typo/# out 1']"),
    ];
    let table = |name, lines| format!("[bridges.{name}]\naddress = '{}'\n{lines}\n", endpoint.url);
    let before = bridges.map(|(name, lines, _)| table(name, lines)).concat();
    let after = bridges.map(|(name, _, lines)| table(name, lines)).concat();
    for nodes in [1, 3] {
        let mut site = Site::start(&vec![&*before; nodes]);
        site.create_offline_session(&reader_connect());
        site.create_offline_session(&Connect::v311("partial").persistent());
        site.reload_config(&after, &format!("deny client partial to receive on t/b\n{DENY_READER_RULES}"));
        let publish_until = |site: &Site, expected: &[&str]| {
            site.wait_for_ctl("alerts", |alerts| {
                ["t/b", "t/a"].into_iter().for_each(|topic| site.publish_numbers(topic, 0..3));
                !alerts.is_null() && alert_subjects(alerts, "delivery_stopped") == expected
            });
        };
        publish_until(&site, &["filter", "one-of-two", "reader", "topics"]);
        site.reload_config(&before, ALLOW_ALL_RULES);
        publish_until(&site, &[]);
    }
}

#[test]
fn an_edit_that_arrives_with_a_restart_raises_the_alert() {
    let endpoint = Endpoint::start(200);
    let mut site = Site::start(&[&bridge_config(&endpoint.url)]);
    site.create_offline_session(&reader_connect());
    let rules = "allow client reader to subscribe on typo/#\nallow everyone to publish on t/#\n";
    site.write_config(0, &bridge_config(&endpoint.url).replace("t/#", "typo/#"), rules);
    site.kill_and_restart();
    site.kill_and_restart();
    site.wait_for_ctl("alerts", |alerts| {
        site.publish_numbers("t/n", 0..1);
        alert_subjects(alerts, "delivery_stopped") == ["out", "reader"]
    });
}

#[test]
fn an_edit_that_takes_effect_at_the_next_login_raises_the_alert() {
    // The rule for a user keeps an anonymous offline session routed, because its next login could be that user.
    let rules =
        "allow client reader to subscribe on t/#\nallow user other to subscribe on x\nallow everyone to publish on #\n";
    let mut site = Site::start(&[""]);
    site.reload_config("", rules);
    site.create_offline_session(&reader_connect());
    site.reload_config("", &rules.replace("on t/#", "on typo/#"));
    site.publish_numbers("t/n", 0..1);
    site.connect(&reader_connect()).disconnect();
    site.wait_for_ctl("alerts", |alerts| {
        site.publish_numbers("t/n", 0..1);
        alert_subjects(alerts, "delivery_stopped") == ["reader"]
    });
}

#[test]
fn a_misspelled_incoming_topic_of_a_busy_bridge_raises_the_alert() {
    let remote = Site::start(&[""]);
    let bridge = incoming_bridge(&remote, 1);
    let mut site = site_with_incoming_backlog(&remote, &bridge);
    site.reload_config(&bridge, ALLOW_ALL_RULES);
    remote.wait_for_ctl("queue site", |account| account["delivered"] == 50);
    site.reload_config(&bridge.replace("t/#", "typo/#"), ALLOW_ALL_RULES);
    wait_for_subjects(&site, "delivery_stopped", &["out"]);
    site.reload_config(&bridge, ALLOW_ALL_RULES);
    wait_for_subjects(&site, "delivery_stopped", &[]);
}

#[test]
fn a_wrong_rule_on_one_node_loses_no_message_during_the_reload() {
    let mut site = Site::start(&[""; 3]);
    site.create_offline_session(&reader_connect());
    let (mut publisher, is_done) = (site.cluster.connect_client(1, &Connect::v5("publisher")), AtomicBool::new(false));
    let published = std::thread::scope(|scope| {
        let publishing = scope.spawn(|| {
            let running = (0..).take_while(|_| !is_done.load(Ordering::Relaxed));
            running.map(|_: u64| publisher.publish("t/n", "reading", 1)).filter(|code| *code < 0x80).count()
        });
        for rules in [DENY_READER_RULES, ALLOW_ALL_RULES].repeat(8) {
            site.reload_node(1, "", rules);
        }
        is_done.store(true, Ordering::Relaxed);
        publishing.join().unwrap()
    });
    assert_eq!(site.ctl_at(1, "queue reader")["queued"], published);
}

#[test]
fn a_clean_start_logs_the_size_of_the_backlog_that_it_erases() {
    let site = Site::start(&[""]);
    site.create_offline_session(&reader_connect());
    site.publish_numbers("t/n", 0..37);
    site.connect(&Connect::v311("reader")).disconnect();
    site.cluster[0].wait_log(&["a clean start erases", "reader", "messages=37"]);
}

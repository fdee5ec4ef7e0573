//! Dead letters of clients and shared subscriptions.

use crate::site::{ALLOW_ALL_RULES, DENY_READER_RULES, Site, dead_letter_count, expect_numbers, reader_connect};
use crate::support::broker::free_port;
use crate::support::command::nightjar;
use crate::support::{Connect, Random, ms, prop, seed};
use serde_json::json;
use std::process::Stdio;

fn start_with_backlog(tables: &str, count: u64) -> Site {
    let site = Site::start(&[tables]);
    site.create_offline_session(&reader_connect());
    site.publish_numbers("t/n", 0..count);
    site
}

#[test]
fn a_denied_backlog_survives_a_kill_and_is_authorized_again_on_replay() {
    let mut site = start_with_backlog("", 50);
    site.reload_config("", DENY_READER_RULES);
    site.connect(&reader_connect()).expect_nothing();
    site.wait_for_dead_letters("denied", 50);
    site.kill_and_restart();
    site.wait_for_alert("dead_letters", true);
    assert_eq!(site.ctl("dead-letters replay --all"), json!({"replayed": 0, "kept": {"denied": 50}}));
    site.reload_config("", ALLOW_ALL_RULES);
    site.create_offline_session(&Connect::v5("bystander").persistent());
    assert_eq!(site.ctl("dead-letters replay --all")["replayed"], 50);
    let mut client = site.connect(&reader_connect());
    expect_numbers(&mut client, 0..50);
    let account = json!({"accepted": 100, "delivered": 50, "queued": 0, "dead": {"denied": 50}, "discarded": {}});
    site.wait_for_ctl("queue reader", |found| *found == account);
    assert_eq!(site.ctl("queue bystander")["accepted"], 0);
    site.wait_for_alert("dead_letters", false);
}

#[test]
fn only_a_broker_imposed_session_expiry_creates_dead_letters() {
    let site = Site::start(&["[session]\nexpiry_v3 = '1s'\n"]);
    let clients = [reader_connect(), Connect::v5("own").persistent().expiry(1)].map(|connect| {
        let mut client = site.connect(&connect.manual());
        client.subscribe("t/#", 1);
        client
    });
    site.publish_numbers("t/n", 0..5);
    drop(clients);
    site.wait_for_ctl("sessions list", |sessions| *sessions == json!([]));
    site.wait_for_dead_letters("session_expired", 5);
    assert_eq!(site.ctl("dead-letters list")[0]["destination"], "reader");
    site.wait_for_alert("dead_letters", false);
}

#[test]
fn a_changed_mount_point_keeps_the_backlog_away_from_the_new_tenant() {
    let port = free_port();
    let site =
        start_with_backlog(&format!("[listeners.tenant]\naddress = '127.0.0.1:{port}'\nmount_point = 'a/'\n"), 5);
    reader_connect().try_open(port, crate::CONDITION_TIMEOUT).unwrap().subscribe("#", 1);
    site.wait_for_dead_letters("session_replaced", 5);
    assert_eq!(site.ctl("dead-letters replay --all")["kept"], json!({"not_subscribed": 5}));
    site.create_offline_session(&reader_connect());
    assert_eq!(site.ctl("dead-letters replay --all")["replayed"], 5);
    expect_numbers(&mut site.connect(&reader_connect()), 0..5);
}

#[test]
fn dead_letters_survive_a_backup_and_an_export_and_can_go_to_another_destination() {
    let mut site = start_with_backlog("", 5);
    site.ctl("sessions delete reader");
    let arrived = site.ctl("dead-letters show")[0]["arrived_at"].take();
    assert!(arrived.is_string());
    let [backup, export, data] =
        [site.cluster[0].scratch().join("backup"), site.cluster[0].scratch().join("export"), site.cluster[0].data()]
            .map(|path| path.display().to_string());
    site.ctl(&format!("backup {backup}"));
    assert_eq!(site.ctl("dead-letters discard --all")["discarded"], 5);
    site.cluster.terminate(0);
    let run = |arguments: &[&str]| {
        let output = nightjar().args(arguments).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        output.stdout
    };
    std::fs::write(&export, run(&["store", "export", "--backup", &backup])).unwrap();
    run(&["store", "import", &export, "--data", &data]);
    site.cluster.start_again(0);
    assert_eq!(site.ctl("dead-letters show")[0]["arrived_at"], arrived);
    assert_eq!(site.ctl("dead-letters replay --all")["kept"], json!({"no_destination": 5}));
    // Some of these queues are in the other shard.
    for (number, name) in (0..).zip(["a", "b", "c", "$share/g/t/#"]) {
        let mut client = site.connect(&Connect::v5(name.trim_start_matches('$')).persistent());
        client.subscribe(if name.len() > 1 { name } else { "t/#" }, 1);
        let id = site.ctl("dead-letters show")[0]["id"].as_str().unwrap().to_owned();
        assert_eq!(site.ctl(&format!("dead-letters replay {id} --to-client {name}"))["replayed"], 1);
        expect_numbers(&mut client, number..number + 1);
    }
    assert!(site.ctl("dead-letters discard").is_null());
    assert_eq!(site.ctl("dead-letters discard --all")["discarded"], 1);
}

#[test]
fn lowered_limits_stop_growth_and_trim_nothing() {
    let mut site = start_with_backlog("[session]\nqueue_messages = 100\n", 90);
    site.wait_for_alert("queue_filling", true);
    site.reload_config("[session]\nqueue_messages = 2\n", ALLOW_ALL_RULES);
    site.publish_numbers("t/n", 90..93);
    site.kill_and_restart();
    assert_eq!(site.ctl("queue reader")["discarded"], json!({"queue_full": 3}));
    expect_numbers(&mut site.connect(&reader_connect()), 0..90);
}

#[test]
fn dead_letters_are_evicted_by_budget_and_by_age_but_not_by_a_wrong_watermark() {
    for (limit, watermark, range) in [
        ("dead_letter_bytes = '20KiB'", "0B", 1..100),
        ("dead_letter_age = '1s'", "0B", 0..1),
        ("dead_letter_bytes = '20KiB'", "1000TiB", 1..100),
    ] {
        let mut site = start_with_backlog(&format!("[limits]\n{limit}\n"), 200);
        site.reload_config(&format!("[limits]\n{limit}\ndisk_low_watermark = '{watermark}'\n"), ALLOW_ALL_RULES);
        site.cluster.ctl(0, &["sessions", "delete", "reader"]);
        site.wait_for_ctl("dead-letters list", |queues| {
            dead_letter_count(queues).is_some_and(|count| range.contains(&count))
        });
    }
}

#[test]
fn a_hash_strategy_skips_a_member_that_cannot_receive_the_message() {
    let site = Site::start(&["[mqtt]\nshared_strategy = 'hash_topic'\n"; 3]);
    let mut small = site.connect(&Connect::v5("small").persistent().prop(prop::maximum_packet_size(200)));
    let mut other = site.cluster.connect_client(1, &Connect::v5("other").persistent());
    small.subscribe("$share/g/t/#", 1);
    other.subscribe("$share/g/t/#", 1);
    let mut publisher = site.cluster[2].v5("publisher");
    for number in 0..12 {
        let payload = format!("{number:300}");
        publisher.publish(&format!("t/{number}"), &payload, 1);
        other.expect_payload(payload);
    }
}

/// `NIGHTJAR_DEAD_LETTER_KILLS` sets the number of kills.
#[test]
fn kills_during_dead_lettering_and_replay_neither_lose_nor_duplicate() {
    const MESSAGE_COUNT: u64 = 5_000;
    let kills = std::env::var("NIGHTJAR_DEAD_LETTER_KILLS").map_or(6, |kills| kills.parse().unwrap());
    let mut random = Random(seed());
    let mut site = start_with_backlog("", MESSAGE_COUNT);
    for round in 0..kills {
        let is_replay = round % 2 == 1;
        site.reload_config("", if is_replay { ALLOW_ALL_RULES } else { DENY_READER_RULES });
        let _client = (!is_replay).then(|| site.connect(&reader_connect()));
        let mut command = site.cluster[0].ctl_command(&["dead-letters", "replay", "--all"]);
        let replay = is_replay.then(|| command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
        std::thread::sleep(ms(random.below(120)));
        site.cluster.kill(0);
        if let Some(mut replay) = replay {
            replay.wait().unwrap();
        }
        site.cluster.start_again(0);
        let dead = dead_letter_count(&site.ctl("dead-letters list")).unwrap();
        println!("round {round}: {dead} dead letters");
        assert_eq!(site.ctl("queue reader")["queued"], MESSAGE_COUNT - dead);
    }
    site.reload_config("", ALLOW_ALL_RULES);
    site.ctl("dead-letters replay --all");
    let mut client = site.connect(&reader_connect());
    let mut numbers: Vec<u64> = (0..MESSAGE_COUNT).map(|_| client.expect_publish().text().parse().unwrap()).collect();
    numbers.sort_unstable();
    assert!(numbers.into_iter().eq(0..MESSAGE_COUNT));
}

#[test]
fn a_client_and_a_group_with_the_same_name_keep_their_own_dead_letters() {
    const NAME: &str = "$share/g/t/#";
    let mut site = Site::start(&[""]);
    let connects = [Connect::v5(NAME).persistent(), Connect::v5("worker").persistent()];
    let mut limited = connects.clone().map(|connect| site.connect(&connect.prop(prop::maximum_packet_size(100))));
    limited[0].subscribe("t/both", 1);
    limited[1].subscribe(NAME, 1);
    let mut publisher = site.connect(&Connect::v5("publisher"));
    for topic in ["t/both", "t/group"] {
        assert_eq!(publisher.publish(topic, [0; 200], 1), 0);
    }
    site.wait_for_dead_letters("too_large", 3);
    site.kill_and_restart();
    let [mut client, mut worker] = connects.map(|connect| site.connect(&connect));
    client.subscribe("t/#", 1);
    assert_eq!(site.ctl(&format!("dead-letters replay --destination {NAME}"))["replayed"], 3);
    assert_eq!(client.expect_publish().topic, "t/both");
    assert_eq!([(); 2].map(|()| worker.expect_publish().topic), ["t/both", "t/group"]);
    client.expect_nothing();
    worker.expect_nothing();

    client.disconnect();
    worker.disconnect();
    site.publish_numbers("t/n", 0..2);
    site.connect(&Connect::v5(NAME).persistent().manual()).subscribe("own", 1);
    site.publish_numbers("own", 0..5);
    assert!(site.cluster[0].ctl(&["sessions", "delete", NAME]).contains("(messages: 7)"));
}

#[test]
fn clients_named_like_other_owners_get_their_dead_letters() {
    let site = Site::start(&[""]);
    for name in ["$share/g/t/#", "$delayed/reader", "$audit/changes", "out/in"] {
        let connect = Connect::v5(name).persistent();
        for destination in [String::new(), format!(" --to-client {name}")] {
            site.create_offline_session(&connect);
            site.publish_numbers("t/n", 0..3);
            site.ctl(&format!("sessions delete {name}"));
            site.create_offline_session(&connect);
            assert_eq!(site.ctl(&format!("dead-letters replay --all{destination}"))["replayed"], 3, "{name}");
            expect_numbers(&mut site.connect(&connect), 0..3);
            site.connect(&Connect::v5(name)).disconnect();
        }
    }
}

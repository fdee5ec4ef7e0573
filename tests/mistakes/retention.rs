//! Wrong clocks, short disks and lowered limits delete nothing that the operator has not asked to delete.

use crate::fake_clocks::{set_clock_offset, use_fake_clocks};
use crate::site::{ALLOW_ALL_RULES, Site, dead_letter_count, expect_numbers};
use crate::support::command::nightjar;
use crate::support::{Connect, Disk, FAKETIME_LIBRARY, Publish, Will, burst, missing, prop};
use serde_json::Value;

const PLANT_STREAM: &str = "[streams.plant]\ntopics = ['t/#']\n";
const DAY_HOURS: i32 = 24;
/// This clock offset gives a time in the 1970s.
const UNSET_CLOCK_HOURS: i32 = -55 * 365 * DAY_HOURS;

fn meter_connect() -> Connect {
    Connect::v5("meter").persistent().expiry(86_400)
}

impl Site {
    /// Kills all nodes, and starts them with their clocks this many hours ahead.
    fn boot(&mut self, hours: i32) {
        let nodes = 0..self.cluster.node_count();
        nodes.clone().for_each(|node| self.cluster.kill(node));
        nodes.for_each(|node| set_clock_offset(&self.cluster, node, hours));
        self.cluster.launch_all();
        self.cluster.wait_until_all_serving();
    }

    fn make_dead_letters(&self, destination: &str, count: u64, bytes: usize) {
        let mut client = self.connect(&Connect::v5(destination).persistent());
        client.subscribe(destination, 1);
        client.disconnect();
        let messages = (0..count).map(|_| Publish::new(destination, vec![b'x'; bytes]));
        assert_eq!(burst::publish_all(&mut self.connect(&Connect::v5("publisher")), messages), 0);
        self.cluster.ctl(0, &["sessions", "delete", destination]);
    }

    fn dead_letters_of(&self, destination: &str) -> Option<u64> {
        dead_letter_count(&self.ctl(&format!("dead-letters list --destination {destination}")))
    }

    fn plant_stream(&self) -> Value {
        self.ctl("stream show plant")
    }

    /// Returns after a complete check of the limits, which shows in the trimming of another stream.
    fn wait_for_retention_checks(&self) {
        self.ctl("stream set probe --topic probe --max-bytes 4KiB --max-age unlimited");
        for _ in 0..2 {
            self.publish_numbers("probe", 0..200);
            self.wait_for_ctl("stream show probe", |stream| {
                stream["bytes"].as_u64().is_some_and(|bytes| bytes <= 4_096)
            });
        }
    }
}

fn start_a_year_ahead(nodes: usize) {
    let mut site = Site::start_with(&vec![PLANT_STREAM; nodes], use_fake_clocks);
    site.create_offline_session(&meter_connect());
    site.publish_numbers("t/n", 0..100);
    let command = Publish::new("t/command", "open").qos(1).retain().prop(prop::message_expiry(3_600));
    site.connect(&Connect::v5("publisher")).publish_as(command);
    site.make_dead_letters("deleted", 20, 10);
    site.wait_for_retention_checks();
    // The second start shows that the first has not made the wrong time trusted.
    for _ in 0..2 {
        site.boot(365 * DAY_HOURS);
        site.wait_for_alert("clock_untrusted", true);
        site.wait_for_retention_checks();
    }
    site.boot(0);
    site.wait_for_alert("clock_untrusted", false);
    assert_eq!((site.plant_stream()["messages"].as_u64(), site.dead_letters_of("deleted")), (Some(101), Some(20)));
    let mut meter = site.connect(&meter_connect());
    expect_numbers(&mut meter, 0..100);
    meter.expect_payload("open");
    meter.subscribe("t/command", 1);
    assert!(meter.expect_payload("open").retain);
}

#[test]
fn a_start_with_the_clock_a_year_ahead_deletes_nothing() {
    start_a_year_ahead(1);
}

#[test]
fn a_cluster_that_starts_a_year_ahead_deletes_nothing() {
    start_a_year_ahead(3);
}

#[test]
fn a_restore_with_the_clock_a_year_ahead_deletes_nothing() {
    let mut site = Site::start_with(&[""], use_fake_clocks);
    site.create_offline_session(&meter_connect());
    let command = Publish::new("t/command", "open").qos(1).prop(prop::message_expiry(3_600));
    site.connect(&Connect::v5("publisher")).publish_as(command);
    let (backup, data) = (site.cluster[0].scratch().join("backup"), site.cluster[0].data());
    site.cluster[0].ctl(&["backup", backup.to_str().unwrap()]);
    site.cluster.kill(0);
    std::fs::remove_dir_all(&data).unwrap();
    let mut restore = nightjar();
    restore.envs([("LD_PRELOAD", FAKETIME_LIBRARY), ("FAKETIME", "+365d"), ("FAKETIME_DONT_FAKE_MONOTONIC", "1")]);
    let output = restore.args(["store", "restore"]).arg(backup).arg("--data").arg(data).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    site.cluster.start_again(0);
    site.connect(&meter_connect()).expect_payload("open");
}

#[test]
fn after_a_long_downtime_expired_messages_are_kept_but_not_delivered_and_wills_do_not_wait() {
    let mut site = Site::start_with(&[""], use_fake_clocks);
    let will = Will::new("t/will", "gone").qos(1).delay(600);
    site.connect(&Connect::v5("device").persistent().will(will)).disconnect_with(0x04, &[]);
    // The kill leaves this session connected, so its queued messages count as possibly sent.
    let mut meter = site.connect(&meter_connect().receive_maximum(1).manual());
    meter.subscribe("t/#", 2);
    let mut publisher = site.connect(&Connect::v5("publisher"));
    publisher.publish("t/n", "first", 1);
    meter.expect_payload("first");
    publisher.publish_as(Publish::new("t/command", "open").qos(2).prop(prop::message_expiry(3_600)));
    publisher.publish("t/n", "last", 1);
    site.boot(3 * DAY_HOURS);
    let mut meter = site.connect(&meter_connect());
    ["first", "last", "gone"].into_iter().for_each(|payload| drop(meter.expect_payload(payload)));
    site.wait_for_dead_letters("queue_age", 1);
}

#[test]
fn a_session_that_ends_after_a_long_downtime_expires_on_time() {
    let mut site = Site::start_with(&[""], use_fake_clocks);
    site.wait_for_retention_checks();
    site.boot(3 * DAY_HOURS);
    let brief = Connect::v5("brief").persistent().expiry(1);
    crate::support::wait_until("the session has expired", crate::CONDITION_TIMEOUT, || {
        site.connect(&brief).disconnect();
        std::thread::sleep(crate::support::ms(1_200));
        !site.connect(&brief).resumed()
    });
}

fn boot_without_a_clock(nodes: usize) {
    let mut site = Site::start_with(&vec![PLANT_STREAM; nodes], use_fake_clocks);
    site.publish_numbers("t/n", 0..1);
    site.wait_for_retention_checks();
    let before = site.plant_stream()["newest_at"].as_str().unwrap().to_owned();
    site.boot(UNSET_CLOCK_HOURS);
    site.wait_for_alert("clock_untrusted", true);
    site.create_offline_session(&meter_connect());
    site.publish_numbers("t/n", 1..10);
    assert!(site.plant_stream()["newest_at"].as_str().unwrap() >= &before[..4]);
    site.boot(0);
    site.wait_for_alert("clock_untrusted", false);
    site.wait_for_retention_checks();
    expect_numbers(&mut site.connect(&meter_connect()), 1..10);
}

#[test]
fn a_broker_with_an_unset_clock_continues_from_its_stored_time() {
    boot_without_a_clock(1);
}

#[test]
fn a_cluster_with_unset_clocks_continues_from_its_stored_time() {
    boot_without_a_clock(3);
}

#[test]
fn setting_an_unset_clock_reveals_the_downtime() {
    let mut site = Site::start_with(&[""], use_fake_clocks);
    site.create_offline_session(&Connect::v5("meter").persistent().expiry(u32::MAX));
    let mut publisher = site.connect(&Connect::v5("publisher"));
    publisher.publish_as(Publish::new("t/command", "open").qos(1).prop(prop::message_expiry(3_600)));
    publisher.publish("t/n", "reading", 1);
    site.wait_for_retention_checks();
    site.boot(UNSET_CLOCK_HOURS);
    set_clock_offset(&site.cluster, 0, 3 * DAY_HOURS);
    site.wait_for_ctl("alerts", |alerts| alerts.to_string().contains("The time has moved forward by about 3 days"));
    site.connect(&meter_connect()).expect_payload("reading");
    site.wait_for_dead_letters("queue_age", 1);
}

#[test]
fn a_waiting_replay_survives_a_start_a_year_ahead() {
    let mut site = Site::start_with(&[&format!("{PLANT_STREAM}[session]\nqueue_messages = 40\n")], use_fake_clocks);
    site.publish_numbers("t/n", 0..100);
    site.create_offline_session(&meter_connect());
    // The command waits for the replay, which waits for room in the queue.
    let mut command = site.cluster[0].ctl_command(&["replay", "start", "--session", "meter", "t/#"]).spawn().unwrap();
    site.wait_for_ctl("queue meter", |queue| queue["queued"].as_u64() > Some(0));
    command.kill().unwrap();
    command.wait().unwrap();
    site.boot(365 * DAY_HOURS);
    site.wait_for_retention_checks();
    site.boot(0);
    expect_numbers(&mut site.connect(&meter_connect()), 0..100);
}

#[test]
fn a_reload_warns_about_lowered_limits_of_dead_letters() {
    let mut site = Site::start(&[""]);
    for (limits, is_lowered) in [
        ("dead_letter_bytes = '1MiB'", true),
        ("dead_letter_bytes = '2MiB'", false),
        ("dead_letter_age = 'unlimited'", false),
        ("", true),
    ] {
        site.write_config(0, &format!("[limits]\n{limits}\n"), ALLOW_ALL_RULES);
        let response = site.ctl("reload").to_string();
        assert_eq!(response.contains("the lower limit deletes"), is_lowered, "{limits}: {response}");
    }
}

#[test]
fn a_limit_that_is_lowered_before_there_are_dead_letters_waits_too() {
    let mut site = Site::start(&[""]);
    site.wait_for_retention_checks();
    site.reload_config("[limits]\ndead_letter_bytes = '4KiB'\n", ALLOW_ALL_RULES);
    site.wait_for_retention_checks();
    site.make_dead_letters("deleted", 20, 1_000);
    site.wait_for_alert("dead_letter_limit_lowered", true);
    site.wait_for_retention_checks();
    assert_eq!(site.dead_letters_of("deleted"), Some(20));
}

#[test]
fn lowered_limits_wait_through_a_reload_a_restart_and_a_failover() {
    let lowered = format!("{PLANT_STREAM}max_age = '1s'\n[limits]\ndead_letter_age = '1s'\n");
    let mut site = Site::start(&[PLANT_STREAM; 3]);
    site.publish_numbers("t/n", 0..100);
    site.make_dead_letters("deleted", 20, 10);
    site.reload_config(&lowered, ALLOW_ALL_RULES);
    for step in 0..5 {
        site.wait_for_alert("stream_limit_lowered", true);
        site.wait_for_alert("dead_letter_limit_lowered", true);
        site.wait_for_retention_checks();
        assert_eq!((site.plant_stream()["messages"].as_u64(), site.dead_letters_of("deleted")), (Some(100), Some(20)));
        match step {
            0 => site.kill_and_restart(),
            1..4 => {
                site.cluster.kill(step - 1);
                site.cluster.start_again(step - 1);
                site.cluster.wait_until_all_serving();
            }
            _ => site.reload_node(0, PLANT_STREAM, ALLOW_ALL_RULES),
        }
    }
    site.wait_for_alert("stream_limit_lowered", false);
    site.wait_for_alert("dead_letter_limit_lowered", false);
}

#[test]
fn the_largest_destination_is_evicted_and_the_alert_waits_for_an_operator() {
    let mut site = Site::start(&["[limits]\ndead_letter_bytes = '1MiB'\n"]);
    site.wait_for_retention_checks();
    site.make_dead_letters("quiet", 100, 10);
    site.make_dead_letters("noisy", 200, 10_000);
    site.wait_for_alert("dead_letters_evicted", true);
    site.wait_for_retention_checks();
    site.kill_and_restart();
    let kept = site.dead_letters_of("noisy").unwrap();
    assert!(site.dead_letters_of("quiet") == Some(100) && (90..105).contains(&kept), "{kept}");
    site.ctl("dead-letters discard --all");
    site.wait_for_alert("dead_letters", false);
    site.wait_for_alert("dead_letters_evicted", true);
    assert_eq!(site.ctl("alerts acknowledge dead_letters_evicted")["messages"], 200 - kept);
    site.wait_for_alert("dead_letters_evicted", false);
}

#[test]
fn a_stream_that_is_cut_short_names_its_largest_topics_also_after_a_restart() {
    let mut site = Site::start(&[&format!("{PLANT_STREAM}max_bytes = '1MiB'\n")]);
    let messages = (0..4_000).map(|number| match number % 20 {
        0 => Publish::new("t/camera", vec![0; 10_000]),
        _ => Publish::new(&format!("t/meter/{number}"), "1"),
    });
    assert_eq!(burst::publish_all(&mut site.connect(&Connect::v5("publisher")), messages), 0);
    site.wait_for_alert("stream_cut_short", true);
    site.kill_and_restart();
    site.wait_for_ctl("alerts", |alerts| alerts.to_string().contains("Its largest topics are t/camera ("));
    site.reload_config(&format!("{PLANT_STREAM}max_bytes = '1GiB'\n"), ALLOW_ALL_RULES);
    site.wait_for_alert("stream_cut_short", false);
}

#[test]
fn only_a_majority_of_short_disks_stops_the_growth_of_a_stream() {
    let mut disks = Vec::new();
    let mut site = Site::start_with(&[PLANT_STREAM; 3], |cluster| {
        disks.extend((0..2).map(|node| Disk::tmpfs(&cluster[node].data(), 1_024).unwrap_or_else(|why| missing(&why))));
    });
    let publish_4_mb = || {
        let messages = (0..40).map(|_| Publish::new("t/n", vec![7; 100_000]));
        assert_eq!(burst::publish_all(&mut site.cluster.connect_client(2, &Connect::v5("publisher")), messages), 0);
        site.wait_for_retention_checks();
        site.plant_stream()["messages"].as_u64().unwrap()
    };
    let leave_little_space = |node: usize| {
        let directory = site.cluster[node].data();
        let space = rustix::fs::statvfs(&directory).unwrap();
        let other = std::fs::File::create(directory.join("another program")).unwrap();
        let length = space.f_bavail * space.f_frsize - (150 << 20);
        rustix::fs::fallocate(other, rustix::fs::FallocateFlags::empty(), 0, length).unwrap();
        site.wait_for_retention_checks();
    };
    site.make_dead_letters("deleted", 20, 10);
    assert_eq!(publish_4_mb(), 40);
    leave_little_space(0);
    assert_eq!(publish_4_mb(), 80);
    leave_little_space(1);
    let mut sizes = vec![80];
    crate::support::wait_until("the stream stops growing", crate::CONDITION_TIMEOUT, || {
        sizes.push(publish_4_mb());
        sizes[sizes.len() - 2] == sizes[sizes.len() - 1]
    });
    assert!(sizes.is_sorted() && site.dead_letters_of("deleted") == Some(20), "{sizes:?}");
    site.wait_for_alert("stream_trimmed", true);
    (0..3).for_each(|node| site.cluster.kill(node));
}

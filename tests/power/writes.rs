//! Changes that no client waits for are synced to disk later, together. Acknowledged changes are synced at once.

use crate::support::burst::offline_subscriber;
use crate::support::{Broker, Disk, missing, secs, wait_until};

fn expect_retained(broker: &Broker, topic: &str, payload: &str) {
    let mut client = broker.v5("checker");
    client.subscribe(topic, 0);
    client.expect_payload(payload);
}

#[test]
fn an_unsynced_retained_message_survives_a_kill() {
    let mut broker = Broker::start();
    broker.v5("p").retain("t", "value", 0);
    // Check through the admin API, because a subscription would cause a sync.
    wait_until("the message is visible", secs(10), || {
        broker.ctl_command(&["retained", "show", "t"]).output().unwrap().status.success()
    });
    broker.crash();
    expect_retained(&broker, "t", "value");
}

#[test]
fn acknowledged_changes_among_unsynced_ones_survive_power_loss() {
    let mut broker = Broker::prepare(&[]);
    let disk = Disk::ext4(&broker.data(), broker.scratch().join("image"), 256, "data=writeback");
    let disk = disk.unwrap_or_else(|reason| missing(&reason));
    broker.start_again();
    let reader = offline_subscriber(&broker, "reader", "queued");
    for round in 0..6 {
        let (mut publisher, value) = (broker.v5("p"), round.to_string());
        publisher.publish("queued", &value, 1);
        publisher.retain("unsynced", &value, 0);
        // Both the admin API and MQTT write a retained message unsynced, and must sync before they answer.
        match round % 3 {
            0 => {
                let mut ctl = broker.ctl_command(&["publish", "t", &value, "--retain", "--qos", "1"]);
                assert!(ctl.output().unwrap().status.success());
            }
            qos => assert_eq!(publisher.retain("t", &value, qos), 0),
        }
        publisher.retain("unsynced", "last", 0);
        disk.cut();
        broker.kill();
        disk.power_on();
        broker.start_again();
        expect_retained(&broker, "t", &value);
    }
    let mut reader = reader.open(&broker);
    (0..6).for_each(|round| drop(reader.expect_payload(round.to_string())));
}

#[test]
fn status_warns_of_a_volatile_file_system_but_not_of_a_small_one() {
    let mut broker = Broker::prepare(&[]);
    let _disk = Disk::tmpfs(&broker.data(), 512).unwrap_or_else(|reason| missing(&reason));
    broker.start_again();
    let status = String::from_utf8(broker.ctl_command(&["status"]).output().unwrap().stdout).unwrap();
    assert!(status.starts_with("1 alert needs attention") && status.contains("a reboot loses"), "{status}");
}

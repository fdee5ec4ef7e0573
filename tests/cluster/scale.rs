//! Broadcasts, firmware downloads and backlogs that fill the disks.

use crate::support::burst::offline_subscribers;
use crate::support::{Connect, Disk, Publish, missing, ms, secs, wait_until};
use crate::{Cluster, connect_subscriber, create_offline_session};

fn crash_all_nodes(cluster: &mut Cluster) {
    (0..3).for_each(|node| cluster.kill(node));
    cluster.launch_all();
    cluster.wait_until_all_serving();
}

#[test]
fn broadcasts_that_are_applied_in_slices_survive_checkpoints_and_a_crash() {
    const SESSION_COUNT: usize = 2_100;
    // Every broadcast triggers a checkpoint, which then overlaps with the next broadcast.
    let mut cluster = Cluster::start_with_settings(3, &["store.checkpoint_size=64KiB"]);
    offline_subscribers(&cluster[0], SESSION_COUNT, |_| "all".into());
    let texts: Vec<_> = (0..6).map(|number| format!("{number:3000}")).collect();
    let mut publisher = cluster[1].v5("publisher");
    for text in &texts {
        assert_eq!(publisher.publish("all", text, 1), 0);
    }
    crash_all_nodes(&mut cluster);
    assert_eq!(cluster.connect_client(0, &Connect::v5("publisher")).publish("all", "last", 1), 0);
    for number in (0..SESSION_COUNT).step_by(50) {
        let mut client = cluster.connect_client(number % 3, &Connect::v5(&format!("absent-{number}")).persistent());
        for text in &texts {
            client.expect_payload(text);
        }
        client.expect_payload("last");
    }
}

#[test]
fn a_retained_image_is_written_once_and_survives_its_replacement_and_a_crash() {
    const DEVICE_COUNT: usize = 60;
    let mut cluster = Cluster::start_with_settings(3, &["store.shards=2", "listeners.mqtt.mount_point=tenant/"]);
    let image = "x".repeat(1_000_000);
    cluster[0].v5("publisher").retain("firmware", &image, 1);
    let device = |number: usize| Connect::v5(&format!("device-{number}")).persistent();
    let before = cluster[0].written_bytes();
    for number in 0..DEVICE_COUNT {
        let mut client = connect_subscriber(&cluster, number % 3, &device(number).manual(), "firmware");
        assert!(client.expect_publish().text() == image);
        client.disconnect();
        // After this checkpoint, devices refer to a copy of the image that recovery finds only in the database, not in
        // the journal.
        if number == DEVICE_COUNT / 2 {
            cluster[1].checkpoint();
        }
    }
    let copies = (cluster[0].written_bytes() - before) as usize / image.len();
    assert!(copies < DEVICE_COUNT / 2, "{copies} copies were written");

    cluster[0].v5("publisher").retain("firmware", "newer", 1);
    crash_all_nodes(&mut cluster);
    for number in 0..DEVICE_COUNT {
        let mut client = cluster.connect_client(number % 3, &device(number));
        let first = client.expect_publish();
        assert!(first.text() == image && first.topic == "firmware" && first.retain, "device {number}");
        client.expect_payload("newer");
    }
}

#[test]
fn an_image_that_is_replicated_in_pieces_survives_a_crash() {
    let mut cluster = Cluster::start_with_settings(3, &["store.shards=1"]);
    let image: String = (0..800_000).map(|number| format!("{number:7}")).collect();
    cluster[0].v5("publisher").retain("firmware", &image, 1);
    let device = |node: usize| Connect::v5(&format!("device-{node}")).persistent();
    let clients = [0, 1, 2].map(|node| connect_subscriber(&cluster, node, &device(node).manual(), "firmware"));
    for mut client in clients {
        assert!(client.expect_publish().text() == image);
    }
    cluster[0].v5("publisher").retain("firmware", "newer", 1);
    crash_all_nodes(&mut cluster);
    for node in 0..3 {
        let mut client = cluster.connect_client(node, &device(node));
        assert!(client.expect_publish().text() == image);
        client.expect_payload("newer");
    }
}

#[test]
fn a_node_stays_ready_for_the_consumer_when_a_backlog_fills_all_disks() {
    let mut cluster = Cluster::prepare_with_settings(3, &["session.queue_bytes=unlimited"]);
    let _disks = [0, 1, 2].map(|node| Disk::tmpfs(&cluster[node].data(), 160).unwrap_or_else(|why| missing(&why)));
    cluster = cluster.start_all();
    let consumer = Connect::v5("consumer").persistent();
    create_offline_session(&cluster, 0, &consumer, "camera");
    let is_blocked = |node| {
        let alerts = cluster.ctl_output(node, &["alerts"]).stdout;
        String::from_utf8_lossy(&alerts).contains("publishers_held_back")
    };
    let mut acknowledged = 0;
    wait_until("publishers are blocked on every node", secs(120), || {
        let before = acknowledged;
        for node in 0..3 {
            let Some(mut camera) = Connect::v311("camera").try_open(cluster.mqtt_port(node), ms(500)) else { continue };
            camera.send_publish(Publish::new("camera", vec![7; 200_000]).qos(1));
            acknowledged += usize::from(matches!(camera.read_packet(secs(2)), crate::Read::Packet(_)));
        }
        acknowledged == before && (0..3).any(is_blocked)
    });

    let mut client = None;
    wait_until("a ready node accepts the consumer", secs(30), || {
        client = (0..3)
            .find(|node| cluster.is_ready(*node))
            .and_then(|node| consumer.try_open(cluster.mqtt_port(node), secs(5)));
        client.is_some()
    });
    assert!(acknowledged > 100, "{acknowledged}");
    assert_eq!(client.unwrap().expect_publish().topic, "camera");
    (0..3).for_each(|node| cluster.kill(node));
}

//! Shared subscriptions with members at several nodes.

use crate::support::burst::publish_all;
use crate::support::wire::PUBACK;
use crate::support::{Client, Connect, Publish, V5, V311, WAIT_TIMEOUT, prop, wait_until};
use crate::{Cluster, RetryingPublisher, connect_subscriber, count_payloads, count_payloads_per_client, read_payloads};
use std::collections::BTreeMap;

fn counts_of_one_each(texts: impl IntoIterator<Item = String>) -> BTreeMap<String, usize> {
    texts.into_iter().map(|text| (text, 1)).collect()
}

#[test]
fn each_message_goes_to_one_member_at_any_node() {
    let cluster = Cluster::start(3);
    for kept in [false, true] {
        let mut members: Vec<Client> = Vec::new();
        for node in 0..3 {
            for version in [V311, V5] {
                let connect = Connect::of(version, &format!("member {kept} {node} {version}"));
                let connect = if kept { connect.persistent() } else { connect };
                members.push(connect_subscriber(&cluster, node, &connect, &format!("$share/group/s/{kept}")));
            }
        }
        let mut wanted = Vec::new();
        for node in 0..3 {
            let mut client = cluster[node].v5(&format!("publishes {node}"));
            for number in 0..90 {
                let text = format!("{number} from {node}");
                client.publish(&format!("s/{kept}"), &text, number % 3);
                wanted.push(text);
            }
            client.disconnect();
        }
        assert_eq!(count_payloads(&mut members, wanted.len()), counts_of_one_each(wanted), "kept: {kept}");
        members.into_iter().for_each(Client::disconnect);
    }
}

/// One record between nodes names at most 255 shared subscriptions.
#[test]
fn a_message_reaches_hundreds_of_groups_at_another_node() {
    const GROUP_COUNT: usize = 600;
    let cluster = Cluster::start(3);
    let mut member = cluster[0].v5("member");
    for group in 0..GROUP_COUNT {
        assert_eq!(member.subscribe(&format!("$share/{group}/t"), 1), 1);
    }
    let mut publisher = cluster[1].v5("publisher");
    assert_eq!(publisher.publish("t", "job", 1), 0);
    assert_eq!(count_payloads(&mut [member], GROUP_COUNT), BTreeMap::from([("job".to_owned(), GROUP_COUNT)]));
}

#[test]
fn unacknowledged_messages_go_to_a_member_at_another_node() {
    let cluster = Cluster::start(3);
    for (round, leaves) in ["by DISCONNECT", "without a word"].into_iter().enumerate() {
        let filter = format!("$share/group/l/{round}");
        let mut unresponsive =
            connect_subscriber(&cluster, 0, &Connect::v5(&format!("lazy {round}")).manual(), &filter);
        let mut acknowledging = connect_subscriber(&cluster, 1, &Connect::v5(&format!("keen {round}")), &filter);
        let wanted: Vec<String> = (0..60).map(|number| format!("{number} {leaves}")).collect();
        let mut client = cluster[2].v5("publishes");
        // At QoS 2 a message that was sent to one member must not go to another [MQTT-4.8.2-5].
        wanted.iter().for_each(|text| assert_eq!(client.publish(&format!("l/{round}"), text, 1), 0));
        client.disconnect();
        let [first, held] =
            count_payloads_per_client([&mut acknowledging, &mut unresponsive], wanted.len()).try_into().unwrap();
        let held: usize = held.values().sum();
        println!("{leaves}: {} went to the one, {held} to the other", first.len());
        assert_eq!(first.len() + held, wanted.len(), "each to one of them");
        if round == 0 {
            unresponsive.disconnect()
        } else {
            unresponsive.fin()
        }
        let mut seen = first;
        for _ in 0..held {
            *seen.entry(acknowledging.expect_publish().text()).or_default() += 1;
        }
        assert_eq!(seen, counts_of_one_each(wanted), "{leaves}");
        acknowledging.disconnect();
    }
}

#[test]
fn a_member_of_a_lost_node_gets_its_unacknowledged_messages_at_another() {
    let mut cluster = Cluster::start(3);
    let connect = |node: usize| Connect::v5(&format!("member {node}")).persistent();
    let mut unresponsive = connect_subscriber(&cluster, 0, &connect(0).manual(), "$share/group/t");
    let mut acknowledging = connect_subscriber(&cluster, 1, &connect(1), "$share/group/t");
    let mut retrying_publisher = RetryingPublisher::for_port(cluster.mqtt_port(2), "pen");
    let wanted: Vec<String> = (0..60).map(|number| number.to_string()).collect();
    for (number, text) in wanted.iter().enumerate() {
        retrying_publisher.publish("t", text, 1 + number as u8 % 2);
    }
    // The member that does not acknowledge keeps its messages.
    let [mut seen, held] =
        count_payloads_per_client([&mut acknowledging, &mut unresponsive], wanted.len()).try_into().unwrap();
    assert!(!held.is_empty(), "it has some");
    cluster.kill(0);
    let mut unresponsive = cluster.connect_client(2, &connect(0));
    assert!(unresponsive.session_present);
    for (text, count) in count_payloads([&mut unresponsive, &mut acknowledging], held.len()) {
        *seen.entry(text).or_default() += count;
    }
    assert_eq!(seen, counts_of_one_each(wanted));
}

#[test]
fn offline_members_only_get_messages_while_none_is_connected() {
    let cluster = Cluster::start(3);
    let connect = |node: usize| Connect::v5(&format!("member {node}")).persistent();
    let open = |node: usize| connect_subscriber(&cluster, node, &connect(node), "$share/group/t");
    let (offline, mut here) = (open(0), open(1));
    offline.disconnect();
    // The node of the publisher knows that the member is disconnected.
    connect(0).open(&cluster[2]).disconnect();
    let mut client = cluster[2].v5("publishes");
    let mut publish = |what: &str| {
        let texts: Vec<String> = (0..20).map(|number| format!("{what} {number}")).collect();
        for (number, text) in texts.iter().enumerate() {
            client.publish("t", text, 1 + number as u8 % 2);
        }
        texts
    };
    let texts = publish("one is there");
    assert_eq!(read_payloads(&mut here, texts.len()), texts);
    here.disconnect();
    let texts = publish("none is there");
    let mut members: Vec<Client> =
        [2, 0].iter().zip([0, 1]).map(|(at, index)| connect(index).open(&cluster[*at])).collect();
    assert!(members.iter().all(|member| member.session_present));
    assert_eq!(count_payloads(&mut members, texts.len()), counts_of_one_each(texts));
    let texts = publish("both are there");
    assert_eq!(count_payloads(&mut members, texts.len()), counts_of_one_each(texts));
}

#[test]
fn messages_are_spread_evenly_over_members_of_all_nodes() {
    let cluster = Cluster::start(3);
    let open = |node: usize, index: usize| {
        connect_subscriber(&cluster, node, &Connect::v5(&format!("{node} {index}")), "$share/g/t")
    };
    let mut alone = open(0, 0);
    let mut many: Vec<Client> = (0..8).map(|index| open(1, index)).collect();
    let mut client = cluster[2].v5("publishes");
    let texts: Vec<String> = (0..90).map(|number| number.to_string()).collect();
    texts.iter().for_each(|text| assert_eq!(client.publish("t", text, 1), 0));
    let received = count_payloads_per_client(many.iter_mut().chain([&mut alone]), texts.len());
    assert_eq!(received.iter().map(BTreeMap::len).collect::<Vec<_>>(), [10; 9]);
}

#[test]
fn the_share_of_a_busy_persistent_member_goes_to_the_others_in_order() {
    let cluster = Cluster::start(3);
    let worker = |node: usize| Connect::v5(&format!("worker {node}")).persistent().expiry(600);
    let mut idle = connect_subscriber(&cluster, 0, &worker(0), "$share/g/t");
    let _busy =
        [1, 2].map(|node| connect_subscriber(&cluster, node, &worker(node).receive_maximum(1).manual(), "$share/g/t"));
    publish_all(&mut cluster[1].v5("publishes"), (0..300).map(|number| Publish::new("t", number.to_string())));
    let numbers: Vec<usize> = read_payloads(&mut idle, 298).iter().map(|text| text.parse().unwrap()).collect();
    assert!(numbers.is_sorted(), "{numbers:?}");
}

/// Publishes the numbers at QoS 1.
fn publish_numbers(publisher: &mut Client, numbers: std::ops::Range<usize>) -> Vec<String> {
    let texts: Vec<String> = numbers.map(|number| number.to_string()).collect();
    texts.iter().for_each(|text| assert_eq!(publisher.publish("t", text, 1), 0));
    texts
}

#[test]
fn a_message_that_no_member_on_one_node_can_receive_goes_to_another_node() {
    let mut cluster = Cluster::prepare(3);
    for node in 0..3 {
        cluster[node].write("rules", "deny client denied to receive on t\nallow everyone to all on #\n");
        let config = std::fs::read_to_string(cluster[node].config_path()).unwrap();
        cluster[node].configure(&(config + "[access]\nrules = \"{folder}/rules\"\n"));
    }
    cluster.launch_all();
    cluster.wait_until_all_serving();
    let mut publishers: Vec<Client> = (0..3).map(|node| cluster[node].v5(&format!("publishes {node}"))).collect();
    for expiry in [0, 300] {
        let small = |id| Connect::v5(id).expiry(expiry).prop(prop::maximum_packet_size(200));
        let mut unsuitable = vec![
            connect_subscriber(&cluster, 0, &small("small"), "$share/g/#"),
            connect_subscriber(&cluster, 1, &Connect::v5("denied"), "$share/g/#"),
            connect_subscriber(&cluster, 2, &small("small too"), "$share/g/#"),
        ];
        let mut large = connect_subscriber(&cluster, 2, &Connect::v5("large"), "$share/g/#");
        let wanted: Vec<String> = (0..90).map(|number| format!("{number:<500}")).collect();
        for (number, text) in wanted.iter().enumerate() {
            assert_eq!(publishers[number / 30].publish("t", text, (number % 3) as u8), 0);
        }
        assert_eq!(
            counts_of_one_each(read_payloads(&mut large, wanted.len())),
            counts_of_one_each(wanted),
            "expiry {expiry}"
        );
        large.disconnect();
        // A message that no member can receive must not circulate between the nodes forever.
        publishers.iter_mut().for_each(|publisher| assert_eq!(publisher.publish("t", "x".repeat(500), 0), 0));
        assert_eq!(count_payloads(&mut unsuitable, 0), counts_of_one_each([]));
        unsuitable.into_iter().for_each(|member| member.disconnect_with(0, &[prop::session_expiry(0)]));
    }
    assert!((0..3).all(|node| !cluster[node].log().contains("panicked")));
}

/// A node that misses heartbeats keeps its clients for the grace period, so they are still members.
#[test]
fn a_suspected_node_gets_only_the_messages_that_no_other_member_can_take() {
    let settings = ["cluster.grace_period=5m", "mqtt.shared_group_strategies=[\"hashed=hash_topic\"]"];
    let cluster = Cluster::prepare_with_settings(3, &settings);
    for node in 0..3 {
        cluster[node].write("rules", "deny client denied to receive on +/job\nallow everyone to all on #\n");
        cluster.append_config(node, &format!("[access]\nrules = {:?}\n", cluster[node].scratch().join("rules")));
    }
    let cluster = cluster.start_all();
    let small = |id| Connect::v5(id).prop(prop::maximum_packet_size(200));
    let join = |node, connect: Connect, groups: &[&str]| {
        let mut member = connect.open(&cluster[node]);
        groups.iter().for_each(|group| assert_eq!(member.subscribe(&format!("$share/{group}/{group}/#"), 1), 1));
        member
    };
    let groups = ["oversized", "denied", "hashed", "stored", "forwarded", "balanced"];
    let _unsuitable = [
        join(0, small("small"), &["oversized"]),
        join(0, Connect::v5("denied"), &["denied", "hashed", "forwarded"]),
        join(0, small("persistent").persistent(), &["stored"]),
        join(1, small("remote"), &["stored", "forwarded"]),
    ];
    let mut responsive = join(0, Connect::v5("responsive"), &["balanced"]);
    let mut suspected = join(2, Connect::v5("suspected"), &groups);
    let mut publisher = cluster[0].v5("publisher");

    cluster.pause(2);
    for node in 0..2 {
        wait_until("the paused node is suspected", WAIT_TIMEOUT, || {
            let is_suspected = |node: &serde_json::Value| node["name"] == "n3" && node["up"] == false;
            cluster.status(node)["nodes"].as_array().is_some_and(|nodes| nodes.iter().any(is_suspected))
        });
    }
    let mut expected = Vec::new();
    for group in groups {
        for number in 0..4 {
            let text = format!("{group} {number:<200}");
            publisher.publish(&format!("{group}/job"), &text, 1);
            if group == "balanced" {
                responsive.expect_payload(&text);
            } else {
                expected.push(text.trim_end().to_owned());
            }
        }
    }
    cluster.resume(2);

    let received = count_payloads([&mut suspected], expected.len());
    let received: BTreeMap<_, _> = received.iter().map(|(text, count)| (text.trim_end().to_owned(), *count)).collect();
    assert_eq!(received, counts_of_one_each(expected));
}

#[test]
fn jobs_do_not_wait_behind_a_long_one_while_a_member_at_another_node_is_idle() {
    let cluster = Cluster::start(3);
    let mut busy = connect_subscriber(&cluster, 0, &Connect::v5("busy").receive_maximum(1).manual(), "$share/g/t");
    let mut idle = connect_subscriber(&cluster, 1, &Connect::v5("idle").receive_maximum(1), "$share/g/t");
    let mut publisher = cluster[2].v5("publishes");
    let mut jobs = publish_numbers(&mut publisher, 0..20);
    let mut got = vec![busy.expect_publish().text()];
    got.extend(read_payloads(&mut idle, 19));
    jobs.extend(publish_numbers(&mut publisher, 20..40));
    got.extend(read_payloads(&mut idle, 20));
    assert_eq!(counts_of_one_each(got), counts_of_one_each(jobs));
}

#[test]
fn the_backlog_of_a_nodes_last_member_moves_in_order_despite_the_queue_limit() {
    let mut cluster = Cluster::start_with_settings(3, &["session.transient_queue_messages=10"]);
    for stops in [false, true] {
        let open = |node, id, window| {
            let mut member = Connect::v5(id).receive_maximum(window).manual().open(&cluster[node]);
            member.subscribe("$share/g/t", 1);
            member
        };
        let mut leaver = open(0, "leaver", 15);
        let jobs = publish_numbers(&mut cluster[0].v5("publishes"), 0..25);
        assert_eq!(read_payloads(&mut leaver, 15), jobs[..15]);
        let mut stays = open(1, "stays", 1);
        if stops {
            cluster.terminate(0);
        } else {
            leaver.disconnect();
        }
        let mut got = Vec::new();
        while got.len() < jobs.len() {
            let job = stays.expect_publish();
            stays.ack(PUBACK, job.id);
            got.push(job.text());
        }
        // After a second, the remaining member takes the queued jobs, possibly before the unacknowledged ones are
        // returned.
        let rotated = [&jobs[15..], &jobs[..15]].concat();
        assert!(got == jobs || got == rotated, "stops {stops}: {got:?}");
        stays.disconnect();
    }
}

#[test]
fn an_in_memory_backlog_reaches_a_persistent_member_that_joins_at_another_node() {
    let cluster = Cluster::start_with_settings(3, &["session.queue_messages=20"]);
    let _busy = connect_subscriber(&cluster, 0, &Connect::v5("busy").receive_maximum(1).manual(), "$share/g/t");
    let mut publisher = cluster[0].v5("publishes");
    let jobs = publish_numbers(&mut publisher, 0..100).split_off(1);
    let mut new = connect_subscriber(&cluster, 1, &Connect::v5("new").persistent(), "$share/g/t");
    assert_eq!(read_payloads(&mut new, jobs.len()), jobs);
}

#[test]
fn messages_for_a_transient_member_are_counted_when_its_node_dies() {
    let mut cluster = Cluster::start_with_settings(3, &["cluster.grace_period=5m"]);
    let mut member = cluster[2].v5("member");
    assert_eq!(member.subscribe("$share/g/jobs", 1), 1);
    let mut publisher = cluster[0].v5("publisher");
    cluster.pause(2);
    for number in 0..7 {
        assert_eq!(publisher.publish("jobs", number.to_string(), 1), 0);
    }
    cluster.kill(2);
    wait_until("the lost messages are counted", WAIT_TIMEOUT, || {
        cluster.ctl(0, &["status", "--figures"])["dropped"]["slow"] == 7
    });
}

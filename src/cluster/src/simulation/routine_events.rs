//! Routine events: pauses, CPU throttling, short outages and drains. Random runs use the same checks as the scenarios.

use super::injected_faults::InjectedFault;
use super::scenarios::{TIMEOUT, is_replication, isolate_node, node, run, scenario_profile, wait_until};
use super::scripted_client::{Client, with_session, with_will, without_session};
use super::world::{FaultProfile, World};
use crate::operator::commands::ClusterCommand;
use crate::settings::MemberOptions;
use futures_util::future::join_all;
use nightjar_base::ShardId;
use nightjar_mqtt::{Connect, QoS, ReasonCode, Will};
use nightjar_platform::task;
use nightjar_store::simulated_disk::Random;
use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);

/// Checks that `event` disconnects no client and publishes no will, and that every subscriber gets every message once
/// and in order. Each node has a publisher with a will, a persistent subscriber and a transient subscriber.
pub(super) async fn assert_unnoticed_by_clients(world: &World, event: impl Future) {
    const TOPIC: &str = "routine";
    let will = |connect: &mut Connect| {
        connect.will = Some(Will { topic: TOPIC.to_owned(), payload: b"will".to_vec(), ..Will::default() })
    };
    let (mut publishers, mut subscribers) = (Vec::new(), Vec::new());
    // Wait for any leader and voter changes that earlier faults have left pending.
    task::sleep(3 * SECOND).await;
    for node in world.running_nodes() {
        publishers.push(Client::connect_within(&node, &format!("publisher {}", node.id), will, TIMEOUT).await);
        for (kind, options) in [("persistent", with_session as fn(&mut Connect)), ("transient", without_session)] {
            let mut subscriber = Client::connect_within(&node, &format!("{kind} {}", node.id), options, TIMEOUT).await;
            assert!(subscriber.subscribe(TOPIC, TIMEOUT).await);
            subscribers.push(subscriber);
        }
    }
    let is_over = Cell::new(false);
    let publish = async |(number, publisher): (usize, &mut Client)| {
        let mut sent = Vec::new();
        while !is_over.get() {
            let payload = format!("{number} {}", sent.len());
            assert!(
                publisher.publish(TOPIC, &payload, QoS::ExactlyOnce).await,
                "message {payload} is not acknowledged"
            );
            sent.push(payload);
            task::sleep(SECOND).await;
        }
        sent
    };
    let receive = async |subscriber: &mut Client| {
        while !is_over.get() {
            tokio::join!(subscriber.receive_for(SECOND), task::sleep(SECOND));
        }
    };
    let run_event = async {
        event.await;
        task::sleep(2 * SECOND).await;
        is_over.set(true);
    };
    let (sent, ..) = tokio::join!(
        join_all(publishers.iter_mut().enumerate().map(publish)),
        join_all(subscribers.iter_mut().map(receive)),
        run_event
    );
    join_all(subscribers.iter_mut().map(Client::receive_until_idle)).await;
    for subscriber in &mut subscribers {
        // The sort is stable, so it keeps the order of each publisher.
        subscriber.received.sort_by_key(|payload| payload.chars().next());
        assert_eq!(subscriber.received, sent.concat());
    }
    for client in subscribers.iter_mut().chain(&mut publishers) {
        assert!(client.ping(TIMEOUT).await, "a client was disconnected");
    }
}

/// Pauses the node `from`, and connects its client to the node `to`. The paused node resumes after the additional delay
/// `extra`. Checks that the old connection then gets no message.
pub(super) async fn assert_takeover_from_paused(world: &World, (from, to): (usize, usize), extra: Duration) {
    task::sleep(3 * SECOND).await;
    let (paused, other) = (node(world, from), node(world, to));
    let mut stale = Client::connect_within(&paused, "moves", with_session, TIMEOUT).await;
    assert!(stale.subscribe("moves", TIMEOUT).await);
    paused.process.pause();
    let mut current = Client::connect_within(&other, "moves", with_session, 10 * SECOND).await;
    assert!(current.publish("moves", "newer", QoS::AtLeastOnce).await);
    task::sleep(extra).await;
    paused.process.resume();
    tokio::join!(stale.receive_until_idle(), current.wait_for_first_message(TIMEOUT));
    assert_eq!(stale.received, [""; 0], "a stale connection got a message");
}

/// Runs a scenario with the default grace period.
fn run_scenario(steps: impl AsyncFn(&Arc<World>)) {
    run(
        FaultProfile { options: MemberOptions::default(), ..scenario_profile() },
        InjectedFault::None,
        &async |world: &Arc<World>| {
            steps(world).await;
            true
        },
    );
}

/// A node is paused or isolated, and its client reconnects elsewhere. The node then catches up with the shards before
/// the control group tells it that it was fenced.
#[test]
fn a_connection_that_was_taken_over_gets_no_more_messages() {
    for is_paused in [true, false] {
        run_scenario(async |world| {
            let (healthy, silent) = (node(world, 0), node(world, 1));
            let mut stale = Client::connect(&silent, "device", with_session).await.unwrap();
            assert!(stale.subscribe("topic", TIMEOUT).await);
            let mut publisher = Client::connect(&healthy, "publisher", without_session).await.unwrap();
            let (id, control) = (silent.id, ShardId(world.profile.shards));
            world.lost_requests.set(move |_, to, class, request| to == id && is_replication(request, class, control));
            if is_paused {
                silent.process.pause();
                assert!(publisher.publish("topic", "before", QoS::AtLeastOnce).await);
            } else {
                isolate_node(world, id);
            }
            let mut current = Client::connect_within(&healthy, "device", with_session, 2 * SECOND).await;
            assert!(publisher.publish("topic", "after", QoS::AtLeastOnce).await);
            silent.process.resume();
            world.heal_network();
            task::sleep(2 * SECOND).await;
            world.lost_requests.clear();
            tokio::join!(stale.receive_until_idle(), current.receive_until_idle());
            assert_eq!(stale.received, [""; 0]);
            assert_eq!(current.received.last().unwrap(), "after");
        });
    }
}

#[test]
fn a_pause_of_ten_seconds_goes_unnoticed() {
    for leader_or_follower in [0, 1] {
        run_scenario(async |world| {
            assert_unnoticed_by_clients(world, world.pause(leader_or_follower, 10 * SECOND)).await
        });
    }
}

#[test]
fn a_pause_of_all_nodes_may_exceed_the_grace_period() {
    run_scenario(async |world| {
        assert_unnoticed_by_clients(world, join_all((0..3).map(|number| world.pause(number, 18 * SECOND)))).await
    });
}

#[test]
fn a_network_outage_of_ten_seconds_goes_unnoticed() {
    for leader_or_follower in [0, 1] {
        run_scenario(async |world| {
            let outage = async {
                isolate_node(world, node(world, leader_or_follower).id);
                task::sleep(10 * SECOND).await;
                world.heal_network();
            };
            assert_unnoticed_by_clients(world, outage).await;
        });
    }
}

#[test]
fn cpu_throttling_goes_unnoticed() {
    for offsets in [[0, 0, 0], [0, 33, 66], [0, 50, 50], [0, 74, 26]] {
        run_scenario(async |world| {
            assert_unnoticed_by_clients(
                world,
                join_all((0..3).map(|number| world.throttle(number, offsets[number], 250))),
            )
            .await;
        });
    }
}

#[test]
fn wills_wait_for_the_grace_period_unless_the_process_has_exited() {
    for (has_exited, expected_ms) in [(true, 2_000..4_000), (false, 15_000..18_000)] {
        run_scenario(async |world| {
            let mut watcher = Client::connect(&node(world, 0), "watcher", without_session).await.unwrap();
            assert!(watcher.subscribe("will", TIMEOUT).await);
            let _device = Client::connect(&node(world, 1), "device", with_will(0)).await.unwrap();
            let begin = world.elapsed_ms();
            if has_exited {
                world.crash(1, &mut Random(1)).await
            } else {
                node(world, 1).process.pause()
            }
            watcher.wait_for_first_message(TIMEOUT).await;
            assert!(expected_ms.contains(&(world.elapsed_ms() - begin)), "after {} ms", world.elapsed_ms() - begin);
        });
    }
}

/// A client abandons a paused node and connects to another one. Its first CONNECT is read only after the pause.
#[test]
fn a_connect_that_waited_through_a_pause_takes_no_session_over() {
    run_scenario(async |world| {
        let paused = node(world, 1);
        paused.process.pause();
        assert!(Client::try_connect_within(&paused, "device", with_session, 3 * SECOND).await.is_none());
        let mut current = Client::connect(&node(world, 0), "device", with_session).await.unwrap();
        paused.process.resume();
        task::sleep(3 * SECOND).await;
        assert!(current.ping(SECOND).await);
    });
}

#[test]
fn a_shared_subscription_avoids_a_silent_node() {
    run_scenario(async |world| {
        let mut members = Vec::new();
        for number in [0, 1] {
            members.push(
                Client::connect(&node(world, number), &format!("member {number}"), without_session).await.unwrap(),
            );
            assert!(members[number].subscribe("$share/group/topic", TIMEOUT).await);
        }
        node(world, 1).process.pause();
        task::sleep(2 * SECOND).await;
        for number in [0, 2] {
            let mut publisher = Client::connect(&node(world, number), "publisher", without_session).await.unwrap();
            for _ in 0..4 {
                assert!(publisher.publish("topic", "message", QoS::AtLeastOnce).await);
            }
        }
        members[0].receive_until_idle().await;
        assert_eq!(members[0].received.len(), 8);
    });
}

#[test]
fn a_drain_fails_readiness_before_it_moves_clients() {
    run_scenario(async |world| {
        let drained = node(world, 0);
        let mut client = Client::connect(&drained, "client", with_session).await.unwrap();
        let status = drained.member.command(ClusterCommand::Drain("n1".to_owned())).await.unwrap();
        assert!(status.unready().is_some());
        assert_eq!(client.next_reason_code(SECOND * 49 / 10).await, None);
        assert_eq!(client.next_reason_code(SECOND / 2).await, Some(ReasonCode::UseAnotherServer));
        wait_until("it is drained", || drained.member.status().nodes.iter().any(|node| node.drained)).await;
    });
}

#[test]
fn clean_connections_share_log_entries() {
    run(FaultProfile { shards: 1, ..scenario_profile() }, InjectedFault::None, &async |world: &Arc<World>| {
        let entries = || node(world, 0).groups().unwrap().all().map(|group| group.progress().1).sum::<u64>();
        let visit = async |number: usize, id: &str| {
            let mut client = Client::connect(&node(world, number), id, without_session).await.unwrap();
            assert!(client.subscribe(id, TIMEOUT).await && client.publish(id, "message", QoS::AtLeastOnce).await);
            client.disconnect().await;
        };
        let has_all_limits = || {
            let observer = node(world, 0);
            let shard = observer.store.lock(ShardId(0));
            let limits = shard.record("retention/dead-letters");
            limits.is_some_and(|limits| ["n1", "n2", "n3"].iter().all(|name| limits.value.contains(name)))
        };
        wait_until("each node has stored its retention limits", has_all_limits).await;
        task::sleep(SECOND).await;
        let before = entries();
        for number in 0..10 {
            visit(1, &format!("visitor {number}")).await;
        }
        assert_eq!(entries() - before, 2 * 10);
        task::sleep(SECOND).await;
        assert_eq!(entries() - before, 2 * 10 + 2, "the last detach and the last route follow");
        let begin = world.elapsed_ms();
        for number in [0, 1, 1, 2] {
            visit(number, "returns").await;
        }
        assert!(world.elapsed_ms() - begin < 250, "a client has waited for its deferred detach");
        true
    });
}

#[test]
fn a_publisher_is_disconnected_although_its_live_messages_are_stuck() {
    run_scenario(async |world| {
        let isolated = node(world, 1);
        let mut subscriber = Client::connect(&node(world, 0), "subscriber", without_session).await.unwrap();
        assert!(subscriber.subscribe("topic", TIMEOUT).await);
        let mut publisher = Client::connect(&isolated, "publisher", with_session).await.unwrap();
        isolate_node(world, isolated.id);
        publisher.send_publish("topic", "stuck", QoS::AtMostOnce, false);
        let deadline = MemberOptions::default().grace_period + 2 * SECOND;
        assert!(task::timeout(deadline, publisher.wait_closed()).await.is_ok());
    });
}

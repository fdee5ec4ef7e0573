//! Connections, routes, wills and live messages across impaired links.

use super::{SECOND, is_ready, roles};
use crate::raft::RaftTiming;
use crate::requests::ClusterRequest;
use crate::rpc::{LinkConditions, Request};
use crate::safeguard::{SWITCHED_OFF, Safeguard};
use crate::simulation::injected_faults::InjectedFault;
use crate::simulation::mqtt_client::{MqttConnection, Received};
use crate::simulation::node::SimulatedNode;
use crate::simulation::scenarios::{TIMEOUT, check, check_in, is_replication, isolate, node, profile, run, until};
use crate::simulation::scripted_client::{Client, with_session, with_will, without_session};
use crate::simulation::world::{FaultProfile, World};
use nightjar_base::ShardId;
use nightjar_mqtt::{Connect, Packet, QoS, Version};
use nightjar_platform::task;
use std::sync::Arc;

/// 1. Two followers miss each other. A client of the one connects to the other, which has fewer clients.
/// 2. It is sent on as soon as that node sends its own clients away. No node advises to start or replace another.
#[test]
fn a_connect_across_a_cut_link_is_sent_on() {
    assert!(run(profile(), InjectedFault::None, &async |world: &Arc<World>| {
        let (old, new) = (node(world, 1), node(world, 2));
        let _clients = [
            Client::connect(&old, "client", with_session).await.unwrap(),
            Client::connect(&old, "other", without_session).await.unwrap(),
        ];
        world.network.cut(old.id, new.id);
        world.network.cut(new.id, old.id);
        let mut connection = MqttConnection::new(new.connect().unwrap()).await;
        connection.send(&Packet::Connect(Box::new(Connect::new(Version::V5, "client"))));
        let answer = connection.receive_within(7 * SECOND).await;
        for (number, expected) in [(0, "has no link to a node"), (1, "n3 is running, but"), (2, "n2 is running, but")] {
            let advice = node(world, number).member.status().advice.join("; ");
            assert!(advice.contains(expected) && !advice.contains("down") && !advice.contains("copied"), "{advice}");
        }
        matches!(answer, Received::Closed)
    }));
}

/// A client without a session that has subscribed to "topic".
async fn live_subscriber(node: &SimulatedNode) -> Client {
    let mut subscriber = Client::connect(node, "subscriber", without_session).await.unwrap();
    assert!(subscriber.subscribe("topic", TIMEOUT).await);
    subscriber
}

fn is_forward(request: &Request) -> bool {
    request.kind == ClusterRequest::Forward.number()
}

/// 1. Of five nodes, one gets no entries of the control group. A live message for it waits at another one.
/// 2. That one is cut off and fenced. Its publisher goes on at a third node.
/// 3. The first message gets through at last, to a node that has not applied the fence. It does not come behind the second.
#[test]
fn a_node_that_lags_takes_nothing_of_a_fenced_process_behind_newer_messages() {
    let five = FaultProfile { nodes: 5, shards: 1, ..profile() };
    check_in(five, InjectedFault::Without(Safeguard::AnnounceFences), async |world| {
        roles(world).await;
        let leads = |node: &Arc<SimulatedNode>| node.groups().unwrap().all().any(|group| group.leads());
        let followers: Vec<_> = world.nodes().into_iter().filter(|node| !leads(node)).collect();
        let (old, new, lagging) = (&followers[0], &followers[1], &followers[2]);
        let mut subscriber = live_subscriber(lagging).await;
        let mut publisher = Client::connect(old, "publisher", with_session).await.unwrap();
        let (from_node, to_node) = (old.id, lagging.id);
        let lose = |forwarded: bool| {
            world.lost_requests.set(move |from, to, class, request| {
                to == to_node
                    && (is_replication(request, class, ShardId(1))
                        || forwarded && from == from_node && is_forward(request))
            });
        };
        lose(true);
        assert!(publisher.publish("topic", "first", QoS::AtLeastOnce).await);
        isolate(world, from_node);
        let mut publisher = Client::connect_within(new, "publisher", with_session, TIMEOUT).await;
        assert!(publisher.publish("topic", "second", QoS::AtLeastOnce).await);
        subscriber.receive_one(SECOND).await;
        lose(false);
        world.network.restore(from_node, to_node);
        subscriber.receive_all().await;
        subscriber.received == ["second"]
    });
}

/// 1. Two followers miss each other, and live messages wait at the one for the other.
/// 2. Their publisher connects again four seconds later. It waits until the link counts as cut, and no longer.
///    The messages are dropped then, so they cannot come behind its next ones.
#[test]
fn a_publisher_waits_for_a_cut_link_only_until_that_counts_as_cut() {
    assert!(run(profile(), InjectedFault::None, &async |world: &Arc<World>| {
        let (stays, set_aside) = (node(world, 1), node(world, 2));
        let subscriber = live_subscriber(&set_aside).await;
        let mut publisher = Client::connect(&stays, "publisher", without_session).await.unwrap();
        let _other = Client::connect(&stays, "other", without_session).await.unwrap();
        world.network.cut(stays.id, set_aside.id);
        assert!(publisher.publish("topic", "waits", QoS::AtLeastOnce).await);
        // Without clients the node is not fenced, so the queue for it stays.
        drop(subscriber);
        task::sleep(4 * SECOND).await;
        Client::connect_soon(&stays, "publisher", without_session, 2 * SECOND).await.is_some()
            && stays.member.forwarding.waiting_bytes() == 0
    }));
}

/// 1. The live messages of a node do not get through for seven seconds. Its heartbeats do, so all nodes keep their clients.
/// 2. A publisher moves to the node of the subscriber. It is accepted once its message has arrived, so the next one comes second.
#[test]
fn a_publisher_waits_for_its_live_messages_while_the_link_is_not_cut() {
    check(InjectedFault::Without(Safeguard::WaitForForwarded), async |world| {
        let (old, new) = (node(world, 1), node(world, 2));
        let mut subscriber = live_subscriber(&new).await;
        let mut publisher = Client::connect(&old, "publisher", with_session).await.unwrap();
        world.lost_requests.set(|_, _, _, request| is_forward(request));
        assert!(publisher.publish("topic", "first", QoS::AtLeastOnce).await);
        let moves = async {
            let mut publisher = Client::connect_within(&new, "publisher", with_session, TIMEOUT).await;
            assert!(publisher.publish("topic", "second", QoS::AtLeastOnce).await);
        };
        let is_mended = async {
            task::sleep(7 * SECOND).await;
            world.lost_requests.clear();
        };
        tokio::join!(moves, is_mended);
        subscriber.receive_all().await;
        subscriber.received == ["first", "second"]
    });
}

/// 1. The leader of the shard publishes the will of a client. Its live messages do not get through for three seconds.
/// 2. The client is back at another node meanwhile. What it publishes there does not come before its will.
#[test]
fn a_will_is_not_overtaken_by_the_next_message_of_its_client() {
    check(InjectedFault::Without(Safeguard::WaitForForwarded), async |world| {
        let (leader, home) = (node(world, 0).id, node(world, 1));
        let mut subscriber = Client::connect(&node(world, 2), "subscriber", without_session).await.unwrap();
        assert!(subscriber.subscribe("will", TIMEOUT).await);
        world.lost_requests.set(move |from, _, _, request| from == leader && is_forward(request));
        drop(Client::connect(&home, "client", with_will(0)).await.unwrap());
        task::sleep(SECOND).await;
        let mut client = Client::connect(&home, "client", with_session).await.unwrap();
        assert!(client.publish("will", "back", QoS::AtLeastOnce).await);
        task::sleep(2 * SECOND).await;
        world.lost_requests.clear();
        subscriber.receive_all().await;
        subscriber.received == ["will", "back"]
    });
}

/// A client gives up while its CONNECT waits for its last will to reach another node. That attempt leaves no will.
#[test]
fn a_connect_that_is_given_up_behind_a_will_leaves_no_will() {
    assert!(run(profile(), InjectedFault::None, &async |world: &Arc<World>| {
        let mut subscriber = Client::connect(&node(world, 2), "subscriber", without_session).await.unwrap();
        assert!(subscriber.subscribe("will", TIMEOUT).await);
        // At the leader it waits for the task that publishes the will, elsewhere for its own copy.
        for home in [node(world, 0), node(world, 1)] {
            world.lost_requests.set(|_, _, _, request| is_forward(request));
            drop(Client::connect(&home, "client", with_will(0)).await.unwrap());
            task::sleep(SECOND).await;
            assert!(Client::connect_soon(&home, "client", with_will(0), 2 * SECOND).await.is_none());
            world.lost_requests.clear();
            subscriber.receive_all().await;
        }
        subscriber.received == ["will", "will"]
    }));
}

/// 1. The last subscriber of a filter leaves, while the control group commits nothing for twelve seconds.
/// 2. Another one subscribes meanwhile. The removal of the route is committed late, and it gets messages all the same.
#[test]
fn a_route_that_is_removed_late_is_published_again() {
    check(InjectedFault::Without(Safeguard::RepeatRoutes), async |world| {
        SWITCHED_OFF.with_borrow_mut(|off| off.push(Safeguard::ReplaceSlowLeader));
        let first = live_subscriber(&node(world, 1)).await;
        let mut second = Client::connect(&node(world, 1), "second", without_session).await.unwrap();
        let control = ShardId(world.profile.shards);
        world.lost_requests.set(move |_, _, class, request| is_replication(request, class, control));
        drop(first);
        task::sleep(5 * SECOND).await;
        second.send_subscribe("topic");
        task::sleep(9 * SECOND).await;
        world.lost_requests.clear();
        assert!(second.suback(TIMEOUT).await);
        task::sleep(TIMEOUT).await;
        let mut publisher = Client::connect(&node(world, 2), "publisher", without_session).await.unwrap();
        assert!(publisher.publish("topic", "routed", QoS::AtLeastOnce).await);
        second.receive_all().await;
        second.received == ["routed"]
    });
}

/// With a heartbeat every six seconds, live messages over a link with some delay arrive. Of two nodes that miss each other, one
/// stops serving.
#[test]
fn rare_heartbeats_lose_no_live_message_and_find_a_cut_link() {
    let timing = RaftTiming { heartbeat: 6 * SECOND, election_timeout: 20 * SECOND, ..RaftTiming::default() };
    assert!(run(FaultProfile { timing, ..profile() }, InjectedFault::None, &async |world: &Arc<World>| {
        let (from, to) = (node(world, 1), node(world, 2));
        let mut subscriber = live_subscriber(&to).await;
        let mut publisher = Client::connect(&from, "publisher", without_session).await.unwrap();
        world.set_conditions(
            from.id,
            to.id,
            LinkConditions { delay: (SECOND / 5, SECOND / 5), ..LinkConditions::default() },
        );
        for _ in 0..200 {
            assert!(publisher.publish("topic", "live", QoS::AtLeastOnce).await);
            task::sleep(SECOND / 25).await;
        }
        subscriber.receive_all().await;
        world.network.cut(from.id, to.id);
        until("one is set aside", || is_ready(&from) != is_ready(&to)).await;
        subscriber.received.len() == 200
    }));
}

/// The link from a node that leads nothing carries 30 kB a second, so a full batch of live messages takes nine. All of them arrive.
#[test]
fn live_messages_get_through_a_slow_link() {
    assert!(run(FaultProfile { shards: 1, ..profile() }, InjectedFault::None, &async |world: &Arc<World>| {
        let (leader, followers, _) = roles(world).await;
        let leads_nothing = |from: &Arc<SimulatedNode>| !from.groups().unwrap().control().leads();
        let from = followers.into_iter().map(|number| node(world, number)).find(leads_nothing).unwrap();
        let to = node(world, leader);
        let mut subscriber = live_subscriber(&to).await;
        let mut publisher = Client::connect(&from, "publisher", without_session).await.unwrap();
        world.set_conditions(from.id, to.id, LinkConditions { bytes_per_second: 30_000, ..LinkConditions::default() });
        for _ in 0..12 {
            assert!(publisher.publish("topic", &"x".repeat(50_000), QoS::AtLeastOnce).await);
        }
        subscriber.receive_for(22 * SECOND).await;
        subscriber.received.len() == 12
    }));
}

/// The route for a long filter takes two and a half seconds to the leader, each time that it is proposed. The SUBACK comes.
#[test]
fn a_route_gets_through_a_slow_link() {
    check(InjectedFault::Without(Safeguard::WaitLongerForControl), async |world| {
        let (leader, slow) = (node(world, 0), node(world, 1));
        let mut subscriber = Client::connect(&slow, "subscriber", without_session).await.unwrap();
        let conditions = LinkConditions { bytes_per_second: 20_000, ..LinkConditions::default() };
        world.set_conditions(slow.id, leader.id, conditions);
        subscriber.subscribe(&"x".repeat(50_000), 10 * SECOND).await
    });
}

/// Live messages do not get through for seven seconds, and twice in that time the link is cut for a moment. The subscriber stays
/// connected, so it gets them.
#[test]
fn live_messages_are_kept_while_their_link_flaps() {
    assert!(run(profile(), InjectedFault::None, &async |world: &Arc<World>| {
        let (from, to) = (node(world, 1), node(world, 2));
        let mut subscriber = live_subscriber(&to).await;
        let mut publisher = Client::connect(&from, "publisher", without_session).await.unwrap();
        world.lost_requests.set(|_, _, _, request| is_forward(request));
        assert!(publisher.publish("topic", "kept", QoS::AtLeastOnce).await);
        for _ in 0..2 {
            task::sleep(3 * SECOND).await;
            world.network.cut(from.id, to.id);
            task::sleep(SECOND / 2).await;
            world.heal();
        }
        world.lost_requests.clear();
        subscriber.receive_all().await;
        subscriber.received == ["kept"]
    }));
}

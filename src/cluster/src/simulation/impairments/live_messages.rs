//! Connections, routes, wills and live messages across impaired links.

use super::{SECOND, is_ready, wait_for_shard_roles};
use crate::raft::RaftTiming;
use crate::requests::ClusterRequest;
use crate::rpc::{LinkConditions, Request};
use crate::safeguard::{DISABLED_SAFEGUARDS, Safeguard};
use crate::simulation::injected_faults::InjectedFault;
use crate::simulation::mqtt_client::{MqttConnection, Received};
use crate::simulation::node::SimulatedNode;
use crate::simulation::scenarios::{
    TIMEOUT, assert_fault_breaks_scenario, check_with_profile, is_replication, isolate_node, node, run,
    scenario_profile, wait_until,
};
use crate::simulation::scripted_client::{Client, with_session, with_will, without_session};
use crate::simulation::world::{FaultProfile, World};
use nightjar_base::ShardId;
use nightjar_mqtt::{Connect, Packet, QoS, Version};
use nightjar_platform::task;
use std::sync::Arc;

/// 1. Two followers cannot reach each other. A client of the first connects to the second, which has fewer clients.
/// 2. The client is redirected as soon as the second node redirects its own. No node advises starting or replacing
///    another.
#[test]
fn a_connect_across_a_cut_link_is_redirected() {
    assert!(run(scenario_profile(), InjectedFault::None, &async |world: &Arc<World>| {
        let (old, new) = (node(world, 1), node(world, 2));
        let _clients = [
            Client::connect(&old, "client", with_session).await.unwrap(),
            Client::connect(&old, "other", without_session).await.unwrap(),
        ];
        world.network.cut(old.id, new.id);
        world.network.cut(new.id, old.id);
        let mut connection = MqttConnection::new(new.connect_client().unwrap()).await;
        connection.send(&Packet::Connect(Box::new(Connect::new(Version::V5, "client"))));
        let answer = connection.receive_within(7 * SECOND).await;
        for (number, expected) in [(0, "has no link to a node"), (1, "n3 is running, but"), (2, "n2 is running, but")] {
            let advice = node(world, number).member.status().advice.join("; ");
            assert!(advice.contains(expected) && !advice.contains("down") && !advice.contains("copied"), "{advice}");
        }
        matches!(answer, Received::Closed)
    }));
}

/// Connects a client without a persistent session, and subscribes it to "topic".
async fn connect_live_subscriber(node: &SimulatedNode) -> Client {
    let mut subscriber = Client::connect(node, "subscriber", without_session).await.unwrap();
    assert!(subscriber.subscribe("topic", TIMEOUT).await);
    subscriber
}

fn is_forward_request(request: &Request) -> bool {
    request.kind == ClusterRequest::Forward.wire_number()
}

/// 1. One of five nodes receives no control group entries. A live message for it is queued at a second node.
/// 2. The second node is isolated and fenced. Its publisher continues at a third node.
/// 3. The old message finally reaches the first node, which has not applied the fence. It must not follow the new one.
#[test]
fn a_lagging_node_drops_late_messages_from_a_fenced_process() {
    let five = FaultProfile { nodes: 5, shards: 1, ..scenario_profile() };
    check_with_profile(five, InjectedFault::Without(Safeguard::AnnounceFences), async |world| {
        wait_for_shard_roles(world).await;
        let leads = |node: &Arc<SimulatedNode>| node.groups().unwrap().all().any(|group| group.leads());
        let followers: Vec<_> = world.running_nodes().into_iter().filter(|node| !leads(node)).collect();
        let (old, new, lagging) = (&followers[0], &followers[1], &followers[2]);
        let mut subscriber = connect_live_subscriber(lagging).await;
        let mut publisher = Client::connect(old, "publisher", with_session).await.unwrap();
        let (from_node, to_node) = (old.id, lagging.id);
        let lose = |forwarded: bool| {
            world.lost_requests.set(move |from, to, class, request| {
                to == to_node
                    && (is_replication(request, class, ShardId(1))
                        || forwarded && from == from_node && is_forward_request(request))
            });
        };
        lose(true);
        assert!(publisher.publish("topic", "first", QoS::AtLeastOnce).await);
        isolate_node(world, from_node);
        let mut publisher = Client::connect_within(new, "publisher", with_session, TIMEOUT).await;
        assert!(publisher.publish("topic", "second", QoS::AtLeastOnce).await);
        subscriber.wait_for_first_message(SECOND).await;
        lose(false);
        world.network.restore(from_node, to_node);
        subscriber.receive_until_idle().await;
        subscriber.received == ["second"]
    });
}

/// 1. Two followers cannot reach each other, and live messages queue up between them.
/// 2. The publisher reconnects four seconds later, and waits only until the link counts as down. The queued messages
///    are then dropped, so they cannot arrive after its next ones.
#[test]
fn a_publisher_waits_for_a_cut_link_only_until_the_cut_is_detected() {
    assert!(run(scenario_profile(), InjectedFault::None, &async |world: &Arc<World>| {
        let (serving, excluded) = (node(world, 1), node(world, 2));
        let subscriber = connect_live_subscriber(&excluded).await;
        let mut publisher = Client::connect(&serving, "publisher", without_session).await.unwrap();
        let _other = Client::connect(&serving, "other", without_session).await.unwrap();
        world.network.cut(serving.id, excluded.id);
        assert!(publisher.publish("topic", "waits", QoS::AtLeastOnce).await);
        // Disconnect the subscriber: a node without clients is not declared dead, so the forward queue for it stays.
        drop(subscriber);
        task::sleep(4 * SECOND).await;
        Client::try_connect_within(&serving, "publisher", without_session, 2 * SECOND).await.is_some()
            && serving.member.forwarding.queued_message_bytes() == 0
    }));
}

/// 1. The live messages of a node do not get through for seven seconds. Its heartbeats do, so all nodes keep their
///    clients.
/// 2. A publisher moves to the node of the subscriber. It is accepted once its message has arrived, so the next one
///    comes second.
#[test]
fn a_publisher_waits_for_its_live_messages_while_the_link_is_not_cut() {
    assert_fault_breaks_scenario(InjectedFault::Without(Safeguard::WaitForForwarded), async |world| {
        let (old, new) = (node(world, 1), node(world, 2));
        let mut subscriber = connect_live_subscriber(&new).await;
        let mut publisher = Client::connect(&old, "publisher", with_session).await.unwrap();
        world.lost_requests.set(|_, _, _, request| is_forward_request(request));
        assert!(publisher.publish("topic", "first", QoS::AtLeastOnce).await);
        let moves = async {
            let mut publisher = Client::connect_within(&new, "publisher", with_session, TIMEOUT).await;
            assert!(publisher.publish("topic", "second", QoS::AtLeastOnce).await);
        };
        let repair = async {
            task::sleep(7 * SECOND).await;
            world.lost_requests.clear();
        };
        tokio::join!(moves, repair);
        subscriber.receive_until_idle().await;
        subscriber.received == ["first", "second"]
    });
}

/// 1. The leader of the shard publishes the will of a client. Its live messages do not get through for three seconds.
/// 2. The client reconnects at another node in the meantime. Its next message must not overtake its will.
#[test]
fn a_will_is_not_overtaken_by_the_next_message_of_its_client() {
    assert_fault_breaks_scenario(InjectedFault::Without(Safeguard::WaitForForwarded), async |world| {
        let (leader, client_node) = (node(world, 0).id, node(world, 1));
        let mut subscriber = Client::connect(&node(world, 2), "subscriber", without_session).await.unwrap();
        assert!(subscriber.subscribe("will", TIMEOUT).await);
        world.lost_requests.set(move |from, _, _, request| from == leader && is_forward_request(request));
        drop(Client::connect(&client_node, "client", with_will(0)).await.unwrap());
        task::sleep(SECOND).await;
        let mut client = Client::connect(&client_node, "client", with_session).await.unwrap();
        assert!(client.publish("will", "back", QoS::AtLeastOnce).await);
        task::sleep(2 * SECOND).await;
        world.lost_requests.clear();
        subscriber.receive_until_idle().await;
        subscriber.received == ["will", "back"]
    });
}

/// A client abandons a CONNECT that is waiting for its previous will to reach another node. That attempt publishes no
/// will.
#[test]
fn a_connect_abandoned_while_waiting_for_a_will_publishes_no_will() {
    assert!(run(scenario_profile(), InjectedFault::None, &async |world: &Arc<World>| {
        let mut subscriber = Client::connect(&node(world, 2), "subscriber", without_session).await.unwrap();
        assert!(subscriber.subscribe("will", TIMEOUT).await);
        // On the leader, the CONNECT waits for the task that publishes the will. On another node, it waits for that
        // node's copy of the will.
        for client_node in [node(world, 0), node(world, 1)] {
            world.lost_requests.set(|_, _, _, request| is_forward_request(request));
            drop(Client::connect(&client_node, "client", with_will(0)).await.unwrap());
            task::sleep(SECOND).await;
            assert!(Client::try_connect_within(&client_node, "client", with_will(0), 2 * SECOND).await.is_none());
            world.lost_requests.clear();
            subscriber.receive_until_idle().await;
        }
        subscriber.received == ["will", "will"]
    }));
}

/// 1. The last subscriber of a filter leaves, while the control group commits nothing for fourteen seconds.
/// 2. A new client subscribes in the meantime. It receives messages although the route's removal is committed late.
#[test]
fn a_route_that_is_removed_late_is_published_again() {
    assert_fault_breaks_scenario(InjectedFault::Without(Safeguard::RepeatRoutes), async |world| {
        DISABLED_SAFEGUARDS.with_borrow_mut(|off| off.push(Safeguard::ReplaceSlowLeader));
        let first = connect_live_subscriber(&node(world, 1)).await;
        let mut second = Client::connect(&node(world, 1), "second", without_session).await.unwrap();
        let control = ShardId(world.profile.shards);
        world.lost_requests.set(move |_, _, class, request| is_replication(request, class, control));
        drop(first);
        task::sleep(5 * SECOND).await;
        second.send_subscribe("topic");
        task::sleep(9 * SECOND).await;
        world.lost_requests.clear();
        assert!(second.wait_for_suback(TIMEOUT).await);
        task::sleep(TIMEOUT).await;
        let mut publisher = Client::connect(&node(world, 2), "publisher", without_session).await.unwrap();
        assert!(publisher.publish("topic", "routed", QoS::AtLeastOnce).await);
        second.receive_until_idle().await;
        second.received == ["routed"]
    });
}

/// With a heartbeat every six seconds, live messages still cross a link with some delay. If two nodes cannot reach each
/// other, one stops serving.
#[test]
fn rare_heartbeats_lose_no_live_message_and_find_a_cut_link() {
    let timing = RaftTiming { heartbeat: 6 * SECOND, election_timeout: 20 * SECOND, ..RaftTiming::default() };
    assert!(run(FaultProfile { timing, ..scenario_profile() }, InjectedFault::None, &async |world: &Arc<World>| {
        let (from, to) = (node(world, 1), node(world, 2));
        let mut subscriber = connect_live_subscriber(&to).await;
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
        subscriber.receive_until_idle().await;
        world.network.cut(from.id, to.id);
        wait_until("one is set aside", || is_ready(&from) != is_ready(&to)).await;
        subscriber.received.len() == 200
    }));
}

/// The link from a follower carries 30 kB per second, so a full batch of live messages takes nine seconds. All of them
/// arrive.
#[test]
fn live_messages_get_through_a_slow_link() {
    assert!(run(FaultProfile { shards: 1, ..scenario_profile() }, InjectedFault::None, &async |world: &Arc<World>| {
        let (leader, followers, _) = wait_for_shard_roles(world).await;
        let leads_nothing = |from: &Arc<SimulatedNode>| !from.groups().unwrap().control().leads();
        let from = followers.into_iter().map(|number| node(world, number)).find(leads_nothing).unwrap();
        let to = node(world, leader);
        let mut subscriber = connect_live_subscriber(&to).await;
        let mut publisher = Client::connect(&from, "publisher", without_session).await.unwrap();
        world.set_conditions(from.id, to.id, LinkConditions { bytes_per_second: 30_000, ..LinkConditions::default() });
        for _ in 0..12 {
            assert!(publisher.publish("topic", &"x".repeat(50_000), QoS::AtLeastOnce).await);
        }
        subscriber.receive_for(22 * SECOND).await;
        subscriber.received.len() == 12
    }));
}

/// Each proposal of a long filter's route takes 2.5 seconds to reach the leader. The SUBACK still arrives.
#[test]
fn a_route_gets_through_a_slow_link() {
    assert_fault_breaks_scenario(InjectedFault::Without(Safeguard::WaitLongerForControl), async |world| {
        let (leader, slow) = (node(world, 0), node(world, 1));
        let mut subscriber = Client::connect(&slow, "subscriber", without_session).await.unwrap();
        let conditions = LinkConditions { bytes_per_second: 20_000, ..LinkConditions::default() };
        world.set_conditions(slow.id, leader.id, conditions);
        subscriber.subscribe(&"x".repeat(50_000), 10 * SECOND).await
    });
}

/// Live messages do not get through for seven seconds, and twice in that time the link is cut for a moment. The
/// subscriber stays connected, so it gets them.
#[test]
fn live_messages_are_kept_while_their_link_flaps() {
    assert!(run(scenario_profile(), InjectedFault::None, &async |world: &Arc<World>| {
        let (from, to) = (node(world, 1), node(world, 2));
        let mut subscriber = connect_live_subscriber(&to).await;
        let mut publisher = Client::connect(&from, "publisher", without_session).await.unwrap();
        world.lost_requests.set(|_, _, _, request| is_forward_request(request));
        assert!(publisher.publish("topic", "kept", QoS::AtLeastOnce).await);
        for _ in 0..2 {
            task::sleep(3 * SECOND).await;
            world.network.cut(from.id, to.id);
            task::sleep(SECOND / 2).await;
            world.heal_network();
        }
        world.lost_requests.clear();
        subscriber.receive_until_idle().await;
        subscriber.received == ["kept"]
    }));
}

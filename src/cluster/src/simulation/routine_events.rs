//! Scripted scenarios of routine events: pauses, short outages and drains.

use super::injected_faults::InjectedFault;
use super::scenarios::{TIMEOUT, is_replication, isolate, node, profile, run};
use super::scripted_client::{Client, with_session, without_session};
use super::world::World;
use nightjar_base::ShardId;
use nightjar_mqtt::QoS;
use nightjar_platform::task;
use std::sync::Arc;
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);

/// Runs a scenario in the usual cluster.
fn scenario(steps: impl AsyncFn(&Arc<World>)) {
    run(profile(), InjectedFault::None, &async |world: &Arc<World>| {
        steps(world).await;
        true
    });
}

/// A node is paused or isolated, and its client reconnects elsewhere. The node then catches up with the shards before the
/// control group tells it that it was fenced.
#[test]
fn a_connection_that_was_taken_over_gets_no_more_messages() {
    for is_paused in [true, false] {
        scenario(async |world| {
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
                isolate(world, id);
            }
            let mut current = Client::connect_within(&healthy, "device", with_session, 2 * SECOND).await;
            assert!(publisher.publish("topic", "after", QoS::AtLeastOnce).await);
            silent.process.resume();
            world.heal();
            task::sleep(2 * SECOND).await;
            world.lost_requests.clear();
            tokio::join!(stale.receive_all(), current.receive_all());
            assert_eq!(stale.received, [""; 0]);
            assert_eq!(current.received.last().unwrap(), "after");
        });
    }
}

//! Messages that take longer to replicate than a lease lasts.

use super::{SECOND, large_store_profile, submit_retained};
use crate::rpc::LinkConditions;
use crate::safeguard::Safeguard;
use crate::simulation::injected_faults::InjectedFault;
use crate::simulation::scenarios::{TIMEOUT, check_with_profile, node, run};
use crate::simulation::scripted_client::{Client, with_session};
use crate::simulation::world::World;
use std::sync::Arc;

/// Submits a 12 MiB message at `from`, which takes six seconds to reach `to`. Returns whether the follower's client
/// stays connected.
async fn client_survives_large_message(world: &World, from: usize, to: usize) -> bool {
    let (sender, follower) = (node(world, from), node(world, from.max(to)));
    let mut client = Client::connect(&follower, "client", with_session).await.unwrap();
    let conditions = LinkConditions { bytes_per_second: 2 << 20, ..LinkConditions::default() };
    world.set_conditions(sender.id, node(world, to).id, conditions);
    submit_retained(&sender, 12 << 20);
    client.send_retained("small", "value");
    let is_accepted = client.next_reason_code(TIMEOUT).await.is_some_and(|reason| !reason.is_error());
    is_accepted && client.next_reason_code(8 * SECOND).await.is_none()
}

#[test]
fn a_node_keeps_its_clients_while_it_receives_a_large_message() {
    let fault = InjectedFault::Without(Safeguard::AllowForLargeEntries);
    check_with_profile(large_store_profile(), fault, async |world| client_survives_large_message(world, 0, 1).await);
}

#[test]
fn a_node_keeps_its_clients_while_it_sends_a_large_message() {
    assert!(run(large_store_profile(), InjectedFault::None, &async |world: &Arc<World>| {
        client_survives_large_message(world, 1, 0).await
    }));
}

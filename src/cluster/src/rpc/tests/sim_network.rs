//! Tests of the simulated network, with tokio's clock paused.

use crate::rpc::tests::*;
use crate::rpc::{LinkConditions, SimEndpoint, SimNetwork};

fn join_echo_node(network: &Arc<SimNetwork>, id: u64) -> (SimEndpoint, Arc<EchoHandler>) {
    let handler = EchoHandler::new();
    (network.join(test_peer(id), Arc::<EchoHandler>::clone(&handler)), handler)
}

/// Sends the numbers from 0 to 99 and waits for no answer.
fn send_numbers(from: &SimEndpoint) {
    (0..100).for_each(|number| drop(from.call(B, ConnectionClass::Bulk, request(ECHO_REQUEST, vec![number]), TIMEOUT)));
}

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);

#[tokio::test(start_paused = true)]
async fn requests_keep_their_order_and_delays_do_not_add_up() {
    let network = SimNetwork::new(1);
    let ((a, _), (_b, b_handler)) = (join_echo_node(&network, 1), join_echo_node(&network, 2));
    let delay = (Duration::from_millis(1), Duration::from_millis(50));
    network.set_conditions(A, B, LinkConditions { delay, ..LinkConditions::default() });
    let started = tokio::time::Instant::now();
    send_numbers(&a);
    assert_eq!(a.call(B, ConnectionClass::Bulk, request(ECHO_REQUEST, "last"), TIMEOUT).await, Ok("last".into()));
    assert!((Duration::from_millis(1)..Duration::from_millis(60)).contains(&started.elapsed()));
    assert!(b_handler.received_requests.lock()[..100].iter().map(|(_, _, request)| request.payload[0]).eq(0..100));
    assert_eq!(
        a.call(NodeId(3), ConnectionClass::Heartbeat, request(ECHO_REQUEST, ""), TIMEOUT).await,
        Err(CallError::Unreachable)
    );
}

#[tokio::test(start_paused = true)]
async fn each_direction_is_cut_and_restored_independently() {
    let network = SimNetwork::new(1);
    let ((a, a_handler), (b, b_handler)) = (join_echo_node(&network, 1), join_echo_node(&network, 2));
    let call = a.call(B, ConnectionClass::Heartbeat, request(GATED_REQUEST, ""), TIMEOUT);
    wait_until("the request arrives", || b_handler.received_requests.lock().len() == 1).await;
    network.cut(A, B);
    assert_eq!(call.await, Err(CallError::Unreachable), "it was in flight");
    assert_eq!(a.call(B, ConnectionClass::Bulk, request(ECHO_REQUEST, ""), TIMEOUT).await, Err(CallError::Unreachable));
    assert_eq!(a.probe("node-2", ECHO_REQUEST, "".into(), TIMEOUT).await, Err(CallError::Unreachable));
    assert_eq!(b.call(A, ConnectionClass::Bulk, request(ECHO_REQUEST, "x"), TIMEOUT).await, Ok("x".into()));
    let lost = (
        a_handler.count_lost_connections(B, ConnectionClass::Heartbeat),
        b_handler.count_lost_connections(A, ConnectionClass::Heartbeat),
    );
    assert_eq!(lost, (1, 0));
    network.restore(A, B);
    assert_eq!(a.call(B, ConnectionClass::Bulk, request(ECHO_REQUEST, "y"), TIMEOUT).await, Ok("y".into()));
    assert_eq!(a.probe("node-2", ECHO_REQUEST, "z".into(), TIMEOUT).await, Ok("z".into()));
}

#[tokio::test(start_paused = true)]
async fn the_seed_determines_lost_and_duplicated_requests() {
    async fn run(seed: u64) -> Vec<u8> {
        let network = SimNetwork::new(seed);
        let ((a, _), (_b, handler)) = (join_echo_node(&network, 1), join_echo_node(&network, 2));
        network.set_conditions(A, B, LinkConditions { loss: 0.3, duplicate: 0.3, ..LinkConditions::default() });
        send_numbers(&a);
        network.set_conditions(A, B, LinkConditions::default());
        a.call(B, ConnectionClass::Bulk, request(ECHO_REQUEST, vec![255]), TIMEOUT).await.unwrap();
        let received = handler.received_requests.lock();
        received.iter().map(|(_, _, request)| request.payload[0]).collect()
    }
    let first = run(5).await;
    assert!(first.windows(2).any(|pair| pair[0] == pair[1]) && first.is_sorted());
    assert!((0..100).any(|number| !first.contains(&number)));
    assert_eq!(run(5).await, first);
    assert_ne!(run(6).await, first);
}

#[tokio::test(start_paused = true)]
async fn a_duplicated_request_has_one_answer() {
    let network = SimNetwork::new(1);
    let ((a, _), (_b, handler)) = (join_echo_node(&network, 1), join_echo_node(&network, 2));
    network.set_conditions(A, B, LinkConditions { duplicate: 1.0, ..LinkConditions::default() });
    assert_eq!(a.call(B, ConnectionClass::Bulk, request(ECHO_REQUEST, "x"), TIMEOUT).await, Ok("x".into()));
    wait_until("both came", || handler.received_requests.lock().len() == 2).await;
}

#[tokio::test(start_paused = true)]
async fn a_call_whose_answer_is_lost_times_out() {
    let network = SimNetwork::new(1);
    let ((a, _), (_b, handler)) = (join_echo_node(&network, 1), join_echo_node(&network, 2));
    network.set_conditions(B, A, LinkConditions { loss: 1.0, ..LinkConditions::default() });
    let started = tokio::time::Instant::now();
    let call = a.call(B, ConnectionClass::Bulk, request(ECHO_REQUEST, "lost"), Duration::from_secs(3));
    assert_eq!(call.await, Err(CallError::TimedOut));
    assert!(started.elapsed() >= Duration::from_secs(3));
    assert_eq!(handler.received_requests.lock().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn failing_the_lost_calls_leaves_other_calls_running() {
    let network = SimNetwork::new(1);
    let ((a, _), (_b, _)) = (join_echo_node(&network, 1), join_echo_node(&network, 2));
    network.set_conditions(A, B, LinkConditions { loss: 1.0, ..LinkConditions::default() });
    let lost = a.call(B, ConnectionClass::Bulk, request(ECHO_REQUEST, "lost"), TIMEOUT);
    network.set_conditions(A, B, LinkConditions::default());
    let other = a.call(B, ConnectionClass::Bulk, request(ECHO_REQUEST, "other"), TIMEOUT);
    network.fail_lost_calls();
    assert_eq!((lost.await, other.await), (Err(CallError::Unreachable), Ok("other".into())));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_left_is_unreachable_until_it_joins_again() {
    let network = SimNetwork::new(1);
    let ((a, a_handler), (_b, b_handler)) = (join_echo_node(&network, 1), join_echo_node(&network, 2));
    let call = a.call(B, ConnectionClass::Bulk, request(GATED_REQUEST, ""), TIMEOUT);
    wait_until("the request arrives", || b_handler.received_requests.lock().len() == 1).await;
    network.leave(B);
    assert_eq!(call.await, Err(CallError::Unreachable));
    let (_b, _) = join_echo_node(&network, 2);
    assert_eq!(a_handler.count_lost_connections(B, ConnectionClass::Bulk), 1);
    assert_eq!(a.call(B, ConnectionClass::Bulk, request(ECHO_REQUEST, "x"), TIMEOUT).await, Ok("x".into()));
}

#[tokio::test(start_paused = true)]
async fn a_slow_link_delays_each_connection_class_independently() {
    let network = SimNetwork::new(1);
    let ((a, _), (_b, _)) = (join_echo_node(&network, 1), join_echo_node(&network, 2));
    network.set_conditions(A, B, LinkConditions { bytes_per_second: 10_000, ..LinkConditions::default() });
    let started = tokio::time::Instant::now();
    let large = || a.call(B, ConnectionClass::Bulk, request(ECHO_REQUEST, vec![0; 5_000]), TIMEOUT);
    let (first, second) = (large(), large());
    assert!(a.call(B, ConnectionClass::Heartbeat, request(ECHO_REQUEST, ""), TIMEOUT).await.is_ok());
    assert!(started.elapsed() < Duration::from_millis(100));
    assert!(first.await.is_ok() && started.elapsed() >= Duration::from_millis(500));
    assert!(second.await.is_ok() && started.elapsed() >= Duration::from_secs(1));
}

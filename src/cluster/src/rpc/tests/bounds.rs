//! Limits of payloads, queues and calls.

use crate::rpc::proto;
use crate::rpc::send_queue::{OutgoingStream, PushError, SendQueue};
use crate::rpc::tests::*;
use tokio_stream::StreamExt as _;

#[tokio::test]
async fn a_payload_that_is_too_large_is_refused() {
    let (a, b) = start_connected_pair().await;
    // The largest MQTT packet exceeds the queue limit, but an empty queue accepts it.
    let big = vec![7; 256 << 20];
    assert_eq!(a.call_bulk(b.id, ECHO_REQUEST, big).await.map(|answer| answer.len()), Ok(256 << 20));
    assert_eq!(a.call_bulk(b.id, ECHO_REQUEST, vec![0; MAX_PAYLOAD_BYTES + 1]).await, Err(CallError::TooLarge));
    assert_eq!(a.call_bulk(b.id, ANSWER_TOO_LARGE, "").await, Err(CallError::TooLarge));
    assert_eq!(a.call_bulk(b.id, ECHO_REQUEST, "small").await, Ok("small".into()));
    assert_eq!(a.handler.count_lost_connections(b.id, ConnectionClass::Bulk), 0);
}

#[tokio::test]
async fn calls_beyond_the_limit_fail_at_once() {
    let settings = RpcSettings { max_in_flight: 3, ..RpcSettings::default() };
    let (a, b) = (NodeConfig { settings, ..NodeConfig::node(1) }.start().await, NodeConfig::node(2).start().await);
    a.set_peers(&[(b.id, b.address)]);
    let mut calls: Vec<_> =
        (0..3).map(|_| a.network.call(b.id, ConnectionClass::Bulk, request(GATED_REQUEST, "x"), TIMEOUT)).collect();
    assert_eq!(a.call_bulk(b.id, ECHO_REQUEST, "").await, Err(CallError::Full));
    // Dropping a call frees a place for another one.
    calls.pop();
    assert_eq!(a.call_bulk(b.id, ECHO_REQUEST, "room").await, Ok("room".into()));
    b.handler.gate.add_permits(3);
    for call in calls {
        assert_eq!(call.await, Ok("x".into()));
    }
}

#[tokio::test]
async fn a_node_handles_a_limited_number_of_requests_at_a_time() {
    let settings = RpcSettings { max_in_flight: 2, ..RpcSettings::default() };
    let (a, b) = (NodeConfig::node(1).start().await, NodeConfig { settings, ..NodeConfig::node(2) }.start().await);
    a.set_peers(&[(b.id, b.address)]);
    let calls: Vec<_> =
        (0..10).map(|_| a.network.call(b.id, ConnectionClass::Bulk, request(GATED_REQUEST, "x"), TIMEOUT)).collect();
    wait_until("two came", || b.handler.received_requests.lock().len() == 2).await;
    assert_eq!(
        a.network.call(b.id, ConnectionClass::Heartbeat, request(ECHO_REQUEST, "beat"), TIMEOUT).await,
        Ok("beat".into()),
        "each class has its own limit"
    );
    assert_eq!(
        b.handler.received_requests.lock().iter().filter(|(_, class, _)| *class == ConnectionClass::Bulk).count(),
        2
    );
    b.handler.gate.add_permits(10);
    for call in calls {
        assert_eq!(call.await, Ok("x".into()));
    }
}

fn request_of_size(bytes: usize) -> proto::Request {
    proto::Request { id: 0, group: 0, kind: 0, payload: vec![0; bytes].into() }
}

#[test]
fn a_queue_is_bounded_but_takes_one_large_item() {
    let queue = SendQueue::new();
    assert_eq!(queue.push(request_of_size(5000), 1000), Ok(()), "alone");
    assert_eq!(queue.push(request_of_size(1), 1000), Err(PushError::Full));
    queue.close();
    assert_eq!(queue.push(request_of_size(1), 1000), Err(PushError::Closed));
}

#[tokio::test]
async fn queued_items_are_batched_after_the_handshake() {
    let queue = SendQueue::new();
    let hello = proto::Requests { hello: Some(proto::Hello::default()), requests: Vec::new() };
    let mut writer = OutgoingStream::new(hello, Arc::clone(&queue));
    for bytes in [100, 100, 200_000, 100_000, 1_000_000, 10] {
        queue.push(request_of_size(bytes), usize::MAX).unwrap();
    }
    assert!(writer.next().await.unwrap().hello.is_some());
    let early = tokio::time::timeout(Duration::from_millis(10), writer.next()).await;
    assert!(early.is_err());
    queue.open();
    let mut sizes = Vec::new();
    for _ in 0..4 {
        let message = writer.next().await.unwrap();
        sizes.push(message.requests.iter().map(|request| request.payload.len()).collect::<Vec<_>>());
    }
    assert_eq!(sizes, [vec![100, 100, 200_000], vec![100_000], vec![1_000_000], vec![10]]);
    queue.close();
    assert!(writer.next().await.is_none());
}

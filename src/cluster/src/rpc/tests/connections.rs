//! Calls, responses and reconnection.

use crate::rpc::handshake::Handshake;
use crate::rpc::tests::*;
use crate::rpc::{dial, proto};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_stream::StreamExt as _;

#[tokio::test]
async fn every_connection_class_carries_requests_and_answers() {
    let (a, b) = start_connected_pair().await;
    for class in ConnectionClass::ALL {
        let answer = a.network.call(b.id, class, request(ECHO_REQUEST, "hello"), TIMEOUT).await;
        assert_eq!(answer, Ok("hello".into()));
    }
    assert_eq!(a.call_bulk(b.id, ECHO_REQUEST, "").await, Ok(Bytes::new()), "an empty response is valid");
    assert_eq!(
        a.call_bulk(b.id, REFUSED_REQUEST, "").await,
        Err(CallError::Refused(RemoteError::new(42, "not today")))
    );
    assert_eq!(a.call_bulk(NodeId(9), ECHO_REQUEST, "").await, Err(CallError::Unreachable), "the node is unknown");
    assert!(b.handler.received_requests.lock().iter().all(|(from, _, request)| *from == a.id && request.group == 7));
}

#[tokio::test]
async fn a_notification_is_handled_in_order() {
    let (a, b) = start_connected_pair().await;
    a.network.notify(b.id, ConnectionClass::Bulk, request(ECHO_REQUEST, "first"));
    assert_eq!(a.call_bulk(b.id, ECHO_REQUEST, "second").await, Ok("second".into()));
    assert!(b.handler.received_requests.lock().iter().map(|(_, _, request)| &request.payload).eq(&["first", "second"]));
}

#[tokio::test]
async fn a_closed_port_counts_as_an_exit_and_silence_does_not() {
    let (a, b) = start_connected_pair().await;
    assert!(!a.network.has_exited(b.id));
    b.network.stop();
    wait_until("the exit is noticed", || a.network.has_exited(b.id)).await;

    // A listener that never accepts simulates a paused process, for which the kernel still completes connections.
    let paused = TcpListener::bind("127.0.0.1:0").await.unwrap();
    a.set_peers(&[(NodeId(9), paused.local_addr().unwrap())]);
    let call = a.network.call(NodeId(9), ConnectionClass::Heartbeat, request(ECHO_REQUEST, ""), TIMEOUT);
    assert_eq!(call.await, Err(CallError::Unreachable));
    assert!(!a.network.has_exited(NodeId(9)));
}

#[tokio::test]
async fn a_call_times_out() {
    let (a, b) = start_connected_pair().await;
    let call = a.network.call(b.id, ConnectionClass::Bulk, request(GATED_REQUEST, "late"), Duration::from_millis(20));
    assert_eq!(call.await, Err(CallError::TimedOut));
    b.handler.gate.add_permits(1);
    assert_eq!(a.call_bulk(b.id, ECHO_REQUEST, "next").await, Ok("next".into()), "the late response is ignored");
}

#[tokio::test]
async fn requests_arrive_in_the_order_in_which_they_were_sent() {
    let (a, b) = start_connected_pair().await;
    let mut calls = Vec::new();
    for number in 0_u32..1000 {
        let payload = number.to_be_bytes().to_vec();
        if number % 3 == 0 {
            // Dropping the future drops only the answer.
            drop(a.network.call(b.id, ConnectionClass::Bulk, request(ECHO_REQUEST, payload), TIMEOUT));
        } else {
            // The request is sent now, although its future is polled only later.
            calls.push((number, a.network.call(b.id, ConnectionClass::Bulk, request(ECHO_REQUEST, payload), TIMEOUT)));
        }
    }
    for (number, call) in calls.into_iter().rev() {
        assert_eq!(call.await.unwrap(), number.to_be_bytes().as_slice());
    }
    wait_until("all came", || b.handler.received_requests.lock().len() == 1000).await;
    let received = b.handler.received_requests.lock();
    let numbers = received.iter().map(|(_, _, request)| u32::from_be_bytes(request.payload[..].try_into().unwrap()));
    assert!(numbers.eq(0..1000));
}

#[tokio::test]
async fn a_fast_answer_overtakes_a_slow_one() {
    let (a, b) = start_connected_pair().await;
    let slow = a.network.call(b.id, ConnectionClass::Bulk, request(GATED_REQUEST, "slow"), TIMEOUT);
    assert_eq!(a.call_bulk(b.id, ECHO_REQUEST, "fast").await, Ok("fast".into()));
    b.handler.gate.add_permits(1);
    assert_eq!(slow.await, Ok("slow".into()));
}

#[tokio::test]
async fn calls_in_flight_fail_at_once_when_the_connection_is_lost() {
    let (a, b) = start_connected_pair().await;
    let call = a.network.call(b.id, ConnectionClass::Bulk, request(GATED_REQUEST, ""), TIMEOUT);
    wait_until("the request arrives", || !b.handler.received_requests.lock().is_empty()).await;
    b.network.stop();
    assert_eq!(call.await, Err(CallError::Unreachable));
    wait_until("the loss is reported", || a.handler.count_lost_connections(b.id, ConnectionClass::Bulk) == 1).await;
    // The first call waits for one more connection attempt, and the second fails at once.
    for _ in 0..2 {
        assert_eq!(a.call_bulk(b.id, ECHO_REQUEST, "").await, Err(CallError::Unreachable));
    }
}

#[tokio::test]
async fn a_node_reconnects_after_its_peer_restarts() {
    let (a, b) = start_connected_pair().await;
    let (id, address) = (b.id, b.address);
    drop(b);
    wait_until("lost", || a.handler.count_lost_connections(id, ConnectionClass::Bulk) == 1).await;
    let b = NodeConfig { address, ..NodeConfig::node(2) }.start().await;
    a.wait_until_connected(id, ConnectionClass::Bulk).await;
    assert_eq!(a.call_bulk(id, ECHO_REQUEST, "again").await, Ok("again".into()));
    assert_eq!(b.handler.received_requests.lock().len(), 1);
}

#[tokio::test]
async fn a_node_that_moves_is_found_at_its_new_address() {
    let (a, b) = start_connected_pair().await;
    let moved = NodeConfig::node(2).start().await;
    a.set_peers(&[(moved.id, moved.address)]);
    assert_eq!(a.call_bulk(moved.id, ECHO_REQUEST, "there").await, Ok("there".into()));
    assert_eq!((b.handler.received_requests.lock().len(), moved.handler.received_requests.lock().len()), (0, 1));
    a.set_peers(&[]);
    assert_eq!(a.call_bulk(moved.id, ECHO_REQUEST, "").await, Err(CallError::Unreachable));
}

#[tokio::test]
async fn a_new_connection_of_a_node_replaces_the_old_one() {
    let b = NodeConfig::node(2).start().await;
    let me = test_peer(1);
    let cluster = "flock".into();
    let handshake = Handshake { local_peer: &me, cluster: &cluster };
    let hello = handshake.build_hello(b.id, ConnectionClass::Bulk);
    let mut connections = Vec::new();
    for _ in 0..2 {
        let channel = dial::dial(
            &b.address.to_string(),
            None,
            ConnectionClass::Bulk,
            Duration::ZERO,
            tokio::sync::watch::channel(Security::Plain).1,
            Default::default(),
        )
        .await
        .unwrap();
        let first = proto::Requests { hello: Some(hello.clone()), requests: Vec::new() };
        // The pending tail keeps the request stream open.
        let requests = tokio_stream::once(first).chain(tokio_stream::pending());
        let mut answers = dial::grpc_client(channel).link(requests).await.unwrap().into_inner();
        assert_eq!(answers.message().await.unwrap().unwrap().hello.unwrap().node, b.id.0);
        connections.push(answers);
    }
    let (newer, older) = (connections.pop().unwrap(), connections.pop().unwrap());
    let ended = tokio::time::timeout(TIMEOUT, {
        let mut older = older;
        async move { older.message().await }
    })
    .await
    .unwrap();
    assert!(!matches!(ended, Ok(Some(_))));
    let mut newer = newer;
    let stays = tokio::time::timeout(Duration::from_millis(100), newer.message()).await;
    assert!(stays.is_err(), "the newer one stays");
}

/// What a proxy does with its connections.
#[derive(Clone, Copy, PartialEq)]
enum ProxyMode {
    Open,
    /// Keeps connections open, but forwards nothing.
    Silent,
    /// Closes the current connections.
    Cutting,
}

async fn start_proxy(to: SocketAddr) -> (SocketAddr, watch::Sender<ProxyMode>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let mode = watch::Sender::new(ProxyMode::Open);
    let modes = mode.subscribe();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut modes = modes.clone();
            modes.mark_unchanged();
            tokio::spawn(async move {
                let mut server = TcpStream::connect(to).await.unwrap();
                tokio::select! {
                    _ = tokio::io::copy_bidirectional(&mut client, &mut server) => {}
                    _ = modes.changed() => if *modes.borrow() == ProxyMode::Silent { std::future::pending().await },
                }
            });
        }
    });
    (address, mode)
}

#[tokio::test]
async fn a_call_right_after_a_loss_waits_for_the_next_connection() {
    let (a, b) = (NodeConfig::node(1).start().await, NodeConfig::node(2).start().await);
    let (address, mode) = start_proxy(b.address).await;
    a.set_peers(&[(b.id, address)]);
    a.wait_until_connected(b.id, ConnectionClass::Bulk).await;
    let started = std::time::Instant::now();
    wait_until("the connection is stable", || started.elapsed() > Duration::from_millis(1100)).await;
    mode.send_replace(ProxyMode::Cutting);
    wait_until("lost", || a.handler.count_lost_connections(b.id, ConnectionClass::Bulk) == 1).await;
    assert_eq!(a.call_bulk(b.id, ECHO_REQUEST, "there?").await, Ok("there?".into()));
}

#[tokio::test]
async fn keep_alive_detects_a_silent_node() {
    let (a, b) = (NodeConfig::node(1).start().await, NodeConfig::node(2).start().await);
    let (address, mode) = start_proxy(b.address).await;
    a.set_peers(&[(b.id, address)]);
    a.wait_until_connected(b.id, ConnectionClass::Heartbeat).await;
    let call = a.network.call(b.id, ConnectionClass::Heartbeat, request(GATED_REQUEST, ""), TIMEOUT);
    wait_until("the request arrives", || !b.handler.received_requests.lock().is_empty()).await;
    mode.send_replace(ProxyMode::Silent);
    let started = std::time::Instant::now();
    assert_eq!(call.await, Err(CallError::Unreachable));
    // Detecting the silent connection takes about a second on an idle machine.
    assert!(started.elapsed() < Duration::from_secs(4), "{:?}", started.elapsed());
}

/// Proxies connections to `to`, limited to 100 kB per second in that direction.
async fn start_slow_proxy(to: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let (mut from_client, mut to_client) = client.into_split();
            let (mut from_server, mut to_server) = TcpStream::connect(to).await.unwrap().into_split();
            tokio::spawn(async move { tokio::io::copy(&mut from_server, &mut to_client).await });
            tokio::spawn(async move {
                let mut chunk = vec![0; 10_000];
                while let Ok(bytes @ 1..) = from_client.read(&mut chunk).await
                    && to_server.write_all(&chunk[..bytes]).await.is_ok()
                {
                    tokio::time::sleep(Duration::from_micros(10 * bytes as u64)).await;
                }
            });
        }
    });
    address
}

#[tokio::test]
async fn a_request_slower_than_the_keep_alive_succeeds_on_the_second_attempt() {
    let (a, b) = (NodeConfig::node(1).start().await, NodeConfig::node(2).start().await);
    a.set_peers(&[(b.id, start_slow_proxy(b.address).await)]);
    a.wait_until_connected(b.id, ConnectionClass::Bulk).await;
    let large = Bytes::from(vec![7; 750_000]);
    assert_eq!(a.call_bulk(b.id, ECHO_REQUEST, large.clone()).await.err(), Some(CallError::Unreachable));
    assert_eq!(a.call_bulk(b.id, ECHO_REQUEST, large).await.map(|echo| echo.len()), Ok(750_000));
}

#[tokio::test]
async fn a_node_without_a_cluster_answers_only_probes() {
    let listener = net::bind(([127, 0, 0, 1], 0).into(), false, 16).unwrap();
    let address = listener.local_addr().unwrap();
    let handler = EchoHandler::new();
    let rpc_handler = Arc::<EchoHandler>::clone(&handler);
    let b = GrpcNetwork::start(
        listener,
        test_peer(2),
        Security::Plain,
        RpcSettings::default(),
        rpc_handler,
        Default::default(),
    );
    let a = NodeConfig::node(1).start().await;
    let probe = |kind| a.network.probe(&address.to_string(), kind, "who?".into(), TIMEOUT);
    assert_eq!(probe(ECHO_REQUEST).await, Ok("who?".into()));
    assert_eq!(probe(REFUSED_REQUEST).await, Err(CallError::Refused(RemoteError::new(42, "not today"))));
    a.set_peers(&[(NodeId(2), address)]);
    assert_eq!(a.call_bulk(NodeId(2), ECHO_REQUEST, "").await, Err(CallError::Unreachable));
    b.set_cluster("flock".into());
    a.wait_until_connected(NodeId(2), ConnectionClass::Bulk).await;
    assert_eq!(a.call_bulk(NodeId(2), ECHO_REQUEST, "now").await, Ok("now".into()));
}

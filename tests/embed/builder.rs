//! The embedding API, within the test process.

use futures_util::future::join_all;
use nightjar::config::{Config, Sources};
use nightjar::{Broker, Builder, Error, Message, QoS, ReasonCode, Subscription};
use nightjar_test_support::broker::free_port;
use nightjar_test_support::command::{nightjar, run_ok};
use nightjar_test_support::secrets::password_line;
use nightjar_test_support::{Client, Connect, Disk, WAIT_TIMEOUT, missing, wait_until};
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Barrier};
use std::time::{Duration, Instant};

const ADMIN_TOKEN: &str = "the-admin-token-of-the-tests";

pub(crate) fn in_memory_builder() -> Builder {
    Builder::new().in_memory().listen("127.0.0.1:0").set("node.workers", 2)
}

pub(crate) fn on_disk_builder(directory: &Path) -> Builder {
    let builder = Builder::new().data(directory).listen("127.0.0.1:0").set("node.workers", 2);
    builder.set("store.segment_size", "1MiB").set("store.reserve", "1MiB")
}

pub(crate) fn connect(broker: &Broker, connect: Connect) -> Client {
    connect.try_open(broker.local_addr().unwrap().port(), WAIT_TIMEOUT).unwrap()
}

fn receive_text(subscription: &mut Subscription) -> String {
    String::from_utf8(subscription.blocking_recv().unwrap().payload).unwrap()
}

fn ctl(directory: &Path, arguments: &[&str]) -> String {
    run_ok(nightjar().arg("ctl").args(arguments).arg("--data").arg(directory))
}

#[test]
fn the_host_and_a_network_client_exchange_messages() {
    let broker = in_memory_builder().start().unwrap();
    let mut client = connect(&broker, Connect::v5("client"));
    client.subscribe("down", 1);
    broker.blocking_publish(Message::new("down", "to the client")).unwrap();
    client.expect_payload("to the client");

    let mut subscription = broker.blocking_subscribe("up/+").unwrap();
    for (qos, received) in [(0, QoS::AtMostOnce), (1, QoS::AtLeastOnce), (2, QoS::AtLeastOnce)] {
        client.publish("up/1", "to the host", qos);
        assert_eq!(subscription.blocking_recv().unwrap(), Message::new("up/1", "to the host").with_qos(received));
    }
    let large = Message::new("up/large", vec![7; 5 << 20]);
    broker.blocking_publish(large.clone()).unwrap();
    assert!(subscription.blocking_recv().unwrap() == large);

    broker.shutdown().unwrap();
    client.expect_closed();
    assert!(matches!(subscription.blocking_recv(), Err(Error::Stopped)));
    assert!(matches!(broker.blocking_publish(Message::new("late", "")), Err(Error::Stopped)));
    assert!(matches!(broker.blocking_subscribe("late"), Err(Error::Stopped)));
    broker.shutdown().unwrap();
}

async fn use_from_async_code() {
    let directory = tempfile::tempdir().unwrap();
    let broker = Arc::new(on_disk_builder(directory.path()).start().unwrap());
    let mut subscription = broker.subscribe("numbers").await.unwrap();
    let publisher = Arc::clone(&broker);
    let publish = async move { join_all((0..200_u8).map(|n| publisher.publish(Message::new("numbers", [n])))).await };
    tokio::spawn(publish).await.unwrap().into_iter().for_each(Result::unwrap);
    // Make more blocking calls than tokio's cooperative budget allows a task.
    let mut numbers: Vec<_> = (0..200).map(|_| subscription.blocking_recv().unwrap().payload[0]).collect();
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(0..200));
    broker.shutdown().unwrap();
    broker.stopped().await.unwrap();
    drop(on_disk_builder(directory.path()).start().unwrap());
    on_disk_builder(directory.path()).start().unwrap().shutdown().unwrap();
}

#[tokio::test]
async fn embedded_broker_works_in_a_current_thread_runtime() {
    use_from_async_code().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn embedded_broker_works_in_a_multi_thread_runtime() {
    use_from_async_code().await;
}

#[test]
fn all_retained_messages_arrive() {
    let broker = in_memory_builder().start().unwrap();
    for (number, qos) in (0..3_000).zip([QoS::AtMostOnce, QoS::AtLeastOnce].into_iter().cycle()) {
        broker.blocking_publish(Message::new(format!("r/{number}"), vec![0; 1_000]).with_qos(qos).retained()).unwrap();
    }
    let mut subscription = broker.blocking_subscribe("r/#").unwrap();
    let messages: Vec<_> = (0..3_000).map(|_| subscription.blocking_recv().unwrap()).collect();
    assert!(messages.iter().all(|message| message.retain));
    assert_eq!(messages.iter().map(|message| &message.topic).collect::<std::collections::BTreeSet<_>>().len(), 3_000);
}

#[test]
fn dropping_a_subscription_unsubscribes() {
    let broker = in_memory_builder().start().unwrap();
    let mut client = connect(&broker, Connect::v5("client"));
    let subscription = broker.blocking_subscribe("t").unwrap();
    assert_eq!(client.publish("t", "", 1), 0);
    drop(subscription);
    wait_until("no subscriber matches", WAIT_TIMEOUT, || client.publish("t", "", 1) == 0x10);
}

#[test]
fn a_slow_reader_loses_the_oldest_messages_and_stays_subscribed() {
    let builder = in_memory_builder().set("session.transient_queue_messages", 10).set("limits.write_timeout", "50ms");
    let broker = builder.start().unwrap();
    let mut subscription = broker.blocking_subscribe("t").unwrap();
    for number in 0..500 {
        broker.blocking_publish(Message::new("t", format!("{number:10000}"))).unwrap();
    }
    // Wait several times the write timeout, which must not apply to an embedded subscription.
    std::thread::sleep(Duration::from_millis(300));
    let mut numbers = Vec::<u32>::new();
    while numbers.last() != Some(&499) {
        numbers.push(receive_text(&mut subscription).trim().parse().unwrap());
    }
    assert!(numbers.is_sorted() && numbers.len() <= 16 + 64 + 10, "{numbers:?}");
}

#[test]
fn with_the_refuse_policy_a_slow_reader_gets_an_error() {
    let builder =
        in_memory_builder().set("session.transient_queue_messages", 10).set("session.queue_overflow", "refuse");
    let broker = builder.start().unwrap();
    let mut subscription = broker.blocking_subscribe("t").unwrap();
    (0..500).for_each(|number| broker.blocking_publish(Message::new("t", number.to_string())).unwrap());
    let error = std::iter::repeat_with(|| subscription.blocking_recv()).find_map(Result::err).unwrap();
    assert!(matches!(error, Error::Rejected(ReasonCode::QuotaExceeded)), "{error:?}");
    assert!(subscription.blocking_recv().is_err());
}

#[test]
fn an_unread_subscription_does_not_delay_the_shutdown() {
    let broker = in_memory_builder().set("node.shutdown_timeout", "60s").start().unwrap();
    let _unread = broker.blocking_subscribe("t").unwrap();
    (0..100).for_each(|_| broker.blocking_publish(Message::new("t", vec![0; 100_000])).unwrap());
    let started_at = Instant::now();
    broker.shutdown().unwrap();
    assert!(started_at.elapsed() < WAIT_TIMEOUT);
}

#[test]
fn invalid_requests_name_the_problem() {
    let builder = in_memory_builder().set("mqtt.max_packet_size", "1KiB").set("limits.retained_messages", 1);
    let broker = builder.start().unwrap();
    let too_long = "x".repeat(70_000);
    for (topic, bytes, expected) in [
        ("a/#", 0, "wildcard"),
        ("", 0, "empty"),
        (too_long.as_str(), 0, "65,535"),
        ("$SYS/x", 0, "reserved"),
        ("a", 2_000, "mqtt.max_packet_size"),
    ] {
        let error = broker.blocking_publish(Message::new(topic, vec![0; bytes])).unwrap_err();
        assert!(matches!(&error, Error::Invalid(text) if text.contains(expected)), "{expected}: {error}");
    }
    for filter in ["", "a/#/b", "$share/group", &too_long] {
        assert!(matches!(broker.blocking_subscribe(filter), Err(Error::Invalid(_))));
    }
    broker.blocking_publish(Message::new("first", "x").retained()).unwrap();
    let over_quota = broker.blocking_publish(Message::new("second", "x").retained());
    assert!(matches!(over_quota, Err(Error::Rejected(ReasonCode::QuotaExceeded))), "{over_quota:?}");
}

#[test]
fn invalid_settings_name_the_fix() {
    let error = |builder: Builder| builder.start().unwrap_err().to_string();
    assert!(error(Builder::new()).contains("Builder::in_memory"));
    assert!(error(in_memory_builder().set("session.queue_mesages", 1)).contains("session.queue_messages"));
    assert!(error(Builder::from_config(Config::default()).in_memory()).contains("change the Config"));
}

#[test]
fn a_config_holds_every_setting() {
    let directory = tempfile::tempdir().unwrap();
    let set = ["streams.plant.topics=plant/#", "admin.address=off"].map(str::to_owned).into();
    let (data, listen) = (Some(directory.path().into()), vec!["127.0.0.1:0".to_owned()]);
    let config = Config::load(&Sources { set, data, listen, ..Sources::default() }).unwrap().config;
    let broker = Builder::from_config(config).start().unwrap();
    broker.blocking_publish(Message::new("plant/level", "recorded")).unwrap();
    assert!(ctl(directory.path(), &["history", "plant/#"]).contains("recorded"));
}

#[test]
fn settings_come_from_a_file_from_variables_or_from_a_config() {
    let directory = tempfile::tempdir().unwrap();
    let (file, data) = (directory.path().join("nightjar.toml"), directory.path().join("data"));
    let config = "[node]\ndata = '${DATA}'\n[listeners.main]\naddress = '127.0.0.1:0'\n[mqtt]\nmax_topic_levels = 2\n";
    fs::write(&file, config).unwrap();
    let variables = [("DATA", data.to_str().unwrap()), ("NIGHTJAR_ADMIN__ADDRESS", "off")];
    let environment = variables.map(|(name, value)| (name.into(), value.into())).into();
    let config = Config::load(&Sources { file: Some(file.clone()), environment, ..Sources::default() }).unwrap().config;
    for builder in [Builder::new().config_file(&file).environment(variables), Builder::from_config(config)] {
        let broker = builder.start().unwrap();
        // A reload must not fall back to the defaults.
        ctl(&data, &["reload"]);
        connect(&broker, Connect::v5("client")).ping();
        assert!(matches!(broker.blocking_publish(Message::new("a/b/c", "")), Err(Error::Invalid(_))));
    }
}

#[test]
fn a_subscription_ignores_access_rules_and_survives_a_new_admin_token() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    fs::write(path("passwords"), password_line("ann", "secret")).unwrap();
    fs::write(path("acl"), "topic read nothing\n").unwrap();
    fs::write(path("token"), ADMIN_TOKEN).unwrap();
    let builder = on_disk_builder(&path("data")).set("auth.password_file", path("passwords").display());
    let builder = builder.set("access.mosquitto_acl", path("acl").display());
    let broker = builder.set("admin.token_file", path("token").display()).start().unwrap();
    let mut subscription = broker.blocking_subscribe("t").unwrap();
    fs::write(path("token"), ADMIN_TOKEN.repeat(2)).unwrap();
    assert!(ctl(&path("data"), &["reload"]).contains("admin.token"));
    broker.blocking_publish(Message::new("t", "still here")).unwrap();
    assert_eq!(receive_text(&mut subscription), "still here");
}

#[test]
fn dropping_the_broker_releases_the_port_and_the_directory() {
    let directory = tempfile::tempdir().unwrap();
    let address = format!("127.0.0.1:{}", free_port());
    let builder = on_disk_builder(directory.path()).set("listeners.fixed.address", &address);
    let first = builder.clone().start().unwrap();
    first.blocking_publish(Message::new("t", "kept").retained()).unwrap();
    let (_client, _subscription) = (connect(&first, Connect::v5("client")), first.blocking_subscribe("t").unwrap());
    let error = on_disk_builder(directory.path()).start().unwrap_err();
    assert!(matches!(error, Error::Start(nightjar::node::Error::Store(_))), "{error:?}");
    drop(first);
    drop(TcpListener::bind(&address).unwrap());
    let second = builder.start().unwrap();
    assert_eq!(receive_text(&mut second.blocking_subscribe("t").unwrap()), "kept");
}

#[test]
fn a_start_that_fails_late_releases_the_directory() {
    let (directory, taken) = (tempfile::tempdir().unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
    // The listeners are bound before the store starts, and the admin API starts last.
    for key in ["listeners.other.address", "admin.address"] {
        let error = on_disk_builder(directory.path()).set(key, taken.local_addr().unwrap()).start().unwrap_err();
        assert!(error.to_string().contains("in use"), "{error}");
        on_disk_builder(directory.path()).start().unwrap().shutdown().unwrap();
    }
}

#[test]
fn two_brokers_do_not_share_messages_or_traces() {
    let admin = format!("127.0.0.1:{}", free_port());
    let first = in_memory_builder().set("admin.address", &admin).set("admin.token", ADMIN_TOKEN).start().unwrap();
    let second = in_memory_builder().start().unwrap();
    let mut trace = TcpStream::connect(&admin).unwrap();
    trace.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    write!(trace, "GET /api/v1/trace?topic=t HTTP/1.1\r\nHost: {admin}\r\nAuthorization: Bearer {ADMIN_TOKEN}\r\n\r\n")
        .unwrap();
    let mut trace = BufReader::new(trace).lines().map(Result::unwrap);
    assert_eq!(trace.next().unwrap(), "HTTP/1.1 200 OK");

    let mut subscription = first.blocking_subscribe("t").unwrap();
    connect(&second, Connect::v5("of-second")).retain("t", "second", 1);
    second.shutdown().unwrap();
    connect(&first, Connect::v5("of-first")).publish("t", "first", 1);
    assert_eq!(receive_text(&mut subscription), "first");
    let event = trace.find(|line| line.contains("\"routed\"")).unwrap();
    assert!(event.contains("of-first"), "{event}");
}

#[test]
fn only_one_of_several_brokers_gets_a_port() {
    let (builder, barrier) = (Builder::new().in_memory().listen(format!("127.0.0.1:{}", free_port())), Barrier::new(4));
    let start = || {
        barrier.wait();
        builder.clone().start()
    };
    let results = std::thread::scope(|scope| [(); 4].map(|()| scope.spawn(start)).map(|thread| thread.join().unwrap()));
    assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 1, "{results:?}");
}

#[test]
fn three_brokers_form_a_cluster_and_restart() {
    let directory = tempfile::tempdir().unwrap();
    let addresses = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
    let start = |number: usize| {
        let builder = on_disk_builder(&directory.path().join(number.to_string())).set("cluster.insecure", true);
        builder.set("cluster.listen", &addresses[number]).set("cluster.nodes", addresses.join(",")).start().unwrap()
    };
    // A node that never had a quorum also releases its directory.
    start(0).shutdown().unwrap();
    let nodes = [0, 1, 2].map(start);
    let mut subscription = nodes[1].blocking_subscribe("t").unwrap();
    nodes[0].blocking_publish(Message::new("t", "replicated").retained()).unwrap();
    assert_eq!(receive_text(&mut subscription), "replicated");
    nodes.iter().for_each(|node| node.shutdown().unwrap());
    let nodes = [0, 1, 2].map(start);
    assert_eq!(receive_text(&mut nodes[2].blocking_subscribe("t").unwrap()), "replicated");
}

#[tokio::test]
async fn a_failed_disk_stops_only_its_broker() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let disk = Disk::ext4(&data, directory.path().join("image"), 256, "data=ordered");
    let disk = disk.unwrap_or_else(|reason| missing(&reason));
    let (broker, other) = (on_disk_builder(&data).start().unwrap(), in_memory_builder().start().unwrap());
    let mut subscription = broker.subscribe("other").await.unwrap();
    broker.publish(Message::new("t", "before").retained()).await.unwrap();
    assert_eq!(broker.failure(), None);
    disk.cut();
    let error = broker.publish(Message::new("t", "after").retained()).await.unwrap_err();
    assert!(matches!(&error, Error::Failed(reason) if reason.contains("the store has failed")), "{error:?}");
    assert!(matches!(broker.stopped().await, Err(Error::Failed(_))));
    assert!(matches!(subscription.recv().await, Err(Error::Failed(_))));
    assert!(TcpStream::connect(broker.local_addr().unwrap()).is_err());
    assert!(matches!(broker.shutdown(), Err(Error::Failed(_))));
    other.publish(Message::new("t", "")).await.unwrap();

    // Unmounting also shows that the broker has closed its files.
    disk.power_on();
    let broker = on_disk_builder(&data).start().unwrap();
    assert_eq!(broker.subscribe("t").await.unwrap().recv().await.unwrap().payload, b"before");
}

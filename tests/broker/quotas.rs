//! The limits in `[limits]` and of listeners: how the broker enforces each for v5 and older clients, and that clients
//! below a limit are unaffected.

use crate::support::broker::free_port;
use crate::support::secrets::password_line;
use crate::support::{
    Broker, Client, Connect, Packet, Publish, Read, Stream, V5, V311, VERSIONS, Will, ms, prop, secs, wait_until,
};
use std::time::Instant;

const MAIN_LISTENER_CONFIG: &str = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\n";

/// Starts a broker with the users `ann` and `bob`, and appends `extra` to its configuration.
#[track_caller]
fn start_with_users(extra: &str) -> Broker {
    let users = password_line("ann", "pw") + &password_line("bob", "pw");
    let config = format!("{MAIN_LISTENER_CONFIG}[auth]\npassword_file = \"{{folder}}/passwords\"\n{extra}");
    Broker::configured(&config, &[("passwords", &users)])
}

fn connect_as(version: u8, user: &str, id: &str) -> Connect {
    Connect::of(version, id).user(user, Some(b"pw"))
}

/// Expects the broker to close the connection without a response.
#[track_caller]
fn expect_connection_refused(mut client: Client) {
    client.try_send(&Connect::v5("late").encode());
    assert_eq!(client.expect_closed(), []);
}

/// Expects the broker to close the connection because a connection limit is reached.
#[track_caller]
fn expect_connection_limit_refusal(stream: Stream) {
    let (mut client, code) = Connect::v5("late").open_any_over(stream);
    assert_eq!(code, Connect::CLOSED);
    client.expect_closed();
}

/// Models a phone that changes networks while the broker still holds its old connection.
#[test]
fn a_takeover_is_allowed_at_the_connection_limit() {
    for limit in [
        "max_connections = 3",
        "[limits]\nmax_connections = 3",
        "[limits]\nconnections_per_address = 3",
        "[limits]\nconnections_per_user = 3",
    ] {
        let config = format!("{MAIN_LISTENER_CONFIG}{limit}\n[auth]\npassword_file = \"{{folder}}/passwords\"\n");
        let broker = Broker::configured(&config, &[("passwords", &password_line("ann", "pw"))]);
        let try_connect = |id: &str| connect_as(V5, "ann", id).open_any(&broker);
        let _held = ["0", "1", "2"].map(|id| connect_as(V5, "ann", id).open(&broker));
        let (mut again, code) = try_connect("0");
        assert_eq!(code, 0, "{limit}");
        assert!(try_connect("3").1 >= 0x80, "{limit}: a fourth client");
        again.ping();
    }
}

#[test]
fn file_descriptors_are_reserved_for_administration() {
    let broker = Broker::start();
    let limit =
        std::process::Command::new("prlimit").args(["--nofile=400", "--pid", &broker.pid().to_string()]).status();
    assert!(limit.unwrap().success());
    broker.reload();
    let mut held = Vec::new();
    wait_until("connections are refused", secs(20), || {
        held.extend(Connect::v5(&held.len().to_string()).try_open(broker.port(), secs(5)));
        broker.log().contains("limit on open files")
    });
    assert!((250..=400).contains(&held.len()), "{}", held.len());
    // A reload needs file descriptors of its own, so it must still work.
    broker.reload();
    held.iter_mut().for_each(Client::ping);
}

#[test]
fn connections_are_limited_per_node() {
    let broker = Broker::with(&["limits.max_connections=2"]);
    let mut first = broker.v5("1");
    let second = broker.v5("2");
    for version in [V5, V311] {
        let (mut third, found) = Connect::of(version, "3").open_any(&broker);
        assert_eq!(found, Connect::CLOSED);
        third.expect_closed();
    }
    first.ping();
    drop(second);
    wait_until("room again", secs(10), || Connect::v5("3").open_any(&broker).1 == 0);
}

#[test]
fn connection_count_and_rate_are_limited_per_listener() {
    let (port, slow) = (free_port(), free_port());
    let config = format!(
        "{MAIN_LISTENER_CONFIG}anonymous = true\n[listeners.small]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n\
         max_connections = 1\n[listeners.slow]\naddress = \"127.0.0.1:{slow}\"\nanonymous = true\nconnection_rate = 1\n"
    );
    let broker = Broker::configured(&config, &[]);
    let only = Connect::v5("only").open_over(Stream::tcp(port));
    expect_connection_limit_refusal(Stream::tcp(port));
    broker.v5("elsewhere").ping();
    only.disconnect();
    wait_until("room again", secs(10), || Connect::v5("next").try_open(port, secs(5)).is_some());
    // The rate allows a burst of one second, then one connection a second.
    let mut refused = 0;
    for n in 0..5 {
        refused += usize::from(Connect::v5(&format!("r{n}")).try_open(slow, secs(5)).is_none());
    }
    assert!(refused >= 1, "five at once");
    wait_until("the rate limit allows a connection", secs(10), || {
        Connect::v5("later").try_open(slow, secs(5)).is_some()
    });
    broker.v5("end").ping();
}

#[test]
fn half_open_connections_are_limited() {
    let broker = Broker::with(&["limits.half_open=3", "limits.connect_timeout=1h"]);
    let mut silent = Vec::new();
    wait_until("the half-open limit is reached", secs(10), || {
        let mut one = broker.socket();
        let refused = one.read_packet(ms(100)) == Read::Closed;
        silent.push(one);
        refused
    });
    assert!(silent.len() >= 4, "{} accepted", silent.len());
    expect_connection_refused(broker.socket_for(V5));
    silent.clear();
    wait_until("there is room", secs(10), || Connect::v5("c").try_open(broker.port(), secs(5)).is_some());
}

#[test]
fn the_limit_per_address_uses_the_proxy_header() {
    let config = format!(
        "{MAIN_LISTENER_CONFIG}anonymous = true\nproxy_protocol = true\ntrusted_proxies = [\"127.0.0.1\"]\n\
         [limits]\nconnections_per_address = 2\n"
    );
    let broker = Broker::configured(&config, &[]);
    let from = |address: &str| {
        Stream::tcp(broker.port()).after_sending(format!("PROXY TCP4 {address} 127.0.0.1 1000 1883\r\n").as_bytes())
    };
    let mut held = vec![
        Connect::v5("a").open_over(from("192.0.2.1")),
        Connect::v311("b").open_over(from("192.0.2.1").websocket()),
    ];
    expect_connection_limit_refusal(from("192.0.2.1"));
    held.push(Connect::v5("c").open_over(from("192.0.2.2")));
    held.remove(0).disconnect();
    wait_until("room again", secs(10), || {
        let mut client = Client::over(from("192.0.2.1"), V5);
        client.try_send(&Connect::v5("d").encode());
        matches!(client.read_packet(secs(5)), Read::Packet(Packet::Connack { code: 0, .. }))
    });
    held.iter_mut().for_each(Client::ping);
}

#[test]
fn the_connection_rate_is_limited_per_address() {
    let broker = Broker::with(&["limits.connect_rate_per_address=3"]);
    let mut refused = 0;
    for n in 0..12 {
        refused += usize::from(Connect::v5(&n.to_string()).try_open(broker.port(), secs(5)).is_none());
    }
    assert!(refused >= 1);
    wait_until("the rate limit allows a connection", secs(10), || {
        Connect::v5("c").try_open(broker.port(), secs(5)).is_some()
    });
}

#[test]
fn connections_are_limited_per_user() {
    let broker = start_with_users("[limits]\nconnections_per_user = 2\n");
    let mut first = connect_as(V5, "ann", "1").open(&broker);
    let mut second = connect_as(V311, "ann", "2").open(&broker);
    for version in [V5, V311] {
        let (mut third, found) = connect_as(version, "ann", "3").open_any(&broker);
        assert_eq!(found, Connect::CLOSED);
        third.expect_closed();
    }
    connect_as(V5, "bob", "4").open(&broker).ping();
    second.ping();
    second.disconnect();
    wait_until("room again", secs(10), || connect_as(V5, "ann", "3").open_any(&broker).1 == 0);
    first.ping();
}

/// Publishes faster than the configured rate limit, and asserts that the messages are delayed but not lost.
#[track_caller]
fn assert_throttled(broker: &Broker, mut publishers: Vec<Client>, payload: &str) {
    let mut watcher = match broker.log().contains("anonymous=false") {
        true => connect_as(V5, "bob", "watcher").open(broker),
        false => broker.v5("watcher"),
    };
    watcher.subscribe("t", 1);
    let start = Instant::now();
    const MESSAGES_PER_PUBLISHER: usize = 16;
    for n in 0..MESSAGES_PER_PUBLISHER {
        for publisher in &mut publishers {
            publisher.send_publish(Publish::new("t", format!("{n}{payload}")).qos(1));
        }
    }
    for _ in 0..MESSAGES_PER_PUBLISHER * publishers.len() {
        watcher.expect_publish();
    }
    publishers.iter_mut().for_each(Client::ping);
    assert!(start.elapsed() >= ms(400), "{:?}", start.elapsed());
    watcher.expect_nothing();
}

#[test]
fn publishing_is_throttled_per_client() {
    let payload = "x".repeat(200);
    for setting in ["limits.publish_rate=10", "limits.publish_bytes=2KiB"] {
        let broker = Broker::with(&[setting]);
        for version in VERSIONS {
            let publisher = broker.client(version, "p");
            assert_throttled(&broker, vec![publisher], &payload);
        }
    }
}

#[test]
fn publishing_is_throttled_per_user_across_its_clients() {
    let payload = "x".repeat(200);
    for setting in ["user_publish_rate = 20", "user_publish_bytes = \"4KiB\""] {
        let broker = start_with_users(&format!("[limits]\n{setting}\n"));
        let publishers = vec![connect_as(V5, "ann", "1").open(&broker), connect_as(V311, "ann", "2").open(&broker)];
        assert_throttled(&broker, publishers, &payload);
    }
}

#[test]
fn a_rate_set_by_a_reload_applies_to_connected_users() {
    let config =
        |extra: &str| format!("{MAIN_LISTENER_CONFIG}[auth]\npassword_file = \"{{folder}}/passwords\"\n{extra}");
    let broker = start_with_users("");
    let publishers = vec![connect_as(V5, "ann", "1").open(&broker), connect_as(V311, "ann", "2").open(&broker)];
    broker.configure(&config("[limits]\nuser_publish_rate = 20\n"));
    broker.reload();
    assert_throttled(&broker, publishers, "x");
}

#[test]
fn clients_that_publish_too_much_can_be_disconnected() {
    let port = free_port();
    let config = format!(
        "{MAIN_LISTENER_CONFIG}anonymous = true\n[listeners.slow]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n\
         publish_rate = 5\n[limits]\nrate_policy = \"disconnect\"\n"
    );
    let broker = Broker::configured(&config, &[]);
    for version in [V5, V311] {
        let mut fast = Connect::of(version, "fast").open_over(Stream::tcp(port));
        for _ in 0..50 {
            fast.send_publish(Publish::new("t", "x"));
        }
        fast.expect_disconnect(&[0x96]);
        // The other listener has no such limit.
        let mut other = broker.client(version, "other");
        for _ in 0..50 {
            other.send_publish(Publish::new("t", "x"));
        }
        other.ping();
    }
}

#[test]
fn the_size_of_a_will_is_limited() {
    let broker = Broker::with(&["limits.max_will_size=100B"]);
    for (version, code) in [(V5, 0x95), (V311, 3)] {
        let connect_with_will =
            |length: usize| Connect::of(version, "c").will(Will::new("0123456789", "x".repeat(length)));
        connect_with_will(90).open(&broker).disconnect();
        let (mut client, found) = connect_with_will(91).open_any(&broker);
        assert!(found == code || (version == V311 && found > 0), "{found:#x}");
        client.expect_closed();
    }
}

#[test]
fn topic_and_retained_limits_apply_to_wills() {
    let broker = Broker::with(&["mqtt.max_topic_levels=3", "limits.retained_messages=1", "sys.interval=off"]);
    for (version, code) in [(V5, 0x90), (V311, 5)] {
        let (_, found) = Connect::of(version, "c").will(Will::new("a/b/c/d", "x")).open_any(&broker);
        assert!(found == code || (version == V311 && found > 0), "{found:#x}");
    }
    assert_eq!(Connect::v5("c").will(Will::new("$SYS", "x")).open_any(&broker).1, 0x87);
    let mut watcher = broker.v5("watcher");
    watcher.subscribe("will/#", 1);
    for n in 0..4 {
        let will = Will::new(&format!("will/{n}"), "x").qos(1).retain();
        drop(Connect::v5("leaver").will(will).open(&broker));
        watcher.expect_payload("x");
    }
    // The count of retained messages may lag behind by one, so check only that the last will was not retained.
    watcher.subscribe("will/3", 1);
    watcher.expect_nothing();
}

#[test]
fn subscriptions_are_limited_per_client_and_in_total() {
    let broker = Broker::with(&["mqtt.max_subscriptions=3", "limits.max_subscriptions_total=5"]);
    for (version, refused) in [(V5, 0x97), (V311, 0x80)] {
        let mut one = broker.client(version, "one");
        assert_eq!(one.subscribe_many(&[("a", 0), ("b", 0), ("c", 0), ("d", 0)], &[]), [0, 0, 0, refused]);
        assert_eq!(one.subscribe("a", 1), 1, "an existing subscription may be replaced");
        let mut two = broker.client(version, "two");
        assert_eq!(two.subscribe_many(&[("a", 0), ("b", 0), ("c", 0)], &[]), [0, 0, refused]);
        one.unsubscribe("a");
        assert_eq!(two.subscribe("c", 0), 0);
        one.disconnect();
        two.disconnect();
    }
}

#[test]
fn retained_messages_are_limited_by_count_and_bytes() {
    let size = "x".repeat(300);
    for (setting, room) in [("limits.retained_messages=3", 3), ("limits.retained_bytes=1KiB", 2)] {
        let broker = Broker::with(&[setting, "sys.interval=off"]);
        let mut client = broker.v5("c");
        let stored = (0..10).take_while(|n| client.retain(&format!("t/{n}"), &size, 1) < 0x80).count();
        assert_eq!(stored, room, "{setting}");
        assert_eq!(client.retain("t/more", &size, 1), 0x97);
        assert_eq!(client.retain("t/0", size.to_uppercase(), 1), 0, "an existing retained message may be replaced");
        let mut old = broker.v311("old");
        old.send_publish(Publish::new("t/more", &size).qos(1).retain());
        assert_eq!(old.expect_closed(), [], "older versions have no reason code");
        client.retain("t/1", "", 1);
        client.retain("t/2", "", 1);
        wait_until("there is room", secs(10), || client.retain("t/more", "x", 1) == 0);
        client.subscribe("t/more", 1);
        client.expect_payload("x");
    }
}

#[test]
fn queued_messages_are_limited_by_total_count_and_bytes() {
    let size = "x".repeat(300);
    for setting in ["limits.queued_messages_total=6", "limits.queued_bytes_total=2KiB"] {
        let broker = Broker::with(&[setting]);
        for id in ["s1", "s2"] {
            let mut session = Connect::v5(id).persistent().open(&broker);
            session.subscribe("t", 1);
            session.disconnect();
        }
        let mut client = broker.v5("c");
        let accepted = (0..20).take_while(|_| client.publish("t", &size, 1) < 0x80).count();
        assert!((2..=4).contains(&accepted), "{setting}: {accepted}");
        assert_eq!(client.publish("t", &size, 2), 0x97);
        assert_eq!(client.publish("elsewhere", &size, 1), 0x10, "this message needs no queue");
        let mut old = broker.v311("old");
        old.send_publish(Publish::new("t", &size).qos(1));
        assert_eq!(old.expect_closed(), []);
        // Reading the queued messages makes room.
        for id in ["s1", "s2"] {
            let mut session = Connect::v5(id).persistent().open(&broker);
            for _ in 0..accepted {
                session.expect_payload(&size);
            }
            session.expect_nothing();
            session.disconnect();
        }
        wait_until("there is room", secs(10), || client.publish("t", "x", 1) == 0);
    }
}

#[test]
fn new_work_is_rejected_above_the_memory_watermark() {
    let broker = Broker::configured(&format!("{MAIN_LISTENER_CONFIG}anonymous = true\n"), &[]);
    let mut client = broker.v5("c");
    assert_eq!((client.subscribe("a", 1), client.retain("r/old", "x", 1)), (1, 0));
    let config = format!("{MAIN_LISTENER_CONFIG}anonymous = true\n[limits]\nmemory_high_watermark = \"16MiB\"\n");
    // The test needs a process larger than this watermark, which the store's cache alone exceeds once it is in use.
    if broker.resident_kib() < 17 * 1024 {
        return println!("the process is below the smallest mark");
    }
    broker.configure(&config);
    broker.reload();
    broker.wait_log(&["WARN", "memory is above limits.memory_high_watermark"]);
    for version in [V5, V311] {
        assert_eq!(Connect::of(version, "new").open_any(&broker).1, Connect::CLOSED);
    }
    assert_eq!((client.subscribe("b", 1), client.subscribe("a", 0)), (0x97, 0));
    assert_eq!((client.retain("r/new", "x", 1), client.retain("r/old", "y", 1)), (0x97, 0));
    client.publish("a", "goes on", 1);
    client.expect_payload("goes on");
    broker.configure(&format!("{MAIN_LISTENER_CONFIG}anonymous = true\n"));
    broker.reload();
    broker.wait_log(&["memory is below limits.memory_high_watermark again"]);
    broker.v5("new").ping();
}

#[test]
fn nothing_is_stored_below_the_disk_watermark() {
    let broker = Broker::configured(&format!("{MAIN_LISTENER_CONFIG}anonymous = true\n"), &[]);
    let mut session = Connect::v5("s").persistent().open(&broker);
    session.subscribe("t", 1);
    session.disconnect();
    let mut client = broker.v5("c");
    assert_eq!(client.publish("t", "kept", 1), 0);
    broker.configure(&format!("{MAIN_LISTENER_CONFIG}anonymous = true\n[limits]\ndisk_low_watermark = \"1024TiB\"\n"));
    broker.reload();
    broker.wait_log(&["WARN", "free space is below limits.disk_low_watermark"]);
    assert_eq!(client.publish("t", "too late", 1), 0x97);
    assert_eq!(client.retain("r", "too late", 1), 0x97);
    assert_eq!(client.publish("nobody", "x", 1), 0x10);
    let mut old = broker.v311("old");
    old.send_publish(Publish::new("t", "too late").qos(1));
    assert_eq!(old.expect_closed(), []);
    let mut session = Connect::v5("s").persistent().open(&broker);
    session.expect_payload("kept");
    session.expect_nothing();
}

#[test]
fn repeated_takeovers_are_stopped() {
    let broker = Broker::with(&["limits.takeovers_per_minute=3"]);
    let mut last = broker.v5("one");
    let mut accepted = 0;
    for version in [V311, V5, V311, V5, V311, V5] {
        let (client, code) = Connect::of(version, "one").open_any(&broker);
        if code != 0 {
            assert_eq!(code, Connect::CLOSED);
            continue;
        }
        accepted += 1;
        last = client;
    }
    assert_eq!(accepted, 3);
    last.ping();
    broker.wait_log(&["WARN", "two clients use the same client ID", "client=\"one\""]);
    broker.v5("another").ping();
}

#[test]
fn a_listener_can_override_global_limits() {
    let port = free_port();
    let config = format!(
        "{MAIN_LISTENER_CONFIG}anonymous = true\n[listeners.small]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n\
         max_packet_size = \"1KiB\"\nmax_inflight = 2\nmax_subscriptions = 1\nmax_topic_levels = 2\n"
    );
    let broker = Broker::configured(&config, &[]);
    let open = |version| Connect::of(version, "small").manual().open_over(Stream::tcp(port));
    let mut publisher = broker.v5("publisher");
    for version in [V5, V311] {
        let mut client = open(version);
        let refused = |code| if version == V5 { code } else { 0x80 };
        if version == V5 {
            let reported = crate::support::wire::number(&client.connack, prop::MAXIMUM_PACKET_SIZE);
            assert_eq!(reported, Some(1024));
        }
        assert_eq!(
            client.subscribe_many(&[("a/b/c", 1), ("a/b", 1), ("c", 1)], &[]),
            [refused(0x8f), 1, refused(0x97)]
        );
        for n in 0..4 {
            publisher.publish("a/b", n.to_string(), 1);
        }
        let ids = [client.expect_publish().id, client.expect_publish().id];
        client.expect_nothing();
        client.ack(crate::support::wire::PUBACK, ids[0]);
        client.expect_payload("2");
        client.send_publish(Publish::new("t", "x".repeat(2_000)));
        client.expect_disconnect(&[0x95]);
    }
    assert_eq!(publisher.subscribe("a/b/c/d", 1), 1);
}

#[test]
fn a_setting_restores_the_reason_codes_of_temporary_refusals() {
    for (limit, code) in [("limits.max_connections=1", 0x89), ("limits.connections_per_address=1", 0x97)] {
        for (version, code) in [(V5, code), (V311, 3)] {
            let broker = Broker::with(&[limit, "mqtt.temporary_refusal=reason_code"]);
            let _first = broker.v5("first");
            assert_eq!(Connect::of(version, "second").open_any(&broker).1, code);
        }
    }
}

#[test]
fn a_connection_no_longer_counts_when_the_broker_has_closed_it() {
    let broker = Broker::with(&["limits.max_connections=1", "limits.connections_per_address=1"]);
    for number in 0..500 {
        broker.v5(&number.to_string()).disconnect();
    }
}

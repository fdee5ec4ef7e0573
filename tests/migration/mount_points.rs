//! `mount_point` and `use_username_as_clientid`.

use crate::site::{Site, connack_code};
use crate::support::broker::free_port;
use crate::support::secrets::password_line;
use crate::support::{Client, Connect, Mosquitto, Publish, Random, WAIT_TIMEOUT, Will, prop, seed, wait_until, wire};

const TENANT_LISTENER_CONFIG: &str = "mount_point = 't/%u/'\n[auth]\npassword_file = '{folder}/passwords'";
const TENANT_USERS: [&str; 3] = ["a", "ab", "b"];

on_one_node_and_three!(
    tenants_never_see_each_other,
    stored_topics_stay_mounted_through_a_kill,
    a_user_name_is_the_client_id
);

fn start_with_tenants(nodes: usize) -> Site {
    let passwords: String =
        TENANT_USERS.iter().chain(&["a/b", "+"]).map(|user| password_line(user, "secret")).collect();
    Site::start_with_second_listener(
        nodes,
        &["mqtt.queue_prefix=true", "mqtt.delayed_publish=true"],
        TENANT_LISTENER_CONFIG,
        &[("passwords", &passwords)],
    )
}

fn tenant_login(user: &str, id: &str) -> Connect {
    Connect::v5(&format!("{user}-{id}")).user(user, Some(b"secret"))
}

/// Reads messages until the payload `end`, and returns the topics and payloads before it.
fn read_until_end_marker(client: &mut Client) -> Vec<(String, String)> {
    let messages = std::iter::repeat_with(|| client.expect_publish()).take_while(|message| message.text() != "end");
    messages.map(|message| (message.topic.clone(), message.text())).collect()
}

/// A property test: random topics and filters, built from the levels that could reach another tenant.
fn tenants_never_see_each_other(nodes: usize) {
    const TOPIC_LEVELS: [&str; 11] = ["", "t", "a", "ab", "b", "..", "$SYS", "$share", "$queue", "%u", "x"];
    let (site, mut random) = (start_with_tenants(nodes), Random(seed()));
    let mut path = |wildcards: &[&str]| {
        let depth = 1 + random.below(3);
        let mut level = |last: bool| {
            let choices =
                [&TOPIC_LEVELS[..], &wildcards[..wildcards.len().saturating_sub(usize::from(!last))]].concat();
            choices[random.below(choices.len() as u64) as usize].to_owned()
        };
        let text = (1..=depth).map(|at| level(at == depth)).collect::<Vec<_>>().join("/");
        if text.is_empty() { "/".to_owned() } else { text }
    };
    let mut root = site.connect(0, &Connect::v5("root"));
    // The filter `t/a/#` matches these topics too.
    let mut publish_outside = || ["t/a", "t/a/", "t", "x"].map(|topic| root.retain(topic, "root", 1));
    publish_outside();
    let mut subscribers = Vec::new();
    for (index, user) in TENANT_USERS.iter().cycle().take(6).enumerate() {
        let connect = tenant_login(user, &index.to_string());
        let mut client =
            site.connect_to_second_listener(index, &if index < 3 { connect } else { connect.persistent() });
        for prefix in ["", "$share/g/", "$queue/"].into_iter().cycle().take(30) {
            client.subscribe(&format!("{prefix}{}", path(&["+", "+", "+", "#"])), 1);
        }
        assert_eq!(client.subscribe("#", 1), 1);
        subscribers.push((user, client));
    }
    publish_outside();
    let mut sent = Vec::new();
    for (node, user) in TENANT_USERS.iter().enumerate() {
        let mut client = site.connect_to_second_listener(node, &tenant_login(user, "publisher"));
        for number in 0..60 {
            let message = Publish::new(&path(&[]), user).qos(1);
            sent.push((message.topic.clone(), message.text()));
            assert_eq!(client.publish_as(if number % 3 == 0 { message.retain() } else { message }), 0);
        }
    }
    for (node, user) in TENANT_USERS.iter().enumerate() {
        site.connect_to_second_listener(node, &tenant_login(user, "publisher")).publish("x/x/x/x/end", "end", 1);
    }
    for (user, client) in &mut subscribers {
        let received = read_until_end_marker(client);
        assert!(received.iter().all(|message| message.1 == **user && sent.contains(message)), "{user}: {received:?}");
        assert!(sent.iter().filter(|message| message.1 == **user).all(|message| received.contains(message)), "{user}");
    }
}

fn stored_topics_stay_mounted_through_a_kill(nodes: usize) {
    let mut site = start_with_tenants(nodes);
    let sessions = [("a", "$share/g/#"), ("b", "$share/g/#")].map(|(user, filter)| {
        let session = tenant_login(user, "worker").persistent();
        let mut client = site.connect_to_second_listener(0, &session);
        assert_eq!(client.subscribe(filter, 1), 1);
        client.disconnect();
        session
    });
    let mut device =
        site.connect_to_second_listener(1, &tenant_login("a", "device").will(Will::new("state", "gone").qos(1)));
    device.retain("value", "21", 1);
    device.publish("$delayed/1/later", "x", 1);
    site.kill_and_restart();
    let mut workers = sessions.map(|session| site.connect_to_second_listener(2, &session));
    let mut topics = [(); 3].map(|()| workers[0].expect_publish().topic);
    topics.sort();
    assert_eq!(topics, ["later", "state", "value"]);
    workers[1].subscribe("#", 1);
    workers[1].expect_nothing();
    assert_eq!(site.connect_subscriber(0, &Connect::v5("root"), "#").expect_payload("21").topic, "t/a/value");
    assert_eq!(workers[0].unsubscribe("$share/g/#"), 0);
}

#[test]
fn a_client_without_a_usable_verified_name_gets_no_mount_point() {
    let passwords = ["a/b", "+"].map(|user| password_line(user, "secret")).concat();
    let site = Site::start_with_second_listener(
        1,
        &[],
        &format!("anonymous = true\n{TENANT_LISTENER_CONFIG}"),
        &[("passwords", &passwords)],
    );
    for connect in [Connect::v5("anonymous"), tenant_login("a/b", "x"), tenant_login("+", "x")] {
        assert_eq!(connack_code(site.second_listener_port(0), &connect), 0x87);
    }
    site.node(0).wait_log(&["mount_point", "verified user name"]);
    let unchecked = format!("anonymous = true\nauthentication = []\n{TENANT_LISTENER_CONFIG}");
    let site = Site::start_with_second_listener(1, &[], &unchecked, &[("passwords", &passwords)]);
    assert_eq!(connack_code(site.second_listener_port(0), &tenant_login("claimed", "x")), 0x87);
}

#[test]
fn a_session_does_not_follow_its_client_to_another_mount_point() {
    let site = Site::start_with_second_listener(1, &[], "anonymous = true\nmount_point = 'one/'", &[]);
    let session = Connect::v311("device").persistent();
    site.connect_subscriber(0, &session, "#").disconnect();
    site.node(0).v5("root").publish("secret", "x", 1);
    let mut client = site.connect_to_second_listener(0, &session);
    assert!(!client.session_present);
    client.subscribe("#", 1);
    client.expect_nothing();
    let config = std::fs::read_to_string(site.node(0).config_path()).unwrap();
    site.node(0).configure(&config.replace("one/", "two/"));
    site.node(0).reload();
    client.expect_closed();
    assert!(!site.connect_to_second_listener(0, &session).session_present);
}

#[test]
fn a_loop_through_two_mosquitto_bridges_is_detected() {
    let site = start_with_tenants(1);
    let bridges = ["in", "out"].map(|direction| {
        format!(
            "connection {direction}\naddress 127.0.0.1:{}\nremote_username a\nremote_password secret\n\
             bridge_protocol_version mqttv50\ntopic sensors/# {direction} 1\n",
            site.second_listener_port(0)
        )
    });
    let remote = Mosquitto::with(&bridges.concat());
    wait_until("both bridges are ready", WAIT_TIMEOUT, || {
        let log = remote.log();
        log.matches("Received CONNACK").count() == 2 && log.contains("Received SUBACK")
    });
    let mut client = site.connect_to_second_listener(0, &tenant_login("a", "sensor"));
    client.subscribe("sensors/#", 1);
    client.publish("sensors/1", "21", 1);
    site.node(0).wait_log(&["dropping duplicate messages", "t/a/sensors/1"]);
    remote.client(5, "marker").publish("sensors/2", "end", 1);
    let copies = read_until_end_marker(&mut client).len();
    assert!((1..=3).contains(&copies), "{copies} copies");
}

fn a_user_name_is_the_client_id(nodes: usize) {
    let mut site =
        Site::start_with_second_listener(nodes, &[], "anonymous = true\nuse_username_as_clientid = true", &[]);
    let as_ann = |id: &str| Connect::v5(id).user("ann", None).persistent();
    let mut first = site.connect_to_second_listener(0, &as_ann("random-1"));
    first.subscribe("t", 1);
    let second = site.connect_to_second_listener(1, &as_ann(""));
    assert_eq!((second.session_present, wire::text(&second.connack, prop::ASSIGNED_CLIENT_ID)), (true, Some("ann")));
    first.expect_disconnect(&[0x8e]);
    second.disconnect();
    site.connect(2, &Connect::v5("publisher")).publish("t", "x", 1);
    site.kill_and_restart();
    site.connect_to_second_listener(2, &as_ann("random-2")).expect_payload("x");
    assert_eq!(connack_code(site.second_listener_port(0), &Connect::v5("ann")), 0x87);
    assert_eq!(connack_code(site.second_listener_port(0), &Connect::v5("x").user("$bridge/hub", None)), 0x87);
}

/// Returns what clients observe at a plain listener, and at one with a mount point and user names as client IDs.
fn observe_clients(plain: u16, mounted: u16) -> Vec<String> {
    let open = |port, connect: Connect| connect.try_open(port, WAIT_TIMEOUT).unwrap();
    let as_user = |id: &str, user: &str| Connect::v311(id).user(user, None);
    let mut facts = vec![format!("no user: {}", connack_code(mounted, &Connect::v311("x")))];
    let (mut root, mut inside) = (open(plain, Connect::v5("root")), open(mounted, as_user("1", "inside").persistent()));
    root.retain("m/kept", "retained", 1);
    root.retain("kept", "outside", 1);
    root.subscribe("+/+/#", 1);
    inside.subscribe_many(&[("+", 1), ("$SYS/broker/version", 1), ("a/#", 1)], &[]);
    let mut device = open(mounted, as_user("same", "device").will(Will::new("a/will", "gone").qos(1)));
    let mut other = open(mounted, Connect::v5("same").user("other", None));
    device.publish("a/b", "from inside", 1);
    other.publish_as(Publish::new("a/request", "?").qos(1).prop(prop::response_topic("a/reply")));
    for topic in ["m/a/c", "a/c", "m/a", "mm/a"] {
        root.publish(topic, "from outside", 1);
    }
    // The same user takes the connection over, whatever its client ID is.
    let _successor = open(mounted, as_user("different", "device"));
    device.expect_closed();
    for (name, client) in [("root", &mut root), ("inside", &mut inside)] {
        // A retained message may arrive later than messages on other topics.
        let mut seen: Vec<String> = Vec::new();
        while !["gone", "retained"].iter().all(|last| seen.iter().any(|fact| fact.contains(last))) {
            let message = client.expect_publish();
            let reply = wire::text(&message.props, prop::RESPONSE_TOPIC);
            seen.push(format!("{name}: {} {} {} {reply:?}", message.topic, message.text(), message.retain));
        }
        seen.sort_unstable();
        facts.append(&mut seen);
    }
    inside.disconnect();
    facts.push(format!("resumed: {}", open(mounted, as_user("2", "inside").persistent()).session_present));
    let assigned = open(mounted, Connect::v5("").user("named", None)).connack;
    facts.push(format!("assigned: {:?}", wire::text(&assigned, prop::ASSIGNED_CLIENT_ID)));
    facts
}

#[test]
fn clients_observe_the_same_as_with_mosquitto() {
    let port = free_port();
    let mosquitto =
        Mosquitto::with(&format!("listener {port} 127.0.0.1\nmount_point m/\nuse_username_as_clientid true"));
    let site = Site::start_with_second_listener(
        1,
        &[],
        "anonymous = true\nmount_point = 'm/'\nuse_username_as_clientid = true",
        &[],
    );
    // Before version 2.0.12, mosquitto has a bug that leaves the mount point in delivered topics.
    let expected: Vec<_> =
        observe_clients(mosquitto.port(), port).iter().map(|fact| fact.replace("inside: m/", "inside: ")).collect();
    assert!(expected.len() > 15, "{expected:#?}");
    assert_eq!(observe_clients(site.node(0).port(), site.second_listener_port(0)), expected);
}

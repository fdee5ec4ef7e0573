//! Corner cases of bridges: request/response, message expiry, dead letters and the bridge's session.

use super::support::command::nightjar;
use super::support::wire::prop;
use super::support::{Broker, Connect, Proxy, Publish, SILENCE_TIMEOUT, ms, wait_until};
use super::{
    WAIT_TIMEOUT, bridge_queue_length, connect_subscriber, hub_bridge_config, publish, start_bridged_broker,
    wait_for_bridge_state,
};

#[test]
fn a_response_with_correlation_data_returns_to_the_requester() {
    let remote = Broker::start();
    let broker = start_bridged_broker(&hub_bridge_config(remote.port(), r##"["# both 1"]"##, ""));
    wait_for_bridge_state(&broker, "1");
    let mut responder = connect_subscriber(remote.port(), "asked", &["ask"]);
    let mut requester = connect_subscriber(broker.port(), "answered", &["answer"]);
    publish(broker.port(), "ask", "question", 1);
    let mut request = responder.expect_payload("question");
    assert!(request.props.iter().any(|found| found.0 == prop::USER), "the request has a loop stamp: {request:?}");
    // Like many responders, copy the request's properties into the response, including unknown ones.
    (request.topic, request.payload, request.id) = ("answer".to_owned(), b"answer".to_vec(), 0);
    responder.publish_as(request);
    requester.expect_payload("answer");
    // A forged or copied loop detection stamp in an ordinary client's message has no effect.
    let mut client = broker.v5("client");
    let stamped = Publish::new("answer", "forged").qos(1).prop(prop::user("nightjar", "1/2/3/4"));
    client.publish_as(stamped);
    requester.expect_payload("forged");
}

#[test]
fn expired_messages_are_not_sent_and_the_others_are() {
    let remote = Broker::start();
    let proxy = Proxy::to(remote.port());
    proxy.down();
    let broker = start_bridged_broker(&hub_bridge_config(proxy.port(), r##"["a/# out 1"]"##, "queue_age = \"2s\"\n"));
    let mut client = broker.v5("client");
    client.publish("a/x", "stale", 1);
    std::thread::sleep(ms(2_200));
    client.retain("a/x", "fresh", 1);
    client.publish_as(Publish::new("a/x", "its own").qos(1).prop(prop::message_expiry(1_000)));
    let mut there = connect_subscriber(remote.port(), "there", &["a/#"]);
    proxy.up();
    let fresh = there.expect_payload("fresh");
    assert_eq!(fresh.number(prop::MESSAGE_EXPIRY), None, "{fresh:?}");
    let own = there.expect_payload("its own");
    assert!((900..=1_000).contains(&own.number(prop::MESSAGE_EXPIRY).unwrap()), "{own:?}");
    for message in [fresh, own] {
        assert!(!format!("{:?}", message.props).contains("nightjar-expires"), "{message:?}");
    }
    there.expect_nothing();
    assert_eq!(bridge_queue_length(&broker), 0);
}

#[test]
fn a_refused_dead_letter_causes_no_further_dead_letters() {
    let remote = Broker::with(&["mqtt.max_packet_size=1KiB"]);
    let broker =
        start_bridged_broker(&hub_bridge_config(remote.port(), r##"["# out 1"]"##, "dead_letter = \"dead/\"\n"));
    wait_for_bridge_state(&broker, "1");
    let mut dead = connect_subscriber(broker.port(), "dead", &["dead/#"]);
    publish(broker.port(), "large", &"x".repeat(2_000), 1);
    assert_eq!(dead.expect_publish().topic, "dead/large");
    dead.expect_nothing_for(SILENCE_TIMEOUT * 3);
    wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
}

#[test]
fn the_session_of_a_bridge_only_ends_with_the_bridge() {
    let remote = Broker::start();
    let proxy = Proxy::to(remote.port());
    proxy.down();
    let broker = start_bridged_broker(&hub_bridge_config(proxy.port(), r##"["a/# out 1"]"##, ""));
    publish(broker.port(), "a/x", "kept", 1);
    let mut ctl = nightjar();
    let ctl = ctl.args(["ctl", "--data"]).arg(broker.data()).args(["sessions", "delete", "$bridge/hub"]);
    let output = ctl.output().unwrap();
    assert!(!output.status.success(), "{output:?}");
    let mut there = connect_subscriber(remote.port(), "there", &["a/#"]);
    proxy.up();
    there.expect_payload("kept");
}

#[test]
fn repeated_shutdowns_of_the_remote_cause_no_dead_letters() {
    // The remote answers every message with a DISCONNECT whose reason (0x8b or 0x97) is unrelated to that message.
    let remote = super::misbehaving::start_closing_remote(&[0x8b, 0x97]);
    let proxy = Proxy::to(remote);
    let broker = start_bridged_broker(&hub_bridge_config(proxy.port(), r##"["a/# out 1"]"##, "version = \"5\"\n"));
    publish(broker.port(), "a/x", "kept", 1);
    wait_until("the bridge has reconnected many times", WAIT_TIMEOUT, || proxy.accepted() > 12);
    assert_eq!(bridge_queue_length(&broker), 1);
    assert!(!broker.log().contains("set aside"));
    drop(Connect::v5("unharmed").open(&broker));
}

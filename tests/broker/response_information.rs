//! Response Information: the topic prefix that the broker offers a client for its response topics.

use crate::support::{Broker, Connect, Packet, V5, prop, wire};

#[test]
fn response_information_is_sent_if_requested_and_configured() {
    const RESPONSE_INFORMATION_PROPERTY: u8 = 0x1a;
    let reported_to = |client_id: &str, broker: &Broker, asks: u8| {
        let mut client = broker.socket_for(V5);
        client.send(&Connect::v5(client_id).prop(prop::request_response(asks)).encode());
        let Packet::Connack { code: 0, props, .. } = client.recv() else { panic!("no CONNACK") };
        props.into_iter().find(|property| property.0 == RESPONSE_INFORMATION_PROPERTY).map(|property| property.1)
    };
    let reported = |broker: &Broker, asks: u8| reported_to("me", broker, asks);
    let broker = Broker::with(&["mqtt.response_information=answers/%c/"]);
    // Wildcards in the client ID are escaped, because a response topic must not contain any [MQTT-3.3.2-14].
    assert_eq!(reported_to("3q2+7w#%", &broker, 1), Some(wire::Value::Text("answers/3q2%2B7w%23%25/".into())));
    assert_eq!(reported(&broker, 1), Some(wire::Value::Text("answers/me/".into())));
    assert_eq!(reported(&broker, 0), None);
    assert_eq!(reported(&Broker::start(), 1), None);
}

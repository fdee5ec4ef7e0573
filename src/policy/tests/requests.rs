//! Short forms of the requests that the tests make.

use nightjar_mqtt::QoS;
use nightjar_policy::{Name, Request, Rights};

pub(crate) trait Requests {
    fn publish(&self, topic: &str, qos: QoS, retain: bool) -> bool;

    /// The granted QoS.
    fn subscribe(&self, filter: &str, is_shared: bool, qos: QoS) -> Option<QoS>;
}

impl Requests for Rights {
    fn publish(&self, topic: &str, qos: QoS, retain: bool) -> bool {
        self.allows(Request::Publish { qos, retain }, &Name::routed(topic))
    }

    fn subscribe(&self, filter: &str, is_shared: bool, qos: QoS) -> Option<QoS> {
        let sent = if is_shared { format!("$share/group/{filter}") } else { filter.to_owned() };
        self.granted_qos(&Name::subscribed(&sent), qos)
    }
}

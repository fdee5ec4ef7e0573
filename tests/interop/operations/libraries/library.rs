//! The libraries under test and their known defects. `docs/compatibility.md` describes the defects for users.

#[derive(Clone, Copy)]
pub(super) enum Language {
    Java,
    Go,
}

#[derive(Clone, Copy)]
pub(super) struct Library {
    pub(super) name: &'static str,
    pub(super) language: Language,
    /// Whether, after a reconnect, the library resends a QoS 2 PUBLISH for which it has already sent PUBREL
    /// [MQTT-4.3.3-6].
    pub(super) publishes_qos2_twice: bool,
    /// Whether the library passes a retransmitted QoS 2 PUBLISH to the application again [MQTT-4.3.3-10].
    pub(super) delivers_qos2_twice: bool,
}

/// Paho Java's MQTT 5 client. It delivers duplicates because `ClientState.notifyReceivedMsg` calls the application
/// without looking up the packet identifier.
pub(super) const PAHO_JAVA_5: Library =
    Library { delivers_qos2_twice: true, ..Library::new("paho-java-5", Language::Java) };

pub(super) const LIBRARIES: [Library; 6] = [
    Library::new("paho-java-3", Language::Java),
    PAHO_JAVA_5,
    Library::new("hivemq-3", Language::Java),
    Library::new("hivemq-5", Language::Java),
    // `startIncomingComms` neither stores the PUBREL that it sends nor looks up the identifier of a PUBLISH.
    Library { publishes_qos2_twice: true, delivers_qos2_twice: true, ..Library::new("paho.mqtt.golang", Language::Go) },
    Library::new("paho.golang", Language::Go),
];

impl Library {
    const fn new(name: &'static str, language: Language) -> Self {
        Self { name, language, publishes_qos2_twice: false, delivers_qos2_twice: false }
    }
}

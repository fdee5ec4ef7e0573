//! Presets: the limits of common services, as bridge settings.

use super::bridge::{Bridge, Version};
use crate::value::OneOf;
use std::time::Duration;

/// A catch-up rate that a consumer of 400 messages per second can follow. By default, mosquitto queues only 1,000
/// messages for a consumer, and acknowledges the messages that it then drops.
pub const MOSQUITTO_CATCH_UP_RATE: u64 = 300;

/// A well-known MQTT service that a bridge can connect to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Preset {
    /// No preset.
    None,
    /// AWS IoT Core.
    AwsIot,
    /// Azure IoT Hub.
    AzureIotHub,
    /// The MQTT broker of Azure Event Grid.
    AzureEventGrid,
    /// ClearBlade IoT Core, the successor of Google Cloud IoT Core.
    ClearBlade,
    /// EMQX Cloud Serverless.
    EmqxCloud,
    /// HiveMQ Cloud.
    HiveMqCloud,
    /// mosquitto.
    Mosquitto,
    /// The Things Stack, of The Things Network.
    TheThingsStack,
    /// ThingsBoard.
    ThingsBoard,
}

pub(super) const PRESET_KEYWORDS: OneOf<Preset> = OneOf(&[
    ("none", Preset::None),
    ("aws-iot", Preset::AwsIot),
    ("azure-iot-hub", Preset::AzureIotHub),
    ("azure-event-grid", Preset::AzureEventGrid),
    ("clearblade", Preset::ClearBlade),
    ("emqx-cloud", Preset::EmqxCloud),
    ("hivemq-cloud", Preset::HiveMqCloud),
    ("mosquitto", Preset::Mosquitto),
    ("the-things-stack", Preset::TheThingsStack),
    ("thingsboard", Preset::ThingsBoard),
]);

impl Preset {
    /// The preset's name in the configuration.
    pub(super) fn name(self) -> &'static str {
        PRESET_KEYWORDS.keyword(&self)
    }

    /// The settings for this service. docs/bridge-presets.md links to the providers' limits.
    ///
    /// Rates are a tenth below the service's quota, because the bridge may send a tenth of a second's traffic at once.
    /// `max_packet_size` counts the whole packet, so it is slightly strict for a service that limits only the payload.
    pub(super) fn settings(self) -> Bridge {
        let plain = Bridge::default();
        // The cloud services support neither the bridge flag nor topics below `$SYS`. Verifying retained messages
        // subscribes to the outbound topics, and several services disconnect if their policy does not allow that.
        let cloud =
            Bridge { bridge_flag: false, notifications_local_only: true, verify_retained: false, ..Bridge::default() };
        match self {
            Self::None => plain,
            Self::AwsIot => Bridge {
                version: Version::V5,
                // The default maximum session expiry of AWS.
                session_expiry: Some(Duration::from_secs(3_600)),
                max_inflight: 100,
                receive_maximum: 100,
                // AWS discards messages above 100 per second, and delays data above 512 KiB per second.
                publish_rate: 90,
                publish_bytes: 460 << 10,
                // AWS accepts packets of 146 KiB, but only with a payload of at most 128 KiB.
                max_packet_size: 128 << 10,
                max_qos: 1,
                // AWS allows one retained message per second and topic. The extra 100 ms absorb network jitter.
                retained_interval: Some(Duration::from_millis(1_100)),
                wildcard_replay: false,
                max_topic_levels: 8,
                max_topic_length: 256,
                max_filters: 8,
                ..cloud
            },
            Self::AzureIotHub => Bridge {
                version: Version::V311,
                max_inflight: 16,
                max_packet_size: 256 << 10,
                max_qos: 1,
                retain_available: false,
                max_topic_length: 256,
                // Azure IoT Hub allows a device five subscriptions in total.
                max_filters: 5,
                ..cloud
            },
            Self::AzureEventGrid => Bridge {
                version: Version::V5,
                session_expiry: Some(Duration::from_secs(3_600)),
                // Event Grid rejects a CONNECT with user properties.
                identify: false,
                // Event Grid allows 1,000 messages but only 64 KiB in flight. The bridge limits only the count, so keep
                // it low.
                max_inflight: 16,
                receive_maximum: 100,
                publish_rate: 900,
                publish_bytes: 900 << 10,
                max_packet_size: 1 << 20,
                max_qos: 1,
                max_topic_levels: 15,
                max_topic_length: 256,
                max_filters: 10,
                ..cloud
            },
            Self::ClearBlade => Bridge {
                version: Version::V311,
                publish_bytes: 460 << 10,
                max_packet_size: 256 << 10,
                max_qos: 1,
                retain_available: false,
                ..cloud
            },
            Self::EmqxCloud => Bridge {
                version: Version::V5,
                session_expiry: Some(Duration::from_secs(2 * 3_600)),
                publish_rate: 9,
                max_packet_size: 1 << 20,
                max_topic_levels: 10,
                // A client may have ten subscriptions in total.
                max_filters: 10,
                ..cloud
            },
            Self::HiveMqCloud => Bridge {
                version: Version::V5,
                session_expiry: Some(Duration::from_secs(3 * 86_400)),
                max_inflight: 10,
                max_packet_size: 5 << 20,
                ..cloud
            },
            // 20 is the default of mosquitto's `max_inflight_messages`.
            Self::Mosquitto => Bridge { receive_maximum: 20, catch_up_rate: MOSQUITTO_CATCH_UP_RATE, ..plain },
            Self::TheThingsStack => Bridge { version: Version::V311, max_qos: 0, retain_available: false, ..cloud },
            Self::ThingsBoard => Bridge {
                // ThingsBoard disconnects a device that has more than 100 unprocessed packets of any type.
                max_inflight: 90,
                // ThingsBoard's `max_payload_size` limits the Remaining Length, not the payload. The fixed header adds
                // four bytes.
                max_packet_size: (64 << 10) + 4,
                max_qos: 1,
                retain_available: false,
                ..cloud
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_with_their_burst_stay_within_the_quotas() {
        let with_burst = |rate: u64| rate + rate.div_ceil(10);
        for (preset, quota) in [(Preset::AwsIot, 100), (Preset::AzureEventGrid, 1_000), (Preset::EmqxCloud, 10)] {
            assert!((1..=quota).contains(&with_burst(preset.settings().publish_rate)), "{preset:?}");
        }
        for (preset, kib) in [(Preset::AwsIot, 512), (Preset::AzureEventGrid, 1_024), (Preset::ClearBlade, 512)] {
            assert!((1..=kib * 1_024).contains(&with_burst(preset.settings().publish_bytes)), "{preset:?}");
        }
    }

    #[test]
    fn aws_paces_retained_messages_and_has_no_wildcard_replay() {
        let aws = Preset::AwsIot.settings();
        assert!(aws.retained_interval > Some(Duration::from_secs(1)));
        assert!(!aws.wildcard_replay);
    }

    #[test]
    fn thingsboard_allows_a_remaining_length_of_64_kib() {
        // The packet type takes one byte, and a Remaining Length of this size takes three [MQTT5 1.5.5].
        assert_eq!(Preset::ThingsBoard.settings().max_packet_size, 1 + 3 + 65_536);
    }

    #[test]
    fn cloud_services_skip_the_verification_of_retained_messages() {
        for (name, preset) in PRESET_KEYWORDS.0 {
            let is_cloud = !matches!(preset, Preset::None | Preset::Mosquitto);
            assert_eq!(preset.settings().verify_retained, !is_cloud, "{name}");
        }
    }
}

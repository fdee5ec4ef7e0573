//! Released API that the product no longer uses. See `docs/dev/rust-api.md`.

#![cfg_attr(all(clippy, not(test)), deprecated = "product code must not use compat.rs")]
#![allow(deprecated)]

use crate::outbound::client::CloseReason;
use crate::{BridgeSession, Broker, Handle, Limits, Listener, Worker};
use nightjar_config::Config;
use nightjar_flow::sequence_of;
use nightjar_mqtt::Message;
use nightjar_store::EffectHandler;
use nightjar_transport::Acceptor;
use std::collections::HashMap;
use std::sync::Arc;

impl Limits {
    /// The limits that `config` sets, for connections of `listener` if one is given.
    #[must_use]
    pub fn new(config: &Config, listener: Option<&nightjar_config::Listener>) -> Self {
        Self::for_clients(&config.to_internal(), listener.map(nightjar_config::Listener::to_internal).as_ref())
    }

    /// The limits of a bridge's session and its connections. Limits for clients do not apply: the remote's clients are
    /// not ours, and what it sends must not end the bridge's connection.
    #[must_use]
    pub fn of_bridge(config: &Config, bridge: &nightjar_config::Bridge) -> Self {
        Self::for_bridge(&config.to_internal(), &bridge.to_internal())
    }
}

impl Broker {
    /// Handles the effects of applied operations.
    #[must_use]
    pub fn effect_handler(self: &Arc<Self>) -> Box<dyn EffectHandler> {
        self.effect_applier().into_released()
    }

    /// The earlier name of [`Self::effect_handler`].
    #[doc(hidden)]
    #[must_use]
    pub fn sink(self: &Arc<Self>) -> Box<dyn EffectHandler> {
        self.effect_handler()
    }
}

impl Handle {
    /// Disconnects the consoles of operators, since the token that they used was removed.
    pub fn close_consoles(&self) {
        self.dashboard_console_clients().for_each(|client| client.close(CloseReason::Revoked));
    }

    /// Announces a bridge of this broker, which may run on another node. Its session gets the queue policy of `wanted`.
    pub fn expect_bridge(&self, wanted: &BridgeSession) {
        self.expect_session(wanted, false);
    }

    /// Like [`Self::expect_bridge`], for a sink. With `queue_qos0`, its session gets QoS 0 messages with QoS 1.
    pub fn expect_sink(&self, wanted: &BridgeSession) {
        self.expect_session(wanted, true);
    }
}

impl Worker {
    /// Accepts connections of `listener` on this thread, until it is closed or the broker stops.
    pub fn accept(&self, acceptor: Acceptor, listener: Arc<Listener>) {
        self.accept_until(acceptor, listener, std::future::pending());
    }
}

impl Handle {
    /// The sequences of unacknowledged messages that a bridge has received in this order, all at or after `from`. A
    /// message that has left the queue meanwhile has none.
    ///
    /// Each packet identifier is resolved against the next entry of the queue. The head would not do: an overflow can
    /// leave a gap of any size behind the messages in flight.
    #[must_use]
    pub fn bridge_sequences(&self, client_id: &str, mut from: u64, packet_ids: &[u16]) -> Vec<Option<u64>> {
        self.with_session(client_id, |session| {
            let renamed: HashMap<u64, u16> = session.packet_ids().collect();
            let sequence = |&packet_id: &u16| {
                let next = session.entries_from(from).next()?;
                let regular = sequence_of(packet_id, next).filter(|sequence| !renamed.contains_key(sequence));
                let others = renamed.iter().filter(|(_, id)| **id == packet_id).map(|(sequence, _)| *sequence);
                // The identifier of a dropped message points almost a full cycle ahead.
                let is_near = |sequence: &u64| (next..next + u64::from(u16::MAX / 2)).contains(sequence);
                let found = others.chain(regular).filter(is_near).min()?;
                session.entries_from(found).next().filter(|live| *live == found)?;
                from = found + 1;
                Some(found)
            };
            packet_ids.iter().map(sequence).collect()
        })
    }

    /// Like [`Self::bridge_message`], for the message with this sequence.
    #[must_use]
    pub fn bridge_message_at(&self, client_id: &str, sequence: u64) -> Option<Message> {
        self.read_queue_entry(client_id, |_| Some(sequence))
            .ok()?
            .as_ref()
            .map(crate::session::bridge::message_as_delivered)
    }
}

impl Handle {
    /// The topic to which access rules apply if a client without a mount point publishes to `sent`.
    #[must_use]
    pub fn target_topic<'t>(&self, sent: &'t str) -> &'t str {
        &sent[sent.len() - self.broker.limits.load().topic_resolver(None).topic(sent).topic().len()..]
    }
}

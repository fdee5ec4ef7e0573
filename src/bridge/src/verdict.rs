//! What the end of a connection says about the remote, and about a message.

use crate::poison_message::{Failure, Step};
use crate::relay::Relay;
use crate::relay_end::RelayEnd;
use crate::remote_traits::OwnPacket;
use crate::splice::{Treatment, Trial};
use crate::status::Suspect;
use crate::task::BridgeTask;
use nightjar_mqtt::QoS;
use nightjar_telemetry::escape;

impl BridgeTask {
    /// Takes back from a connection what outlives it.
    pub(super) async fn keep_memory(&mut self, relay: &mut Relay) {
        self.ways.disconnected(&self.config.bridge.name);
        self.refusals = std::mem::take(&mut relay.splice.refusals);
        self.memory.identifiers = std::mem::take(&mut relay.splice.identifiers);
        self.memory.identifiers.connection_ended();
        if relay.splice.is_releasing()
            && !relay.splice.has_acknowledged()
            && let Some(session) = self.memory.session.clone()
        {
            relay.unfinished.drain(..).for_each(|sequences| self.memory.keep_unfinished(session.clone(), sequences));
        }
        self.handover = std::mem::take(&mut relay.splice.handover);
        self.unmarked = relay.splice.take_unfinished();
        relay.splice.retained.end_connection();
        self.memory.values = std::mem::take(&mut relay.splice.retained.values);
        self.note_values();
        // Filters that the remote has refused have changed the identifiers of the others.
        let list = relay.splice.overlaps.list();
        let has_other_list = !list.is_empty() && self.memory.note_list(list);
        if std::mem::replace(&mut self.memory.gaps, relay.splice.gaps) != relay.splice.gaps || has_other_list {
            self.note_session().await;
        }
    }

    /// Learns from the end of a connection.
    pub(super) fn judge_end(&mut self, relay: &Relay, end: &RelayEnd) {
        let unanswered = relay.opening.unanswered();
        let never_acknowledged = relay.splice.in_flight() > 0 && !relay.splice.has_acknowledged();
        match (end, unanswered) {
            (RelayEnd::Closed { .. } | RelayEnd::Refused { .. } | RelayEnd::Silent(_), Some(packets)) => {
                self.opening_failed(packets);
            }
            // It has answered PINGREQ, but stands still all the same.
            (RelayEnd::Silent(_), None) if never_acknowledged && self.poison.next() == Step::All => {
                self.opening_failed(&[]);
            }
            (_, None) => self.traits.connection_ended(),
            _ => {}
        }
        self.synced_at = relay.synced_until().filter(|_| !relay.opening.has_refused);
        self.traits.proven = relay.splice.proven();
        let is_closed = matches!(end, RelayEnd::Closed { .. }) && unanswered.is_none();
        self.traits.record_close(is_closed && relay.splice.may_lack_pubrel(), self.clock.tick());
        if relay.without_qos2 {
            self.traits.max_qos = Some(QoS::AtLeastOnce);
            self.traits.learned(self.clock.tick());
        }
        if relay.without_retain {
            self.traits.without_retain = true;
            self.traits.learned(self.clock.tick());
        }
        let step = self.poison.next();
        let oldest = relay.splice.oldest_unacknowledged();
        if let Some(topic) = relay.splice.trial.as_ref().filter(|trial| !trial.is_taken).and_then(Trial::offered_topic)
        {
            self.poison.record_failed_topic(topic);
        }
        match end {
            _ if unanswered.is_some() => {}
            RelayEnd::Closed { explained, .. } => {
                self.poison.record_failure(oldest, Failure::Closed { explained: *explained });
            }
            RelayEnd::Refused { reason, .. } => self.poison.record_failure(oldest, Failure::Refused(*reason)),
            RelayEnd::Silent(_) if oldest.is_some() => {
                self.poison
                    .record_failure(oldest, Failure::Silent { is_overtaken: relay.splice.has_overtaken_oldest() });
            }
            RelayEnd::Cleared => {
                self.poison.clear();
                if matches!(step, Step::Treat(_, Treatment::Simplify)) && !self.traits.confirms_simplifications() {
                    // The remote gets the value again, with its retain flag.
                    self.memory.gaps.has_dropped |= self.traits.without_retain;
                    self.traits.forget_simplifications();
                }
            }
            RelayEnd::OthersTaken => self.poison.record_others_taken(),
            RelayEnd::NoOthers => self.poison.record_no_others(),
            _ => {}
        }
        if matches!(step, Step::Treat(_, Treatment::GiveUp(_))) && !relay.splice.waits_for_suspect() {
            self.poison.record_given_up();
        }
        if matches!(self.poison.next(), Step::Others(_)) {
            // If a simpler form did not help either, it was not the reason.
            self.traits.forget_simplifications();
        }
        let suspect = self.poison.named().map(|(packet_id, failures)| {
            let message = self.handle.bridge_message(&self.client_id, packet_id);
            Suspect { topic: message.map(|message| message.topic().to_owned()), failures }
        });
        self.status.update(|status| status.suspect = suspect);
    }

    /// Handles a remote that has failed at these packets of the bridge's own.
    fn opening_failed(&mut self, packets: &[OwnPacket]) {
        if let Some(what) = self.traits.opening_failed(packets, self.clock.tick()) {
            let bridge = &self.config.bridge.name;
            tracing::warn!(bridge, what = %escape(&what), "the connection fails after this packet: the bridge will omit the packet");
        }
    }
}

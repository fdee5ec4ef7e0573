//! Deduplicates a client's QoS 2 messages in a cluster.
//!
//! Each message is recorded as a *publication* until its PUBREL, because the client may retransmit it through another
//! node when only some shards have it. A standalone node that was restored from a cluster's backup completes the open
//! exchanges in the same way.

use crate::bridging::loops::has_new_stamp;
use crate::core::connection::Connection;
use crate::core::connection::results::ReadResults;
use crate::core::message::MessageView;
use crate::core::session::SessionBinding;
use nightjar_base::ShardId;
use nightjar_flow::Arrival;
use nightjar_mqtt::{Message, PublishRef, QoS};
use nightjar_proposals::Publication;
use nightjar_shard::{Op, PublicationId};
use std::sync::Arc;

impl Connection {
    /// Whether this connection's QoS 2 messages are recorded in the shards for deduplication.
    fn deduplicates_qos2(&self) -> bool {
        !self.broker.cluster.is_standalone() || self.unconfirmed_packet_ids.is_some()
    }

    /// Whether a QoS 2 message from an earlier connection must be published again, because some shards may lack it.
    /// Shards that already have the message ignore the duplicate. Returns true at most once per message.
    pub(super) fn take_unconfirmed_packet_id(&mut self, packet_id: u16) -> bool {
        self.unconfirmed_packet_ids.as_mut().is_some_and(|ids| ids.remove(&packet_id))
    }

    /// Returns the ID and digest by which shards deduplicate the message. Returns `None` unless the client may
    /// retransmit the message through another node.
    #[inline(always)]
    pub(super) fn publication_for_deduplication(
        &self,
        publish: &PublishRef<'_>,
        arrival: Arrival,
        source: &MessageView<'_>,
    ) -> Option<Publication> {
        if publish.qos != QoS::ExactlyOnce || !self.deduplicates_qos2() {
            return None;
        }
        self.new_publication(publish, arrival, source)
    }

    fn new_publication(
        &self,
        publish: &PublishRef<'_>,
        arrival: Arrival,
        source: &MessageView<'_>,
    ) -> Option<Publication> {
        let binding = self.session_binding.filter(|binding| binding.has_stored_queue)?;
        let id = PublicationId { session: (binding.shard, binding.session), number: publish.packet_id.into() };
        // Mark the message if it may be a duplicate. The session records its open exchanges, so an unrecorded message
        // can have been forwarded before only by a process that has failed.
        let again = arrival == Arrival::Repeat
            || (publish.dup && !self.broker.cluster.recent_publications.is_exchange_completed(id));
        if !has_new_stamp(source.message()) {
            return Some(Publication::new(id.session, id.number, source.message(), again));
        }
        // A retransmission gets a new loop-detection stamp, so compute the digest from the message as the client sent
        // it.
        let mut scratch = Vec::new();
        let mut sent =
            Message::new(source.message().topic(), publish.properties.forwarded(&mut scratch), publish.payload);
        sent.retain = publish.retain;
        Some(Publication::new(id.session, id.number, &sent, again))
    }

    /// Records a QoS 2 message in the shard of the publisher's session, even if that shard has no recipients. A node
    /// that resumes the session then knows that the message was published in a cluster.
    pub(super) fn record_qos2_publication(
        &mut self,
        results: &mut ReadResults,
        binding: SessionBinding,
        packet_id: u16,
    ) {
        let id = PublicationId { session: (binding.shard, binding.session), number: packet_id.into() };
        let is_record = |op: &(ShardId, Op)| {
            op.0 == binding.shard
                && match &op.1 {
                    Op::EnqueueOnce { id: recorded, .. } => *recorded == id,
                    Op::Publish { details, .. } => details.publication.is_some_and(|(recorded, _)| recorded == id),
                    _ => false,
                }
        };
        if self.deduplicates_qos2() && !results.ops.iter().rev().any(is_record) {
            let message = Arc::new(Message::new("", &[], &[]));
            let targets = Vec::new();
            let variants = Box::default();
            // The record has digest 0, so it does not suppress a message that has recipients in this shard.
            let record = Op::EnqueueOnce { id, digest: 0, message, targets, variants, now: results.now };
            results.ops.push((binding.shard, record));
        }
    }

    /// Forgets a completed QoS 2 message, so that its packet identifier can be reused.
    pub(super) fn forget_qos2_publication(&mut self, results: &mut ReadResults, packet_id: u16, known: bool) {
        let Some(binding) = self.session_binding.filter(|binding| binding.has_stored_queue && self.deduplicates_qos2())
        else {
            return;
        };
        // If this connection received the message, this node's store shows which shards have recorded it. Otherwise any
        // shard may have recorded it.
        let may_be_elsewhere = self.take_unconfirmed_packet_id(packet_id) || !known;
        let session = (binding.shard, binding.session);
        for shard in self.broker.shard_ids() {
            if may_be_elsewhere || self.broker.store.lock(shard).has_publisher(session) {
                results.ops.push((shard, Op::ForgetPublications { session, numbers: vec![packet_id.into()] }));
            }
        }
    }
}

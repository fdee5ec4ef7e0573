//! QoS 2 messages of a client in a cluster. Each is remembered as a publication until its PUBREL, since the client may send it
//! again through another node when only some shards have it. A standalone node that was restored from a cluster's backup ends
//! the open ones in the same way.

use crate::connection::Connection;
use crate::connection::results::ReadResults;
use crate::loops::has_new_stamp;
use crate::message::MessageView;
use crate::session::SessionBinding;
use nightjar_base::ShardId;
use nightjar_flow::Arrival;
use nightjar_mqtt::{Message, PublishRef, QoS};
use nightjar_proposals::Publication;
use nightjar_shard::PublicationId;
use nightjar_shard::internal::Op;
use std::sync::Arc;

impl Connection {
    /// Whether its QoS 2 messages are remembered as publications.
    fn has_publications(&self) -> bool {
        !self.broker.cluster.is_standalone() || self.unconfirmed_ids.is_some()
    }

    /// Whether a QoS 2 message that an earlier connection brought is published once more: of several shards only some may
    /// have it, and those that do know it again.
    pub(super) fn repeats_publication(&mut self, packet_id: u16) -> bool {
        self.unconfirmed_ids.as_mut().is_some_and(|ids| ids.remove(&packet_id))
    }

    /// The id of this publication, if the client may repeat it through another node.
    #[inline(always)]
    pub(super) fn publication(
        &self,
        publish: &PublishRef<'_>,
        arrival: Arrival,
        source: &MessageView<'_>,
    ) -> Option<Publication> {
        if publish.qos != QoS::ExactlyOnce || !self.has_publications() {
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
        let binding = self.binding.filter(|binding| binding.queue)?;
        let id = PublicationId { session: (binding.shard, binding.session), number: publish.packet_id.into() };
        // The session knows its open exchanges. Only a process that was lost may have passed one on that it does not know.
        let again =
            arrival == Arrival::Repeat || (publish.dup && !self.broker.cluster.recent_publications.is_released(id));
        if !has_new_stamp(source.message()) {
            return Some(Publication::new(id.session, id.number, source.message(), again));
        }
        // A repetition gets another stamp, so it is known only by what the client has sent.
        let mut scratch = Vec::new();
        let mut sent =
            Message::new(source.message().topic(), publish.properties.forwarded(&mut scratch), publish.payload);
        sent.retain = publish.retain;
        Some(Publication::new(id.session, id.number, &sent, again))
    }

    /// Records the publication in the session's own shard, even without recipients there. So the node that resumes the
    /// session knows that the message was published in a cluster.
    pub(super) fn record_publication(&mut self, results: &mut ReadResults, of: SessionBinding, packet_id: u16) {
        let id = PublicationId { session: (of.shard, of.session), number: packet_id.into() };
        let noted = |op: &(ShardId, Op)| {
            op.0 == of.shard
                && match &op.1 {
                    Op::EnqueueOnce { id: noted, .. } => *noted == id,
                    Op::Publish { details, .. } => details.publication.is_some_and(|(noted, _)| noted == id),
                    _ => false,
                }
        };
        if self.has_publications() && !results.ops.iter().rev().any(noted) {
            let message = Arc::new(Message::new("", &[], &[]));
            let (targets, variants) = (Vec::new(), Box::default());
            // Of no message: one that does have receivers here is another one.
            let note = Op::EnqueueOnce { id, digest: 0, message, targets, variants, now: results.now };
            results.ops.push((of.shard, note));
        }
    }

    /// A QoS 2 message is complete: its identifier stands for another one from now on.
    pub(super) fn forget_publication(&mut self, results: &mut ReadResults, packet_id: u16, known: bool) {
        let Some(binding) = self.binding.filter(|binding| binding.queue && self.has_publications()) else {
            return;
        };
        // Of one that this connection brought, all that was made is in this node's store.
        let may_be_elsewhere = self.repeats_publication(packet_id) || !known;
        let session = (binding.shard, binding.session);
        for shard in (0..self.broker.store.shard_count()).map(ShardId) {
            if may_be_elsewhere || self.broker.store.lock(shard).has_publisher(session) {
                results.ops.push((shard, Op::ForgetPublications { session, numbers: vec![packet_id.into()] }));
            }
        }
    }
}

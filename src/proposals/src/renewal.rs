//! What a node says when it renews its lease, and why it may get none.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use nightjar_base::IncarnationId;

/// A request for a lease. Programs of protocol version 2 and below send only the incarnation, and read nothing more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Renewal {
    /// The process that wants the lease.
    pub incarnation: IncarnationId,
    /// The number of its clients.
    pub clients: u32,
    /// The time in milliseconds that commits take in the groups that it leads.
    pub commit_ms: u32,
    /// The last entry of each group that it has applied, in their order. Empty if its program does not say.
    pub applied: Vec<u64>,
}

impl Renewal {
    /// The request as it is sent.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(16 + 8 * self.applied.len());
        out.put_u64_le(self.incarnation.0);
        out.put_u32_le(self.clients);
        out.put_u32_le(self.commit_ms);
        self.applied.iter().for_each(|index| out.put_u64_le(*index));
        out.freeze()
    }

    /// Decodes a request; `None` if it names no incarnation. What a newer program adds is ignored.
    #[must_use]
    pub fn decode(mut bytes: Bytes) -> Option<Self> {
        let incarnation = IncarnationId(bytes.try_get_u64_le().ok()?);
        let (clients, commit_ms) = (bytes.try_get_u32_le().unwrap_or(0), bytes.try_get_u32_le().unwrap_or(0));
        let applied = std::iter::from_fn(|| bytes.try_get_u64_le().ok()).collect();
        Some(Self { incarnation, clients, commit_ms, applied })
    }
}

/// Why a node gets no lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denial {
    /// Its process was declared dead, or the cluster does not know it yet.
    #[error("this node's process was marked down, or is not registered with the cluster yet")]
    Fenced,
    /// It has not applied what was committed a while ago.
    #[error("this node is more than a second behind in applying committed changes")]
    Behind,
    /// It and another node miss each other, and the other one has more clients.
    #[error("this node and another node cannot reach each other, so only the other node serves clients")]
    SetAside,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_of_older_programs_name_only_the_incarnation() {
        let renewal = Renewal { incarnation: IncarnationId(7), clients: 3, commit_ms: 4, applied: vec![9, u64::MAX] };
        assert_eq!(Renewal::decode(renewal.encode()), Some(renewal.clone()));
        let old = Bytes::copy_from_slice(&7_u64.to_le_bytes());
        assert_eq!(renewal.encode()[..8], old[..]);
        assert_eq!(Renewal::decode(old), Some(Renewal { clients: 0, commit_ms: 0, applied: Vec::new(), ..renewal }));
        assert_eq!(Renewal::decode(Bytes::from_static(b"short")), None);
    }
}

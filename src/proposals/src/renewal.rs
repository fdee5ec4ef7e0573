//! The request with which a node renews its lease, and the reasons for denying it.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use nightjar_base::IncarnationId;

/// A lease request. Nodes with protocol version 2 or lower send and read only the incarnation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Renewal {
    /// The incarnation that requests the lease.
    pub incarnation: IncarnationId,
    /// The node's number of clients.
    pub clients: u32,
    /// The commit latency in milliseconds of the groups that the node leads.
    pub commit_ms: u32,
    /// The node's applied index for each group.
    pub applied: Vec<u64>,
}

impl Renewal {
    /// Encodes the request.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(16 + 8 * self.applied.len());
        out.put_u64_le(self.incarnation.0);
        out.put_u32_le(self.clients);
        out.put_u32_le(self.commit_ms);
        self.applied.iter().for_each(|index| out.put_u64_le(*index));
        out.freeze()
    }

    /// Decodes a request, or returns `None` if it lacks an incarnation. Data added by newer versions is ignored.
    #[must_use]
    pub fn decode(mut bytes: Bytes) -> Option<Self> {
        let incarnation = IncarnationId(bytes.try_get_u64_le().ok()?);
        let (clients, commit_ms) = (bytes.try_get_u32_le().unwrap_or(0), bytes.try_get_u32_le().unwrap_or(0));
        let applied = std::iter::from_fn(|| bytes.try_get_u64_le().ok()).collect();
        Some(Self { incarnation, clients, commit_ms, applied })
    }
}

/// The reason why a lease is denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denial {
    /// The node's process was declared dead, or is not registered with the cluster yet.
    #[error("this node's process was marked down, or is not registered with the cluster yet")]
    Fenced,
    /// The node lags too far behind in applying committed entries.
    #[error("this node is more than a second behind in applying committed changes")]
    Behind,
    /// The node is partitioned from another node, which was chosen to keep serving. See
    /// [`Separation`](crate::Separation).
    #[error("this node and another node cannot reach each other, so only the other node serves clients")]
    SetAside,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_of_older_versions_contain_only_the_incarnation() {
        let renewal = Renewal { incarnation: IncarnationId(7), clients: 3, commit_ms: 4, applied: vec![9, u64::MAX] };
        assert_eq!(Renewal::decode(renewal.encode()), Some(renewal.clone()));
        let old = Bytes::copy_from_slice(&7_u64.to_le_bytes());
        assert_eq!(renewal.encode()[..8], old[..]);
        assert_eq!(Renewal::decode(old), Some(Renewal { clients: 0, commit_ms: 0, applied: Vec::new(), ..renewal }));
        assert_eq!(Renewal::decode(Bytes::from_static(b"short")), None);
    }
}

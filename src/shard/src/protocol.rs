//! The table of protocol versions: the version that each operation and row format requires.
//!
//! A node writes only what its *active* version allows. Installing a release does not change that version, so the
//! previous release can read the data until the upgrade is finalized. See `docs/dev/upgrades.md`.

use crate::keys::Kind;
use crate::ledger::Reason;
use crate::op::Op;
use crate::shard::Shard;

/// The newest version that this release supports. New data directories and clusters start with it.
pub const NEWEST_PROTOCOL: u16 = 7;
/// The version of [`ROLLBACK_RELEASE`]. Older data is migrated to it before anything is served.
pub const OLDEST_SERVED_PROTOCOL: u16 = NEWEST_PROTOCOL - 1;
/// The version that is assumed for data that records none.
pub const BASE_PROTOCOL: u16 = 5;
/// The release that can replace this one until the upgrade is finalized.
pub const ROLLBACK_RELEASE: &str = "0.4.0";
/// What a node logs when it has migrated older data.
pub const MIGRATION_NOTICE: &str = "migrated the data to the formats of 0.4.0: earlier releases can no longer open it";
/// The features that need [`NEWEST_PROTOCOL`], as operators see them until the upgrade is finalized.
pub const WAITING_FEATURES: &[&str] = &["dead letters for the denied messages of MQTT 3 bridges"];

impl Op {
    /// The first protocol version that has this operation.
    #[inline]
    #[must_use]
    pub fn min_protocol(&self) -> u16 {
        match self {
            Self::Attach { .. }
            | Self::Detach { .. }
            | Self::End { .. }
            | Self::WillDone { .. }
            | Self::Subscribe { .. }
            | Self::Unsubscribe { .. }
            | Self::Enqueue { .. }
            | Self::RemoveEntries { .. }
            | Self::PubrecReceived { .. }
            | Self::InboundReceived { .. }
            | Self::InboundReleased { .. }
            | Self::Retain { .. }
            | Self::RemoveRetained { .. }
            | Self::QueueRetained { .. }
            | Self::Expire { .. }
            | Self::AttachFrom { .. }
            | Self::DetachIncarnation { .. }
            | Self::EnqueueOnce { .. }
            | Self::RetainOnce { .. }
            | Self::ForgetPublications { .. } => 1,
            Self::Publish { .. }
            | Self::Take { .. }
            | Self::Return { .. }
            | Self::Leave { .. }
            | Self::EndGroup { .. }
            | Self::SetWindow { .. }
            | Self::SetLimits { .. }
            | Self::DropExpired { .. } => 2,
            Self::InboundAccepted { .. }
            | Self::SetPacketIds { .. }
            | Self::ChangeUsers { .. }
            | Self::AttachOwn { .. } => 3,
            Self::Delay { .. } | Self::RemoveDelayed { .. } => 4,
            Self::EnableLedger
            | Self::SetOwnExpiry { .. }
            | Self::Discard { .. }
            | Self::SetAside { .. }
            | Self::Retire { .. }
            | Self::RetireGroup { .. }
            | Self::Requeue { .. }
            | Self::RemoveDeadLetters { .. }
            | Self::CountMissed { .. }
            | Self::SetBridgeOptions { .. }
            | Self::SetLogin { .. }
            | Self::DelayFor { .. }
            | Self::SetDelayedAside { .. }
            | Self::Pin { .. }
            | Self::QueuePinned { .. }
            | Self::Unpin { .. }
            | Self::JoinPins { .. }
            | Self::KeepUnmatched { .. }
            | Self::ChangeRecords { .. }
            | Self::AppendToLog { .. }
            | Self::RecordUnacknowledged { .. }
            | Self::TrimLog { .. }
            | Self::QueueFromStream { .. }
            | Self::RequeueIf { .. } => 5,
            Self::CountOverflow { .. } | Self::Erase { .. } | Self::AddUsers { .. } => 6,
            Self::KeepDenied { .. } => 7,
            Self::ActivateProtocol { version } => *version,
        }
    }
}

impl Reason {
    /// The first protocol version that has this reason.
    #[must_use]
    pub fn min_protocol(self) -> u16 {
        if self == Self::PublishDenied { 7 } else { BASE_PROTOCOL }
    }
}

/// The first protocol version of each format of a kind of row, beginning with format 1.
fn row_protocols(kind: Kind) -> &'static [u16] {
    match kind {
        Kind::Meta => &[1, 4, 5, 6],
        Kind::Session => &[1, 1, 5, 5],
        Kind::Queue => &[1, 2, 3, 5],
        Kind::Subscription | Kind::Message => &[1, 5],
        Kind::Page => &[1, 5, 5, 6],
        Kind::Retained | Kind::Proposer | Kind::Publications => &[1],
        Kind::Group => &[2],
        Kind::User => &[3],
        Kind::Delayed => &[4, 5],
        Kind::Pinned | Kind::Record => &[5],
        Kind::Body => &[5, 5, 6],
        Kind::Index | Kind::IndexBlocks => &[6],
    }
}

/// Whether a row may be written while the version `active` is active. A format that the table lacks is never allowed.
pub(crate) fn allows_row(active: u16, key: &[u8], value: &[u8]) -> bool {
    // Only the first part of a row begins with its format.
    let is_first_part = key.ends_with(&[0, 0]);
    let required = || row_protocols(Kind::from_u8(*key.get(2)?)?).get(usize::from(value.first()?.checked_sub(1)?));
    !is_first_part || required().is_some_and(|version| *version <= active)
}

impl Shard {
    /// The protocol version that the shard's rows may use. It is at least [`BASE_PROTOCOL`].
    #[must_use]
    pub fn protocol(&self) -> u16 {
        self.protocol
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys;
    use nightjar_base::{ShardId, parts};

    #[test]
    fn a_row_format_needs_its_version() {
        let key = parts::key(&keys::meta_key(ShardId(0)), 0);
        let allowed = |active| [0, 3, 4, 5].map(|format| allows_row(active, &key, &[format]));
        assert_eq!(allowed(5), [false, true, false, false]);
        assert_eq!(allowed(6), [false, true, true, false]);
    }
}

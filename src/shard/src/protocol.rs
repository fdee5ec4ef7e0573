//! The table of protocol versions: the version that each feature, operation and row format requires.
//!
//! A node writes only what its *active* version allows. Installing a release does not change that version, so the
//! previous release can read the data until the upgrade is finalized. See `docs/dev/upgrades.md`.

use crate::keys::Kind;
use crate::op::Op;
use crate::shard::Shard;

/// The newest version that this release supports. New data directories and clusters start with it.
pub const NEWEST_PROTOCOL: u16 = 6;
/// The newest version that is activated without finalization.
pub const BASE_PROTOCOL: u16 = 5;
/// The release that can replace this one until the upgrade is finalized.
pub const ROLLBACK_RELEASE: &str = "0.3.0";

macro_rules! features {
    ($($name:ident = $version:literal, $description:literal;)*) => {
        /// A feature that is available only from a certain protocol version.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Feature {
            $(#[doc = $description] $name,)*
        }

        /// The version and description of each [`Feature`], in the order of its variants.
        const FEATURES: &[(u16, &str)] = &[$(($version, $description),)*];
    };
}

// Operators see the descriptions of the features that wait for an upgrade.
features! {
    GroupQueues = 2, "stored queues for shared subscriptions";
    PacketIds = 3, "stored packet identifiers and message digests";
    QueueHandover = 3, "stored queues for shared subscriptions without persistent members";
    UserChanges = 3, "changes to dynamic security";
    FullHealthReports = 3, "detection of slow nodes and links";
    GroupStateRequests = 3, "batched leadership checks";
    DelaysAndHashing = 4, "delayed messages and hash strategies";
    DeadLetters = 5, "dead letters";
    Streams = 5, "streams";
    AdminData = 5, "accounts, API keys, webhooks and the audit log";
    ExtendedBridgeSettings = 5, "run-time changes to newer bridge settings";
    BackpressureReports = 5, "backpressure between nodes";
    CompactForwarding = 5, "forwarding one payload to many shared subscriptions";
    AnonymousDeadLetters = 6, "separate dead letters for client IDs that begin with $share/";
    OutageBridgeSettings = 6, "run-time changes to the newest bridge settings, such as catch_up_rate";
    SessionReplays = 6, "replays of streams into sessions";
    WebhookBodies = 6, "body expressions for alert webhooks";
    EditHistory = 6, "protection of backlogs from edits across restarts and failovers";
    CompressedHistory = 6, "compressed queues and streams, and the index of recorded topics";
    HistorySessions = 6, "subscriptions of persistent sessions to $history/";
    SnapshotsInPlace = 6, "replacing a node whose disk is more than a third full";
    Erasure = 6, "erasing topics from streams";
    MonitorRole = 6, "accounts and API keys with the role monitor";
    Bans = 6, "bans and limits of single devices";
    UserImports = 6, "imports of users from CSV files";
}

impl Feature {
    /// The first protocol version that has this feature.
    #[must_use]
    pub fn min_protocol(self) -> u16 {
        FEATURES[self as usize].0
    }

    /// Whether the feature may be used while the version `active` is active.
    #[inline]
    #[must_use]
    pub fn is_in(self, active: u16) -> bool {
        self.min_protocol() <= active
    }

    /// The descriptions of the features that need a newer version than `active`.
    pub fn waiting(active: u16) -> impl Iterator<Item = &'static str> {
        FEATURES.iter().filter(move |(version, _)| *version > active).map(|(_, description)| *description)
    }

    /// The error message for a command that needs this feature before it is active.
    #[must_use]
    pub fn refusal(self) -> &'static str {
        refusal_for(self.min_protocol())
    }
}

/// The error message for a command that needs this version before it is active.
#[must_use]
pub fn refusal_for(version: u16) -> &'static str {
    if version > BASE_PROTOCOL {
        "the upgrade is not finalized: run `nightjar ctl upgrade finalize`, after which you cannot roll back"
    } else {
        "a node runs an older release: finish the upgrade first"
    }
}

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
            Self::ActivateProtocol { version } => *version,
        }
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

    #[test]
    fn features_wait_for_their_version() {
        assert!(!Feature::Streams.is_in(4) && Feature::Streams.is_in(5));
        assert!(Feature::waiting(4).any(|description| description == "streams"));
        assert_eq!(Feature::waiting(NEWEST_PROTOCOL).count(), 0);
    }

    #[test]
    fn a_refusal_advises_finalization_only_if_it_is_needed() {
        assert!(refusal_for(NEWEST_PROTOCOL).contains("nightjar ctl upgrade finalize"));
        assert!(!Feature::Streams.refusal().contains("finalize"));
    }
}

//! Tells whether a stream still has the whole period of a query or replay.

use super::scan::{Scan, arrival_time_at_offset, stream_offset_range};
use crate::core::request_error::RequestError;
use crate::history::{HistoryHandle, stream_catalog};
use nightjar_base::Wall;
use serde::{Deserialize, Serialize};

/// The offset of the first message that a stream has ever recorded.
const FIRST_OFFSET: u64 = 1;

/// A scan, and the part of its period that was missing when it began. This is the format of the API's cursors.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct QueryScan {
    /// The scan.
    #[serde(flatten)]
    pub scan: Scan,
    /// The time before which the stream has trimmed its messages, if the period begins earlier.
    #[serde(default)]
    pub trimmed_before: Option<Wall>,
}

impl QueryScan {
    /// Whether messages of the period may have been trimmed, before or during the scan.
    #[must_use]
    pub fn is_incomplete(&self) -> bool {
        self.trimmed_before.is_some() || self.scan.skipped > 0
    }
}

impl HistoryHandle {
    /// Checks whether the stream has trimmed the beginning of a new scan's period. The times of trimmed messages are
    /// unknown, so a period is certainly complete only if the stream still has an earlier message.
    ///
    /// # Errors
    /// When the stream cannot be read.
    pub async fn check_period(&self, scan: Scan) -> Result<QueryScan, RequestError> {
        let stream = stream_catalog::id_of(&self.broker, &scan.stream);
        let oldest = stream_offset_range(&self.broker, stream).start;
        let reaches_trimmed = match (scan.from, scan.to) {
            // A period without a start begins at the oldest message, so only its end can precede that message.
            (Wall(0), Wall(u64::MAX)) => false,
            (Wall(0), _) => scan.end <= oldest,
            _ => scan.next <= oldest,
        };
        let mut trimmed_before = None;
        if oldest > FIRST_OFFSET && reaches_trimmed {
            let time = arrival_time_at_offset(&self.broker, stream, oldest).await?;
            trimmed_before = time.or_else(|| Some(self.broker.clock.now()).filter(|now| scan.from < *now));
        }
        Ok(QueryScan { scan, trimmed_before })
    }
}

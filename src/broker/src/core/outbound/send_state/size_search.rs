//! Finds the packet size limit of another broker's bridge, which MQTT 3 cannot announce.
//!
//! mosquitto closes the connection when it reads the length of a packet above its `max_packet_size`. A network that
//! interrupts long transfers looks the same, so the search has three steps:
//!
//! 1. After a failure, no message is sent while the largest one so far is smaller and unacknowledged. The next failure
//!    thus identifies one message.
//! 2. The next connections send only that message's fixed header, each after a different delay.
//! 3. If the bridge closes each of them just after the header, the size counts as exceeding its Maximum Packet Size.

use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::send_state::SendState;
use nightjar_base::ClientId;
use nightjar_platform::task;
use nightjar_telemetry::escape;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Smaller packets are not suspected.
const MIN_SUSPECT_BYTES: usize = 256;
/// When each test sends its header. The delays differ, so that a periodic failure of the network cannot pass them all.
const TEST_DELAY_SECONDS: [u64; 3] = [1, 3, 9];
/// How soon after the header the bridge must close the connection.
const REACTION_TIME: Duration = Duration::from_secs(1);
/// How many failures are attributed to the network after a test has not confirmed a limit.
const FAILURES_BETWEEN_TESTS: u32 = 16;
const MAX_SEARCHES: usize = 4_096;

/// What a connection contributes to the search.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Step {
    #[default]
    Observe,
    Isolate {
        ignored_failures: u32,
    },
    Test {
        number: usize,
        bytes: usize,
    },
}

/// The search on one connection.
#[derive(Debug, Default)]
pub(crate) struct SizeSearch {
    step: Step,
    /// The smallest packet that the bridge is known to reject.
    rejected_bytes: Option<usize>,
    /// The size and packet identifier of the largest queued message that was sent.
    largest: (usize, u16),
    awaits_reaction: bool,
}

impl SizeSearch {
    /// The search for the next connection, after the bridge or the network has closed this one.
    fn after_failure(&self, is_largest_unacknowledged: bool) -> Option<Self> {
        let mut rejected_bytes = self.rejected_bytes;
        let step = match self.step {
            Step::Test { .. } if !self.awaits_reaction => Step::Isolate { ignored_failures: FAILURES_BETWEEN_TESTS },
            Step::Test { number, bytes } if number + 1 < TEST_DELAY_SECONDS.len() => {
                Step::Test { number: number + 1, bytes }
            }
            Step::Test { bytes, .. } => {
                rejected_bytes = Some(bytes);
                Step::Isolate { ignored_failures: 0 }
            }
            _ if !is_largest_unacknowledged => return None,
            Step::Observe => Step::Isolate { ignored_failures: 0 },
            Step::Isolate { ignored_failures: 0 } => Step::Test { number: 0, bytes: self.largest.0 },
            Step::Isolate { ignored_failures } => Step::Isolate { ignored_failures: ignored_failures - 1 },
        };
        Some(Self { step, rejected_bytes, ..Self::default() })
    }

    pub(super) fn record_sent(&mut self, bytes: usize, packet_id: u16) {
        if bytes > self.largest.0.max(MIN_SUSPECT_BYTES) {
            self.largest = (bytes, packet_id);
        }
    }
}

impl SendState {
    fn is_largest_unacknowledged(&self, search: &SizeSearch) -> bool {
        search.largest.0 > 0 && self.outbound.is_packet_id_in_use(search.largest.1)
    }

    /// Whether a queued message with a packet of `bytes` must wait for the search.
    pub(super) fn waits_for_size_search(&self, bytes: usize) -> bool {
        self.size_search.as_deref().is_some_and(|search| match search.step {
            Step::Observe => false,
            Step::Isolate { .. } => bytes > search.largest.0 && self.is_largest_unacknowledged(search),
            Step::Test { .. } => true,
        })
    }
}

/// The searches that wait for their bridges to connect again.
#[derive(Default)]
pub(crate) struct SizeSearches(Mutex<BTreeMap<ClientId, SizeSearch>>);

impl SizeSearches {
    /// Starts or continues the search on a new connection.
    pub(crate) fn resume(&self, client: &Arc<ClientHandle>) {
        let search = self.0.lock().remove(&client.client_id).unwrap_or_default();
        let mut state = client.lock();
        if let Step::Test { number, bytes } = search.step {
            task::spawn(send_header(Arc::clone(client), bytes, Duration::from_secs(TEST_DELAY_SECONDS[number])));
        } else if let Some(bytes) = search.rejected_bytes {
            state.max_packet_bytes = state.max_packet_bytes.min(bytes - 1);
            tracing::warn!(
                client = %escape(&client.client_id),
                bytes,
                "the bridge disconnects at packets of this size, so they become dead letters: raise its max_packet_size, \
                 and reconnect it"
            );
        }
        state.size_search = Some(Box::new(search));
    }

    /// Records that the client has closed its connection without a normal DISCONNECT.
    pub(crate) fn record_failure(&self, client: &ClientHandle) {
        let state = client.lock();
        let Some(search) = state.size_search.as_deref() else { return };
        let Some(next) = search.after_failure(state.is_largest_unacknowledged(search)) else { return };
        let mut searches = self.0.lock();
        if searches.len() >= MAX_SEARCHES {
            searches.clear();
        }
        searches.insert(Arc::clone(&client.client_id), next);
    }
}

/// Sends the fixed header of a PUBLISH of `bytes`, and ends the connection unless the bridge does.
async fn send_header(client: Arc<ClientHandle>, bytes: usize, delay: Duration) {
    task::sleep(delay).await;
    {
        let mut state = client.lock();
        state.append_packet(&publish_header(bytes));
        client.schedule_flush(&mut state);
        // The bridge would take any further bytes as the packet's content.
        state.closed = true;
        state.size_search.iter_mut().for_each(|search| search.awaits_reaction = true);
    }
    task::sleep(REACTION_TIME).await;
    client.lock().size_search.iter_mut().for_each(|search| search.awaits_reaction = false);
    client.shutdown_socket();
}

/// The fixed header of a QoS 1 PUBLISH whose total size is `bytes`.
fn publish_header(bytes: usize) -> Vec<u8> {
    let digits = (1..4).find(|digits| bytes - 1 - digits < 1 << (7 * digits)).unwrap_or(4);
    let digit = |index| ((bytes - 1 - digits) >> (7 * index)) as u8 & 0x7f | u8::from(index + 1 < digits) << 7;
    std::iter::once(0x32).chain((0..digits).map(digit)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The size that is found to be rejected within 100 failures. `reacts` gives the result of each numbered test.
    fn search(reacts: impl Fn(usize) -> bool) -> Option<usize> {
        let mut search = SizeSearch::default();
        for _ in 0..100 {
            search.record_sent(5_000, 1);
            search.awaits_reaction = matches!(search.step, Step::Test { number, .. } if reacts(number));
            search = search.after_failure(true)?;
        }
        search.rejected_bytes
    }

    #[test]
    fn a_size_is_rejected_only_if_every_test_confirms_it() {
        assert_eq!(search(|_| true), Some(5_000));
        for failing in 0..TEST_DELAY_SECONDS.len() {
            assert_eq!(search(|number| number != failing), None);
        }
    }

    #[test]
    fn the_header_announces_the_size_of_the_packet() {
        assert_eq!(publish_header(16_386), [0x32, 0xff, 0x7f]);
        assert_eq!(publish_header(16_388), [0x32, 0x80, 0x80, 1]);
        assert_eq!(publish_header(2_097_157), [0x32, 0x80, 0x80, 0x80, 1]);
    }
}

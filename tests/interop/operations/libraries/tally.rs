//! Compares the messages that were acknowledged, queued and received.

use super::deployment::LibraryCase;
use super::driver::MessageCounts;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct Tally {
    /// The message counts by library and QoS.
    rows: BTreeMap<(&'static str, u8), TallyRow>,
    failures: Vec<String>,
}

#[derive(Default)]
struct TallyRow {
    message_count: usize,
    lost_count: usize,
    published_twice: usize,
    delivered_twice: usize,
}

impl Tally {
    /// Adds the results of one case. `queued` counts the messages that the broker queued, which separates a publisher's
    /// duplicates from a subscriber's.
    pub(super) fn add_case(
        &mut self,
        case: &LibraryCase,
        acknowledged: &BTreeSet<u32>,
        queued: &MessageCounts,
        received: &MessageCounts,
    ) {
        let once: MessageCounts = acknowledged.iter().chain(queued.keys()).map(|&number| (number, 1)).collect();
        let mut count = |what: &str, numbers: Vec<u32>, is_allowed: bool| {
            if !numbers.is_empty() && !is_allowed {
                let examples = &numbers[..numbers.len().min(10)];
                self.failures.push(format!("{}: {} {what}, such as {examples:?}", case.topic, numbers.len()));
            }
            numbers.len()
        };
        let LibraryCase { library, qos, .. } = *case;
        let row = self.rows.entry((library.name, qos)).or_default();
        row.message_count += once.len();
        row.lost_count += count("not queued", excess_messages(&once, queued), false);
        row.lost_count += count("not delivered", excess_messages(queued, received), false);
        row.published_twice +=
            count("published twice", excess_messages(queued, &once), qos == 1 || library.publishes_qos2_twice);
        row.delivered_twice +=
            count("delivered twice", excess_messages(received, queued), qos == 1 || library.delivers_qos2_twice);
    }

    /// Prints the counts. Fails for any loss, and for any QoS 2 duplicate that a known defect does not explain.
    pub(super) fn print_and_check(self) {
        println!("\n| library | QoS | messages | lost | published twice | delivered twice |");
        println!("| --- | --- | --- | --- | --- | --- |");
        for (
            (library, qos),
            TallyRow { message_count: messages, lost_count: lost, published_twice, delivered_twice },
        ) in self.rows
        {
            println!("| {library} | {qos} | {messages} | {lost} | {published_twice} | {delivered_twice} |");
        }
        assert!(self.failures.is_empty(), "{:#?}", self.failures);
    }
}

/// The messages that occur more often in `counts` than in `baseline`.
fn excess_messages(counts: &MessageCounts, baseline: &MessageCounts) -> Vec<u32> {
    counts.keys().copied().filter(|number| counts.get(number) > baseline.get(number)).collect()
}

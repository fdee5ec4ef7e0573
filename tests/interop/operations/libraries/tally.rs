//! Compares the messages that were acknowledged, queued and received.

use super::deployment::Case;
use super::driver::Counts;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct Tally {
    /// The message counts by library and QoS.
    rows: BTreeMap<(&'static str, u8), Row>,
    failures: Vec<String>,
}

#[derive(Default)]
struct Row {
    messages: usize,
    lost: usize,
    published_twice: usize,
    delivered_twice: usize,
}

impl Tally {
    /// Adds the results of one case. `queued` counts the messages that the broker queued, which separates a publisher's
    /// duplicates from a subscriber's.
    pub(super) fn add(&mut self, case: &Case, acknowledged: &BTreeSet<u32>, queued: &Counts, received: &Counts) {
        let once: Counts = acknowledged.iter().chain(queued.keys()).map(|&number| (number, 1)).collect();
        let mut count = |what: &str, numbers: Vec<u32>, is_allowed: bool| {
            if !numbers.is_empty() && !is_allowed {
                let examples = &numbers[..numbers.len().min(10)];
                self.failures.push(format!("{}: {} {what}, such as {examples:?}", case.topic, numbers.len()));
            }
            numbers.len()
        };
        let Case { library, qos, .. } = *case;
        let row = self.rows.entry((library.name, qos)).or_default();
        row.messages += once.len();
        row.lost += count("not queued", excess_messages(&once, queued), false);
        row.lost += count("not delivered", excess_messages(queued, received), false);
        row.published_twice +=
            count("published twice", excess_messages(queued, &once), qos == 1 || library.publishes_twice);
        row.delivered_twice +=
            count("delivered twice", excess_messages(received, queued), qos == 1 || library.delivers_twice);
    }

    /// Prints the counts. Fails for any loss, and for any QoS 2 duplicate that a known defect does not explain.
    pub(super) fn check(self) {
        println!("\n| library | QoS | messages | lost | published twice | delivered twice |");
        println!("| --- | --- | --- | --- | --- | --- |");
        for ((library, qos), Row { messages, lost, published_twice, delivered_twice }) in self.rows {
            println!("| {library} | {qos} | {messages} | {lost} | {published_twice} | {delivered_twice} |");
        }
        assert!(self.failures.is_empty(), "{:#?}", self.failures);
    }
}

/// The messages that occur more often in `counts` than in `baseline`.
fn excess_messages(counts: &Counts, baseline: &Counts) -> Vec<u32> {
    counts.keys().copied().filter(|number| counts.get(number) > baseline.get(number)).collect()
}

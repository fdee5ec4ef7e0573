//! Checks the delivery guarantees on a history of publishers and subscribers, regardless of broker kills.
//!
//! The checker does no I/O. It takes the clients' observations and counts the violations. Each of its unit tests
//! injects one fault into a correct history.

use std::collections::{BTreeMap, BTreeSet};

/// The messages of a publisher, which has one topic.
#[derive(Clone, Debug)]
pub(crate) struct PublisherHistory {
    pub(crate) qos: u8,
    /// The highest sequence number that was sent. The numbers start at 1 without gaps.
    pub(crate) highest_sent_sequence: u64,
    /// The acknowledged sequence numbers.
    pub(crate) acked_sequences: Vec<u64>,
}

/// One delivery to an application.
#[derive(Clone, Debug)]
pub(crate) struct Delivery {
    pub(crate) publisher: String,
    pub(crate) sequence_number: u64,
    pub(crate) qos: u8,
}

/// Everything that a subscriber of all topics received, in order, until its queue was empty.
#[derive(Clone, Debug)]
pub(crate) struct SubscriberHistory {
    pub(crate) qos: u8,
    /// Whether this is a shared subscription group, whose deliveries have no overall order.
    pub(crate) is_shared_group: bool,
    pub(crate) deliveries: Vec<Delivery>,
}

/// A retained message as a new subscriber received it.
#[derive(Clone, Debug)]
pub(crate) struct RetainedRead {
    pub(crate) publisher: String,
    /// The sequence number in the retained message, if there was one.
    pub(crate) retained_sequence: Option<u64>,
    /// The highest sequence number that was acknowledged before the subscription.
    pub(crate) highest_acked_before: u64,
    /// The highest sequence number that was sent before the retained message was read.
    pub(crate) highest_sent_after: u64,
}

/// All observations of a test run.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    pub(crate) streams: BTreeMap<String, PublisherHistory>,
    pub(crate) readers: BTreeMap<String, SubscriberHistory>,
    pub(crate) retained_reads: Vec<RetainedRead>,
    /// For each client: the number of connections to an existing session, and how many of them got session present 0.
    pub(crate) resumes_and_session_losses: BTreeMap<String, (u64, u64)>,
}

/// The number of violations by kind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ViolationCounts {
    /// Messages that were acknowledged but not delivered to a subscriber.
    pub(crate) lost_messages: u64,
    /// Messages that were delivered more than once at QoS 2.
    pub(crate) duplicated_messages: u64,
    /// Messages that were first delivered after a later message.
    pub(crate) reordered_messages: u64,
    /// Messages that were delivered but never sent, or delivered with an impossible QoS.
    pub(crate) forged_messages: u64,
    /// Retained messages that were older than the last acknowledged one, or never sent.
    pub(crate) wrong_retained_values: u64,
    /// Connections that got Session Present 0 for a session that existed.
    pub(crate) lost_sessions: u64,
}

/// Counts all violations in a history. `explain` gets a line for the first one of each kind and reader.
pub(crate) fn count_violations(history: &History, explain: &mut dyn FnMut(String)) -> ViolationCounts {
    let mut verdict = ViolationCounts::default();
    for (name, reader) in &history.readers {
        check_reader(history, name, reader, &mut verdict, explain);
    }
    for read in &history.retained_reads {
        let right = match read.retained_sequence {
            None => read.highest_acked_before == 0,
            Some(seq) => (read.highest_acked_before.max(1)..=read.highest_sent_after).contains(&seq),
        };
        if !right {
            verdict.wrong_retained_values += 1;
            explain(format!(
                "retained of {}: {:?}, not within {}..={}",
                read.publisher, read.retained_sequence, read.highest_acked_before, read.highest_sent_after
            ));
        }
    }
    for (client, (connects, denied)) in &history.resumes_and_session_losses {
        if *denied > 0 {
            verdict.lost_sessions += denied;
            explain(format!("session of {client}: denied {denied} times of {connects}"));
        }
    }
    verdict
}

fn check_reader(
    history: &History,
    name: &str,
    reader: &SubscriberHistory,
    verdict: &mut ViolationCounts,
    explain: &mut dyn FnMut(String),
) {
    let mut seen: BTreeMap<&str, BTreeSet<u64>> = BTreeMap::new();
    let before = verdict.clone();
    for d in &reader.deliveries {
        let Some(stream) =
            history.streams.get(&d.publisher).filter(|s| (1..=s.highest_sent_sequence).contains(&d.sequence_number))
        else {
            verdict.forged_messages += 1;
            explain(format!("{name}: {}:{} was never sent", d.publisher, d.sequence_number));
            continue;
        };
        let qos = stream.qos.min(reader.qos);
        if d.qos != qos {
            verdict.forged_messages += 1;
            explain(format!("{name}: {}:{} came at QoS {}", d.publisher, d.sequence_number, d.qos));
        }
        let seen = seen.entry(&d.publisher).or_default();
        let highest = seen.last().copied().unwrap_or(0);
        if !seen.insert(d.sequence_number) {
            if qos == 2 {
                verdict.duplicated_messages += 1;
                if verdict.duplicated_messages == before.duplicated_messages + 1 {
                    explain(format!("{name}: {}:{} twice at QoS 2", d.publisher, d.sequence_number));
                }
            }
        } else if d.sequence_number < highest && !reader.is_shared_group {
            verdict.reordered_messages += 1;
            if verdict.reordered_messages == before.reordered_messages + 1 {
                explain(format!("{name}: {}:{} after {highest}", d.publisher, d.sequence_number));
            }
        }
    }
    for (publisher, stream) in &history.streams {
        let seen = seen.get(publisher.as_str());
        let lost: Vec<u64> =
            stream.acked_sequences.iter().copied().filter(|n| !seen.is_some_and(|s| s.contains(n))).collect();
        if let Some(first) = lost.first() {
            verdict.lost_messages += lost.len() as u64;
            explain(format!("{name}: {} acknowledged of {publisher} lost, first {first}", lost.len()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A correct history: two publishers, subscribers with QoS 1 and 2, one retained topic.
    fn correct_history() -> History {
        let mut history = History::default();
        for (name, qos) in [("one", 1), ("two", 2)] {
            // Messages 9 and 10 were sent but not acknowledged, so they may be missing.
            let stream = PublisherHistory { qos, highest_sent_sequence: 10, acked_sequences: (1..=8).collect() };
            history.streams.insert(name.into(), stream);
        }
        for qos in [1, 2] {
            let deliveries = |publisher: &str, publish_qos: u8, seqs: &[u64]| {
                let deliver =
                    |&seq| Delivery { publisher: publisher.into(), sequence_number: seq, qos: qos.min(publish_qos) };
                seqs.iter().map(deliver).collect::<Vec<_>>()
            };
            // At QoS 1 messages may be repeated after a resume.
            let mut delivered = deliveries("one", 1, &[1, 2, 3, 4, 2, 3, 4, 5, 6, 7, 8, 9]);
            delivered.extend(deliveries("two", 2, &[1, 2, 3, 4, 5, 6, 7, 8]));
            history.readers.insert(
                format!("reader{qos}"),
                SubscriberHistory { qos, is_shared_group: false, deliveries: delivered },
            );
        }
        let read = |value, acked_before, attempted_after| RetainedRead {
            publisher: "one".into(),
            retained_sequence: value,
            highest_acked_before: acked_before,
            highest_sent_after: attempted_after,
        };
        history.retained_reads =
            vec![read(None, 0, 0), read(Some(1), 0, 1), read(Some(8), 8, 10), read(Some(10), 8, 10)];
        history.resumes_and_session_losses.insert("reader1".into(), (5, 0));
        history
    }

    fn verdict_after_change(change: impl FnOnce(&mut History)) -> (ViolationCounts, usize) {
        let mut history = correct_history();
        change(&mut history);
        let mut lines = 0;
        let verdict = count_violations(&history, &mut |_| lines += 1);
        (verdict, lines)
    }

    fn deliveries_of_reader2(history: &mut History) -> &mut Vec<Delivery> {
        &mut history.readers.get_mut("reader2").unwrap().deliveries
    }

    #[test]
    fn a_correct_history_has_no_violations() {
        assert_eq!(verdict_after_change(|_| {}), (ViolationCounts::default(), 0));
    }

    #[test]
    fn a_lost_message_is_found() {
        let (verdict, lines) = verdict_after_change(|h| {
            deliveries_of_reader2(h).retain(|d| d.publisher != "two" || d.sequence_number != 5)
        });
        assert_eq!((verdict, lines), (ViolationCounts { lost_messages: 1, ..ViolationCounts::default() }, 1));
        let (verdict, _) = verdict_after_change(|h| deliveries_of_reader2(h).truncate(18));
        assert_eq!(
            verdict,
            ViolationCounts { lost_messages: 2, ..ViolationCounts::default() },
            "the last two of a queue"
        );
        let (verdict, _) = verdict_after_change(|h| deliveries_of_reader2(h).clear());
        assert_eq!(
            verdict,
            ViolationCounts { lost_messages: 16, ..ViolationCounts::default() },
            "a reader that got nothing"
        );
    }

    #[test]
    fn a_duplicate_at_qos2_is_found_and_at_qos1_allowed() {
        let again = |h: &mut History, at: usize| {
            let copy = deliveries_of_reader2(h)[at].clone();
            deliveries_of_reader2(h).push(copy);
        };
        let (verdict, lines) = verdict_after_change(|h| again(h, 14));
        assert_eq!((verdict, lines), (ViolationCounts { duplicated_messages: 1, ..ViolationCounts::default() }, 1));
        assert_eq!(verdict_after_change(|h| again(h, 3)).0, ViolationCounts::default());
    }

    #[test]
    fn a_message_out_of_order_is_found() {
        let (verdict, lines) = verdict_after_change(|h| deliveries_of_reader2(h).swap(14, 15));
        assert_eq!((verdict, lines), (ViolationCounts { reordered_messages: 1, ..ViolationCounts::default() }, 1));
    }

    #[test]
    fn a_forged_message_is_found() {
        let forge = |publisher: &str, seq, qos| Delivery { publisher: publisher.into(), sequence_number: seq, qos };
        for forged in [forge("two", 11, 2), forge("two", 0, 2), forge("nobody", 1, 1)] {
            let (verdict, _) = verdict_after_change(|h| deliveries_of_reader2(h).push(forged));
            assert_eq!(verdict, ViolationCounts { forged_messages: 1, ..ViolationCounts::default() });
        }
        let (verdict, _) = verdict_after_change(|h| deliveries_of_reader2(h)[0].qos = 2);
        assert_eq!(
            verdict,
            ViolationCounts { forged_messages: 1, ..ViolationCounts::default() },
            "at a QoS that it cannot have"
        );
    }

    #[test]
    fn a_wrong_retained_message_is_found() {
        for value in [None, Some(7), Some(11)] {
            let (verdict, _) = verdict_after_change(|h| h.retained_reads[2].retained_sequence = value);
            assert_eq!(
                verdict,
                ViolationCounts { wrong_retained_values: 1, ..ViolationCounts::default() },
                "{value:?}"
            );
        }
    }

    #[test]
    fn a_wrong_session_present_is_found() {
        let (verdict, _) = verdict_after_change(|h| h.resumes_and_session_losses.get_mut("reader1").unwrap().1 = 2);
        assert_eq!(verdict, ViolationCounts { lost_sessions: 2, ..ViolationCounts::default() });
    }
}

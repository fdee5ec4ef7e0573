//! Merges repeated denials, so that one caller cannot displace the other entries of the audit log. This module does no
//! I/O.
//!
//! Each *source* has its first few different denials recorded at once. Its further denials are counted, and become one
//! entry at the end of a period. The period doubles while the denials continue.

use nightjar_base::Tick;
use nightjar_broker::AuditEntry;
use std::collections::BTreeMap;

const FIRST_PERIOD_MS: u64 = 60_000;
const MAX_PERIOD_MS: u64 = 60 * FIRST_PERIOD_MS;
/// The number of different denials of a source that are recorded individually.
const MAX_DISTINCT_DENIALS: usize = 10;
/// The number of addresses that are told apart for one account name. The others form one source.
const MAX_ADDRESSES_PER_ACCOUNT: usize = 16;
/// Beyond this number of sources, denials are recorded individually. Only existing accounts and keys add sources.
const MAX_SOURCES: usize = 4_096;

/// The denials of one account name from one address.
struct Source {
    period_start: Tick,
    period_ms: u64,
    recorded: Vec<AuditEntry>,
    /// The number of denials in this period that were not recorded, and the last of them.
    merged: Option<(u64, AuditEntry)>,
}

#[derive(Default)]
pub(crate) struct Denials {
    /// The sources by account name and IP address. The address is empty for the source that merges several.
    sources: BTreeMap<(String, String), Source>,
}

fn summarize((count, last): &(u64, AuditEntry)) -> AuditEntry {
    let detail = last.detail.as_deref().unwrap_or_default();
    let detail = if *count == 1 { detail.to_owned() } else { format!("the last of {count} merged denials: {detail}") };
    AuditEntry { detail: Some(detail), ..last.clone() }
}

impl Denials {
    /// Returns `entry` if it is to be recorded now, and counts it otherwise.
    pub(crate) fn admit(&mut self, entry: AuditEntry, now: Tick) -> Option<AuditEntry> {
        let ip = entry.address.parse().map(|address: std::net::SocketAddr| address.ip().to_string());
        let mut key = (entry.account.clone(), ip.unwrap_or_else(|_| entry.address.clone()));
        if !self.sources.contains_key(&key) {
            let others = self.sources.range((key.0.clone(), String::new())..);
            if others.take_while(|((account, _), _)| *account == key.0).count() >= MAX_ADDRESSES_PER_ACCOUNT {
                key.1.clear();
            } else if self.sources.len() >= MAX_SOURCES {
                return Some(entry);
            }
        }
        let new = || Source { period_start: now, period_ms: FIRST_PERIOD_MS, recorded: Vec::new(), merged: None };
        let source = self.sources.entry(key).or_insert_with(new);
        let is_same =
            |old: &AuditEntry| old.action == entry.action && old.target == entry.target && old.detail == entry.detail;
        if source.recorded.len() < MAX_DISTINCT_DENIALS && !source.recorded.iter().any(is_same) {
            source.recorded.push(entry.clone());
            return Some(entry);
        }
        source.merged = Some((source.merged.as_ref().map_or(1, |(count, _)| count + 1), entry));
        None
    }

    /// The entries for the denials that have been counted in the current periods.
    pub(crate) fn pending(&self) -> Vec<AuditEntry> {
        self.sources.values().filter_map(|source| source.merged.as_ref()).map(summarize).collect()
    }

    /// Ends the periods that are over, and returns their entries.
    pub(crate) fn take_due(&mut self, now: Tick) -> Vec<AuditEntry> {
        let mut due = Vec::new();
        self.sources.retain(|_, source| {
            if now.since(source.period_start) < source.period_ms {
                return true;
            }
            (source.period_start, source.period_ms) = (now, MAX_PERIOD_MS.min(2 * source.period_ms));
            source.merged.take().inspect(|merged| due.push(summarize(merged))).is_some()
        });
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nightjar_broker::AuditResult;
    use nightjar_broker::inspect::Time;

    fn denial(account: &str, address: &str, target: u64) -> AuditEntry {
        AuditEntry {
            id: String::new(),
            at: Time(nightjar_base::Wall(0)),
            account: account.to_owned(),
            role: None,
            method: "api_key".to_owned(),
            address: address.to_owned(),
            node: None,
            action: "end session".to_owned(),
            target: target.to_string(),
            result: AuditResult::Denied,
            detail: Some("no".to_owned()),
        }
    }

    #[test]
    fn a_day_of_denials_takes_few_entries_and_is_counted_completely() {
        let (mut denials, mut entries) = (Denials::default(), Vec::new());
        for second in 0..86_400 {
            let now = Tick(second * 1_000);
            entries.extend(denials.take_due(now));
            entries.extend(denials.admit(denial("script", &format!("10.0.0.1:{}", 1 + second % 999), second), now));
        }
        assert!(denials.admit(denial("other", "10.0.0.1:1", 0), Tick(86_400_000)).is_some());
        entries.extend(denials.pending());
        let count = |entry: &AuditEntry| {
            let text = entry.detail.as_deref()?.strip_prefix("the last of ")?;
            text.split(' ').next()?.parse::<u64>().ok()
        };
        assert_eq!(entries.iter().map(|entry| count(entry).unwrap_or(1)).sum::<u64>(), 86_400);
        assert!(entries.len() < 50, "{}", entries.len());
    }

    #[test]
    fn many_addresses_are_merged_and_a_quiet_source_is_forgotten() {
        let mut denials = Denials::default();
        let admitted =
            (0..250).filter_map(|host| denials.admit(denial("(unknown)", &format!("10.0.0.{host}"), 0), Tick(0)));
        assert_eq!(admitted.count(), MAX_ADDRESSES_PER_ACCOUNT + 1);
        assert_eq!(denials.take_due(Tick(FIRST_PERIOD_MS)).len(), 1);
        assert!(denials.admit(denial("(unknown)", "10.0.0.0", 0), Tick(FIRST_PERIOD_MS)).is_some());
    }
}

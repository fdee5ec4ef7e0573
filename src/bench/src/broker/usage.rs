//! The CPU time and memory of processes, from `/proc`.

use std::collections::HashMap;
use std::fs;
use std::time::Duration;

/// The unit of the times in `/proc/PID/stat`: `USER_HZ` is 100 on x86 and Arm.
const TICK: Duration = Duration::from_millis(10);

/// What some processes have used up to a moment. The default is the moment before they began.
#[derive(Default)]
pub(crate) struct Usage {
    /// User and system time of each thread that lives, from `schedstat`, which counts nanoseconds.
    threads: HashMap<u32, Duration>,
    /// The same of all threads and children, also those that have ended, but in ticks.
    ticks: u32,
    processes: u32,
    /// Resident bytes.
    pub(crate) memory: u64,
    /// The sum of the highest resident size that each process has had.
    pub(crate) peak_memory: u64,
    /// Minor faults: pages that were mapped without reading the disk.
    pub(crate) page_faults: u64,
    pub(crate) read_bytes: u64,
}

impl Usage {
    pub(super) fn of(processes: &[u32]) -> Self {
        let mut usage = Self::default();
        for id in processes {
            for thread in numbered(&format!("/proc/{id}/task")) {
                let nanoseconds = first_number(&read(&format!("/proc/{id}/task/{thread}/schedstat")));
                usage.threads.insert(thread, Duration::from_nanos(nanoseconds));
            }
            if let Some(stat) = Stat::of(*id) {
                usage.ticks += stat.ticks;
                usage.page_faults += stat.page_faults;
            }
            usage.processes += 1;
            usage.read_bytes += read(&format!("/proc/{id}/io")).strip_prefix("rchar:").map_or(0, first_number);
            let status = read(&format!("/proc/{id}/status"));
            let bytes = |field| status.split_once(field).map_or(0, |(_, rest)| first_number(rest)) * 1024;
            usage.memory += bytes("VmRSS:");
            usage.peak_memory += bytes("VmHWM:");
        }
        usage
    }

    /// The CPU time between two moments.
    pub(crate) fn cpu_since(&self, before: &Self) -> Duration {
        let earlier = |thread| before.threads.get(thread).copied().unwrap_or_default();
        let precise: Duration = self.threads.iter().map(|(thread, time)| time.saturating_sub(earlier(thread))).sum();
        let coarse = TICK * self.ticks.saturating_sub(before.ticks);
        // User and system time are each rounded to a tick. What is beyond that was used by threads that have ended.
        if coarse > precise + TICK * 2 * self.processes { coarse } else { precise }
    }
}

/// The fields of `/proc/PID/stat` that are needed; see proc_pid_stat(5).
#[derive(Debug, PartialEq)]
struct Stat {
    parent: u32,
    page_faults: u64,
    ticks: u32,
}

impl Stat {
    fn of(process: u32) -> Option<Self> {
        Self::parse(&read(&format!("/proc/{process}/stat")))
    }

    fn parse(line: &str) -> Option<Self> {
        // The name, the second field, may hold spaces and parentheses.
        let from_third: Vec<&str> = line.rsplit_once(") ")?.1.split(' ').collect();
        let field = |number: usize| from_third.get(number - 3)?.parse::<u32>().ok();
        let page_faults = from_third.get(10 - 3)?.parse().ok()?;
        Some(Self { parent: field(4)?, page_faults, ticks: (14..=17).map(field).sum::<Option<u32>>()? })
    }
}

/// The process with this id, if there is one.
pub(super) fn process(id: &str) -> Option<u32> {
    id.parse().ok().filter(|&id| is_alive(id))
}

/// A process that has ended has no memory, even if nobody has reaped it.
pub(super) fn is_alive(process: u32) -> bool {
    read(&format!("/proc/{process}/status")).contains("VmRSS:")
}

/// A process, its children, their children and so on.
pub(super) fn with_descendants(process: u32) -> Vec<u32> {
    let parents: Vec<(u32, u32)> = numbered("/proc").filter_map(|id| Some((id, Stat::of(id)?.parent))).collect();
    let (mut family, mut unvisited) = (Vec::new(), vec![process]);
    while let Some(member) = unvisited.pop() {
        family.push(member);
        unvisited.extend(parents.iter().filter(|(_, parent)| *parent == member).map(|(child, _)| child));
    }
    family
}

/// The entries of a folder whose names are numbers.
fn numbered(folder: &str) -> impl Iterator<Item = u32> + use<> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Empty, if the process or thread has ended meanwhile.
fn read(file: &str) -> String {
    fs::read_to_string(file).unwrap_or_default()
}

fn first_number(text: &str) -> u64 {
    text.split_whitespace().next().and_then(|word| word.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage(threads: &[(u32, u64)], ticks: u32) -> Usage {
        let threads = threads.iter().map(|&(id, micros)| (id, Duration::from_micros(micros))).collect();
        Usage { threads, ticks, processes: 1, ..Usage::default() }
    }

    #[test]
    fn less_than_a_tick_is_measured() {
        let (before, after) = (usage(&[(1, 9_900)], 0), usage(&[(1, 10_200), (2, 50)], 1));
        assert_eq!(after.cpu_since(&before), Duration::from_micros(350));
    }

    #[test]
    fn a_thread_that_has_ended_counts() {
        let (before, after) = (usage(&[(1, 1_000), (2, 100_000)], 10), usage(&[(1, 2_000)], 60));
        assert_eq!(after.cpu_since(&before), Duration::from_millis(500));
    }

    #[test]
    fn the_name_of_a_process_may_be_anything() {
        let line = "42 (a) b (c) S 7 42 42 0 -1 4194304 100 0 0 0 30 12 5 5 20 0 1 0";
        assert_eq!(Stat::parse(line), Some(Stat { parent: 7, page_faults: 100, ticks: 52 }));
    }
}

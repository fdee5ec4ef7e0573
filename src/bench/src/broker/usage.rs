//! The CPU time and memory of processes, from `/proc`.

use std::collections::HashMap;
use std::fs;
use std::time::Duration;

/// The unit of the times in `/proc/PID/stat`: `USER_HZ` is 100 on x86 and Arm.
const CPU_TICK_DURATION: Duration = Duration::from_millis(10);

/// A snapshot of the cumulative resource usage of a set of processes. The default represents zero usage.
#[derive(Default)]
pub(crate) struct Usage {
    /// User and system time of each live thread, from `schedstat`, which counts nanoseconds.
    thread_cpu_times: HashMap<u32, Duration>,
    /// User and system time in ticks, including threads and children that have exited.
    cpu_ticks: u32,
    process_count: u32,
    /// The total resident memory of the processes, in bytes.
    pub(crate) resident_bytes: u64,
    /// The sum of the processes' peak resident memory, in bytes.
    pub(crate) peak_resident_bytes: u64,
    /// The number of minor page faults, which map a page without reading the disk.
    pub(crate) page_faults: u64,
    pub(crate) read_bytes: u64,
}

impl Usage {
    pub(super) fn read_for_processes(processes: &[u32]) -> Self {
        let mut usage = Self::default();
        for id in processes {
            for thread in numeric_directory_entries(&format!("/proc/{id}/task")) {
                let nanoseconds = parse_first_number(&read_proc_file(&format!("/proc/{id}/task/{thread}/schedstat")));
                usage.thread_cpu_times.insert(thread, Duration::from_nanos(nanoseconds));
            }
            if let Some(stat) = ProcessStat::read_for_process(*id) {
                usage.cpu_ticks += stat.cpu_ticks;
                usage.page_faults += stat.page_faults;
            }
            usage.process_count += 1;
            usage.read_bytes +=
                read_proc_file(&format!("/proc/{id}/io")).strip_prefix("rchar:").map_or(0, parse_first_number);
            let status = read_proc_file(&format!("/proc/{id}/status"));
            let bytes = |field| status.split_once(field).map_or(0, |(_, rest)| parse_first_number(rest)) * 1024;
            usage.resident_bytes += bytes("VmRSS:");
            usage.peak_resident_bytes += bytes("VmHWM:");
        }
        usage
    }

    /// The CPU time used between two snapshots.
    pub(crate) fn cpu_time_since(&self, before: &Self) -> Duration {
        let earlier = |thread| before.thread_cpu_times.get(thread).copied().unwrap_or_default();
        let precise: Duration =
            self.thread_cpu_times.iter().map(|(thread, time)| time.saturating_sub(earlier(thread))).sum();
        let coarse = CPU_TICK_DURATION * self.cpu_ticks.saturating_sub(before.cpu_ticks);
        // Prefer the per-thread times, because the tick count is off by up to two ticks per process. If the tick count
        // exceeds them by more than that, some threads have exited, and only the tick count includes their time.
        if coarse > precise + CPU_TICK_DURATION * 2 * self.process_count { coarse } else { precise }
    }
}

/// The fields of `/proc/PID/stat` that are needed; see proc_pid_stat(5).
#[derive(Debug, PartialEq)]
struct ProcessStat {
    parent_id: u32,
    page_faults: u64,
    cpu_ticks: u32,
}

impl ProcessStat {
    fn read_for_process(process: u32) -> Option<Self> {
        Self::parse(&read_proc_file(&format!("/proc/{process}/stat")))
    }

    fn parse(line: &str) -> Option<Self> {
        // The second field is the process name, which may contain spaces and parentheses.
        let from_third: Vec<&str> = line.rsplit_once(") ")?.1.split(' ').collect();
        let field = |number: usize| from_third.get(number - 3)?.parse::<u32>().ok();
        let page_faults = from_third.get(10 - 3)?.parse().ok()?;
        Some(Self { parent_id: field(4)?, page_faults, cpu_ticks: (14..=17).map(field).sum::<Option<u32>>()? })
    }
}

/// Parses a process ID. Returns `None` unless the process is alive.
pub(super) fn parse_live_process_id(id: &str) -> Option<u32> {
    id.parse().ok().filter(|&id| is_alive(id))
}

/// Whether the process is running. An exited process has no `VmRSS`, even before it is reaped.
pub(super) fn is_alive(process: u32) -> bool {
    read_proc_file(&format!("/proc/{process}/status")).contains("VmRSS:")
}

/// Lists a process and all its descendants.
pub(super) fn process_and_descendant_ids(process: u32) -> Vec<u32> {
    let parents: Vec<(u32, u32)> = numeric_directory_entries("/proc")
        .filter_map(|id| Some((id, ProcessStat::read_for_process(id)?.parent_id)))
        .collect();
    let (mut family, mut unvisited) = (Vec::new(), vec![process]);
    while let Some(member) = unvisited.pop() {
        family.push(member);
        unvisited.extend(parents.iter().filter(|(_, parent)| *parent == member).map(|(child, _)| child));
    }
    family
}

/// Lists the entries of `directory` whose names are numbers, such as process or thread IDs.
fn numeric_directory_entries(directory: &str) -> impl Iterator<Item = u32> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Reads a file of `/proc`. Returns an empty string if the process or thread has exited.
fn read_proc_file(file: &str) -> String {
    fs::read_to_string(file).unwrap_or_default()
}

fn parse_first_number(text: &str) -> u64 {
    text.split_whitespace().next().and_then(|word| word.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage_with_cpu_times(threads: &[(u32, u64)], ticks: u32) -> Usage {
        let threads = threads.iter().map(|&(id, micros)| (id, Duration::from_micros(micros))).collect();
        Usage { thread_cpu_times: threads, cpu_ticks: ticks, process_count: 1, ..Usage::default() }
    }

    #[test]
    fn cpu_time_has_sub_tick_precision() {
        let (before, after) =
            (usage_with_cpu_times(&[(1, 9_900)], 0), usage_with_cpu_times(&[(1, 10_200), (2, 50)], 1));
        assert_eq!(after.cpu_time_since(&before), Duration::from_micros(350));
    }

    #[test]
    fn cpu_time_includes_exited_threads() {
        let (before, after) =
            (usage_with_cpu_times(&[(1, 1_000), (2, 100_000)], 10), usage_with_cpu_times(&[(1, 2_000)], 60));
        assert_eq!(after.cpu_time_since(&before), Duration::from_millis(500));
    }

    #[test]
    fn stat_parser_accepts_spaces_and_parentheses_in_the_name() {
        let line = "42 (a) b (c) S 7 42 42 0 -1 4194304 100 0 0 0 30 12 5 5 20 0 1 0";
        assert_eq!(ProcessStat::parse(line), Some(ProcessStat { parent_id: 7, page_faults: 100, cpu_ticks: 52 }));
    }
}

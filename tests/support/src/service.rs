//! Simulates the environment of a service: a control group that limits memory, and disk reads that are slow, hang or
//! fail.

use super::broker::program;
use super::{Broker, WAIT_TIMEOUT, missing, ms, need, secs, wait_until};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

/// Runs these shell lines before each later start of the broker.
pub fn run_before_start(broker: &mut Broker, lines: &str) {
    let (text, script) = (broker.scratch().join("start.txt"), broker.scratch().join("start"));
    fs::write(&text, format!("#!/bin/sh -e\n{lines}\nexec '{}' \"$@\"\n", program())).unwrap();
    // Let `install` write the script. If this process wrote it, a child of another test could inherit the open file,
    // which would prevent running the script.
    assert!(Command::new("install").arg(text).arg(&script).status().unwrap().success());
    broker.set_program(script.to_str());
}

/// The broker's peak resident memory in MiB.
pub fn peak_mib(broker: &Broker) -> u64 {
    peak_kib(broker) >> 10
}

/// The broker's peak resident memory in KiB.
pub fn peak_kib(broker: &Broker) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", broker.pid())).expect("process status");
    let line = status.lines().find(|line| line.starts_with("VmHWM:")).expect("VmHWM");
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// The CPU time of the broker's threads whose names start with `name`, with nanosecond resolution.
pub fn thread_time(broker: &Broker, name: &str) -> Duration {
    let cpu_time = |thread: fs::DirEntry| {
        fs::read_to_string(thread.path().join("comm")).ok().filter(|comm| comm.starts_with(name))?;
        fs::read_to_string(thread.path().join("schedstat")).ok()?.split(' ').next()?.parse().ok()
    };
    let threads = fs::read_dir(format!("/proc/{}/task", broker.pid())).expect("the broker runs");
    threads.flatten().filter_map(cpu_time).map(Duration::from_nanos).sum()
}

/// Lets the test open as many files and sockets as its hard limit allows. The soft limit is often 1,024.
pub fn raise_file_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("raise the file limit");
}

/// A memory control group below that of the test. The kernel kills a broker that exceeds the limit. Drop the broker
/// first.
pub struct MemoryLimit(PathBuf);

impl MemoryLimit {
    /// Creates the control group, which requires root.
    pub fn new(name: &str, mebibytes: u64) -> Self {
        let groups = fs::read_to_string("/proc/self/cgroup").unwrap();
        let own = |names: &str| groups.lines().find_map(|line| Some(line.split_once(names)?.1));
        let (mount, own, file) = match own(":memory:") {
            Some(own) => ("/sys/fs/cgroup/memory", own, "memory.limit_in_bytes"),
            None => ("/sys/fs/cgroup", own("0::").unwrap_or("/"), "memory.max"),
        };
        let group = Self(format!("{mount}{own}/nightjar-{name}-{}", std::process::id()).into());
        let created =
            fs::create_dir(&group.0).and_then(|()| fs::write(group.0.join(file), (mebibytes << 20).to_string()));
        if let Err(error) = created {
            missing(&format!("a control group for memory: {error}"));
        }
        group
    }

    /// Starts a broker in the control group.
    pub fn start(&self, settings: &[&str]) -> Broker {
        let mut broker = Broker::prepare(settings);
        run_before_start(&mut broker, &format!("echo $$ > '{}/cgroup.procs'", self.0.display()));
        broker.start_again();
        broker
    }
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        fs::remove_dir(&self.0).ok();
    }
}

/// Injects faults into reads of the broker's database file, from the next start on. See `bad_reads.c`.
pub struct BadReads(PathBuf);

impl BadReads {
    /// Builds and preloads the library. No fault is active at first.
    pub fn new(broker: &mut Broker) -> Self {
        let directory = broker.scratch().join("reads");
        fs::create_dir(&directory).unwrap();
        let (source, library) = (directory.join("bad_reads.c"), directory.join("bad_reads.so"));
        fs::write(&source, include_str!("bad_reads.c")).unwrap();
        let mut compile = Command::new("cc");
        compile.args(["-std=c23", "-shared", "-fPIC", "-o"]).arg(&library).arg(source).arg("-ldl");
        need("GCC 16", compile.status().is_ok_and(|status| status.success()));
        run_before_start(
            broker,
            &format!("export LD_PRELOAD='{}' BAD_READS='{}'", library.display(), directory.display()),
        );
        Self(directory)
    }

    /// Makes the read with this number fail. Reads are counted from 1 after each start.
    pub fn fail(&self, number: u32) {
        self.set_fault_flag(&format!("fail-{number}"));
    }

    /// Makes each read take 10 ms, as on a hard disk.
    pub fn slow_down(&self) {
        self.set_fault_flag("slow");
    }

    /// Blocks reads until [`Self::repair`].
    pub fn hang(&self) {
        self.set_fault_flag("hang");
    }

    fn set_fault_flag(&self, flag: &str) {
        fs::write(self.0.join(format!("flag-{flag}")), "").unwrap();
    }

    /// Whether a read has failed or waited since [`Self::repair`].
    pub fn were_triggered(&self) -> bool {
        self.0.join("flag-met").exists()
    }

    /// Waits until a read has failed or blocked.
    pub fn wait_until_triggered(&self) {
        wait_until("the broker reads its tables", WAIT_TIMEOUT, || self.were_triggered());
    }

    /// Removes all faults.
    pub fn repair(&self) {
        let flags = fs::read_dir(&self.0).unwrap().flatten();
        let flags = flags.filter(|file| file.file_name().to_string_lossy().starts_with("flag-"));
        flags.for_each(|flag| fs::remove_file(flag.path()).unwrap());
    }
}

/// Waits until the broker has finished its background work. Low CPU usage is the only sign of that.
pub fn wait_until_idle(broker: &Broker) {
    wait_until("the broker is idle", secs(300), || {
        let before = thread_time(broker, "");
        std::thread::sleep(ms(500));
        thread_time(broker, "").saturating_sub(before) < ms(5)
    });
}

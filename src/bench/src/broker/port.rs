//! Allocates loopback ports for brokers, and checks which process listens on a port.

use super::usage;
use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};
use std::{fs, io, process};

/// The ports for brokers. They are below Linux's ephemeral range, so that no client connection takes one before the
/// broker listens.
const BROKER_PORT_RANGE: Range<u32> = 20_000..32_000;

/// Finds an unused port. Consecutive calls return different ports.
pub(super) fn find_free_port() -> io::Result<u16> {
    static TRIED_PORT_COUNT: AtomicU32 = AtomicU32::new(0);
    // Concurrent benchmarks start their search at different ports.
    let first = process::id().wrapping_mul(101);
    let next = |_| {
        BROKER_PORT_RANGE.start
            + first.wrapping_add(TRIED_PORT_COUNT.fetch_add(1, Ordering::Relaxed)) % BROKER_PORT_RANGE.len() as u32
    };
    let found = BROKER_PORT_RANGE
        .map(next)
        .map(|port| port as u16)
        .find(|&port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok());
    found.ok_or_else(|| io::Error::other("no port is free"))
}

/// Whether `process` or one of its descendants listens on `port`. The benchmark must not send load to an unrelated
/// program that has taken the port.
pub(super) fn is_held_by(port: u16, process: u32) -> bool {
    let sockets = listening_socket_links(port);
    // Return early: this runs 100 times per second while a broker starts, and listing descendants is expensive.
    if sockets.is_empty() {
        return false;
    }
    let directories =
        usage::process_and_descendant_ids(process).into_iter().flat_map(|id| fs::read_dir(format!("/proc/{id}/fd")));
    let mut targets = directories.flatten().flatten().flat_map(|file| fs::read_link(file.path()));
    targets.any(|target| sockets.iter().any(|socket| target.as_os_str() == socket.as_str()))
}

/// Whether [`is_held_by`] can inspect `process`. False if the process belongs to another user or runs in another
/// network namespace.
pub(super) fn can_inspect_process(process: u32) -> bool {
    let own = fs::read_link("/proc/self/ns/net").ok();
    let shares_network = |id| own.is_some() && fs::read_link(format!("/proc/{id}/ns/net")).ok() == own;
    usage::process_and_descendant_ids(process).into_iter().all(shares_network)
}

/// The sockets that listen on `port`, as `/proc/PID/fd` names them.
fn listening_socket_links(port: u16) -> Vec<String> {
    use io::BufRead as _;
    const TCP_LISTEN_STATE: &str = "0A";
    let mut sockets = Vec::new();
    for table in ["/proc/net/tcp", "/proc/net/tcp6"].into_iter().flat_map(fs::File::open) {
        for line in io::BufReader::new(table).lines().map_while(Result::ok).skip(1) {
            let fields: Vec<&str> = line.split_whitespace().collect();
            // Stop at the first socket that is not listening: listeners come first, followed by up to 100,000
            // connections.
            let [_, local, _, TCP_LISTEN_STATE, _, _, _, _, _, inode, ..] = fields[..] else { break };
            if local.ends_with(&format!(":{port:04X}")) {
                sockets.push(format!("socket:[{inode}]"));
            }
        }
    }
    sockets
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_held_by_the_process_that_listens() {
        let port = find_free_port().expect("a free port");
        assert!(!is_held_by(port, process::id()));
        let _listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).expect("it is free");
        assert!(is_held_by(port, process::id()));
        assert!(!is_held_by(port, u32::MAX));
    }
}

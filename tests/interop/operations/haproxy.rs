//! HAProxy with the configuration of the Compose deployment, moved to loopback.

use super::CONDITION_TIMEOUT;
use super::cluster::{Cluster, is_ready};
use super::process::Process;
use crate::succeeds;
use crate::support::broker::free_port;
use crate::support::{missing, wait_until};
use std::fs;
use std::process::Command;
use tempfile::TempDir;

pub(super) struct Haproxy {
    pub(super) port: u16,
    monitor_port: u16,
    process: Process,
    directory: TempDir,
}

impl Haproxy {
    pub(super) fn start(cluster: &Cluster) -> Self {
        Self::with_backends(cluster, cluster.nodes.each_ref().map(|node| node.haproxy_backend_port))
    }

    /// Forwards connections to the given port of each node.
    pub(super) fn with_backends(cluster: &Cluster, backends: [u16; 3]) -> Self {
        let program = ["haproxy", "/usr/sbin/haproxy"].into_iter().find(|name| succeeds(Command::new(name).arg("-v")));
        let program = program.unwrap_or_else(|| missing("haproxy"));
        let (port, monitor_port, directory) = (free_port(), free_port(), TempDir::new().unwrap());
        let path = directory.path().join("haproxy.cfg");
        fs::write(&path, haproxy_config(cluster, backends, port, monitor_port)).unwrap();
        let process =
            Process::start(Command::new(program).args(["-db", "-f"]).arg(path), &directory.path().join("log"));
        let mut haproxy = Self { port, monitor_port, process, directory };
        wait_until("HAProxy is ready", CONDITION_TIMEOUT, || {
            assert!(haproxy.process.is_running(), "HAProxy exited");
            haproxy.has_ready_node()
        });
        haproxy
    }

    pub(super) fn has_ready_node(&self) -> bool {
        is_ready(self.monitor_port)
    }
}

impl Drop for Haproxy {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("--- HAProxy's alerts and warnings ---");
            let log = fs::read_to_string(self.directory.path().join("log")).unwrap_or_default();
            log.lines().filter(|line| line.starts_with('[')).for_each(|line| println!("{line}"));
        }
    }
}

/// Changes only addresses and name resolution, so that the shipped health checks and timeouts are tested.
fn haproxy_config(cluster: &Cluster, backends: [u16; 3], port: u16, monitor_port: u16) -> String {
    let shipped = fs::read_to_string("deploy/compose/haproxy.cfg").unwrap();
    let sections: Vec<&str> = shipped.split("\n\n").filter(|section| !section.contains("nameserver")).collect();
    let mut config = sections.join("\n\n");
    let mut replace = |old: &str, new: &str| {
        assert!(config.contains(old), "deploy/compose/haproxy.cfg no longer contains `{old}`");
        config = config.replacen(old, new, 1);
    };
    replace(" resolvers docker", "");
    replace("bind :1883", &format!("bind 127.0.0.1:{port}"));
    replace("bind :8404", &format!("bind 127.0.0.1:{monitor_port}"));
    for (node, backend) in cluster.nodes.iter().zip(backends) {
        replace(&format!("{}:1884", node.name), &format!("127.0.0.1:{backend}"));
        replace("check port 9883", &format!("check port {}", node.admin_port));
    }
    config
}

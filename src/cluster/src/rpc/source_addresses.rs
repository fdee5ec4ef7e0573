//! Remembers the IP address from which each node last connected, for use while its host name resolves to an old one.
//!
//! The addresses are saved, because two nodes that move in quick succession would otherwise both dial an old address.
//! The file is only a cache: TLS and the handshake verify every connection.

use nightjar_base::NodeId;
use nightjar_platform::{atomic_file, task};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use tokio::sync::watch;

/// The file in the data directory. Each line has a node ID and an IP address.
const FILE_NAME: &str = "peer-addresses";
/// The number of entries at which the cache is cleared, which removes the entries of former members.
const MAX_ENTRIES: usize = 1024;

/// The source address of each node's last authenticated connection. The default value has no file.
#[derive(Debug, Default)]
pub(crate) struct SourceAddresses(watch::Sender<BTreeMap<NodeId, IpAddr>>);

impl SourceAddresses {
    /// Loads the readable entries from the data directory, and starts a task that saves changes.
    pub(crate) fn open(directory: &Path) -> Self {
        let path = directory.join(FILE_NAME);
        let parse = |line: &str| {
            let (node, address) = line.split_once(' ')?;
            Some((NodeId(u64::from_str_radix(node, 16).ok()?), address.parse().ok()?))
        };
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let (addresses, changes) = watch::channel(text.lines().filter_map(parse).take(MAX_ENTRIES).collect());
        task::spawn(save_changes(path, changes));
        Self(addresses)
    }

    pub(crate) fn get(&self, node: NodeId) -> Option<IpAddr> {
        self.0.borrow().get(&node).copied()
    }

    pub(crate) fn record(&self, node: NodeId, source: IpAddr) {
        self.0.send_if_modified(|addresses| {
            if addresses.len() >= MAX_ENTRIES {
                addresses.clear();
            }
            addresses.insert(node, source) != Some(source)
        });
    }
}

async fn save_changes(path: PathBuf, mut changes: watch::Receiver<BTreeMap<NodeId, IpAddr>>) {
    while changes.changed().await.is_ok() {
        let lines: Vec<_> = changes.borrow_and_update().iter().map(|(node, ip)| format!("{node} {ip}\n")).collect();
        let file = path.clone();
        let save = move || atomic_file::write_atomic(&file, lines.concat().as_bytes());
        if let Err(error) = task::blocking("peer-addresses", save).await.flatten() {
            tracing::warn!(file = %path.display(), %error, "cannot save the IP addresses of the other nodes");
        }
    }
}

/// The port of `address`, if its host is a name. An IP address is never replaced, because no resolver is involved.
pub(crate) fn port_of_named_host(address: &str) -> Option<u16> {
    address.rsplit_once(':').filter(|_| address.parse::<SocketAddr>().is_err())?.1.parse().ok()
}

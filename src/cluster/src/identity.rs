//! The cluster identity file in the data directory: the node's cluster and the addresses of the other nodes. It is read
//! first at startup, and written whenever it changes.

use nightjar_base::NodeId;
use nightjar_broker::LASTING;
use nightjar_platform::{atomic_file, entropy, task};
use nightjar_store::{CLUSTER_NOTE, StoreError};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const FILE_HEADER: &str = "nightjar cluster 1";

/// A cluster's ID and nodes, as stored in a data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClusterIdentity {
    /// The id of the cluster.
    pub cluster: u128,
    /// Whether this node has formed the cluster.
    pub founder: bool,
    /// This node's ID and shard count. `None` in files written by older releases.
    pub own: Option<(NodeId, u16)>,
    /// The addresses (`host:port`) of the nodes.
    pub nodes: BTreeMap<NodeId, String>,
}

impl ClusterIdentity {
    fn path(folder: &Path) -> PathBuf {
        folder.join(CLUSTER_NOTE)
    }

    /// Generates a cluster ID, whose lower half is the broker ID. The bits in the mask [`LASTING`] are copied from the
    /// `previous` broker ID, so that the remote ends of bridges still recognize this broker. All other bits are random.
    #[must_use]
    pub(crate) fn new_cluster_id(previous: u64) -> u128 {
        u128::from(entropy::u64()) << 64 | u128::from(previous & LASTING | entropy::u64() & !LASTING)
    }

    /// Whether `cluster` was restored or recovered from the data of this cluster. See [`Self::new_cluster_id`].
    pub(crate) fn shares_origin_with(&self, cluster: u128) -> bool {
        (self.cluster ^ cluster) & u128::from(LASTING) == 0
    }

    /// The broker ID by which bridges identify this cluster.
    #[must_use]
    pub(crate) fn broker_id(&self) -> u64 {
        u64::try_from(self.cluster & u128::from(u64::MAX)).unwrap_or_default()
    }

    /// Reads the identity from `folder`; `None` if there is none.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed.
    pub(crate) fn read(folder: &Path) -> Result<Option<Self>, StoreError> {
        let failed = |source| StoreError::io("cannot read", Self::path(folder), source);
        match std::fs::read_to_string(Self::path(folder)) {
            Ok(text) => {
                let unknown = || failed(io::Error::new(io::ErrorKind::InvalidData, "the file is corrupt"));
                Self::parse(&text).map(Some).ok_or_else(unknown)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed(error)),
        }
    }

    /// Writes the identity to `folder`, atomically.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub(crate) fn write(&self, folder: &Path) -> io::Result<()> {
        atomic_file::write_atomic(&Self::path(folder), self.to_file_text().as_bytes())
    }

    /// The addresses of the other nodes.
    pub(crate) fn other_node_addresses(&self) -> impl Iterator<Item = &String> {
        let own = self.own.map(|(own, _)| own);
        self.nodes.iter().filter(move |(node, _)| Some(**node) != own).map(|(_, address)| address)
    }

    /// The id of the cluster as text.
    #[must_use]
    pub(crate) fn name(&self) -> String {
        format!("{:032x}", self.cluster)
    }

    fn to_file_text(&self) -> String {
        let founder = if self.founder { "founder\n" } else { "" };
        let own = self.own.map_or_else(String::new, |(node, shards)| format!("own {node} {shards}\n"));
        let nodes = self.nodes.iter().map(|(node, address)| format!("node {node} {address}\n"));
        format!("{FILE_HEADER}\ncluster {}\n{founder}{own}{}", self.name(), nodes.collect::<String>())
    }

    fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        if lines.next()? != FILE_HEADER {
            return None;
        }
        let node = |id: &str| u64::from_str_radix(id, 16).ok().map(NodeId);
        let mut identity = Self::default();
        for line in lines {
            match line.split(' ').collect::<Vec<_>>()[..] {
                ["cluster", id] => identity.cluster = u128::from_str_radix(id, 16).ok()?,
                ["founder"] => identity.founder = true,
                ["own", id, shards] => identity.own = Some((node(id)?, shards.parse().ok()?)),
                ["node", id, address] => {
                    identity.nodes.insert(node(id)?, address.to_owned());
                }
                _ => return None,
            }
        }
        (identity.cluster != 0).then_some(identity)
    }
}

/// The identity that this node had before its data was quarantined. `None` once it has rejoined.
///
/// # Errors
/// Fails if an identity file cannot be read.
pub(crate) fn former_identity(folder: &Path) -> Result<Option<ClusterIdentity>, StoreError> {
    let quarantine = nightjar_store::find_aside(folder)?;
    match (quarantine, ClusterIdentity::read(folder)?) {
        (Some(quarantine), None) => ClusterIdentity::read(&quarantine),
        _ => Ok(None),
    }
}

/// The identity file of a running node, and its contents in memory.
pub(crate) struct IdentityFile {
    directory: PathBuf,
    current: Mutex<Option<ClusterIdentity>>,
    former: Option<ClusterIdentity>,
    /// Ensures that only one background write of the file runs at a time.
    write_lock: Mutex<()>,
}

impl IdentityFile {
    pub(crate) fn load(directory: &Path, has_standalone_data: bool) -> Result<Self, StoreError> {
        let current = Mutex::new(ClusterIdentity::read(directory)?);
        // Standalone data beside a quarantine was restored or imported later, and supersedes the quarantined data.
        let former = if has_standalone_data { None } else { former_identity(directory)? };
        Ok(Self { directory: directory.to_owned(), current, former, write_lock: Mutex::default() })
    }

    /// The quarantined identity of a node that has neither data nor a cluster yet.
    pub(crate) fn former(&self) -> Option<&ClusterIdentity> {
        self.former.as_ref().filter(|_| self.lock().is_none())
    }

    /// Locks the identity, which is `None` until this node belongs to a cluster. Call [`Self::save`] after a change.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Option<ClusterIdentity>> {
        self.current.lock()
    }

    /// Writes the first identity, after this node has formed or joined a cluster.
    pub(crate) fn create(&self, identity: ClusterIdentity) -> io::Result<ClusterIdentity> {
        identity.write(&self.directory)?;
        *self.lock() = Some(identity.clone());
        Ok(identity)
    }

    /// Writes the current identity on a blocking thread, and logs a failure.
    pub(crate) async fn save(self: Arc<Self>) {
        let save = move || {
            // Read the identity while holding the write lock, so that the last write stores the newest identity.
            let _writing = self.write_lock.lock();
            let identity = self.lock().clone();
            identity.map_or(Ok(()), |identity| identity.write(&self.directory))
        };
        if let Err(error) = task::blocking("identity", save).await.flatten() {
            tracing::error!(%error, "cannot save the node list in the data directory");
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_new_cluster_keeps_only_the_stable_bits_of_its_broker_id() {
        let identity_with = |cluster| ClusterIdentity { cluster, ..ClusterIdentity::default() };
        let [first, second] = [(); 2].map(|()| identity_with(ClusterIdentity::new_cluster_id(0x0123_4567_89ab_cdef)));
        let recovered = identity_with(ClusterIdentity::new_cluster_id(first.broker_id()));
        for identity in [&first, &second, &recovered] {
            assert_eq!(identity.broker_id() & LASTING, 0x0123_4567_0000_0000);
        }
        assert!(first != second && first != recovered && second != recovered);
        assert_ne!(first.broker_id(), recovered.broker_id());
    }

    #[test]
    fn an_identity_is_read_back() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(ClusterIdentity::read(folder.path()).unwrap(), None);
        let nodes = BTreeMap::from([(NodeId(7), "one:1884".to_owned()), (NodeId(u64::MAX), "[::1]:1".to_owned())]);
        for (founder, own) in [(false, None), (true, Some((NodeId(7), 16)))] {
            let identity = ClusterIdentity { cluster: 1 << 100, founder, own, nodes: nodes.clone() };
            identity.write(folder.path()).unwrap();
            assert_eq!(ClusterIdentity::read(folder.path()).unwrap(), Some(identity));
        }
        std::fs::write(folder.path().join(CLUSTER_NOTE), "something else").unwrap();
        assert!(ClusterIdentity::read(folder.path()).is_err());
    }
}

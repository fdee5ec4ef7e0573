//! Quarantines damaged data, so that the node can rejoin its cluster as a new node and copy all data from it.
//!
//! ```text
//! damage ─► quarantine, with the cluster identity ─► new store, new node ID ─► joins ─► replaces its former ID
//! ```
//! A voter that has lost its log must not vote under its old ID, because it could contradict its earlier votes. The
//! quarantined identity records which node to replace, and survives crashes until the new node has joined.

use crate::identity::{ClusterIdentity, former_identity};
use nightjar_base::NodeId;
use nightjar_control::{Control, NodeRegistration, Stage};
use nightjar_store::{Store, StoreConfig, StoreError};
use std::path::Path;

/// Quarantines a node's damaged data, so that the node can rejoin its cluster under a new ID.
///
/// # Errors
/// Returns `damage` if there is no other node to copy the data from, or if the data cannot be quarantined.
pub fn prepare_rejoin(config: &StoreConfig, damage: StoreError) -> Result<(), StoreError> {
    let identity = ClusterIdentity::read(&config.folder).ok().flatten();
    if !identity.is_some_and(|identity| identity.own.is_some() && identity.other_node_addresses().next().is_some()) {
        return Err(damage);
    }
    match nightjar_store::set_aside_within(&config.folder, config.free_space_floor) {
        Ok(aside) => {
            let aside = aside.display();
            tracing::error!(%damage, %aside, "damaged data was quarantined: this node will copy all data from the other nodes");
            Ok(())
        }
        Err(why) => {
            tracing::error!(%why, "the data is damaged and was not quarantined");
            Err(damage)
        }
    }
}

/// The shard count of a rejoining node's cluster, which its new store must match. `None` if the node is not rejoining.
///
/// # Errors
/// Fails if the quarantined identity cannot be read.
pub fn shards_before(folder: &Path) -> Result<Option<u16>, StoreError> {
    Ok(former_identity(folder)?.and_then(|former| former.own).map(|(_, shards)| shards))
}

/// Whether `store` was restored from a backup of the cluster whose quarantined data is in the same directory.
///
/// # Errors
/// Fails if the quarantined identity cannot be read.
pub fn is_restored_after_quarantine(store: &Store) -> Result<bool, StoreError> {
    Ok(former_identity(store.folder())?.is_some_and(|former| former.shares_origin_with(store.node().into())))
}

/// The status message of a node that is waiting to rejoin.
pub(crate) fn rejoin_status_message(former: &ClusterIdentity) -> String {
    format!("waiting for another node of the cluster {} to readmit this node, or for a restored backup", former.name())
}

/// Logs a reminder if quarantined data still exists.
pub(crate) fn log_quarantined_data(folder: &Path) {
    if let Ok(Some(aside)) = nightjar_store::find_aside(folder) {
        let aside = aside.display();
        tracing::warn!(%aside, "quarantined data still exists: remove it, or newly damaged data cannot be quarantined");
    }
}

/// Returns the nodes that a joining node replaces: its own former ID, and the member that has the same address if
/// `is_replaceable` allows that.
///
/// # Errors
/// Returns the reason why the replacement is impossible or must wait.
pub(crate) fn nodes_to_replace(
    control: &Control,
    registration: &NodeRegistration,
    former: Option<NodeId>,
    is_replaceable: impl Fn(NodeId) -> bool,
    is_automatic: bool,
) -> Result<Vec<NodeId>, String> {
    let is_gone = |id| control.node(id).is_none_or(|node| node.stage() == Stage::Gone);
    // If the new ID is already a member, an earlier join succeeded and only its response was lost.
    if former.is_some_and(is_gone) && control.node(registration.id).is_none() {
        return Err("the node has left the cluster or was replaced: use an empty data directory to join as a new node"
            .to_owned());
    }
    let others = control.members().filter(|node| node.id() != registration.id);
    let former_nodes = others.filter(|node| former == Some(node.id()) || *node.address() == registration.address);
    let replaced = former_nodes.map(|node| {
        let (id, name, is_up) = (node.id(), node.name(), node.incarnation().is_some());
        if former == Some(id) && is_up {
            return Err(format!("the node's previous identity, {id} ({name}), is not marked down yet"));
        }
        if former == Some(id) || !is_up && is_replaceable(id) {
            return Ok(id);
        }
        let fix = if is_automatic {
            "wait for cluster.replace_after, or run nightjar ctl cluster replace (both need a majority)"
        } else {
            "if that node is permanently lost, replace it (nightjar ctl cluster replace)"
        };
        Err(format!("{} is the address of node {id} ({name}): {fix}", registration.address))
    });
    replaced.collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::tests::fixtures::{apply_control_op, formed_control};
    use nightjar_base::{IncarnationId, Wall};
    use nightjar_control::ControlOp;
    use std::fs;
    use std::path::PathBuf;

    fn damage_error() -> StoreError {
        StoreError::Corrupt { file: PathBuf::from("journal"), offset: 7, what: "spoilt".to_owned() }
    }

    fn identity_with_nodes(nodes: &[u64]) -> ClusterIdentity {
        let nodes = nodes.iter().map(|id| (NodeId(*id), format!("n{id}:1"))).collect();
        ClusterIdentity { cluster: 5, founder: false, own: Some((NodeId(1), 16)), nodes }
    }

    /// Creates a data directory with this identity and one file of every other kind.
    fn create_data_directory(stored_identity: Option<&ClusterIdentity>) -> (tempfile::TempDir, StoreConfig) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        for file in ["lock", "journal-0000000000000001", "snapshot-0001", "spare-1", "admin.token"] {
            fs::write(path.join(file), file).unwrap();
        }
        fs::create_dir(path.join("sled")).unwrap();
        stored_identity.into_iter().for_each(|stored_identity| stored_identity.write(path).unwrap());
        let config = StoreConfig { free_space_floor: 0, ..StoreConfig::new(path) };
        (folder, config)
    }

    fn file_names(folder: &Path) -> Vec<String> {
        let mut names: Vec<String> =
            fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn damaged_data_is_quarantined_with_the_node_identity() {
        let identity = identity_with_nodes(&[1, 2, 3]);
        let (folder, config) = create_data_directory(Some(&identity));
        let path = folder.path();
        assert_eq!(former_identity(path).unwrap(), None);
        prepare_rejoin(&config, damage_error()).unwrap();
        assert_eq!(file_names(path), ["admin.token", "damaged", "lock", "spare-1"]);
        let aside = path.join("damaged");
        assert_eq!(file_names(&aside), ["cluster", "journal-0000000000000001", "lock", "sled", "snapshot-0001"]);
        assert_eq!(former_identity(path).unwrap().as_ref(), Some(&identity));
        assert_eq!(shards_before(path).unwrap(), Some(16));
        // Simulate that the node has rejoined, and that its data is then damaged a second time.
        identity.write(path).unwrap();
        assert_eq!(former_identity(path).unwrap(), None);
        assert!(prepare_rejoin(&config, damage_error()).is_err_and(|error| error.is_damage()));
        assert_eq!(file_names(path), ["admin.token", "cluster", "damaged", "lock", "spare-1"]);
    }

    #[test]
    fn quarantining_resumes_after_a_crash() {
        let identity = identity_with_nodes(&[1, 2]);
        for moved in [&[][..], &["cluster"], &["journal-0000000000000001", "sled"]] {
            let (folder, _) = create_data_directory(Some(&identity));
            let path = folder.path();
            fs::create_dir(path.join("damaged.new")).unwrap();
            for name in moved {
                fs::rename(path.join(name), path.join("damaged.new").join(name)).unwrap();
            }
            assert_eq!(former_identity(path).unwrap().as_ref(), Some(&identity), "{moved:?}");
            assert_eq!(file_names(path), ["admin.token", "damaged", "lock", "spare-1"], "{moved:?}");
        }
    }

    #[test]
    fn damaged_data_stays_without_other_nodes_or_without_space() {
        for stored_identity in
            [None, Some(identity_with_nodes(&[1])), Some(ClusterIdentity { own: None, ..identity_with_nodes(&[1, 2]) })]
        {
            let (folder, config) = create_data_directory(stored_identity.as_ref());
            let files_before = file_names(folder.path());
            assert!(
                prepare_rejoin(&config, damage_error()).is_err_and(|error| error.is_damage()),
                "{stored_identity:?}"
            );
            assert_eq!(file_names(folder.path()), files_before, "{stored_identity:?}");
        }
        let (folder, config) = create_data_directory(Some(&identity_with_nodes(&[1, 2])));
        let files_before = file_names(folder.path());
        let config = StoreConfig { free_space_floor: u64::MAX, ..config };
        assert!(prepare_rejoin(&config, damage_error()).is_err());
        assert_eq!(file_names(folder.path()), files_before);
    }

    #[test]
    fn a_node_that_rejoins_replaces_its_former_id() {
        let mut control = formed_control(3);
        let registration = |id: u64, address: &str| NodeRegistration {
            id: NodeId(id),
            incarnation: IncarnationId(id),
            name: "n1".into(),
            address: address.into(),
            client_address: None,
            version: crate::rpc::PROTOCOL,
        };
        let nodes_to_replace = |control: &Control, registration: &NodeRegistration, former| {
            nodes_to_replace(control, registration, former, |_| false, false)
        };
        let (fresh, former_id) = (registration(9, "n1:1"), Some(NodeId(1)));
        assert!(nodes_to_replace(&control, &fresh, former_id).unwrap_err().contains("not marked down yet"));
        apply_control_op(
            &mut control,
            ControlOp::NodeDown { id: NodeId(1), incarnation: IncarnationId(1), now: Wall(0) },
        );
        assert_eq!(nodes_to_replace(&control, &fresh, former_id), Ok(vec![NodeId(1)]));
        assert_eq!(nodes_to_replace(&control, &registration(9, "elsewhere:1"), former_id), Ok(vec![NodeId(1)]));
        // A joining node may reuse only the address that it had under its former ID.
        assert!(
            nodes_to_replace(&control, &registration(9, "n2:1"), former_id).unwrap_err().contains("cluster replace")
        );
        assert!(nodes_to_replace(&control, &fresh, None).unwrap_err().contains("cluster replace"));
        assert_eq!(nodes_to_replace(&control, &registration(9, "n9:1"), None), Ok(vec![]));

        apply_control_op(&mut control, ControlOp::NodeJoined { start: fresh.clone(), now: Wall(0) });
        assert_eq!(nodes_to_replace(&control, &fresh, former_id), Ok(vec![NodeId(1)]), "asked again");
        apply_control_op(&mut control, ControlOp::NodeReplaced { old: NodeId(1), new: NodeId(9), now: Wall(0) });
        assert_eq!(nodes_to_replace(&control, &fresh, former_id), Ok(vec![]), "the replacement is already done");
        assert!(nodes_to_replace(&control, &registration(10, "n1:1"), former_id).unwrap_err().contains("was replaced"));
    }
}

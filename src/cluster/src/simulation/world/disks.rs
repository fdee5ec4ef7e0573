//! What happens to the disks: another program fills them, a record is damaged, or an older copy comes back.
//!
//! Raft keeps two copies of a committed entry, so only one node at a time loses data.

use super::World;
use crate::repair::RestartForRepair;
use crate::simulation::node::SimulatedNode;
use nightjar_store::ProgressMark;
use nightjar_store::simulated_disk::{Random, open};
use std::sync::Arc;

/// A copy of a running node may have this many records that are not synced yet.
const MAX_UNSYNCED_RECORDS: u64 = 2;

impl World {
    /// Another program takes all but `left` bytes of a node's free space.
    pub(in crate::simulation) fn fill_disk(&self, number: usize, left: u64) {
        let slot = &self.slots.lock()[number];
        self.history.record_event(|| format!("another program leaves {left} bytes to {}", slot.id));
        slot.disk.set_capacity((slot.disk.used() + left).min(self.profile.disk_bytes[number]));
    }

    /// The other programs delete their files.
    pub(in crate::simulation) fn release_disks(&self) {
        self.slots.lock().iter().zip(self.profile.disk_bytes).for_each(|(slot, bytes)| slot.disk.set_capacity(bytes));
    }

    /// Restarts the nodes that have ended in order to discard their data, as the program does.
    pub(in crate::simulation) async fn restart_for_repairs(&self) {
        for number in 0..self.node_count() {
            if self.node(number).and_then(|node| node.exit_error()) == Some(RestartForRepair.to_string()) {
                self.history.count_repair();
                self.stop(number).await;
                self.start(number);
            }
        }
    }

    /// Copies the data of a running node, as a snapshot of its machine would.
    pub(in crate::simulation) fn save_image(&self, number: usize) {
        let slot = &mut self.slots.lock()[number];
        let Some(node) = &slot.running else { return };
        let disk = slot.disk.image();
        let tables = Arc::new(slot.tables.image(&disk));
        slot.image = Some((disk, tables, node.store.progress()));
    }

    pub(super) fn restore_image(&self, number: usize) {
        let slot = &mut self.slots.lock()[number];
        if let Some((disk, tables, _)) = &slot.image {
            slot.disk = disk.image();
            slot.disk.set_capacity(self.profile.disk_bytes[number]);
            slot.tables = Arc::new(tables.image(&slot.disk));
        }
    }

    /// Whether every node runs with all its data, and every group has at least three voters.
    fn can_afford_a_loss(&self) -> bool {
        let is_intact = |node: &SimulatedNode, lost: ProgressMark| {
            let Some(groups) = node.groups() else { return false };
            let has_copies = groups.all().all(|group| {
                group.members().voter_sets.iter().all(|set| set.len() >= 3) && group.committed_voters().len() >= 3
            });
            has_copies && !node.store.is_incomplete() && !groups.trust().is_in_repair() && node.store.progress() >= lost
        };
        self.slots
            .lock()
            .iter()
            .all(|slot| slot.running.as_ref().is_some_and(|node| is_intact(node, slot.lost_progress)))
    }

    /// Kills a node's process. Its machine keeps running, so everything that it has written reaches the disk.
    async fn kill_process(&self, number: usize) {
        let Some(node) = self.take_running_node(number) else { return };
        let disk = self.slots.lock()[number].disk.clone();
        node.kill(&self.network);
        disk.fail_in(1);
        node.clean_up_after_kill().await;
        disk.write_back();
        disk.power_cut();
        self.reopen_disk(number);
        self.slots.lock()[number].lost_progress = node.store.progress();
    }

    /// Kills a node, and damages the last record of its journal. Returns false if the cluster cannot afford that now.
    pub(in crate::simulation) async fn damage_last_record(&self, number: usize, random: &mut Random) -> bool {
        if !self.can_afford_a_loss() {
            return false;
        }
        self.kill_process(number).await;
        let slot = &self.slots.lock()[number];
        let (seed, trial) = (random.next(), slot.disk.image());
        let tables = Arc::new(slot.tables.image(&trial));
        // If the tables depend on the record, a real node quarantines its data, which is not simulated.
        let is_damaged = trial.damage_last_record(&mut Random(seed))
            && open(self.store_config(slot), &trial, &tables).is_ok()
            && slot.disk.damage_last_record(&mut Random(seed));
        self.history.record_event(|| format!("{} is killed; its last record is damaged: {is_damaged}", slot.id));
        is_damaged.then(|| self.history.count_repair()).is_some()
    }

    /// Kills a node, and replaces its data with its last copy. Returns false if the cluster cannot afford that now, or
    /// if some node has seen nothing newer than the copy: no protocol could then tell the copy from a restart.
    pub(in crate::simulation) async fn return_to_image(&self, number: usize) -> bool {
        let is_noticeable = {
            let slots = self.slots.lock();
            let (id, others) = (slots[number].id, slots.iter().filter(|slot| slot.id != slots[number].id));
            slots[number].image.as_ref().is_some_and(|(.., copied)| {
                others
                    .inspect(|slot| slot.disk.write_back())
                    .all(|slot| slot.disk.remembered_progress(id.0).0 > copied.0 + MAX_UNSYNCED_RECORDS)
            })
        };
        if !is_noticeable || !self.can_afford_a_loss() {
            return false;
        }
        self.kill_process(number).await;
        self.restore_image(number);
        self.history
            .record_event(|| format!("{} is killed, and gets an older copy of its data", self.node_ids()[number]));
        self.history.count_repair();
        true
    }
}

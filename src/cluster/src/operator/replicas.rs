//! Changes how many nodes vote on each shard.

use crate::member::Member;
use crate::operator::commands;
use crate::operator::commands::CommandError;
use nightjar_control::{Control, ControlOp, Settings};

/// The numbers that `cluster.replicas` may have too.
const ALLOWED: std::ops::RangeInclusive<u8> = 1..=7;

/// Sets the number of voters. The [reconcile loop](crate::reconcile) follows it, one group at a time.
pub(super) async fn set_replicas(member: &Member, replicas: u8) -> Result<(), CommandError> {
    commands::running_cluster(member)?;
    if !ALLOWED.contains(&replicas) {
        return Err(CommandError::Replicas(replicas));
    }
    let is_set = |control: &Control| control.settings().map(|Settings { replicas, .. }| *replicas) == Some(replicas);
    commands::commit_until(member, &ControlOp::ReplicasSet { replicas }, is_set).await
}

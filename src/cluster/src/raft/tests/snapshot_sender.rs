//! How a leader interprets the responses to a snapshot.

use super::TempStoreBuilder;
use crate::raft::codec::{ChunkId, encode_snapshot_response};
use crate::raft::snapshot_sender::{SnapshotOffer, SnapshotSendError};
use crate::raft::types::new_vote;
use crate::requests::RaftRpc;
use nightjar_base::NodeId;
use openraft::raft::SnapshotResponse;
use openraft::testing::log::StoreBuilder as _;
use std::cell::Cell;

#[tokio::test]
async fn a_rejection_repeated_in_a_later_term_is_not_a_success() {
    let (_guard, _, machine) = TempStoreBuilder.build().await.unwrap();
    let offer = SnapshotOffer::new(&machine.store, machine.group);
    let transfers = Cell::new(0);
    let send = async |term, answer| {
        let call = |rpc, _, _| {
            transfers.set(transfers.get() + u64::from(rpc == RaftRpc::SnapshotBegin));
            std::future::ready(Ok(match rpc {
                RaftRpc::SnapshotEnd => encode_snapshot_response(&SnapshotResponse::new(answer)),
                _ => ChunkId { transfer_id: transfers.get(), number: 0 }.encode_with_content(&[]),
            }))
        };
        offer.send(NodeId(2), &new_vote(term, 1, true), call).await.map(|response| response.vote)
    };
    let (candidate, leader) = (new_vote(7, 2, false), new_vote(8, 1, true));
    assert_eq!(send(6, candidate).await.unwrap(), candidate, "the leader has to step down");
    assert!(matches!(send(8, candidate).await, Err(SnapshotSendError::Outdated)));
    assert_eq!(send(8, leader).await.unwrap(), leader);
    assert_eq!(transfers.get(), 3, "what was refused is sent again from its beginning");
}

//! The table `nightjar_progress`, which records how much of each queue the database has stored.
//!
//! A sequence number alone proves nothing. A restored backup or disk snapshot, a power failure without syncs and a new
//! session all give old numbers to new messages. The row therefore also identifies the message with that number, and
//! the bridge skips messages only if its queue still has that message there. Any doubt results in a duplicate.

use crate::postgres::tables::{create_if_missing, find_progress_table};
use crate::{Origin, Record};
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Error};

const PROGRESS_COLUMNS: &str = "bridge text not null, broker text not null, upto bigint not null default 0, \
    message_id text not null default '', newest_stamp bigint not null default 0, primary key (bridge, broker)";

/// The queue position up to which all messages are stored in the database, or have become dead letters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The queue sequence number of the last stored message.
    pub upto: u64,
    /// The idempotency ID of the last stored message.
    pub message_id: String,
    /// The highest stamp number of any stored message. It is halved to fit a `bigint`.
    newest_stamp_number: u64,
}

impl Progress {
    /// Whether a message is stored already. The caller must have verified `message_id` against its queue.
    ///
    /// A message from another broker can recur at the same sequence with the same ID after a disk snapshot is
    /// restored. The messages before it are then new, which their stamps show.
    #[must_use]
    pub fn covers(&self, origin: &Origin) -> bool {
        origin.sequence.is_some_and(|sequence| sequence <= self.upto)
            && stamp_number(origin) <= self.newest_stamp_number
    }

    /// The progress after `batch` is stored. A message without an arrival time or a stamp cannot serve as the last
    /// stored message, because a later message may get the same ID.
    pub(super) fn after_batch(&self, batch: &[&Record]) -> Self {
        let newest_stamp =
            batch.iter().map(|record| stamp_number(&record.origin)).fold(self.newest_stamp_number, u64::max);
        let mark = |record: &&Record| {
            let Origin { sequence, stamp, arrived, .. } = record.origin;
            Some((sequence.filter(|_| stamp.is_some() || arrived.is_some())?, record.id()))
        };
        let (upto, message_id) =
            batch.iter().rev().find_map(mark).unwrap_or_else(|| (self.upto, self.message_id.clone()));
        Self { upto, message_id, newest_stamp_number: newest_stamp }
    }
}

fn stamp_number(origin: &Origin) -> u64 {
    origin.identifying_stamp().map_or(0, |stamp| stamp.number >> 1)
}

/// The row in `nightjar_progress` for one bridge of one broker or cluster.
pub(super) struct ProgressRow {
    bridge_name: String,
    broker_id: String,
    stored_progress: Progress,
    update_statement: String,
}

impl ProgressRow {
    /// Reads the progress row in the current transaction, after creating it and its table if necessary. `messages` is
    /// the name of the table that stores the messages, if the sink has one.
    pub(super) async fn open(
        client: &Client,
        messages: Option<&str>,
        bridge: &str,
        broker: String,
    ) -> Result<Self, Error> {
        let table = find_progress_table(client, messages, bridge, &broker).await?;
        create_if_missing(client, &table, PROGRESS_COLUMNS).await?;
        let insert = format!("insert into {table} (bridge, broker) values ($1, $2) on conflict do nothing");
        client.execute(&insert, &[&bridge, &broker]).await?;
        // `for update` waits until a running transaction of an earlier connection has ended.
        let select =
            format!("select upto, message_id, newest_stamp from {table} where bridge = $1 and broker = $2 for update");
        let row = client.query_one(&select, &[&bridge, &broker]).await?;
        let update = format!(
            "update {table} set upto = $3, message_id = $4, newest_stamp = $5 \
             where bridge = $1 and broker = $2 and upto = $6 and message_id = $7"
        );
        let number = |column| row.try_get(column).map(i64::cast_unsigned);
        let stored = Progress { upto: number(0)?, message_id: row.try_get(1)?, newest_stamp_number: number(2)? };
        Ok(Self {
            bridge_name: bridge.to_owned(),
            broker_id: broker,
            stored_progress: stored,
            update_statement: update,
        })
    }

    pub(super) fn stored_progress(&self) -> &Progress {
        &self.stored_progress
    }

    pub(super) fn set_stored_progress(&mut self, committed: Progress) {
        self.stored_progress = committed;
    }

    /// Updates the progress row in the current transaction. Returns false if another connection has changed it, which
    /// stops a node that ran the bridge before from writing.
    pub(super) async fn advance(&self, client: &Client, next: &Progress) -> Result<bool, Error> {
        let Self { bridge_name: bridge, broker_id: broker, stored_progress: stored, update_statement: update } = self;
        let [upto, newest, old_upto] = [next.upto, next.newest_stamp_number, stored.upto].map(u64::cast_signed);
        let parameters: [(&(dyn ToSql + Sync), Type); 7] = [
            (bridge, Type::TEXT),
            (broker, Type::TEXT),
            (&upto, Type::INT8),
            (&next.message_id, Type::TEXT),
            (&newest, Type::INT8),
            (&old_upto, Type::INT8),
            (&stored.message_id, Type::TEXT),
        ];
        Ok(client.execute_typed(update, &parameters).await? == 1)
    }
}

//! The PostgreSQL sink: one transaction per batch, which also advances the bridge's [`Progress`].

mod errors;
mod progress;
mod rows;
mod session;
mod tables;
mod values;

pub use progress::Progress;
pub(crate) use values::preview;

use crate::activity::slow_transit_time;
use crate::postgres::errors::{classify_error, describe_error};
use crate::postgres::progress::ProgressRow;
use crate::postgres::rows::InsertStatement;
use crate::postgres::session::Session;
use crate::{Connection, Dialer, Record, Sink, WriteError, Writer, WriterKind};
use futures_util::future::join3;
use std::time::Duration;

/// Starts a transaction. A commit must be durable before its messages leave the queue, so `synchronous_commit = off` is
/// overridden. Its other values all wait for the local disk. The settings apply only to the transaction, which suits
/// connection poolers.
fn begin_transaction(batch: &[&Record]) -> String {
    // The server counts the time in which it receives a statement's parameters as idle. They contain the payload twice.
    let largest = batch.iter().map(|record| record.size()).max().unwrap_or(0);
    let idle_seconds = 30 + slow_transit_time(2 * largest).as_secs();
    format!(
        "begin isolation level read committed; \
         set local lock_timeout = '5s'; \
         set local idle_in_transaction_session_timeout = '{idle_seconds}s'; \
         select set_config('synchronous_commit', 'on', true) where current_setting('synchronous_commit') = 'off'"
    )
}

/// Ends the old transactions of this bridge's other connections. A frozen or partitioned node that ran the bridge
/// before would otherwise hold its locks indefinitely, because no server timeout interrupts a COPY that waits for data.
const END_STALE_TRANSACTIONS: &str = "select pg_terminate_backend(pid) from pg_stat_activity \
    where application_name = current_setting('application_name') and usename = session_user \
    and datname = current_database() and pid <> pg_backend_pid() and xact_start < now() - interval '5s'";

/// A connection to the database.
pub(crate) struct Client {
    session: Session,
    progress: ProgressRow,
    insert_statement: InsertStatement,
    ack_timeout: Duration,
}

pub(crate) async fn connect(sink: &Sink, dialer: &Dialer, broker: u64) -> Result<Connection, String> {
    let (bridge, broker) = (&sink.bridge.name, format!("{broker:016x}"));
    let mut session = Session::open(sink, dialer, &format!("nightjar {broker} {bridge}")).await?;
    let client = &session.client;
    // Some servers do not permit ending other transactions. The idle timeout of each transaction then covers most
    // cases.
    let _ = client.batch_execute(END_STALE_TRANSACTIONS).await;
    client.batch_execute(&begin_transaction(&[])).await.map_err(describe_error)?;
    let rows = InsertStatement::open(&session, &sink.settings, !sink.has_seen_table).await?;
    let progress =
        ProgressRow::open(client, sink.settings.table.as_deref(), bridge, broker).await.map_err(describe_error)?;
    client.batch_execute("commit").await.map_err(describe_error)?;
    let (stored, lost) = (progress.stored_progress().clone(), session.close_reason.take());
    let client = Client { session, progress, insert_statement: rows, ack_timeout: sink.bridge.ack_timeout };
    // All rows of a message belong to one transaction, which keeps them exactly-once.
    let writer = Writer { kind: WriterKind::Postgres(Box::new(client)), max_part_bytes: None };
    Ok(Connection { writers: vec![writer], progress: Some(stored), lost, protocol: "PostgreSQL" })
}

/// Checks the login, the tables and the privileges, and stores `batch`. With an empty batch, nothing is committed. It
/// never touches the progress or the transactions of the running bridge.
pub(crate) async fn test_connection(sink: &Sink, dialer: &Dialer, batch: &[&Record]) -> Result<(), String> {
    let session = Session::open(sink, dialer, "nightjar test").await?;
    let client = &session.client;
    let values = values::representable_rows(client, batch).await.map_err(describe_error)?;
    client.batch_execute(&begin_transaction(batch)).await.map_err(describe_error)?;
    let rows = InsertStatement::open(&session, &sink.settings, true).await?;
    let write = async {
        client.batch_execute("savepoint progress").await?;
        ProgressRow::open(client, sink.settings.table.as_deref(), &sink.bridge.name, "test".to_owned()).await?;
        client.batch_execute("rollback to progress").await?;
        rows.start(client).await?.finish(client, values.into_iter(), !batch.is_empty()).await
    };
    write.await.map_err(describe_error)
}

impl Client {
    pub(crate) fn progress(&self) -> &Progress {
        self.progress.stored_progress()
    }

    pub(crate) async fn write(&mut self, batch: &[&Record], commits: bool) -> Result<(), WriteError> {
        self.session.activity.clone().watch(self.ack_timeout, batch, self.run_transaction(batch, commits)).await
    }

    async fn run_transaction(&mut self, batch: &[&Record], commits: bool) -> Result<(), WriteError> {
        let next = self.progress.stored_progress().after_batch(batch);
        let Self { session: Session { client, is_utf8, .. }, progress, insert_statement: rows, .. } = &*self;
        let retry = |error| WriteError::retry(describe_error(error));
        let converted =
            if *is_utf8 { None } else { Some(values::representable_rows(client, batch).await.map_err(retry)?) };
        // The progress row is updated first. A batch that another node has stored then fails here, and not later at a
        // unique constraint, which would make dead letters of its messages.
        let (started, advanced, insert) =
            join3(client.batch_execute(&begin_transaction(batch)), progress.advance(client, &next), rows.start(client))
                .await;
        if !started.and(advanced).map_err(retry)? {
            return Err(WriteError::retry(
                "another connection has changed this bridge's row in nightjar_progress, so the batch was not written",
            ));
        }
        let insert = insert.map_err(retry)?;
        let committed = match converted {
            Some(values) => insert.finish(client, values.into_iter(), commits).await,
            None => insert.finish(client, values::batch_rows(batch), commits).await,
        };
        committed.map_err(|error| classify_error(error, self.insert_statement.writes_to_table()))?;
        if commits {
            self.progress.set_stored_progress(next);
        }
        Ok(())
    }
}

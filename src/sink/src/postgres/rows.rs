//! Turns messages into rows, with binary COPY or with the operator's statement. No message ever becomes SQL text.

use crate::postgres::errors::describe_error;
use crate::postgres::session::Session;
use crate::postgres::tables::{create_if_missing, quote_table_name};
use crate::postgres::values::Row;
use bytes::{BufMut as _, Bytes, BytesMut};
use futures_util::SinkExt as _;
use futures_util::future::{join, join_all};
use nightjar_config::Sink;
use std::pin::Pin;
use tokio_postgres::types::{IsNull, ToSql, Type, to_sql_checked};
use tokio_postgres::{Client, CopyInSink, Error, Statement};

const COLUMN_NAMES: &str = r#""time", topic, payload, "json""#;
const COLUMN_DEFINITIONS: &str =
    r#""time" timestamptz not null, topic text not null, payload bytea not null, "json" jsonb"#;
const COLUMN_TYPES: [Type; 4] = [Type::TIMESTAMPTZ, Type::TEXT, Type::BYTEA, Type::JSONB];

/// The signature, flags and extension length that start binary COPY data.
const COPY_HEADER: &[u8] = b"PGCOPY\n\xff\r\n\0\0\0\0\0\0\0\0\0";
/// COPY data is sent in pieces of this size, so that the server works on one while the next is encoded.
const COPY_CHUNK_BYTES: usize = 16 * 1024;
/// 2000-01-01, from which PostgreSQL counts time, in microseconds since 1970.
const POSTGRES_EPOCH_MICROS: i64 = 946_684_800_000_000;
const JSONB_VERSION: &[u8] = &[1];

/// The statement that stores messages.
pub(super) struct InsertStatement {
    kind: StatementKind,
    text: String,
    /// `None` if each transaction prepares the statement for itself.
    prepared: Option<Statement>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum StatementKind {
    Copy,
    /// An INSERT statement, for a table with row-level security, which COPY does not support.
    Insert,
    Custom,
}

impl InsertStatement {
    /// Checks the statement in the current transaction.
    pub(super) async fn open(session: &Session, settings: &Sink, may_create: bool) -> Result<Self, String> {
        let (kind, text) = match &settings.table {
            Some(table) => Self::for_table(&session.client, table, may_create).await?,
            None => (StatementKind::Custom, settings.statement.clone().unwrap_or_default()),
        };
        let statement = Self { kind, text, prepared: None };
        let prepared = statement.prepare(&session.client).await.map_err(describe_error)?;
        if prepared.params().len() > COLUMN_TYPES.len() {
            return Err("statement may use only the parameters $1 to $4".to_owned());
        }
        // A pooler may run the next transaction in another server process, where the name means something else.
        Ok(Self { prepared: session.is_direct.then_some(prepared), ..statement })
    }

    async fn prepare(&self, client: &Client) -> Result<Statement, Error> {
        match &self.prepared {
            Some(prepared) => Ok(prepared.clone()),
            None if self.kind == StatementKind::Copy => client.prepare(&self.text).await,
            // All four types are declared, so that the statement may leave parameters unused.
            None => client.prepare_typed(&self.text, &COLUMN_TYPES).await,
        }
    }

    async fn for_table(client: &Client, table: &str, may_create: bool) -> Result<(StatementKind, String), String> {
        let table = quote_table_name(table);
        if may_create {
            create_if_missing(client, &table, COLUMN_DEFINITIONS).await.map_err(describe_error)?;
        }
        // The column types are checked, because binary COPY does not convert them. Preparing a query needs no SELECT
        // privilege.
        let query = client.prepare(&format!("select {COLUMN_NAMES} from {table}")).await.map_err(describe_error)?;
        for (column, expected) in query.columns().iter().zip(&COLUMN_TYPES) {
            let (name, found) = (column.name(), column.type_());
            if found != expected && (found, expected) != (&Type::VARCHAR, &Type::TEXT) {
                return Err(format!(
                    "the column {name} of {table} has the type {found}: change it to {expected}, or use statement"
                ));
            }
        }
        let has_policies = client.query_one("select row_security_active($1::text)", &[&table]).await;
        if has_policies.and_then(|row| row.try_get(0)).map_err(describe_error)? {
            return Ok((
                StatementKind::Insert,
                format!("insert into {table} ({COLUMN_NAMES}) values ($1, $2, $3, $4)"),
            ));
        }
        Ok((StatementKind::Copy, format!("copy {table} ({COLUMN_NAMES}) from stdin (format binary)")))
    }

    pub(super) fn writes_to_table(&self) -> bool {
        self.kind != StatementKind::Custom
    }

    /// Starts an insertion without sending any row, so that it can share a round trip with BEGIN.
    pub(super) async fn start(&self, client: &Client) -> Result<Insert, Error> {
        let statement = self.prepare(client).await?;
        Ok(match self.kind {
            StatementKind::Copy => Insert::Copy(Box::pin(client.copy_in(&statement).await?)),
            StatementKind::Insert | StatementKind::Custom => Insert::Execute(statement),
        })
    }
}

/// An insertion within the current transaction.
pub(super) enum Insert {
    Copy(Pin<Box<CopyInSink<Bytes>>>),
    Execute(Statement),
}

impl Insert {
    /// Inserts the rows in order, and ends the transaction: with COMMIT if `commits` is set, otherwise with ROLLBACK.
    /// After an error, COMMIT also rolls back. Deferred constraints fail at the COMMIT itself.
    pub(super) async fn finish(
        self,
        client: &Client,
        rows: impl Iterator<Item = Row<'_>>,
        commits: bool,
    ) -> Result<(), Error> {
        let end = if commits { "commit" } else { "rollback" };
        let (inserted, committed) = match self {
            // The library queues the COMMIT behind the end of the COPY, which saves a round trip.
            Self::Copy(sink) => join(copy_rows(sink, rows), client.batch_execute(end)).await,
            Self::Execute(prepared) => {
                let statement = &prepared;
                let execute = |row| async move {
                    let time = encode_time(&row);
                    client.execute_raw(statement, row_values(&row, &time)).await
                };
                // The statements are pipelined. Only the first error is reported, because it aborts the transaction and
                // causes the others.
                let results = join_all(rows.map(execute)).await;
                // A statement that was prepared for this transaction must be closed within it.
                drop(prepared);
                let inserted = results.into_iter().try_for_each(|result| result.map(drop));
                let end = if inserted.is_ok() { end } else { "rollback" };
                (inserted, client.batch_execute(end).await)
            }
        };
        inserted.and(committed)
    }
}

/// Sends the rows. If this ends early, dropping `sink` fails the COPY, and with it the transaction.
async fn copy_rows(mut sink: Pin<Box<CopyInSink<Bytes>>>, rows: impl Iterator<Item = Row<'_>>) -> Result<(), Error> {
    let mut data = BytesMut::with_capacity(2 * COPY_CHUNK_BYTES);
    data.put_slice(COPY_HEADER);
    for row in rows {
        data.put_i16(COLUMN_TYPES.len() as i16);
        for value in row_values(&row, &encode_time(&row)) {
            // MQTT limits a packet to 256 MiB, so the length fits.
            data.put_i32(value.0.map_or(-1, |[prefix, bytes]| (prefix.len() + bytes.len()) as i32));
            // The library copies what it sends, so a large value is sent in pieces too.
            for piece in value.0.iter().flatten().flat_map(|part| part.chunks(COPY_CHUNK_BYTES)) {
                data.put_slice(piece);
                if data.len() >= COPY_CHUNK_BYTES {
                    let full = std::mem::replace(&mut data, BytesMut::with_capacity(2 * COPY_CHUNK_BYTES));
                    sink.send(full.freeze()).await?;
                }
            }
        }
    }
    data.put_i16(-1);
    sink.send(data.freeze()).await?;
    sink.as_mut().finish().await.map(drop)
}

fn encode_time(row: &Row<'_>) -> [u8; 8] {
    ((row.time_ns / 1_000).cast_signed() - POSTGRES_EPOCH_MICROS).to_be_bytes()
}

/// The values of a row, in the order of [`COLUMN_TYPES`].
fn row_values<'a>(row: &'a Row<'_>, time: &'a [u8]) -> [BinaryValue<'a>; 4] {
    let plain = |bytes| BinaryValue(Some([&[], bytes]));
    let json = row.json.as_ref().map(|text| [JSONB_VERSION, text.as_bytes()]);
    [plain(time), plain(row.topic.as_bytes()), plain(row.payload), BinaryValue(json)]
}

/// A value in PostgreSQL's binary format, as a prefix and the rest. `None` is NULL.
#[derive(Debug)]
struct BinaryValue<'a>(Option<[&'a [u8]; 2]>);

impl ToSql for BinaryValue<'_> {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn std::error::Error + Sync + Send>> {
        self.0.iter().flatten().for_each(|part| out.put_slice(part));
        Ok(if self.0.is_some() { IsNull::No } else { IsNull::Yes })
    }

    fn accepts(kind: &Type) -> bool {
        COLUMN_TYPES.contains(kind)
    }

    to_sql_checked!();
}

//! The values of the rows for a message.

use crate::Record;
use crate::format::json;
use crate::trial::readable;
use futures_util::future::try_join_all;
use nightjar_base::Wall;
use percent_encoding::{CONTROLS, utf8_percent_encode};
use std::borrow::Cow;
use std::collections::HashSet;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error};

/// The deepest nesting that is stored as `jsonb`. Deeper JSON could exceed the server's stack limit.
const MAX_JSON_DEPTH: usize = 500;

pub(super) struct Row<'a> {
    pub(super) time_ns: u64,
    pub(super) topic: Cow<'a, str>,
    pub(super) payload: &'a [u8],
    pub(super) json: Option<Cow<'a, str>>,
}

pub(super) fn batch_rows<'a>(batch: &'a [&'a Record]) -> impl Iterator<Item = Row<'a>> {
    batch.iter().flat_map(|record| {
        record.readings().map(|(time_ns, payload)| Row {
            time_ns,
            topic: Cow::Borrowed(&record.topic),
            payload,
            json: json::as_portable_json(payload, MAX_JSON_DEPTH).map(Cow::Borrowed),
        })
    })
}

/// The rows for a database whose encoding is not UTF-8. Only the server knows which characters that encoding has, and
/// it reports the others as errors, so the caller must not be in a transaction.
pub(super) async fn representable_rows<'a>(client: &Client, batch: &'a [&'a Record]) -> Result<Vec<Row<'a>>, Error> {
    // A SQL_ASCII database accepts all characters in JSON, but not the `\u` escapes of non-ASCII ones.
    let unescape =
        |row: Row<'a>| Row { json: row.json.and_then(|text| json::unescape_non_ascii(&text)).map(Cow::Owned), ..row };
    let mut rows: Vec<_> = batch_rows(batch).map(unescape).collect();
    let non_ascii = |text: &str| text.replace(|character: char| character.is_ascii(), "");
    let texts = rows.iter().flat_map(|row| row.json.iter().chain([&row.topic]));
    let samples: HashSet<String> = texts.filter(|text| !text.is_ascii()).map(|text| non_ascii(text)).collect();
    let test = |sample: String| async move {
        match client.query_typed("select $1 is null", &[(&sample, Type::TEXT)]).await {
            Err(error) if error.code() == Some(&SqlState::UNTRANSLATABLE_CHARACTER) => Ok(Some(sample)),
            result => result.map(|_| None),
        }
    };
    let rejected: HashSet<String> = try_join_all(samples.into_iter().map(test)).await?.into_iter().flatten().collect();
    for row in rows.iter_mut().filter(|_| !rejected.is_empty()) {
        row.json.take_if(|text| rejected.contains(&non_ascii(text)));
        if rejected.contains(&non_ascii(&row.topic)) {
            row.topic = utf8_percent_encode(&row.topic, CONTROLS).to_string().into();
        }
    }
    Ok(rows)
}

/// The rows of a message as text.
pub(crate) fn preview(record: &Record) -> String {
    let format_row = |Row { time_ns, topic, payload, json }| {
        let (time, json) = (Wall(time_ns / 1_000_000).to_date_time(), json.as_deref().unwrap_or("NULL"));
        format!("time: {time}\ntopic: {topic}\npayload: {}\njson: {}", readable(payload), readable(json.as_bytes()))
    };
    let batch = [record];
    batch_rows(&batch).map(format_row).collect::<Vec<_>>().join("\n\n")
}

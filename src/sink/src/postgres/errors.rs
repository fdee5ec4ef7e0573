//! Classifies database errors as rejections or reasons to retry.

use crate::{Rejection, WriteError, format_with_causes, one_line_excerpt};
use tokio_postgres::Error;
use tokio_postgres::error::DbError;

/// Describes an error with its SQLSTATE. PostgreSQL's DETAIL field is left out, because it quotes entire rows.
pub(super) fn describe_error(error: Error) -> String {
    match error.as_db_error() {
        Some(error) => format!("PostgreSQL error {}: {}", error.code().code(), one_line_excerpt(error.message())),
        None => match format_with_causes(&error) {
            text if text.ends_with("password missing") => {
                "the server requires a password: set password_file".to_owned()
            }
            text => text,
        },
    }
}

/// Converts a database error. Only errors that a row has caused reject a batch: with any other error, the sink waits
/// and loses nothing.
pub(super) fn classify_error(error: Error, is_table: bool) -> WriteError {
    let rejection = error.as_db_error().and_then(|error| rejection_for_error(error, is_table));
    WriteError { is_response: error.as_db_error().is_some(), rejection, ..WriteError::retry(describe_error(error)) }
}

fn rejection_for_error(error: &DbError, is_table: bool) -> Option<Rejection> {
    match error.code().code() {
        // The types of the table's columns have changed.
        "22P03" | "22P04" if is_table => None,
        // The table has a mandatory column that the sink does not fill.
        "23502" if is_table && error.column() != Some("json") => None,
        // The partition for this time has not been created yet.
        "23514" if error.routine() == Some("ExecFindPartition") => None,
        // A row-level security policy rejects this row, or all rows.
        "42501" if error.routine() == Some("ExecWithCheckOptions") => Some(Rejection::Ambiguous),
        // A program limit is exceeded: for example, the value is too large for an index.
        "54000" => Some(Rejection::TooLarge),
        code if !code.starts_with("22") && !code.starts_with("23") => None,
        // A custom `statement` that is wrong fails in the same way as an invalid message.
        _ => Some(if is_table { Rejection::Invalid } else { Rejection::Ambiguous }),
    }
}

//! Classifies database errors as rejections or reasons to retry.

use crate::{Interruption, Rejection, WriteError, format_with_causes, one_line_excerpt};
use tokio_postgres::Error;
use tokio_postgres::error::{DbError, Severity, SqlState};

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
    // A fatal error also ends the connection.
    let is_response = error
        .as_db_error()
        .is_some_and(|error| !matches!(error.parsed_severity(), Some(Severity::Fatal | Severity::Panic)));
    let interruption = match is_response {
        true => (error.code() == Some(&SqlState::QUERY_CANCELED)).then_some(Interruption::TimedOut),
        false => Some(Interruption::Closed),
    };
    WriteError { is_response, rejection, interruption, ..WriteError::retry(describe_error(error)) }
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

//! Reads a list of users from a CSV file as a spreadsheet saves it.

use csv::{ReaderBuilder, StringRecord};
use nightjar_diagnostics::named;
use std::collections::BTreeMap;

/// The most users in one file.
pub(super) const MAX_USERS: usize = 10_000;
/// The header must be among this many first rows. The rows above it are a title.
const MAX_TITLE_ROWS: usize = 10;
/// The most cells in one row, as in Excel. The CSV reader needs memory for each, even if it is empty.
const MAX_CELLS: usize = 16_384;
const DELIMITERS: [u8; 3] = *b",;\t";

/// The meaning of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Column {
    User,
    Password,
    PasswordHash,
    ClientId,
    Roles,
    Groups,
    Expires,
    Disabled,
    Enabled,
    Description,
}

/// The headings of the columns, in lower case and without spaces or punctuation.
const HEADINGS: [(Column, &[&str]); 10] = [
    (Column::User, &["username", "user", "userid"]),
    (Column::Password, &["password"]),
    (Column::PasswordHash, &["passwordhash"]),
    (Column::ClientId, &["clientid"]),
    (Column::Roles, &["roles", "role"]),
    (Column::Groups, &["groups", "group"]),
    (Column::Expires, &["expires"]),
    (Column::Disabled, &["disabled"]),
    (Column::Enabled, &["enabled", "active"]),
    (Column::Description, &["description"]),
];

fn column_of(heading: &str) -> Option<Column> {
    let plain: String = heading.chars().filter(|one| one.is_alphanumeric()).flat_map(char::to_lowercase).collect();
    HEADINGS.iter().find(|(_, headings)| headings.contains(&plain.as_str())).map(|(column, _)| *column)
}

/// A row with its line number and the cells that are not empty.
pub(super) type Row = (usize, BTreeMap<Column, String>);

#[derive(Debug, Default)]
pub(super) struct Sheet {
    pub(super) rows: Vec<Row>,
    /// The headings of the columns that have no meaning.
    pub(super) ignored_columns: Vec<String>,
}

/// The records of `text` that are not blank, each with its line number.
fn records(text: &str, delimiter: u8) -> impl Iterator<Item = (usize, StringRecord)> {
    let reader =
        ReaderBuilder::new().has_headers(false).flexible(true).delimiter(delimiter).from_reader(text.as_bytes());
    let (mut line, mut counted) = (1, 0);
    // Reading valid UTF-8 from memory cannot fail.
    let numbered = reader.into_records().map_while(Result::ok).map(move |record| {
        // A record's position is before the empty lines that precede it.
        let position = record.position().map_or(0, |position| position.byte() as usize);
        let start = text.len() - text[position..].trim_start_matches('\n').len();
        line += text[counted..start].matches('\n').count();
        counted = start;
        (line, record)
    });
    numbered.filter(|(_, record)| record.iter().any(|cell| !cell.trim().is_empty()))
}

/// Refuses a row with too many cells, before the CSV reader has stored them.
fn check_row_widths(text: &str, delimiter: u8) -> Result<(), String> {
    let (mut line, mut cells, mut is_quoted, mut may_quote) = (1, 1, false, true);
    for byte in text.bytes() {
        line += usize::from(byte == b'\n');
        // A quote is special only at the start of a cell, within quotes, and after another quote.
        if byte == b'"' && (is_quoted || may_quote) {
            (is_quoted, may_quote) = (!is_quoted, true);
        } else if !is_quoted {
            cells = if byte == b'\n' { 1 } else { cells + usize::from(byte == delimiter) };
            may_quote = byte == b'\n' || byte == delimiter;
        }
        if cells > MAX_CELLS {
            return Err(format!("line {line}: there are more than {MAX_CELLS} cells: remove the unused columns"));
        }
    }
    Ok(())
}

/// Reads a file whose lines end in `\n`. An error never quotes a cell, which may be a password.
pub(super) fn read(text: &str) -> Result<Sheet, String> {
    DELIMITERS.into_iter().try_for_each(|delimiter| check_row_widths(text, delimiter))?;
    let header = |delimiter| {
        let known = |record: &StringRecord| record.iter().filter_map(column_of).collect::<Vec<_>>();
        let rows =
            records(text, delimiter).take(MAX_TITLE_ROWS + 1).map(|(line, record)| (known(&record), line, record));
        // A title can also be a heading, such as "User", so prefer the row with the most headings.
        let found = rows.filter(|(columns, ..)| columns.contains(&Column::User));
        let (columns, line, record) = found.min_by_key(|(columns, ..)| std::cmp::Reverse(columns.len()))?;
        Some((columns.len(), line, record, delimiter))
    };
    let best = DELIMITERS.into_iter().filter_map(header).min_by_key(|(known, ..)| std::cmp::Reverse(*known));
    let (_, header_line, headings, delimiter) =
        best.ok_or("expected a row of headings with a column named username, as in username,password,roles")?;
    let columns: Vec<_> = headings.iter().map(column_of).collect();
    let mut sheet = Sheet::default();
    for (at, (heading, column)) in headings.iter().zip(&columns).enumerate() {
        match column {
            Some(_) if columns[..at].contains(column) => {
                return Err(format!("line {header_line}: another column has the same meaning as {}", named(heading)));
            }
            None if !heading.trim().is_empty() => sheet.ignored_columns.push(heading.to_owned()),
            _ => {}
        }
    }
    let mut last_line = header_line;
    for (line, record) in records(text, delimiter).filter(|(line, _)| *line > header_line) {
        if sheet.rows.len() == MAX_USERS {
            return Err(format!("the file has more than {MAX_USERS} users: split it"));
        }
        if record.iter().skip(columns.len()).any(|cell| !cell.trim().is_empty()) {
            let delimiter = char::from(delimiter).escape_default();
            return Err(format!(
                "line {line}: there are more cells than headings: quote a cell that contains {delimiter}"
            ));
        }
        let cell = |(column, cell): (&Option<Column>, &str)| {
            // Spaces can be part of a password.
            let cell = if *column == Some(Column::Password) && !cell.trim().is_empty() { cell } else { cell.trim() };
            column.filter(|_| !cell.is_empty()).map(|column| (column, cell.to_owned()))
        };
        sheet.rows.push((line, columns.iter().zip(&record).filter_map(cell).collect()));
        last_line = line;
    }
    // A quote that is not closed makes the rest of the file one cell.
    let last_record = || text.trim_end().lines().skip(last_line - 1);
    if last_record().count() > 1 && last_record().flat_map(|line| line.matches('"')).count() % 2 == 1 {
        return Err(format!("line {last_line}: a quote is not closed"));
    }
    Ok(sheet)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn users(text: &str) -> Result<Vec<String>, String> {
        let describe = |(line, cells): Row| format!("{line}:{}", cells.into_values().collect::<Vec<_>>().join("|"));
        Ok(read(text)?.rows.into_iter().map(describe).collect())
    }

    #[test]
    fn titles_empty_rows_and_every_delimiter_are_understood() {
        for (text, expected) in [
            ("username,password\na,\"p,\"\"q\"\n\n\nb, x \n", ["2:a|p,\"q", "5:b| x "]),
            ("sep=;\nPumps, hall 2;;\n;;\nUser Name;Site;Client-ID\n a\u{a0};\"x\ny\";c\n;;\nb\n", ["5:a|c", "8:b"]),
            ("User\n\nuser\tpassword\na\tp;q\nb\t \n", ["4:a|p;q", "5:b"]),
            ("user_id\na\nuser", ["2:a", "3:user"]),
        ] {
            assert_eq!(users(text), Ok(expected.map(str::to_owned).to_vec()), "{text}");
        }
    }

    #[test]
    fn a_file_that_could_be_misread_is_refused() {
        for (text, expected) in [
            ("pump1,canary\n", "a column named username"),
            ("", "a column named username"),
            ("user,username\n", "line 1: another column"),
            ("user,password\na,can,ary\n", "line 2: there are more cells"),
            ("user,site\na,x\nb,\"canary\nc,y\n", "line 3: a quote is not closed"),
            (&format!("user\n\"a\"\"\n\"{}", ",".repeat(MAX_CELLS)), "line 3: there are more than 16384 cells"),
            (&format!("user\n{}", "a\n".repeat(MAX_USERS + 1)), "more than 10000 users"),
        ] {
            let error = users(text).expect_err(expected);
            assert!(error.contains(expected) && !error.contains("canary"), "{error}");
        }
    }
}

//! Writes CSV (RFC 4180), escaping cells that a spreadsheet would evaluate as formulas.

use csv::{QuoteStyle, Terminator, WriterBuilder};
use std::borrow::Cow;
use std::io::{self, Write};

/// One line with these cells. Text that a spreadsheet would take for a formula gets a leading apostrophe. NUL
/// is replaced, because many programs stop reading at it.
pub fn csv_line<'a>(cells: impl IntoIterator<Item = &'a str>) -> String {
    let mut line = Vec::new();
    write_csv_line(&mut line, cells).expect("writing to memory succeeds");
    String::from_utf8(line).expect("the cells are UTF-8")
}

/// Writes a [`csv_line`] without holding it in memory.
///
/// # Errors
/// When `out` fails.
pub fn write_csv_line<'a>(out: impl Write, cells: impl IntoIterator<Item = &'a str>) -> io::Result<()> {
    let cell = |text: &'a str| {
        // Devices send numbers with padding, a line end or a decimal comma.
        let is_number = || text.trim().replacen(',', ".", 1).parse::<f64>().is_ok_and(f64::is_finite);
        let is_formula = text.starts_with(['\t', '\r']) || text.trim_start().starts_with(['=', '+', '-', '@']);
        let mut cell = if text.contains('\0') { text.replace('\0', "\u{fffd}").into() } else { Cow::Borrowed(text) };
        if is_formula && !is_number() {
            cell.to_mut().insert(0, '\'');
        }
        cell
    };
    let cells: Vec<&str> = cells.into_iter().collect();
    // Spreadsheets may also split at these characters, which `Necessary` does not quote.
    let has_separator = cells.iter().any(|cell| cell.contains([';', '\t']));
    let style = if has_separator { QuoteStyle::NonNumeric } else { QuoteStyle::Necessary };
    let mut writer = WriterBuilder::new().quote_style(style).terminator(Terminator::CRLF).from_writer(out);
    cells.into_iter().try_for_each(|text| writer.write_field(cell(text).as_bytes()))?;
    writer.write_record(None::<&[u8]>)?;
    writer.flush()
}

#[cfg(test)]
mod tests {
    #[test]
    fn formulas_are_escaped_and_numbers_are_not() {
        let line = super::csv_line(["-1.5", "=1+1", " @x", "-inf", "a,\"b\"\n", ""]);
        assert_eq!(line, "-1.5,'=1+1,' @x,'-inf,\"a,\"\"b\"\"\n\",\r\n");
        assert_eq!(super::csv_line([" -3.5", "-3.5\n", "-3,5", "-3,A1"]), " -3.5,\"-3.5\n\",\"-3,5\",\"'-3,A1\"\r\n");
    }

    #[test]
    fn the_separators_of_other_locales_are_quoted() {
        assert_eq!(super::csv_line(["a;=1", "-1.5", "b"]), "\"a;=1\",-1.5,\"b\"\r\n");
        assert_eq!(super::csv_line(["a\t=1", "1\t"]), "\"a\t=1\",\"1\t\"\r\n");
    }
}

//! Writes CSV (RFC 4180), escaping cells that a spreadsheet would evaluate as formulas.

use csv::{QuoteStyle, Terminator, WriterBuilder};

/// One line with these cells. Text that a spreadsheet would take for a formula gets a leading apostrophe. NUL
/// is replaced, because many programs stop reading at it.
pub fn csv_line<'a>(cells: impl IntoIterator<Item = &'a str>) -> String {
    let cell = |text: &str| {
        // Devices send numbers with padding, a line end or a decimal comma.
        let is_number = text.trim().replacen(',', ".", 1).parse::<f64>().is_ok_and(f64::is_finite);
        let is_formula = text.starts_with(['\t', '\r']) || text.trim_start().starts_with(['=', '+', '-', '@']);
        if is_formula && !is_number { "'" } else { "" }.to_owned() + &text.replace('\0', "\u{fffd}")
    };
    let cells: Vec<String> = cells.into_iter().map(cell).collect();
    // Spreadsheets may also split at these characters, which `Necessary` does not quote.
    let has_separator = cells.iter().any(|cell| cell.contains([';', '\t']));
    let style = if has_separator { QuoteStyle::NonNumeric } else { QuoteStyle::Necessary };
    let mut writer = WriterBuilder::new().quote_style(style).terminator(Terminator::CRLF).from_writer(Vec::new());
    writer.write_record(cells).expect("writing to memory succeeds");
    String::from_utf8(writer.into_inner().expect("writing to memory succeeds")).expect("the cells are UTF-8")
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

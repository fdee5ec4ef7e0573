//! Writes CSV (RFC 4180), escaping cells that a spreadsheet would evaluate as formulas.

/// One line with these cells. Text that a spreadsheet would take for a formula gets a leading apostrophe. NUL
/// is replaced, because many programs stop reading at it.
pub fn csv_line<'a>(cells: impl IntoIterator<Item = &'a str>) -> String {
    let cell = |text: &str| {
        // Devices send numbers with padding, a line end or a decimal comma.
        let is_number = text.trim().replacen(',', ".", 1).parse::<f64>().is_ok_and(f64::is_finite);
        let is_formula = text.starts_with(['\t', '\r']) || text.trim_start().starts_with(['=', '+', '-', '@']);
        let text = if is_formula && !is_number { "'" } else { "" }.to_owned() + &text.replace('\0', "\u{fffd}");
        if text.contains([',', ';', '\t', '"', '\r', '\n']) {
            format!("\"{}\"", text.replace('"', "\"\""))
        } else {
            text
        }
    };
    cells.into_iter().map(cell).collect::<Vec<_>>().join(",") + "\r\n"
}

#[cfg(test)]
mod tests {
    #[test]
    fn formulas_are_escaped_and_numbers_are_not() {
        let line = super::csv_line(["-1.5", "=1+1", " @x", "-inf", "a,\"b\"\n", ""]);
        assert_eq!(line, "-1.5,'=1+1,' @x,'-inf,\"a,\"\"b\"\"\n\",\r\n");
        assert_eq!(super::csv_line([" -3.5", "-3.5\n", "-3,5", "-3,A1"]), " -3.5,\"-3.5\n\",\"-3,5\",\"'-3,A1\"\r\n");
    }
}

//! Draws the CPU time of each row as an SVG bar chart.

use super::results::{Outcome, Results, Series};
use crate::units::time;

const WIDTH: usize = 760;
const MARGIN: usize = 16;
const LINE: usize = 20;
/// The length of each row's longest bar. The value and the broker's name follow the bar.
const LONGEST_BAR: f64 = 400.0;
const FIRST_BROKER: &str = "#1f6fb2";
const OTHER_BROKERS: &str = "#a9b1ba";

pub(super) fn svg(caption: &str, rows: &[Results]) -> String {
    let mut picture = Picture { elements: String::new(), top: MARGIN };
    picture.heading("CPU time of the broker: shorter is better. Each row has its own scale.");
    caption.lines().for_each(|line| picture.line(MARGIN, "", line));
    for row in rows {
        for (part, unit) in row.units().into_iter().enumerate() {
            picture.bars(row, part, unit);
        }
    }
    let (elements, height) = (picture.elements, picture.top + MARGIN);
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{WIDTH}\" height=\"{height}\" \
         viewBox=\"0 0 {WIDTH} {height}\" font-family=\"sans-serif\" font-size=\"13\" fill=\"#1b1f23\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"#fff\"/>\n{elements}</svg>\n"
    )
}

/// An SVG image that is built from top to bottom, one line at a time.
struct Picture {
    elements: String,
    top: usize,
}

impl Picture {
    fn bars(&mut self, row: &Results, part: usize, unit: &str) {
        let medians: Vec<_> = row.series.iter().map(|series| series.median(part, |run| run.cpu_each)).collect();
        let is_void = |series: &Series| matches!(series.outcome, Outcome::Void(_));
        if medians.iter().all(Option::is_none) && !row.series.iter().any(is_void) {
            return;
        }
        let most = medians.iter().flatten().copied().fold(0.0, f64::max);
        self.top += LINE / 2;
        // The two sizes of `--growth` are too long for one line.
        let heading = if unit.is_empty() { row.load.clone() } else { format!("{} (each {unit})", row.load) };
        heading.lines().for_each(|line| self.heading(line));
        for (index, (series, median)) in row.series.iter().zip(medians).enumerate() {
            if let Some(cpu) = median {
                let length = ((cpu / most * LONGEST_BAR).round() as usize).max(1);
                let (top, colour) = (self.top + 2, if index == 0 { FIRST_BROKER } else { OTHER_BROKERS });
                self.elements +=
                    &format!("<rect x=\"{MARGIN}\" y=\"{top}\" width=\"{length}\" height=\"16\" fill=\"{colour}\"/>\n");
                self.line(MARGIN + length + 6, "", &format!("{}, {}", time(cpu), series.broker));
            } else if is_void(series) {
                self.line(MARGIN, "", &format!("void, {}", series.broker));
            }
        }
    }

    fn heading(&mut self, text: &str) {
        self.line(MARGIN, " font-weight=\"bold\"", text);
    }

    fn line(&mut self, left: usize, attributes: &str, text: &str) {
        let (base, text) = (self.top + 15, text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"));
        self.elements += &format!("<text x=\"{left}\" y=\"{base}\"{attributes}>{text}</text>\n");
        self.top += LINE;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::results::tests::example;

    #[test]
    fn bars_are_as_long_as_their_medians_and_a_void_broker_has_none() {
        let svg = svg("", &[example()]);
        let bars = svg.lines().filter(|line| line.starts_with("<rect x="));
        assert_eq!(bars.filter_map(|bar| bar.split('"').nth(5)).collect::<Vec<_>>(), ["300", "400"]);
        assert!(svg.contains(">void, &lt;a|b&gt;<"), "{svg}");
    }

    #[test]
    fn a_row_is_shown_if_all_brokers_are_void() {
        let mut row = example();
        row.series.retain(|series| matches!(series.outcome, Outcome::Void(_)));
        assert!(svg("", &[row]).contains(">void, "));
    }
}

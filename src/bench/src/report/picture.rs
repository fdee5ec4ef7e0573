//! Draws the CPU time of each benchmark as an SVG bar chart.

use super::results::{Outcome, Results, Series};
use crate::units::time;

const WIDTH: usize = 760;
const MARGIN: usize = 16;
const LINE_HEIGHT: usize = 20;
/// The length in pixels of each benchmark's longest bar. It leaves room for the value and the broker's name.
const MAX_BAR_WIDTH: f64 = 400.0;
const FIRST_BROKER_COLOUR: &str = "#1f6fb2";
const OTHER_BROKERS_COLOUR: &str = "#a9b1ba";

pub(super) fn svg(caption: &str, rows: &[Results]) -> String {
    let mut picture = Picture { elements: String::new(), next_line_y: MARGIN };
    picture.draw_heading("CPU time of the broker: shorter is better. Each row has its own scale.");
    caption.lines().for_each(|line| picture.draw_line(MARGIN, "", line));
    for row in rows {
        for (part, unit) in row.units().into_iter().enumerate() {
            picture.draw_bars(row, part, unit);
        }
    }
    let (elements, height) = (picture.elements, picture.next_line_y + MARGIN);
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{WIDTH}\" height=\"{height}\" \
         viewBox=\"0 0 {WIDTH} {height}\" font-family=\"sans-serif\" font-size=\"13\" fill=\"#1b1f23\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"#fff\"/>\n{elements}</svg>\n"
    )
}

/// An SVG image that is built from top to bottom, one line at a time.
struct Picture {
    elements: String,
    next_line_y: usize,
}

impl Picture {
    fn draw_bars(&mut self, row: &Results, part: usize, unit: &str) {
        let medians: Vec<_> = row.series.iter().map(|series| series.median(part, |run| run.cpu_seconds_each)).collect();
        let is_void = |series: &Series| matches!(series.outcome, Outcome::Invalid(_));
        if medians.iter().all(Option::is_none) && !row.series.iter().any(is_void) {
            return;
        }
        let most = medians.iter().flatten().copied().fold(0.0, f64::max);
        self.next_line_y += LINE_HEIGHT / 2;
        // With `--growth`, the load's description has two lines, one for each size.
        let heading = if unit.is_empty() { row.load.clone() } else { format!("{} (each {unit})", row.load) };
        heading.lines().for_each(|line| self.draw_heading(line));
        for (index, (series, median)) in row.series.iter().zip(medians).enumerate() {
            if let Some(cpu) = median {
                let length = ((cpu / most * MAX_BAR_WIDTH).round() as usize).max(1);
                let (top, colour) =
                    (self.next_line_y + 2, if index == 0 { FIRST_BROKER_COLOUR } else { OTHER_BROKERS_COLOUR });
                self.elements +=
                    &format!("<rect x=\"{MARGIN}\" y=\"{top}\" width=\"{length}\" height=\"16\" fill=\"{colour}\"/>\n");
                self.draw_line(MARGIN + length + 6, "", &format!("{}, {}", time(cpu), series.broker));
            } else if is_void(series) {
                self.draw_line(MARGIN, "", &format!("void, {}", series.broker));
            }
        }
    }

    fn draw_heading(&mut self, text: &str) {
        self.draw_line(MARGIN, " font-weight=\"bold\"", text);
    }

    fn draw_line(&mut self, left: usize, attributes: &str, text: &str) {
        let (base, text) =
            (self.next_line_y + 15, text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"));
        self.elements += &format!("<text x=\"{left}\" y=\"{base}\"{attributes}>{text}</text>\n");
        self.next_line_y += LINE_HEIGHT;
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
        row.series.retain(|series| matches!(series.outcome, Outcome::Invalid(_)));
        assert!(svg("", &[row]).contains(">void, "));
    }
}

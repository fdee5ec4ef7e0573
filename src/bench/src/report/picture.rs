//! Draws the CPU time of each benchmark as an SVG bar chart.

use super::results::{Outcome, Results, Series};
use crate::units::format_duration;

const IMAGE_WIDTH_PIXELS: usize = 760;
const MARGIN_PIXELS: usize = 16;
const LINE_HEIGHT: usize = 20;
/// The length in pixels of each benchmark's longest bar. It leaves room for the value and the broker's name.
const MAX_BAR_WIDTH: f64 = 400.0;
const FIRST_BROKER_COLOUR: &str = "#1f6fb2";
const OTHER_BROKERS_COLOUR: &str = "#a9b1ba";

pub(super) fn render_svg(caption: &str, rows: &[Results]) -> String {
    let mut picture = Picture { svg_elements: String::new(), next_line_y: MARGIN_PIXELS };
    picture.draw_heading("CPU time of the broker: shorter is better. Each row has its own scale.");
    caption.lines().for_each(|line| picture.draw_text_line(MARGIN_PIXELS, "", line));
    for row in rows {
        for (part, unit) in row.work_units().into_iter().enumerate() {
            picture.draw_bars(row, part, unit);
        }
    }
    let (elements, height) = (picture.svg_elements, picture.next_line_y + MARGIN_PIXELS);
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{IMAGE_WIDTH_PIXELS}\" height=\"{height}\" \
         viewBox=\"0 0 {IMAGE_WIDTH_PIXELS} {height}\" font-family=\"sans-serif\" font-size=\"13\" fill=\"#1b1f23\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"#fff\"/>\n{elements}</svg>\n"
    )
}

/// An SVG image that is built from top to bottom, one line at a time.
struct Picture {
    svg_elements: String,
    next_line_y: usize,
}

impl Picture {
    fn draw_bars(&mut self, row: &Results, part: usize, unit: &str) {
        let medians: Vec<_> =
            row.series_per_broker.iter().map(|series| series.median(part, |run| run.cpu_seconds_per_unit)).collect();
        let is_void = |series: &Series| matches!(series.outcome, Outcome::Invalid(_));
        if medians.iter().all(Option::is_none) && !row.series_per_broker.iter().any(is_void) {
            return;
        }
        let most = medians.iter().flatten().copied().fold(0.0, f64::max);
        self.next_line_y += LINE_HEIGHT / 2;
        // With `--growth`, the load's description has two lines, one for each size.
        let heading = if unit.is_empty() {
            row.load_description.clone()
        } else {
            format!("{} (each {unit})", row.load_description)
        };
        heading.lines().for_each(|line| self.draw_heading(line));
        for (index, (series, median)) in row.series_per_broker.iter().zip(medians).enumerate() {
            if let Some(cpu) = median {
                let length = ((cpu / most * MAX_BAR_WIDTH).round() as usize).max(1);
                let (top, colour) =
                    (self.next_line_y + 2, if index == 0 { FIRST_BROKER_COLOUR } else { OTHER_BROKERS_COLOUR });
                self.svg_elements += &format!(
                    "<rect x=\"{MARGIN_PIXELS}\" y=\"{top}\" width=\"{length}\" height=\"16\" fill=\"{colour}\"/>\n"
                );
                self.draw_text_line(
                    MARGIN_PIXELS + length + 6,
                    "",
                    &format!("{}, {}", format_duration(cpu), series.broker_name),
                );
            } else if is_void(series) {
                self.draw_text_line(MARGIN_PIXELS, "", &format!("void, {}", series.broker_name));
            }
        }
    }

    fn draw_heading(&mut self, text: &str) {
        self.draw_text_line(MARGIN_PIXELS, " font-weight=\"bold\"", text);
    }

    fn draw_text_line(&mut self, left: usize, attributes: &str, text: &str) {
        let (base, text) =
            (self.next_line_y + 15, text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"));
        self.svg_elements += &format!("<text x=\"{left}\" y=\"{base}\"{attributes}>{text}</text>\n");
        self.next_line_y += LINE_HEIGHT;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::results::tests::example;

    #[test]
    fn bars_are_as_long_as_their_medians_and_a_void_broker_has_none() {
        let svg = render_svg("", &[example()]);
        let bars = svg.lines().filter(|line| line.starts_with("<rect x="));
        assert_eq!(bars.filter_map(|bar| bar.split('"').nth(5)).collect::<Vec<_>>(), ["300", "400"]);
        assert!(svg.contains(">void, &lt;a|b&gt;<"), "{svg}");
    }

    #[test]
    fn a_row_is_shown_if_all_brokers_are_void() {
        let mut row = example();
        row.series_per_broker.retain(|series| matches!(series.outcome, Outcome::Invalid(_)));
        assert!(render_svg("", &[row]).contains(">void, "));
    }
}

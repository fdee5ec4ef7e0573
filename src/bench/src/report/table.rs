//! The results as a table in Markdown.

use super::results::{Outcome, Results, Series};
use crate::units::{format_as_integer, format_bytes, format_count, format_duration, format_three_digits};

const COLUMN_HEADERS: [&str; 9] =
    ["row", "for each", "broker", "CPU", "ratio", "goal", "a second", "p50, p99", "memory"];

const CPU_LEGEND: &str = "**CPU** is the broker's user and system time. The **ratio** is the median CPU of the first broker \
                      divided by that of this one, with the range of the per-round ratios in parentheses. Missed goals \
                      are bold. **Memory** is resident at the end.";

const INSTRUCTIONS_LEGEND: &str = "**Instructions** are those of the broker in user space, counted by Callgrind. The \
                                   **ratio** is the median count of the first broker divided by that of this one, with \
                                   the range of the per-round ratios in parentheses.";

const DISK_COLUMN_HEADERS: [&str; 11] =
    ["row", "for each", "broker", "count", "written", "flushes", "syncs", "disk", "PUBACK p50, max", "read", "unready"];

const DISK_LEGEND: &str = "**Written** and **flushes** are counted at the block device, so they include other programs. \
                           **Syncs** are counted by the broker, on all nodes together. \
                           **Disk** is the space of the broker's directory at the end. \
                           **Read** includes the page cache. **Unready** counts failed readiness checks.";

pub(super) fn format_markdown(caption: &str, rows: &[Results], counts_instructions: bool) -> String {
    let mut lines = vec![COLUMN_HEADERS.map(str::to_owned), COLUMN_HEADERS.map(|_| "---".to_owned())];
    for row in rows {
        for (part, unit) in row.work_units().into_iter().enumerate() {
            for (index, series) in row.series_per_broker.iter().enumerate() {
                let mut line = result_cells(row, part, series, index > 0);
                if index == 0 {
                    line[0] = if part == 0 { format!("`{}`", row.name) } else { String::new() };
                    line[1] = unit.to_owned();
                }
                lines.push(line);
            }
        }
    }
    let notes: String = rows.iter().map(format_notes).collect();
    if counts_instructions {
        lines[0][3] = "instructions".to_owned();
        let lines: Vec<_> =
            lines.into_iter().map(|[row, unit, broker, cost, ratio, ..]| [row, unit, broker, cost, ratio]).collect();
        return format!("{caption} {INSTRUCTIONS_LEGEND}\n\n{}\n{notes}", format_aligned_table(&lines));
    }
    format!("{caption} {CPU_LEGEND}\n\n{}\n{}{notes}", format_aligned_table(&lines), format_disk_table(rows))
}

/// Formats the table of disk usage and disk writes. Returns an empty string if no benchmark measured the disk.
fn format_disk_table(rows: &[Results]) -> String {
    let mut lines = vec![DISK_COLUMN_HEADERS.map(str::to_owned), DISK_COLUMN_HEADERS.map(|_| "---".to_owned())];
    for row in rows {
        for (part, unit) in row.work_units().into_iter().enumerate() {
            lines.extend(row.series_per_broker.iter().filter_map(|series| {
                let puback = series
                    .median(part, |run| run.puback_latency_p50)
                    .zip(series.median(part, |run| run.max_puback_latency));
                Some([
                    format!("`{}`", row.name),
                    unit.to_owned(),
                    escape_markdown(&series.broker_name),
                    series.median(part, |run| run.unit_count).map(|number| format_count(number as u32))?,
                    series.median(part, |run| run.written_bytes_per_unit).map(format_bytes).unwrap_or_default(),
                    series.median(part, |run| run.cache_flushes_per_unit).map(format_three_digits).unwrap_or_default(),
                    series.median(part, |run| run.disk_syncs_per_unit).map(format_three_digits).unwrap_or_default(),
                    series.median(part, |run| run.disk_bytes).map(format_bytes)?,
                    puback
                        .map(|(p50, max)| format!("{}, {}", format_duration(p50), format_duration(max)))
                        .unwrap_or_default(),
                    series.median(part, |run| run.read_bytes_per_unit).map(format_bytes).unwrap_or_default(),
                    series.median(part, |run| run.failed_readiness_checks).map(format_as_integer).unwrap_or_default(),
                ])
            }));
        }
    }
    if lines.len() > 2 { format!("{DISK_LEGEND}\n\n{}\n", format_aligned_table(&lines)) } else { String::new() }
}

/// The table cells for one broker.
fn result_cells(row: &Results, part: usize, series: &Series, is_compared: bool) -> [String; 9] {
    let instructions = series.median(part, |run| run.instructions_per_unit).map(format_as_integer);
    let cost = match series.outcome {
        Outcome::Measured(_) => {
            instructions.or(series.median(part, |run| run.cpu_seconds_per_unit).map(format_duration))
        }
        Outcome::Invalid(_) => Some("void".to_owned()),
        Outcome::Skipped(_) => Some("skipped".to_owned()),
    };
    let ratio = row.cost_ratio(part, series).filter(|_| is_compared);
    let goal = row.max_cost_ratio(part, series).zip(ratio.as_ref());
    let goal = goal.map(|(goal, ratio)| if ratio.of_medians > goal { format!("**{goal}**") } else { goal.to_string() });
    let ratio = ratio.map(|ratio| match [ratio.of_medians, ratio.min, ratio.max].map(format_three_digits) {
        [of_medians, min, max] if min == max => of_medians,
        [of_medians, min, max] => format!("{of_medians} ({min} to {max})"),
    });
    let elapsed_suffix = series
        .median(part, |run| run.elapsed_seconds)
        .map(|elapsed_seconds| format!(", all in {}", format_duration(elapsed_seconds)));
    let rate = series
        .median(part, |run| run.units_per_second)
        .map(|rate| format_three_digits(rate) + &elapsed_suffix.unwrap_or_default());
    let latency = series.median(part, |run| run.latency_p50).zip(series.median(part, |run| run.latency_p99));
    let latency = latency.map(|(p50, p99)| format!("{}, {}", format_duration(p50), format_duration(p99)));
    let each =
        series.median(part, |run| run.memory_growth_per_unit).map(|each| format!(", {} each", format_bytes(each)));
    let memory =
        series.median(part, |run| run.resident_bytes).map(|memory| format_bytes(memory) + &each.unwrap_or_default());
    let broker = Some(escape_markdown(&series.broker_name));
    [None, None, broker, cost, ratio, goal, rate, latency, memory].map(Option::unwrap_or_default)
}

/// Formats a table with aligned columns, so that it is also readable in a terminal.
fn format_aligned_table<const N: usize>(lines: &[[String; N]]) -> String {
    let width = |column: usize| lines.iter().map(|line| line[column].chars().count()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..N).map(width).collect();
    let cells =
        |line: &[String; N]| line.iter().zip(&widths).map(|(cell, &width)| format!("| {cell:width$} ")).collect();
    lines.iter().map(cells).map(|line: String| line + "|\n").collect()
}

/// The notes below the table: the load's description, and the reasons for missing results or goals.
fn format_notes(row: &Results) -> String {
    let note = |series: &Series| match &series.outcome {
        Outcome::Measured(_) => None,
        Outcome::Invalid(why) => {
            Some(format!("  - {} is void: {}\n", escape_markdown(&series.broker_name), escape_markdown(why)))
        }
        Outcome::Skipped(why) => Some(format!("  - {} is skipped: {why}\n", escape_markdown(&series.broker_name))),
    };
    let unchecked_goal =
        row.goal.filter(|_| row.series_per_broker.iter().all(|series| row.max_cost_ratio(0, series).is_none()));
    let unchecked_goal = unchecked_goal
        .map(|goal| format!("  - its goal needs {} beside it\n", goal.baseline_broker_names.join(" or ")));
    let notes: String = row.series_per_broker.iter().filter_map(note).chain(unchecked_goal).collect();
    format!("- `{}`: {}\n{notes}", row.name, row.load_description.replace('\n', " "))
}

/// Escapes text from a recipe or a broker, so that Markdown shows it literally.
fn escape_markdown(text: &str) -> String {
    let text = text.replace(char::is_control, " ");
    ['\\', '|', '<', '*', '['].iter().fold(text, |text, &sign| text.replace(sign, &format!("\\{sign}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::results::tests::example;

    #[test]
    fn ratio_and_goal_use_the_printed_medians_and_a_void_broker_has_neither() {
        let table = format_markdown("", &[example()], false);
        let lines: Vec<String> =
            table.lines().skip(4).map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        let expected = [
            "| `steady` | message | Nightjar | 3.00 µs | | | | | |",
            "| | | other 2.1 | 4.00 µs | 0.75 (0.25 to 2.00) | 0.8 | | | |",
            "| | | \\<a\\|b> | void | | | | | |",
            "",
            "- `steady`: 20 pairs",
            "- \\<a\\|b> is void: 1 lost",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn a_missed_goal_is_bold() {
        let mut results = example();
        results.goal.as_mut().expect("the example has a goal").max_cpu_ratio = 0.7;
        assert!(format_markdown("", &[results], false).contains("| **0.7** |"));
    }

    #[test]
    fn a_goal_without_its_baseline_broker_gets_a_note() {
        let mut results = example();
        results.series_per_broker.remove(1);
        assert!(format_notes(&results).ends_with("its goal needs other beside it\n"));
    }
}

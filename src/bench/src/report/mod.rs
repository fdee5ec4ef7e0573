//! Collects the results, and writes the report files.

mod picture;
mod results;
mod runs;
mod table;

pub(crate) use results::{Outcome, Results, Series};

use crate::load::Measurement;
use crate::options::Options;
use crate::units;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::Path;
use std::{env, fs, io, thread};

pub(crate) struct Report {
    /// Describes the measurement settings and the machine.
    caption: String,
    counts_instructions: bool,
    benchmark_results: Vec<Results>,
}

impl Report {
    pub(crate) fn new(options: &Options) -> Self {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        let kernel = kernel.trim().split('-').next().unwrap_or_default();
        let (rounds, seconds) = (options.rounds, options.seconds.as_secs_f64());
        let runs = if rounds == 1 { "One run".to_owned() } else { format!("Medians of {rounds} alternating runs") };
        let storing = format!("Storing includes the next {} s, except before a crash.", options.settle.as_secs_f64());
        Self {
            caption: format!(
                "{runs}; steady loads for {seconds} s; {cores} cores, Linux {kernel}.\n{storing}{}",
                describe_setting_overrides()
            ),
            counts_instructions: options.instructions,
            benchmark_results: Vec::new(),
        }
    }

    pub(crate) fn add(&mut self, results: Results) {
        self.benchmark_results.push(results);
    }

    pub(crate) fn first_broker_failed(&self) -> bool {
        self.benchmark_results.iter().any(|row| matches!(row.series_per_broker[0].outcome, Outcome::Invalid(_)))
    }

    pub(crate) fn markdown_table(&self) -> String {
        table::format_markdown(&self.caption, &self.benchmark_results, self.counts_instructions)
    }

    pub(crate) fn save(&self, directory: &Path) -> io::Result<()> {
        fs::write(directory.join("results.md"), self.markdown_table())?;
        fs::write(directory.join("cpu.svg"), picture::render_svg(&self.caption, &self.benchmark_results))?;
        fs::write(directory.join("runs.tsv"), runs::format_tsv(&self.benchmark_results))
    }
}

/// Lists the environment variables that override Nightjar settings. Secrets are masked, because results get shared.
fn describe_setting_overrides() -> String {
    let line = |(name, value): (OsString, OsString)| {
        let name = name.to_str().filter(|name| name.starts_with("NIGHTJAR_") && name.contains("__"))?;
        let is_secret = ["TOKEN", "PASSWORD", "SECRET", "KEY", "URL", "HEADER"].iter().any(|word| name.contains(word));
        Some(format!("\nWith `{name}={}`.", if is_secret { "…".into() } else { value.to_string_lossy() }))
    };
    env::vars_os().filter_map(line).collect::<BTreeSet<_>>().into_iter().collect()
}

/// Summarizes a run for the progress output.
pub(crate) fn summarize_run(parts: &[Measurement]) -> String {
    let part = |part: &Measurement| match (part.cpu_seconds_per_unit, part.units_per_second) {
        (Some(cpu), _) => format!("{} a {}", units::format_duration(cpu), part.unit),
        (None, Some(rate)) => format!("{}/s", units::format_three_digits(rate)),
        (None, None) => match part.instructions_per_unit {
            Some(each) => format!("{} instructions per {}", units::format_as_integer(each), part.unit),
            None => "done".to_owned(),
        },
    };
    parts.iter().map(part).collect::<Vec<_>>().join(", ")
}

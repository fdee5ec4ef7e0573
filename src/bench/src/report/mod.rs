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
    rows: Vec<Results>,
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
            rows: Vec::new(),
        }
    }

    pub(crate) fn add(&mut self, results: Results) {
        self.rows.push(results);
    }

    pub(crate) fn first_broker_failed(&self) -> bool {
        self.rows.iter().any(|row| matches!(row.series[0].outcome, Outcome::Invalid(_)))
    }

    pub(crate) fn table(&self) -> String {
        table::markdown(&self.caption, &self.rows, self.counts_instructions)
    }

    pub(crate) fn save(&self, directory: &Path) -> io::Result<()> {
        fs::write(directory.join("results.md"), self.table())?;
        fs::write(directory.join("cpu.svg"), picture::svg(&self.caption, &self.rows))?;
        fs::write(directory.join("runs.tsv"), runs::tsv(&self.rows))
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
pub(crate) fn summary(parts: &[Measurement]) -> String {
    let part = |part: &Measurement| match (part.cpu_seconds_each, part.per_second) {
        (Some(cpu), _) => format!("{} a {}", units::time(cpu), part.unit),
        (None, Some(rate)) => format!("{}/s", units::rounded(rate)),
        (None, None) => match part.instructions_each {
            Some(each) => format!("{} instructions per {}", units::whole(each), part.unit),
            None => "done".to_owned(),
        },
    };
    parts.iter().map(part).collect::<Vec<_>>().join(", ")
}

//! Measures what the same load costs Nightjar and other MQTT brokers. See `docs/dev/benchmarks.md` for usage.
//!
//! ```text
//! rows     the named benchmarks, with their loads and goals
//! rounds   runs a row against each broker in turn
//! report   medians and ratios, as a table and a chart
//! load     the client workloads, and the validation of received messages
//! client   MQTT 3.1.1 over TCP or TLS, all connections in one thread
//! broker   starts brokers from recipes, and reads their resource usage
//! ```
//!
//! The benchmark shares no code with the broker, so that a change to the broker cannot change the load.

#![allow(clippy::disallowed_methods, reason = "no part of the broker: it reads the clock itself")]

mod broker;
mod client;
mod fault;
mod load;
mod options;
mod report;
mod rounds;
mod rows;
mod units;

use broker::Broker;
use clap::Parser as _;
use options::Options;
use report::Report;
use std::fs;
use std::process::ExitCode;

fn main() -> ExitCode {
    match run(&Options::parse()) {
        Ok(report) if report.first_broker_failed() => ExitCode::FAILURE,
        Ok(_) => ExitCode::SUCCESS,
        Err(problem) => {
            eprintln!("error: {problem}");
            ExitCode::from(2)
        }
    }
}

fn run(options: &Options) -> Result<Report, String> {
    let mut report = Report::new(options);
    if options.list {
        print!("{}", rows::format_benchmark_list());
        return Ok(report);
    }
    let rows = rows::select_benchmarks(&options.rows)?;
    let mut brokers = Broker::select(&options.brokers)?;
    if options.growth {
        if options.brokers.len() > 1 {
            return Err(format!("--growth compares one broker with itself, and {} are named", options.brokers.len()));
        }
        brokers.truncate(1);
    }
    let directory_error = |error| format!("{}: {error}", options.out.display());
    fs::create_dir_all(&options.out).map_err(directory_error)?;
    eprintln!("brokers: {}", brokers.iter().map(|broker| broker.name.as_str()).collect::<Vec<_>>().join(", "));

    for row in rows {
        report.add(rounds::run(row, &brokers, options));
        // Save after each benchmark, so that the results so far survive an interruption.
        report.save(&options.out).map_err(directory_error)?;
    }
    print!("{}", report.markdown_table());
    eprintln!("\nresults.md, cpu.svg and runs.tsv are in {}", options.out.display());
    Ok(report)
}

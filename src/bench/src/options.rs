//! The command line.

use clap::Parser;
use std::path::PathBuf;
use std::time::Duration;

const AFTER_HELP: &str = "\
BROKER is one of:
  nightjar, mosquitto, flashmq, rumqttd   the program in NIGHTJAR_BIN, MOSQUITTO_BIN and so on, or else in PATH
  rabbitmq, nats                          the same, for cluster benchmarks only
  mosquitto=PROGRAM                       the same recipe with another program
  FILE, FILE=PROGRAM                      a custom recipe, like those in src/bench/recipes
  mqtt://HOST:PORT, mqtt://HOST:PORT=PID  a running broker; CPU and memory are measured only if PID is given

Examples:
  make bench ARGS='light --rounds 3'
  make bench ARGS='pairs-qos1 --broker nightjar --broker nightjar=../before/nightjar'
  make bench ARGS='retained --growth'

Exit code: 1 if a run of the first broker is invalid, 2 if a benchmark, broker or directory cannot be used.";

/// Compare Nightjar with other MQTT brokers under the same load
#[derive(Parser)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Options {
    /// Benchmarks or groups to run; `goals` selects those with a target ratio, and `all` selects all but `long`
    #[arg(default_value = "goals")]
    pub(crate) rows: Vec<String>,
    /// List the benchmarks and their groups
    #[arg(long)]
    pub(crate) list: bool,
    /// A broker to measure; can be repeated. The first is compared with the others [default: all that are installed]
    #[arg(long = "broker", value_name = "BROKER")]
    pub(crate) brokers: Vec<String>,
    /// The number of runs for each broker and benchmark
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) rounds: u32,
    /// How long a steady load is measured
    #[arg(long, default_value = "2", value_parser = parse_seconds)]
    pub(crate) seconds: Duration,
    /// How long CPU and memory still count after messages were stored: a broker may write them to its database later
    #[arg(long, value_name = "SECONDS", default_value = "12", value_parser = parse_settle_time)]
    pub(crate) settle: Duration,
    /// Multiply the clients or topics of each benchmark by this factor
    #[arg(long, default_value_t = 1.0, value_parser = parse_scale)]
    pub(crate) scale: f64,
    /// Compare one broker at normal and tenfold size
    #[arg(long)]
    pub(crate) growth: bool,
    /// Count user-space instructions under Valgrind instead of measuring time and memory
    #[arg(long)]
    pub(crate) instructions: bool,
    /// The directory for the results and the brokers' data; its disk is measured
    #[arg(long, value_name = "FOLDER", default_value = "target/bench")]
    pub(crate) out: PathBuf,
}

/// Parses `--seconds`. The limit is half of the clients' MQTT Keep Alive, because they do not ping automatically.
fn parse_seconds(text: &str) -> Result<Duration, String> {
    parse_number_within(text, 0.1, 300.0).map(Duration::from_secs_f64)
}

fn parse_settle_time(text: &str) -> Result<Duration, String> {
    parse_number_within(text, 0.0, 300.0).map(Duration::from_secs_f64)
}

fn parse_scale(text: &str) -> Result<f64, String> {
    parse_number_within(text, 0.001, 100.0)
}

fn parse_number_within(text: &str, min: f64, max: f64) -> Result<f64, String> {
    let number = text.parse().ok().filter(|number| (min..=max).contains(number));
    number.ok_or_else(|| format!("expected a number from {min} to {max}"))
}

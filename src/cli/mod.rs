//! The command line: `nightjar serve · check-config · check-login · ctl · health · passwd · cert · import ·
//! export · mosquitto · version · store`.
//!
//! Exit codes: 0 success, 1 failure, 2 invalid configuration or usage, 3 damaged store, 4 data directory in use.
//! `ctl` adds 5 not found, 6 rejected and 7 broker unreachable.

mod allocator;
mod cert;
mod check_login;
mod ctl;
mod exit_code;
mod export;
mod health;
mod import;
mod import_service;
mod interrupt;
mod mosquitto;
mod packet_log;
mod passwd;
mod progress;
mod serve;
mod store;
mod usage_hints;

use crate::cli::exit_code::Failure;

use crate::node;
use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::{Args, CommandFactory as _, Parser, Subcommand};
use nightjar_config::{Config, Sources};
use nightjar_platform::clock::Clock;
use std::ffi::OsString;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("NIGHTJAR_BUILD_COMMIT"), ")");

const EXAMPLES: &str = "\
Examples:
  nightjar                                   listen on loopback and store data in ./nightjar-data
  nightjar -p 1884 -v                        listen on 127.0.0.1:1884 with debug logging
  nightjar serve --config /etc/nightjar.toml
  nightjar serve --listen 0.0.0.0:1883 --anonymous
  nightjar check-config --config /etc/nightjar.toml --effective
  nightjar import mosquitto --conf /etc/mosquitto/mosquitto.conf --dry-run

Exit codes: 0 success, 1 failure, 2 invalid configuration or usage, 3 damaged store, \
4 data directory in use by another process.";

const SERVE_EXAMPLES: &str = "\
Examples:
  nightjar serve
  nightjar serve --config /etc/nightjar.toml
  nightjar serve --data /var/lib/nightjar --listen 0.0.0.0:1883 --listen '[::]:1883' --anonymous
  nightjar serve --set store.durability=interval --set log.format=json
  NIGHTJAR_LOG__LEVEL=debug nightjar serve";

const CHECK_EXAMPLES: &str = "\
Examples:
  nightjar check-config --config /etc/nightjar.toml
  nightjar check-config --config /etc/nightjar.toml --effective | grep -v '# default'";

const STORE_EXAMPLES: &str = "\
Examples:
  nightjar store restore nightjar.backup --data /var/lib/nightjar
  nightjar store export --data /var/lib/nightjar > everything.jsonl
  nightjar store import everything.jsonl --data /srv/nightjar
  nightjar store set-aside --data /var/lib/nightjar
  nightjar store recover --data /var/lib/nightjar --i-may-lose-acknowledged-messages";

const CTL_EXAMPLES: &str = "\
Examples:
  nightjar ctl status
  nightjar ctl subscribe 'plant/#'
  nightjar ctl explain pump7
  nightjar ctl --url http://127.0.0.1:9883 --token-file admin.token reload

Without --url, ctl connects to the admin socket in the data directory. The operating system user \
that runs the broker needs no token for this socket. A noun can be singular or plural.

Exit codes: 0 success, 1 failure, 2 invalid usage, 5 not found, 6 rejected, 7 broker unreachable.";

const HEALTH_EXAMPLES: &str = "\
Examples:
  nightjar health --data /var/lib/nightjar
  nightjar health --live --url http://127.0.0.1:9883";

const PASSWD_EXAMPLES: &str = "\
Examples:
  nightjar passwd add /etc/nightjar/passwords ann
  echo -n 'secret' | nightjar passwd add --stdin --scram /etc/nightjar/passwords bob
  nightjar passwd check /etc/nightjar/passwords ann";

const CERT_EXAMPLES: &str = "\
Examples:
  nightjar cert dev ./tls --name broker.example.org
  nightjar cert dev ./tls --node node1 --node node2 --node node3
  nightjar cert show ./tls/server.crt";

const IMPORT_EXAMPLES: &str = "\
Examples:
  nightjar import mosquitto --conf /etc/mosquitto/mosquitto.conf --dry-run
  nightjar import mosquitto --conf /etc/mosquitto/mosquitto.conf --out /var/lib/nightjar";

/// An MQTT broker with durable storage, clustering and bridges
#[derive(Debug, Parser)]
#[command(name = "nightjar", version = VERSION, after_help = EXAMPLES, args_conflicts_with_subcommands = true)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    serve: Settings,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the broker (the default command)
    #[command(after_help = SERVE_EXAMPLES)]
    Serve(Settings),
    /// Validate the configuration without starting the broker
    #[command(after_help = CHECK_EXAMPLES)]
    CheckConfig {
        #[command(flatten)]
        settings: Settings,
        /// Print every setting with its value and source
        #[arg(long)]
        effective: bool,
    },
    /// Try a login with the configured database, directory or other method, and show its permissions
    #[command(after_help = check_login::EXAMPLES)]
    CheckLogin(check_login::CheckLogin),
    /// Inspect and control a running broker
    #[command(after_help = CTL_EXAMPLES)]
    Ctl(Box<ctl::Ctl>),
    /// Check the health of a running broker; exit with code 0 if it is ready
    #[command(after_help = HEALTH_EXAMPLES)]
    Health(health::Health),
    /// Print a shell completion script
    Completions {
        /// The shell to generate completions for
        shell: clap_complete::Shell,
    },
    /// Write the man pages to a directory
    Man {
        /// The output directory
        dir: PathBuf,
    },
    /// Manage the users in a password file
    #[command(subcommand, after_help = PASSWD_EXAMPLES)]
    Passwd(passwd::Command),
    /// Issue, renew, revoke or inspect certificates
    #[command(subcommand, after_help = CERT_EXAMPLES)]
    Cert(cert::Command),
    /// Import the configuration and data of another broker
    #[command(subcommand, after_help = IMPORT_EXAMPLES)]
    Import(import::Command),
    /// Convert a data directory for another broker
    #[command(subcommand, after_help = export::EXAMPLES)]
    Export(export::Command),
    /// Run the broker in place of mosquitto, with its command line, configuration and data
    #[command(version = VERSION, after_help = mosquitto::EXAMPLES)]
    Mosquitto(mosquitto::Mosquitto),
    /// Print the version
    Version,
    /// Export, import, restore or recover the data of a stopped broker
    #[command(subcommand, after_help = STORE_EXAMPLES)]
    Store(store::Command),
    /// Print the configuration reference
    #[command(hide = true)]
    ConfigDocs {
        /// Print the example configuration file instead
        #[arg(long)]
        example: bool,
        /// Print the metrics reference instead
        #[arg(long, conflicts_with = "example")]
        metrics: bool,
    },
}

/// The sources of the configuration.
#[derive(Debug, Default, Args)]
struct Settings {
    /// The TOML configuration file [default: $NIGHTJAR_CONFIG, or the built-in settings]
    #[arg(short, long, value_name = "FILE", value_parser = non_stdin_path_parser())]
    config: Option<PathBuf>,
    /// The data directory
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Listen on this address instead of the configured listeners; can be repeated
    #[arg(long, value_name = "ADDR:PORT")]
    listen: Vec<String>,
    /// Listen on this port on loopback only, like --listen 127.0.0.1:PORT; can be repeated
    #[arg(short, long)]
    port: Vec<u16>,
    /// Accept clients without credentials on every listener
    #[arg(long)]
    anonymous: bool,
    /// Override a setting; can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Log at debug level, including the packets of all clients
    #[arg(short, long)]
    verbose: bool,
}

impl Settings {
    fn into_sources(self, environment: Vec<(OsString, OsString)>) -> Sources {
        let Self { config: file, data, mut listen, port, anonymous, mut set, verbose } = self;
        listen.extend(port.iter().map(|port| format!("127.0.0.1:{port}")));
        if verbose {
            // Insert this setting first, so that an explicit `--set log.level` takes precedence.
            set.insert(0, "log.level=debug".to_owned());
        }
        Sources { file, environment, set, data, listen, anonymous, overrides: None }
    }
}

/// The path that replaces the file name `-`.
const STDIN_PATH: &str = "/dev/stdin";

/// Parses the path of an input file. `-` selects standard input, which gets the same size and encoding checks as a file.
fn input_path_parser() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().map(|path| if path.as_os_str() == "-" { PathBuf::from(STDIN_PATH) } else { path })
}

/// Parses the path of a file that is rewritten, reloaded or used to locate other files, and therefore cannot be `-`.
fn non_stdin_path_parser() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path: PathBuf| {
        if path.as_os_str() == "-" { Err("this file cannot be standard input; specify a path") } else { Ok(path) }
    })
}

/// Parses the command line, runs the command and returns its exit code.
pub fn main() -> ExitCode {
    let cli = match Cli::try_parse_from(mosquitto::command_line()) {
        Ok(cli) => cli,
        Err(error) => return report_usage_error(&error),
    };
    let environment: Vec<_> = std::env::vars_os().collect();
    let result = match cli.command.unwrap_or(Command::Serve(cli.serve)) {
        Command::Serve(settings) => {
            let log_packets = settings.verbose;
            serve::serve(&settings.into_sources(environment), log_packets)
        }
        Command::CheckConfig { settings, effective } => check_config(&settings.into_sources(environment), effective),
        Command::CheckLogin(check) => check_login::run(check, environment),
        Command::Version => print(&format!("nightjar {}\n", env!("CARGO_PKG_VERSION"))),
        Command::Ctl(ctl) => ctl::run(*ctl, environment),
        Command::Health(health) => health::run(health, environment),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "nightjar", &mut script);
            print(&String::from_utf8_lossy(&script))
        }
        Command::Man { dir } => std::fs::create_dir_all(&dir)
            .and_then(|()| clap_mangen::generate_to(command_with_help(), &dir))
            .map_err(|error| Failure::Other(format!("{}: {error}", dir.display()).into())),
        Command::Passwd(command) => passwd::run(&command),
        Command::Cert(command) => cert::run(&command),
        Command::Import(command) => import::run(command),
        Command::Export(command) => export::run(command, environment),
        Command::Mosquitto(command) => mosquitto::run(&command, environment),
        Command::Store(command) => store::run(&command),
        Command::ConfigDocs { metrics: true, .. } => print(&nightjar_admin::manual()),
        Command::ConfigDocs { example, .. } => print(&if example { Config::example() } else { Config::manual() }),
    };
    interrupt::wait_for_cleanup();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => report_failure(&failure),
    }
}

fn command_with_help() -> clap::Command {
    Cli::command().mut_subcommand("ctl", ctl::with_help)
}

fn report_failure(failure: &Failure) -> ExitCode {
    nightjar_telemetry::print_failure(&failure.to_string());
    ExitCode::from(failure.code())
}

/// Prints the hint for a usage error. Without a hint, clap prints its error, the help or the version, and exits.
fn report_usage_error(error: &clap::Error) -> ExitCode {
    let arguments: Vec<OsString> = mosquitto::command_line().into_iter().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(|argument| argument.to_str().unwrap_or_default()).collect();
    let hint = usage_hints::hint_for_error(error, &arguments).map(str::to_owned);
    match hint.or_else(|| usage_hints::missing_ctl_hint(&Cli::command(), &arguments)) {
        Some(hint) => report_failure(&Failure::Input(hint.into())),
        None => {
            command_with_help().try_get_matches_from(mosquitto::command_line()).err().as_ref().unwrap_or(error).exit()
        }
    }
}

fn check_config(sources: &Sources, effective: bool) -> Result<(), Failure> {
    let loaded = node::build::load(sources, &Clock::machine())?;
    // This also opens the files that the configuration names, such as certificates. Nothing is started.
    let parts = node::build::build_parts(&loaded, &Clock::machine(), None)?;
    let unused = node::build::unused_file_warning(sources, &loaded.config, &loaded.files);
    unused.iter().chain(&parts.warnings).for_each(|warning| eprintln!("warning: {warning}"));
    if effective {
        return print(&loaded.effective());
    }
    match sources.file() {
        Some(path) => print(&format!("{}: no errors found\n", path.display())),
        None => print("no configuration file, using the built-in defaults: no errors found\n"),
    }
}

/// Writes to standard output. A closed pipe is not a failure.
fn print(text: &str) -> Result<(), Failure> {
    print_while_open(text).map(drop)
}

/// Like [`print`], but returns whether the reader is still there.
fn print_while_open(text: &str) -> Result<bool, Failure> {
    match std::io::stdout().lock().write_all(text.as_bytes()) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => Err(Failure::Other(error.into())),
        written => Ok(written.is_ok()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_definition_is_valid() {
        command_with_help().debug_assert();
    }

    #[test]
    fn ctl_nouns_can_be_singular_or_plural() {
        let cli = Cli::command();
        let ctl = cli.find_subcommand("ctl").expect("ctl is a command");
        let resolve = |name: &str| ctl.find_subcommand(name).expect(name).get_name().to_owned();
        let nouns = "alert node topic client session subscription listener bridge cluster user group role acl log config store queue dead-letter ban stream replay account api-key";
        for noun in nouns.split(' ') {
            assert_eq!(resolve(noun), resolve(&format!("{noun}s")));
        }
    }

    #[test]
    fn a_dash_selects_standard_input() {
        for line in [
            "nightjar ctl user import -",
            "nightjar ctl --token-file - status",
            "nightjar store restore - --dry-run",
            "nightjar store export --backup -",
            "nightjar store import - --data data",
            "nightjar store import lines --to mqtt://localhost --user ann --password-file -",
        ] {
            let cli = Cli::try_parse_from(line.split(' ')).expect(line);
            assert!(format!("{cli:?}").contains("/dev/stdin"), "{line}");
        }
    }

    #[test]
    fn a_dash_is_rejected_where_a_path_is_required() {
        for line in [
            "nightjar -c -",
            "nightjar check-config --config -",
            "nightjar ctl --config - status",
            "nightjar passwd add - ann",
            "nightjar passwd remove - ann",
            "nightjar passwd check - ann",
            "nightjar passwd list -",
            "nightjar import mosquitto --conf -",
            "nightjar import mosquitto --conf mosquitto.conf --db -",
            "nightjar store import lines --to mqtts://localhost --ca -",
        ] {
            let error = Cli::try_parse_from(line.split(' ')).expect_err(line).to_string();
            assert!(error.contains("cannot be standard input"), "{line}: {error}");
        }
    }

    #[test]
    fn serve_is_the_default_command() {
        for line in [&["nightjar", "--listen", "[::1]:0"][..], &["nightjar", "serve", "--listen", "[::1]:0"][..]] {
            let cli = Cli::parse_from(line);
            let Command::Serve(settings) = cli.command.unwrap_or(Command::Serve(cli.serve)) else {
                panic!("{line:?} does not serve")
            };
            assert_eq!(settings.listen, ["[::1]:0"]);
        }
    }
}

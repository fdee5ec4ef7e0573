//! A recipe: a shell script that starts a broker, with a few facts in comments at its head.

use super::node::POLL;
use rustix::process::{Pid, Signal, kill_process_group};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{self, Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fmt, fs, thread};
use tempfile::NamedTempFile;

/// How long a program may take to print its version. A wrapper that drops the option would run for ever.
const FOR_THE_VERSION: Duration = Duration::from_secs(5);

const BUILT_IN: [(&str, &str); 6] = [
    ("nightjar", include_str!("../../recipes/nightjar.sh")),
    ("mosquitto", include_str!("../../recipes/mosquitto.sh")),
    ("flashmq", include_str!("../../recipes/flashmq.sh")),
    ("rumqttd", include_str!("../../recipes/rumqttd.sh")),
    ("rabbitmq", include_str!("../../recipes/rabbitmq.sh")),
    ("nats", include_str!("../../recipes/nats.sh")),
];

/// How a load needs the broker to be configured. A recipe finds it in `$SETUP`.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Setup {
    Plain,
    Tls,
    /// It keeps its sessions when it is started again in the same folder.
    Restart,
    /// Three nodes.
    Cluster,
    /// Like `Cluster`, and a node that restarts with an empty directory replaces its predecessor.
    Replace,
    /// Like `Restart`, with a bridge to `$REMOTE_PORT`.
    Bridge,
    /// The remote of `Bridge`: like `Restart`, without queue limits.
    Remote,
    /// Like `Remote`, with streams and a token for their queries.
    Streams,
}

impl Setup {
    pub(crate) fn is_cluster(self) -> bool {
        matches!(self, Self::Cluster | Self::Replace)
    }
}

impl fmt::Display for Setup {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Plain => "plain",
            Self::Tls => "tls",
            Self::Restart => "restart",
            Self::Cluster => "cluster",
            Self::Replace => "replace",
            Self::Bridge => "bridge",
            Self::Remote => "remote",
            Self::Streams => "streams",
        })
    }
}

pub(super) struct Recipe {
    name: String,
    pub(super) script: String,
    /// An absolute path, since the script runs in the data folder. A script may do without.
    pub(super) program: Option<PathBuf>,
}

/// The recipes that are built in, Nightjar's first.
pub(super) fn names() -> impl Iterator<Item = &'static str> {
    BUILT_IN.iter().map(|(name, _)| *name)
}

/// What the user has put in place of the usual program, as in `MOSQUITTO_BIN`, or `NATS_BIN` for `nats-server`.
pub(super) fn chosen_program(usual: &str) -> Option<String> {
    env::var(format!("{}_BIN", usual.trim_end_matches("-server").to_uppercase()))
        .ok()
        .filter(|program| !program.is_empty())
}

impl Recipe {
    /// The recipe with this name or in this file, for `program` or else for the one that it names.
    pub(super) fn load(name: &str, program: Option<&str>) -> Result<Self, String> {
        let script = match BUILT_IN.iter().find(|(known, _)| *known == name) {
            Some((_, script)) => (*script).to_owned(),
            None => fs::read_to_string(name).map_err(|error| {
                format!(
                    "`{name}` is neither one of {} nor a recipe file: {error}",
                    names().collect::<Vec<_>>().join(", ")
                )
            })?,
        };
        // The shell would take a carriage return for a part of the line.
        let script = script.replace("\r\n", "\n");
        let program = program.map(str::to_owned).or_else(|| {
            let usual = fact(&script, "program")?;
            Some(chosen_program(usual).unwrap_or_else(|| usual.to_owned()))
        });
        let hint = fact(&script, "install").map(|how| format!("; to install it, run {how}")).unwrap_or_default();
        let program =
            program.map(|program| find(&program).ok_or_else(|| format!("no executable `{program}` was found{hint}")));
        // A tab would shift the columns of `runs.tsv`.
        let name = fact(&script, "name").unwrap_or(name).replace(char::is_control, " ");
        Ok(Self { name, program: program.transpose()?, script })
    }

    pub(super) fn fact(&self, key: &str) -> Option<&str> {
        fact(&self.script, key)
    }

    pub(super) fn has(&self, setup: Setup) -> bool {
        if setup == Setup::Plain {
            return self.fact("standalone") != Some("no");
        }
        self.fact("setups").is_some_and(|all| all.split_whitespace().any(|one| one == setup.to_string()))
    }

    pub(super) fn name_and_version(&self) -> String {
        self.version().map_or_else(|| self.name.clone(), |version| format!("{} {version}", self.name))
    }

    fn version(&self) -> Option<String> {
        let program = self.program.as_deref()?;
        let (runner, arguments) = match self.fact("version-command") {
            Some(line) => (Path::new("sh"), vec!["-c", line]),
            None => (program, vec![self.fact("version")?]),
        };
        let (output, began, mut command) = (NamedTempFile::new().ok()?, Instant::now(), Command::new(runner));
        command.args(arguments).env("PROGRAM", program);
        command.stdin(Stdio::null()).stdout(output.reopen().ok()?).stderr(Stdio::null());
        let mut child = command.process_group(0).spawn().ok()?;
        while child.try_wait().ok()?.is_none() {
            if began.elapsed() > FOR_THE_VERSION {
                kill_process_group(Pid::from_child(&child), Signal::KILL).ok()?;
            }
            thread::sleep(POLL);
        }
        version_in(&String::from_utf8_lossy(&fs::read(output.path()).ok()?)).map(str::to_owned)
    }
}

/// The value of the line `# key: value`.
fn fact<'s>(script: &'s str, key: &str) -> Option<&'s str> {
    script.lines().find_map(|line| line.strip_prefix("# ")?.strip_prefix(key)?.strip_prefix(':')).map(str::trim)
}

/// The first word that looks like a version.
fn version_in(text: &str) -> Option<&str> {
    let mut words = text.split_whitespace().map(|word| word.trim_start_matches('v'));
    words.find(|word| word.starts_with(|first: char| first.is_ascii_digit()) && word.contains('.'))
}

/// Looks for a program as a shell does, and where Debian puts servers.
fn find(program: &str) -> Option<PathBuf> {
    let runs = |path: &PathBuf| path.metadata().is_ok_and(|of| of.is_file() && of.permissions().mode() & 0o111 != 0);
    if program.contains('/') {
        return path::absolute(program).ok().filter(runs);
    }
    let path = env::var_os("PATH").unwrap_or_default();
    let folders = env::split_paths(&path).chain(["/usr/local/sbin", "/usr/sbin"].map(PathBuf::from));
    folders.map(|folder| folder.join(program)).find(runs).and_then(|at| path::absolute(at).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_may_not_be_run_is_no_program() {
        let file = NamedTempFile::new().expect("a temporary file");
        assert_eq!(find(&file.path().to_string_lossy()), None);
    }

    #[test]
    fn the_head_of_a_recipe_says_what_it_can_do() {
        let recipe = Recipe::load("mosquitto", Some("sh")).expect("there is a shell");
        assert_eq!([Setup::Tls, Setup::Restart, Setup::Cluster].map(|setup| recipe.has(setup)), [true, true, false]);
    }

    #[test]
    fn replicating_peers_run_only_as_clusters_and_say_how_to_install_them() {
        for name in ["rabbitmq", "nats"] {
            let recipe = Recipe::load(name, Some("sh")).expect("there is a shell");
            assert_eq!([Setup::Plain, Setup::Cluster].map(|setup| recipe.has(setup)), [false, true]);
            assert!(Recipe::load(name, Some("./missing")).is_err_and(|why| why.contains("to install it")));
        }
    }

    #[test]
    fn the_version_is_found_among_other_words() {
        assert_eq!(version_in("mosquitto version 2.1.2\n\nmosquitto is an MQTT v5.0 broker."), Some("2.1.2"));
        assert_eq!(version_in("broker v1.4"), Some("1.4"));
        assert_eq!(version_in("usage: broker [-p 1883]"), None);
    }

    #[test]
    fn a_program_that_does_not_end_has_no_version() {
        let recipe = Recipe { name: "a".to_owned(), script: "# version: 60".to_owned(), program: find("sleep") };
        let began = Instant::now();
        assert_eq!(recipe.name_and_version(), "a");
        assert!(began.elapsed() < Duration::from_secs(50));
    }
}

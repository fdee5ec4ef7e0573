//! A recipe: a shell script that starts a broker, with `# key: value` metadata in its header comments.

use super::node::POLL_INTERVAL;
use rustix::process::{Pid, Signal, kill_process_group};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{self, Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fmt, fs, thread};
use tempfile::NamedTempFile;

/// How long a program may take to print its version. A wrapper script that does not pass on the version option would
/// run forever.
const VERSION_COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

const BUILT_IN_RECIPES: [(&str, &str); 6] = [
    ("nightjar", include_str!("../../recipes/nightjar.sh")),
    ("mosquitto", include_str!("../../recipes/mosquitto.sh")),
    ("flashmq", include_str!("../../recipes/flashmq.sh")),
    ("rumqttd", include_str!("../../recipes/rumqttd.sh")),
    ("rabbitmq", include_str!("../../recipes/rabbitmq.sh")),
    ("nats", include_str!("../../recipes/nats.sh")),
];

/// The broker configuration that a load requires. Recipes read it from `$SETUP`.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Setup {
    Plain,
    Tls,
    /// The broker keeps its sessions across a restart in the same directory.
    Restart,
    /// Three nodes.
    Cluster,
    /// Like `Cluster`, but the broker also lets a node with an empty data directory rejoin the cluster in its old
    /// place.
    Replace,
    /// Like `Restart`, with a bridge to `$REMOTE_PORT`.
    Bridge,
    /// The remote broker for `Bridge`: like `Restart`, without queue limits.
    Remote,
    /// Like `Remote`, but the broker records messages in streams, and has an admin token for querying them.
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
    /// The broker's executable, if the script uses one. The path is absolute because the script runs in the data
    /// directory.
    pub(super) program: Option<PathBuf>,
}

/// The names of the built-in recipes, starting with Nightjar.
pub(super) fn built_in_names() -> impl Iterator<Item = &'static str> {
    BUILT_IN_RECIPES.iter().map(|(name, _)| *name)
}

/// The user's override of the default program, from a variable such as `MOSQUITTO_BIN` (`NATS_BIN` for `nats-server`).
pub(super) fn program_override(default_program: &str) -> Option<String> {
    env::var(format!("{}_BIN", default_program.trim_end_matches("-server").to_uppercase()))
        .ok()
        .filter(|program| !program.is_empty())
}

impl Recipe {
    /// Loads a built-in recipe by name, or a recipe file by path. `program` overrides the recipe's default program.
    pub(super) fn load(name: &str, program: Option<&str>) -> Result<Self, String> {
        let script = match BUILT_IN_RECIPES.iter().find(|(known, _)| *known == name) {
            Some((_, script)) => (*script).to_owned(),
            None => fs::read_to_string(name).map_err(|error| {
                format!(
                    "`{name}` is neither one of {} nor a recipe file: {error}",
                    built_in_names().collect::<Vec<_>>().join(", ")
                )
            })?,
        };
        // The shell would treat a carriage return as part of the line.
        let script = script.replace("\r\n", "\n");
        let program = program.map(str::to_owned).or_else(|| {
            let default_program = metadata_value(&script, "program")?;
            Some(program_override(default_program).unwrap_or_else(|| default_program.to_owned()))
        });
        let hint =
            metadata_value(&script, "install").map(|how| format!("; to install it, run {how}")).unwrap_or_default();
        let program = program.map(|program| {
            find_executable(&program).ok_or_else(|| format!("no executable `{program}` was found{hint}"))
        });
        // Replace control characters in the name, because a tab would shift the columns of `runs.tsv`.
        let name = metadata_value(&script, "name").unwrap_or(name).replace(char::is_control, " ");
        Ok(Self { name, program: program.transpose()?, script })
    }

    pub(super) fn metadata_value(&self, key: &str) -> Option<&str> {
        metadata_value(&self.script, key)
    }

    pub(super) fn supports_setup(&self, setup: Setup) -> bool {
        if setup == Setup::Plain {
            return self.metadata_value("standalone") != Some("no");
        }
        self.metadata_value("setups").is_some_and(|all| all.split_whitespace().any(|one| one == setup.to_string()))
    }

    pub(super) fn name_and_version(&self) -> String {
        self.query_program_version().map_or_else(|| self.name.clone(), |version| format!("{} {version}", self.name))
    }

    fn query_program_version(&self) -> Option<String> {
        let program = self.program.as_deref()?;
        let (runner, arguments) = match self.metadata_value("version-command") {
            Some(line) => (Path::new("sh"), vec!["-c", line]),
            None => (program, vec![self.metadata_value("version")?]),
        };
        let (output, started_at, mut command) = (NamedTempFile::new().ok()?, Instant::now(), Command::new(runner));
        command.args(arguments).env("PROGRAM", program);
        command.stdin(Stdio::null()).stdout(output.reopen().ok()?).stderr(Stdio::null());
        let mut child = command.process_group(0).spawn().ok()?;
        while child.try_wait().ok()?.is_none() {
            if started_at.elapsed() > VERSION_COMMAND_TIMEOUT {
                kill_process_group(Pid::from_child(&child), Signal::KILL).ok()?;
            }
            thread::sleep(POLL_INTERVAL);
        }
        find_version(&String::from_utf8_lossy(&fs::read(output.path()).ok()?)).map(str::to_owned)
    }
}

/// The value that the script's header comment `# key: value` gives for `key`.
fn metadata_value<'s>(script: &'s str, key: &str) -> Option<&'s str> {
    script.lines().find_map(|line| line.strip_prefix("# ")?.strip_prefix(key)?.strip_prefix(':')).map(str::trim)
}

/// Finds the first word in `text` that looks like a version number.
fn find_version(text: &str) -> Option<&str> {
    let mut words = text.split_whitespace().map(|word| word.trim_start_matches('v'));
    words.find(|word| word.starts_with(|first: char| first.is_ascii_digit()) && word.contains('.'))
}

/// Searches for an executable in `PATH`, and in the `sbin` directories where Debian installs servers.
fn find_executable(program: &str) -> Option<PathBuf> {
    let runs = |path: &PathBuf| path.metadata().is_ok_and(|of| of.is_file() && of.permissions().mode() & 0o111 != 0);
    if program.contains('/') {
        return path::absolute(program).ok().filter(runs);
    }
    let path = env::var_os("PATH").unwrap_or_default();
    let directories = env::split_paths(&path).chain(["/usr/local/sbin", "/usr/sbin"].map(PathBuf::from));
    directories.map(|directory| directory.join(program)).find(runs).and_then(|at| path::absolute(at).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_non_executable_file_is_not_found_as_a_program() {
        let file = NamedTempFile::new().expect("a temporary file");
        assert_eq!(find_executable(&file.path().to_string_lossy()), None);
    }

    #[test]
    fn recipe_metadata_lists_the_supported_setups() {
        let recipe = Recipe::load("mosquitto", Some("sh")).expect("there is a shell");
        assert_eq!(
            [Setup::Tls, Setup::Restart, Setup::Cluster].map(|setup| recipe.supports_setup(setup)),
            [true, true, false]
        );
    }

    #[test]
    fn rabbitmq_and_nats_support_only_clusters_and_have_install_hints() {
        for name in ["rabbitmq", "nats"] {
            let recipe = Recipe::load(name, Some("sh")).expect("there is a shell");
            assert_eq!([Setup::Plain, Setup::Cluster].map(|setup| recipe.supports_setup(setup)), [false, true]);
            assert!(Recipe::load(name, Some("./missing")).is_err_and(|why| why.contains("to install it")));
        }
    }

    #[test]
    fn the_version_is_found_among_other_words() {
        assert_eq!(find_version("mosquitto version 2.1.2\n\nmosquitto is an MQTT v5.0 broker."), Some("2.1.2"));
        assert_eq!(find_version("broker v1.4"), Some("1.4"));
        assert_eq!(find_version("usage: broker [-p 1883]"), None);
    }

    #[test]
    fn version_detection_times_out_for_a_hanging_program() {
        let recipe =
            Recipe { name: "a".to_owned(), script: "# version: 60".to_owned(), program: find_executable("sleep") };
        let started_at = Instant::now();
        assert_eq!(recipe.name_and_version(), "a");
        assert!(started_at.elapsed() < Duration::from_secs(50));
    }
}

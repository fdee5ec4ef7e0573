//! A private Docker engine for one test.

use crate::support::broker::free_port;
use crate::support::{secs, wait_until};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

/// The variable that names a cache directory for root file systems. The default is in Cargo's target directory.
const CACHE_DIRECTORY_VARIABLE: &str = "NIGHTJAR_DOCKER_CACHE";

/// Prepares the namespaces of the engine. The private /run hides the sockets of another engine and its containerd.
const DAEMON_SCRIPT: &str = r#"ip link set lo up && mount -t tmpfs tmpfs /run && exec dockerd "$@""#;

/// An engine in its own network and mount namespaces, so this machine's bridges, packet filter and mounts are not
/// changed. To reach a container, a process must be in that network namespace too.
pub(crate) struct DockerEngine {
    daemon: Child,
    directory: tempfile::TempDir,
}

/// Runs a command. Panics with its output if it fails.
#[track_caller]
pub(crate) fn run(command: &mut Command) -> String {
    let output = command.stdin(Stdio::null()).output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    expect_success(&format!("{command:?}"), &output)
}

#[track_caller]
pub(crate) fn expect_success(what: &str, output: &Output) -> String {
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{what}: {}\n{out}{err}", output.status);
    out.trim_end().to_owned()
}

pub(crate) fn succeeds(command: &mut Command) -> bool {
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok_and(|s| s.success())
}

/// With cgroup v1, a group below the test's own, so that the test's memory limit also covers the containers.
fn parent_cgroup(directory: &Path) -> Option<String> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let own = groups.lines().find_map(|line| line.split_once(":memory:"))?.1;
    Some(format!("{}/{}", own.trim_end_matches('/'), directory.file_name()?.display()))
}

impl DockerEngine {
    /// Starts an engine whose files are all in a temporary directory.
    pub(crate) fn start() -> Self {
        Self::start_with(&[])
            .or_else(|_| Self::start_with(&["--iptables=false", "--ip6tables=false"]))
            .unwrap_or_else(|log| panic!("dockerd does not start; the test must run as root:\n{log}"))
    }

    fn start_with(options: &[&str]) -> Result<Self, String> {
        let help = Command::new("dockerd").arg("--help").output().expect("dockerd is missing: install docker.io");
        let directory = tempfile::Builder::new().prefix("nightjar-docker-").tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        fs::write(path("daemon.json"), "{}").unwrap();
        let log = File::create(path("dockerd.log")).unwrap();
        let mut command = Command::new("unshare");
        command.args(["--net", "--mount", "sh", "-c", DAEMON_SCRIPT, "dockerd"]).args(options);
        command.arg("--data-root").arg(path("data")).arg("--exec-root").arg(path("exec"));
        command.arg("--pidfile").arg(path("docker.pid")).arg("--config-file").arg(path("daemon.json"));
        command.args(["--host", &Self::address(directory.path()), "--exec-opt", "native.cgroupdriver=cgroupfs"]);
        command.args(parent_cgroup(directory.path()).map(|group| format!("--cgroup-parent={group}")));
        // Older engines lower their OOM score, which needs a capability that root in a container does not have.
        if String::from_utf8_lossy(&help.stdout).contains("--oom-score-adjust") {
            command.arg("--oom-score-adjust=0");
        }
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        let mut engine = Self { daemon: command.spawn().unwrap(), directory };
        let mut answers = false;
        wait_until("dockerd answers or ends", secs(60), || {
            answers = succeeds(engine.docker_command().arg("ps"));
            answers || engine.daemon.try_wait().unwrap().is_some()
        });
        if answers { Ok(engine) } else { Err(engine.read_daemon_log()) }
    }

    fn address(directory: &Path) -> String {
        format!("unix://{}/docker.sock", directory.display())
    }

    fn read_daemon_log(&self) -> String {
        fs::read_to_string(self.directory.path().join("dockerd.log")).unwrap_or_default()
    }

    /// A directory for the test's files.
    pub(crate) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// A command that runs in the engine's network namespace, with `DOCKER_HOST` set to the engine.
    pub(crate) fn program_command(&self, name: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/proc/{}/ns/net", self.daemon.id())).arg(name);
        command.env("DOCKER_HOST", Self::address(self.directory())).env_remove("DOCKER_CONTEXT");
        // The classic builder needs no plugin.
        command.env("DOCKER_BUILDKIT", "0");
        command
    }

    pub(crate) fn docker_command(&self) -> Command {
        self.program_command("docker")
    }

    pub(crate) fn has_compose_plugin(&self) -> bool {
        succeeds(self.docker_command().args(["compose", "version"]))
    }

    /// `docker compose`, or Debian's `docker-compose`.
    pub(crate) fn compose_command(&self) -> Command {
        if self.has_compose_plugin() {
            let mut command = self.docker_command();
            command.arg("compose");
            return command;
        }
        self.program_command("docker-compose")
    }

    /// Builds a small Debian image with these packages and an optional entry point. The files come from Debian's
    /// archive, because a registry may not be reachable.
    pub(crate) fn build_debian_image(
        &self,
        image: &str,
        packages: &str,
        entry: Option<&str>,
        and_then: impl FnOnce(&Path),
    ) {
        let cache = std::env::var_os(CACHE_DIRECTORY_VARIABLE)
            .map_or_else(|| Path::new(env!("CARGO_TARGET_TMPDIR")).join("docker"), PathBuf::from);
        fs::create_dir_all(&cache).unwrap();
        let archive = cache.join(format!("{}.tar", packages.replace(',', "+")));
        if !archive.exists() {
            let root = self.directory.path().join("root");
            let mut command = Command::new("debootstrap");
            command.args(["--variant=minbase", &format!("--include={packages}"), "bookworm"]).arg(&root);
            run(command.env("DEBIAN_FRONTEND", "noninteractive"));
            and_then(&root);
            let new = archive.with_extension("new");
            run(Command::new("tar").arg("-C").arg(&root).arg("-cf").arg(&new).arg("."));
            fs::rename(new, &archive).unwrap();
            fs::remove_dir_all(&root).unwrap();
        }
        let mut import = self.docker_command();
        import.arg("import");
        entry.map(|entry| import.args(["--change", &format!("ENTRYPOINT [\"{entry}\"]")]));
        run(import.arg(&archive).arg(image));
    }
}

impl Drop for DockerEngine {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = self.read_daemon_log();
            let last: Vec<&str> = log.lines().rev().take(20).collect();
            eprintln!("dockerd, the last first:\n{}", last.join("\n"));
        }
        if matches!(self.daemon.try_wait(), Ok(None)) {
            let _ = Command::new("kill").arg(self.daemon.id().to_string()).status();
            let _ = self.daemon.wait();
        }
        let Some(group) = parent_cgroup(self.directory()) else { return };
        for controller in fs::read_dir("/sys/fs/cgroup").into_iter().flatten().flatten() {
            let _ = fs::remove_dir(controller.path().join(group.trim_start_matches('/')));
        }
    }
}

/// The host ports that are passed to the Compose file as environment variables.
pub(crate) struct HostPorts {
    pub(crate) mqtt: u16,
    pub(crate) dashboard: u16,
    pub(crate) mosquitto: u16,
    pub(crate) prometheus: u16,
    /// The MQTT port and the admin API port of each node.
    pub(crate) node_ports: [(u16, u16); 5],
}

impl HostPorts {
    pub(crate) fn allocate() -> Self {
        let nodes = [(); 5].map(|()| (free_port(), free_port()));
        Self {
            mqtt: free_port(),
            dashboard: free_port(),
            mosquitto: free_port(),
            prometheus: free_port(),
            node_ports: nodes,
        }
    }

    pub(crate) fn set_environment_variables(&self, command: &mut Command) {
        command.env("MQTT_PORT", self.mqtt.to_string());
        command.env("DASHBOARD_PORT", self.dashboard.to_string());
        command.env("MOSQUITTO_PORT", self.mosquitto.to_string());
        command.env("PROMETHEUS_PORT", self.prometheus.to_string());
        for (number, (clients, admin)) in self.node_ports.iter().enumerate() {
            command.env(format!("NODE{}_PORT", number + 1), clients.to_string());
            command.env(format!("NODE{}_ADMIN_PORT", number + 1), admin.to_string());
        }
    }
}

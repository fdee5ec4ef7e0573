//! The Docker engine for a test: the machine's own, or a private one that the test starts.

use crate::support::broker::free_port;
use crate::support::{secs, wait_until};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

/// The variable that names a cache directory for root file systems. Without it, each run rebuilds them.
const CACHE_DIRECTORY_VARIABLE: &str = "NIGHTJAR_DOCKER_CACHE";

/// The Docker engine.
pub(crate) struct DockerEngine {
    private_engine: Option<EngineProcess>,
    directory: tempfile::TempDir,
}

/// An engine that this test has started in its own network namespace, so this machine's bridges and packet filter are
/// not changed. To reach a container a process must be in that namespace too.
struct EngineProcess {
    daemon: Child,
    address: String,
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

impl DockerEngine {
    /// Uses the machine's engine if it works, and starts a private one otherwise.
    pub(crate) fn find_or_start() -> Self {
        let directory = tempfile::Builder::new().prefix("nightjar-docker-").tempdir().unwrap();
        let mut engine = Self { private_engine: None, directory };
        if succeeds(engine.docker_command().arg("info")) && succeeds(engine.docker_command().args(["ps"])) {
            println!("docker: the engine of this machine");
            return engine;
        }
        for (how, options) in [("", &[][..]), (" without iptables", &["--iptables=false", "--ip6tables=false"][..])] {
            if let Some(private_engine) = engine.start(options) {
                engine.private_engine = Some(private_engine);
                println!("docker: an engine of our own, in a network of its own{how}");
                return engine;
            }
        }
        panic!("dockerd does not start:\n{}", engine.read_daemon_log());
    }

    fn read_daemon_log(&self) -> String {
        fs::read_to_string(self.directory.path().join("dockerd.log")).unwrap_or_default()
    }

    /// Starts a private engine. Its files are in the test's directory, so it leaves nothing and affects no other
    /// engine.
    fn start(&self, options: &[&str]) -> Option<EngineProcess> {
        let directory = self.directory.path();
        let address = format!("unix://{}/docker.sock", directory.display());
        let log = File::create(directory.join("dockerd.log")).unwrap();
        let mut command = Command::new("unshare");
        command.args(["--net", "sh", "-c", "ip link set lo up && exec dockerd \"$@\"", "dockerd", "--data-root"]);
        command.arg(directory.join("data")).arg("--exec-root").arg(directory.join("exec"));
        command.arg("--pidfile").arg(directory.join("docker.pid")).arg("--host").arg(&address);
        // Lowering the OOM score needs a capability that root in a container does not have.
        command.arg("--oom-score-adjust=0").args(options);
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        let mut private_engine =
            EngineProcess { daemon: command.spawn().expect("dockerd is there: apt-get install docker.io"), address };
        let mut answers = false;
        wait_until("dockerd answers or ends", secs(60), || {
            answers = succeeds(Command::new("docker").args(["--host", &private_engine.address, "info"]));
            answers || private_engine.daemon.try_wait().unwrap().is_some()
        });
        answers.then_some(private_engine)
    }

    /// A directory for the test's files.
    pub(crate) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// A command that runs in the engine's network namespace, with `DOCKER_HOST` set to the engine.
    pub(crate) fn program_command(&self, name: &str) -> Command {
        let Some(private_engine) = &self.private_engine else { return Command::new(name) };
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/proc/{}/ns/net", private_engine.daemon.id())).arg(name);
        command.env("DOCKER_HOST", &private_engine.address).env_remove("DOCKER_CONTEXT");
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
            .map_or_else(|| self.directory.path().join("cache"), PathBuf::from);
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
        let Some(private_engine) = &mut self.private_engine else { return };
        if std::thread::panicking() {
            let log = fs::read_to_string(self.directory.path().join("dockerd.log")).unwrap_or_default();
            let last: Vec<&str> = log.lines().rev().take(20).collect();
            eprintln!("dockerd, the last first:\n{}", last.join("\n"));
        }
        let _ = Command::new("kill").arg(private_engine.daemon.id().to_string()).status();
        let _ = private_engine.daemon.wait();
        // A leftover mount would prevent the removal of the directory.
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
        let directory = self.directory.path().to_str().unwrap_or_default();
        for mount in
            mounts.lines().rev().filter_map(|line| line.split(' ').nth(1)).filter(|at| at.starts_with(directory))
        {
            let _ = Command::new("umount").arg(mount).status();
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

//! A running Compose deployment, with helpers to query and control it.

use crate::engine::{DockerEngine, HostPorts, run};
use crate::image::{self, BUILD_IMAGE};
use crate::project::copy_deployment_files;
use crate::support::broker::program;
use crate::support::{secs, wait_until};
use crate::traffic::{Brokers, no_message_is_lost_while};
use serde_json::Value;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// The base image for Nightjar, with only `debian:bookworm-slim` and certificates. HAProxy and mosquitto use another
/// image, so that their libraries cannot hide one that Nightjar lacks.
pub(crate) const RUNTIME_BASE_IMAGE: &str = "nightjar-test/run:1";
pub(crate) const TOOLS_IMAGE: &str = "nightjar-test/tools:1";
const PROMETHEUS_IMAGE: &str = "nightjar-test/prometheus:1";
pub(crate) const NIGHTJAR_IMAGE: &str = "nightjar-test/nightjar:1";

pub(crate) const NODE_SERVICES: [&str; 3] = ["node1", "node2", "node3"];
pub(crate) const ALL_FIVE_NODES: [&str; 5] = ["node1", "node2", "node3", "node4", "node5"];

/// A Compose deployment in containers. It is stopped and removed on drop.
pub(crate) struct ComposeDeployment {
    pub(crate) engine: DockerEngine,
    pub(crate) ports: HostPorts,
    pub(crate) project_name: String,
    clone_directory: PathBuf,
    /// A cache of the secrets, because each lookup starts a container.
    cached_secrets: RefCell<BTreeMap<String, String>>,
}

impl ComposeDeployment {
    /// Prepares a deployment whose image gets the binary of the tests.
    pub(crate) fn prebuilt() -> Self {
        let deployment = Self::prepare("prebuilt");
        deployment.install_binary(&program());
        deployment
    }

    /// Prepares a deployment whose image is compiled by the Dockerfile.
    pub(crate) fn from_source() -> Self {
        let deployment = Self::prepare("nightjar");
        image::create_build_image(&deployment.engine);
        deployment
    }

    /// Prepares a Docker engine with all images except Nightjar's, without starting any service.
    fn prepare(build_target: &str) -> Self {
        let engine = DockerEngine::start();
        let tree = create_clone(engine.directory(), build_target);
        build_base_images(&engine);
        let project = format!("nightjar-test-{}", std::process::id());
        Self {
            engine,
            ports: HostPorts::allocate(),
            project_name: project,
            clone_directory: tree,
            cached_secrets: RefCell::default(),
        }
    }

    /// Puts a binary where the Dockerfile's target `prebuilt` expects it.
    pub(crate) fn install_binary(&self, binary: &str) {
        let target = self.clone_directory.join("target");
        run(Command::new("install").args(["-D", binary]).arg(target.join("release/nightjar")));
        run(Command::new("chown").args(["-R", "1000:1000"]).arg(target));
    }

    /// Replaces the deployment files with those of a commit.
    pub(crate) fn check_out(&self, commit: &str) {
        let archive = self.engine.directory().join("commit.tar");
        run(Command::new("git").args(["archive", "-o"]).arg(&archive).args([commit, "docker-compose.yml", "deploy"]));
        self.run(&format!("rm -r deploy && tar -xf {}", archive.display()));
    }

    pub(crate) fn update_clone(&self) {
        copy_deployment_files(&self.clone_directory);
    }

    #[track_caller]
    pub(crate) fn run(&self, lines: &str) -> String {
        run(&mut self.shell_command(lines))
    }

    /// Runs commands that must fail, and returns their error output.
    #[track_caller]
    pub(crate) fn run_failing(&self, lines: &str) -> String {
        let output = self.shell_command(lines).output().unwrap();
        assert!(!output.status.success(), "{lines} succeeded");
        String::from_utf8(output.stderr).unwrap()
    }

    /// Runs commands while counted messages cross the bridge in both directions.
    pub(crate) fn run_with_traffic(&self, name: &str, lines: &str) {
        let mut shell = None;
        no_message_is_lost_while(self, name, || {
            let start = || KillOnDrop(self.shell_command(lines).stdin(Stdio::null()).spawn().unwrap());
            let status = shell.get_or_insert_with(start).0.try_wait().unwrap();
            assert!(status.is_none_or(|status| status.success()), "{lines} failed");
            status.is_none()
        });
    }

    /// The time at which a running service was started.
    #[track_caller]
    pub(crate) fn start_time(&self, service: &str) -> String {
        assert_eq!(self.inspect_container(service, "{{.State.Status}}"), "running", "{service}");
        self.inspect_container(service, "{{.State.StartedAt}}")
    }

    #[track_caller]
    pub(crate) fn expect_no_restart(&self, action: impl FnOnce()) {
        let starts = || ["node1", "node2", "node3", "haproxy", "mosquitto"].map(|service| self.start_time(service));
        let before = starts();
        action();
        assert_eq!(starts(), before, "a service was restarted");
    }

    /// Runs commands that must fail with this error before they stop any container.
    #[track_caller]
    pub(crate) fn expect_refusal(&self, lines: &str, error: &str) {
        self.expect_no_restart(|| {
            let output = self.run_failing(lines);
            print!("{output}");
            assert!(output.contains(error), "expected: {error}");
        });
    }

    pub(crate) fn read_secret(&self, name: &str) -> String {
        let print = || run(&mut self.shell_command(&format!("docker compose run --rm -T credentials {name}")));
        self.cached_secrets.borrow_mut().entry(name.to_owned()).or_insert_with(print).clone()
    }

    fn set_image_variables(command: &mut Command) {
        command
            .env("NIGHTJAR_IMAGE", NIGHTJAR_IMAGE)
            .env("HAPROXY_IMAGE", TOOLS_IMAGE)
            .env("MOSQUITTO_IMAGE", TOOLS_IMAGE);
        command.env("PROMETHEUS_IMAGE", PROMETHEUS_IMAGE).env("NIGHTJAR_PROFILE", "quick");
    }

    /// A shell command that runs in the root of the clone, with the test's project, images and ports.
    pub(crate) fn shell_command(&self, line: &str) -> Command {
        // A test has no terminal.
        let mut line = line.replace("docker compose exec ", "docker compose exec -T ");
        if line.contains("docker compose ") && !self.engine.has_compose_plugin() {
            line = line.replace("docker compose ", "docker-compose ");
        }
        let mut shell = self.engine.program_command("bash");
        shell.args(["-ec", &line]).current_dir(&self.clone_directory).env("COMPOSE_PROJECT_NAME", &self.project_name);
        Self::set_image_variables(&mut shell);
        self.ports.set_environment_variables(&mut shell);
        shell
    }

    /// A Compose command with the `watch` profile, which Prometheus requires.
    pub(crate) fn compose_command(&self) -> Command {
        self.compose_with(&["--profile", "watch"])
    }

    fn compose_with(&self, arguments: &[&str]) -> Command {
        let mut command = self.engine.compose_command();
        command.args(arguments).arg("-p").arg(&self.project_name).current_dir(&self.clone_directory);
        Self::set_image_variables(&mut command);
        self.ports.set_environment_variables(&mut command);
        command
    }

    pub(crate) fn container_id(&self, service: &str) -> String {
        // The versions of `compose ps` differ in whether they list stopped containers.
        let filters = [&format!("service={service}"), "oneoff=False"];
        let filters = filters.map(|label| format!("--filter=label=com.docker.compose.{label}"));
        run(self.engine.docker_command().args(["ps", "-q", "--latest"]).args(filters))
    }

    pub(crate) fn inspect_container(&self, service: &str, what: &str) -> String {
        run(self.engine.docker_command().args(["inspect", "-f", what, &self.container_id(service)]))
    }

    /// Starts missing services and waits until everything works.
    #[track_caller]
    pub(crate) fn start_services(&self) {
        run(self.compose_with(&[]).args(["up", "-d"]));
        self.wait_until_ready();
    }

    /// Waits until all services of the deployment are ready.
    #[track_caller]
    pub(crate) fn wait_until_ready(&self) {
        for service in NODE_SERVICES.iter().chain(&["mosquitto", "haproxy"]) {
            wait_until(&format!("{service} is healthy"), secs(120), || {
                self.inspect_container(service, "{{.State.Health.Status}}") == "healthy"
            });
        }
        self.wait_for_nodes(&NODE_SERVICES);
    }

    /// Waits until exactly these nodes form a ready cluster, HAProxy uses them and one of them runs the bridge.
    #[track_caller]
    pub(crate) fn wait_for_nodes(&self, nodes: &[&str]) {
        let serves = |node: &&str| {
            self.try_ctl(node, &["cluster", "status"]).is_some_and(|status| is_cluster_serving(&status, nodes))
        };
        wait_until(&format!("{nodes:?} serve"), secs(60), || nodes.iter().all(serves));
        wait_until(&format!("HAProxy sends to {nodes:?}"), secs(60), || self.haproxy_backend_nodes() == nodes);
        wait_until(&format!("one of {nodes:?} runs the bridge"), secs(60), || {
            nodes.iter().filter(|node| self.runs_the_bridge(node)).count() == 1
        });
    }

    /// The nodes that HAProxy uses.
    fn haproxy_backend_nodes(&self) -> Vec<String> {
        let ask = "exec 3<>/dev/tcp/127.0.0.1/8404; printf 'GET /metrics HTTP/1.0\\r\\n\\r\\n' >&3; cat <&3";
        nodes_up_in_haproxy(&run(self.engine.docker_command().args([
            "exec",
            &self.container_id("haproxy"),
            "bash",
            "-c",
            ask,
        ])))
    }

    pub(crate) fn runs_the_bridge(&self, node: &str) -> bool {
        self.try_ctl(node, &["bridge", "show", "mosquitto"]).is_some_and(|bridge| bridge["state"] == "connected")
    }

    /// Runs `nightjar ctl --json` on a node. Returns `None` if the command fails.
    fn try_ctl(&self, node: &str, arguments: &[&str]) -> Option<Value> {
        let container = self.container_id(node);
        let mut command = self.engine.docker_command();
        let output = command.args(["exec", &container, "nightjar", "ctl", "--json"]).args(arguments).output().unwrap();
        output.status.success().then(|| serde_json::from_slice(&output.stdout).unwrap())
    }

    #[track_caller]
    pub(crate) fn ctl(&self, node: &str, arguments: &[&str]) -> Value {
        self.try_ctl(node, arguments).unwrap_or_else(|| panic!("{node} does not answer {arguments:?}"))
    }

    /// Queries the Prometheus API, and returns the `data` of its response.
    #[track_caller]
    pub(crate) fn query_prometheus(&self, what: &str, arguments: &[&str]) -> Value {
        let mut curl = self.engine.program_command("curl");
        curl.args(["-sfG", &format!("http://127.0.0.1:{}/api/v1/{what}", self.ports.prometheus)]).args(arguments);
        let mut answer: Value = serde_json::from_str(&run(&mut curl)).unwrap();
        answer["data"].take()
    }

    pub(crate) fn client_command(&self, program: &str, port: u16, password: &str) -> Command {
        let mut command = self.engine.program_command(program);
        command.args(["-h", "127.0.0.1", "-p", &port.to_string(), "-u", "client", "-P", password]);
        command
    }

    /// The command that runs a mosquitto client directly against this node.
    pub(crate) fn node_client_command(&self, node: usize, program: &str) -> Command {
        self.client_command(program, self.ports.node_ports[node].0, &self.read_secret("nightjar_client_password"))
    }
}

impl Brokers for ComposeDeployment {
    fn nightjar_client(&self, program: &str) -> Command {
        self.client_command(program, self.ports.mqtt, &self.read_secret("nightjar_client_password"))
    }

    fn mosquitto_client(&self, program: &str) -> Command {
        self.client_command(program, self.ports.mosquitto, &self.read_secret("mosquitto_client_password"))
    }
}

/// Whether the output of `cluster status` shows a working cluster in which exactly these nodes are up.
pub(crate) fn is_cluster_serving(status: &Value, nodes: &[&str]) -> bool {
    let up = status["nodes"].as_array().unwrap().iter().filter(|node| node["up"] == true);
    let up: Vec<_> = up.map(|node| node["name"].as_str().unwrap()).collect();
    let all = up.len() == nodes.len() && nodes.iter().all(|node| up.contains(node));
    all && status["has_quorum"] == true && status["shards_without_leader"].as_array().unwrap().is_empty()
}

/// The nodes that are up according to HAProxy's metrics.
pub(crate) fn nodes_up_in_haproxy(metrics: &str) -> Vec<String> {
    let is_up =
        |line: &&str| line.starts_with("haproxy_server_status{proxy=\"nightjar\"") && line.ends_with("state=\"UP\"} 1");
    let name = |line: &str| Some(line.split_once("server=\"")?.1.split_once('"')?.0.to_owned());
    metrics.lines().filter(is_up).filter_map(name).collect()
}

impl Drop for ComposeDeployment {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for arguments in [&["ps"][..], &["logs", "--tail", "40"]] {
                let output = self.compose_command().args(arguments).output();
                eprintln!("{}", output.map(|o| String::from_utf8_lossy(&o.stdout).into_owned()).unwrap_or_default());
            }
        }
        let _ = self.compose_command().args(["down", "-v", "-t", "5"]).output();
    }
}

/// A process that is killed when this is dropped.
pub(crate) struct KillOnDrop(pub(crate) Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Creates a fresh clone of the repository's deployment files, with an override file that selects the test's base
/// images.
fn create_clone(directory: &Path, build_target: &str) -> PathBuf {
    let tree = directory.join("tree");
    copy_deployment_files(&tree);
    image::copy_dockerfile_inputs(&tree);
    let arguments = format!("{{BUILD_IMAGE: '{BUILD_IMAGE}', RUN_IMAGE: '{RUNTIME_BASE_IMAGE}'}}");
    let images = format!("services: {{secrets: {{build: {{target: {build_target}, args: {arguments}}}}}}}");
    fs::write(tree.join("docker-compose.override.yml"), images).unwrap();
    // The clone belongs to an ordinary user, so that a file created by root is noticed.
    run(Command::new("chown").args(["-R", "1000:1000"]).arg(&tree));
    tree
}

fn build_base_images(engine: &DockerEngine) {
    engine.build_debian_image(RUNTIME_BASE_IMAGE, "ca-certificates", None, |_| ());
    // The other images share one root file system, because each takes minutes to install.
    let packages = "ca-certificates,gcc,haproxy,libc6-dev,make,mosquitto,mosquitto-clients,prometheus,wget";
    for (image, entry) in [(TOOLS_IMAGE, None), (PROMETHEUS_IMAGE, Some("prometheus"))] {
        engine.build_debian_image(image, packages, entry, |root| {
            // Create the data directory that mosquitto's official image has.
            let data = root.join("mosquitto/data");
            fs::create_dir_all(&data).unwrap();
            fs::create_dir_all(root.join("mosquitto/config")).unwrap();
            chown(&data, Some(1883), Some(1883)).unwrap();
        });
    }
}

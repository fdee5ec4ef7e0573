//! Runs the services of a Compose file as processes in private namespaces.

use crate::deployment::{KillOnDrop, is_cluster_serving, nodes_up_in_haproxy};
use crate::engine::{expect_success, run, succeeds};
use crate::project::{ComposeProject, copy_deployment_files};
use crate::support::broker::program;
use crate::support::{ms, need, secs, wait_until};
use crate::traffic::Brokers;
use crate::{source_path, yaml_keys, yaml_strings};
use serde_json::Value;
use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tempfile::TempDir;
use yaml_rust2::Yaml;

const UNSHARE_OPTIONS: [&str; 3] = ["--map-root-user", "--net", "--mount"];
const IMAGE_TAG_FILE: &str = "tags/nightjar:latest";
const HOST_NAMES: [&str; 7] = ["node1", "node2", "node3", "node4", "node5", "haproxy", "mosquitto"];

pub(super) struct ProcessStack {
    /// The resolved definition from which each container was created.
    container_definitions: RefCell<BTreeMap<String, Yaml>>,
    running_containers: RefCell<BTreeMap<String, KillOnDrop>>,
    /// The process that keeps the network and user namespaces alive.
    namespace_holder: KillOnDrop,
    directory: TempDir,
    /// The passwords of the user `client` at Nightjar and at mosquitto, cached at their first use.
    client_passwords: OnceCell<[String; 2]>,
}

fn search_path() -> String {
    format!("{}:/usr/sbin", std::env::var("PATH").unwrap())
}

impl ProcessStack {
    /// A fresh clone, with no volumes.
    pub(super) fn new() -> Self {
        let stack = Self::without_files("172.16.83");
        stack.update_clone();
        stack
    }

    /// A clone of an earlier commit.
    pub(super) fn of_commit(commit: &str) -> Self {
        let stack = Self::without_files("172.31.83");
        let archive = source_path(&format!("tests/deploy/layouts/{commit}.tar.gz"));
        run(Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(stack.path("")));
        stack.adapt_haproxy_config();
        stack.write_service_files("plain", "0:0", &["/tmp\ttmpfs\trw".to_owned()], &[]);
        stack
    }

    fn without_files(network_prefix: &str) -> Self {
        let shell = |line: &str| succeeds(Command::new("sh").args(["-c", line]).env("PATH", search_path()));
        for tool in
            ["ip", "nsenter", "pkill", "python3", "curl", "haproxy", "mosquitto", "mosquitto_passwd", "mosquitto_sub"]
        {
            need(tool, shell(&format!("command -v {tool}")));
        }
        let probe =
            format!("unshare {} --pid --fork --mount-proc ip link add probe type bridge", UNSHARE_OPTIONS.join(" "));
        need("namespaces with a bridge, by unshare", shell(&probe));

        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        for name in ["bin", "clone", "image", "images", "images/built", "logs", "root", "tags", "volumes"] {
            fs::create_dir(path(name)).unwrap();
        }
        fs::write(path(IMAGE_TAG_FILE), "built").unwrap();
        symlink(fs::canonicalize(program()).unwrap(), path("bin/nightjar")).unwrap();
        symlink(fs::canonicalize(source_path("tests/deploy/processes/docker")).unwrap(), path("bin/docker")).unwrap();
        let mut command = Command::new("unshare");
        command
            .args(UNSHARE_OPTIONS)
            .arg("sh")
            .arg(source_path("tests/deploy/processes/network.sh"))
            .arg(network_prefix)
            .args(HOST_NAMES);
        command.env("PATH", search_path()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut network = KillOnDrop(command.spawn().unwrap());
        let mut line = String::new();
        BufReader::new(network.0.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line, "ready\n", "network.sh failed");
        let stack = Self {
            container_definitions: RefCell::default(),
            running_containers: RefCell::default(),
            namespace_holder: network,
            directory,
            client_passwords: OnceCell::new(),
        };
        // The namespace has only one user, so ownership cannot change.
        stack.replace_program("chown", "");
        stack
    }

    /// Replaces a program of the image with a shell script.
    pub(super) fn replace_program(&self, name: &str, script: &str) {
        write_script(&self.directory.path().join("image").join(name), script);
    }

    /// `docker compose build`. In the new image, `nightjar` runs this script before the binary.
    pub(super) fn build_image(&self, id: &str, script: &str) {
        let image = self.directory.path().join("images").join(id);
        fs::create_dir_all(&image).unwrap();
        write_script(&image.join("nightjar"), &format!("{script}\nexec /opt/nightjar/nightjar \"$@\""));
        fs::write(self.directory.path().join(IMAGE_TAG_FILE), id).unwrap();
    }

    fn current_image(&self) -> String {
        fs::read_to_string(self.directory.path().join(IMAGE_TAG_FILE)).unwrap().trim_end().to_owned()
    }

    pub(super) fn image_of(&self, service: &str) -> String {
        fs::read_to_string(self.service_file(service, "image")).unwrap().trim_end().to_owned()
    }

    fn service_file(&self, service: &str, name: &str) -> PathBuf {
        self.directory.path().join("services").join(service).join(name)
    }

    /// A path in the clone.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join("clone").join(name)
    }

    pub(super) fn volume_path(&self, name: &str) -> PathBuf {
        self.directory.path().join("volumes").join(name)
    }

    /// Updates the clone to the current files. Containers of long-running services keep their definitions.
    pub(super) fn update_clone(&self) {
        copy_deployment_files(&self.directory.path().join("clone"));
        self.adapt_haproxy_config();
        self.create_containers(&["secrets", "credentials"]);
    }

    /// Docker's name server does not exist here, so HAProxy uses the hosts file. No other file is changed.
    fn adapt_haproxy_config(&self) {
        let path = self.path("deploy/compose/haproxy.cfg");
        let shipped = fs::read_to_string(&path).unwrap();
        let sections: Vec<_> = shipped.split("\n\n").filter(|section| !section.contains("nameserver")).collect();
        fs::write(path, sections.join("\n\n").replace(" resolvers docker", "")).unwrap();
    }

    /// Defines the containers of these services from the current Compose files.
    pub(super) fn create_containers(&self, services: &[&str]) {
        self.define_containers(&self.resolve_project(), services);
    }

    pub(super) fn resolve_project(&self) -> ComposeProject {
        ComposeProject::resolve(&self.path(""))
    }

    fn define_containers(&self, project: &ComposeProject, services: &[&str]) {
        for name in services {
            let service = project.service_definition(name);
            self.container_definitions.borrow_mut().insert((*name).to_owned(), service.clone());
            let mut mounts: Vec<_> =
                yaml_strings(&service["tmpfs"]).iter().map(|path| format!("{path}\ttmpfs\trw")).collect();
            for mount in project.mounts(name) {
                let is_volume = !Path::new(&mount.source).is_absolute();
                let source = self.volume_path(&mount.source);
                if is_volume {
                    fs::create_dir_all(&source).unwrap();
                }
                // Docker would create the missing path, with root as its owner.
                assert!(source.exists(), "{name} mounts {}, which does not exist", mount.source);
                let mode = if mount.is_read_only { "ro" } else { "rw" };
                mounts.push(format!("{}\t{}\t{mode}", mount.target, source.display()));
            }
            let variable = |key: &str| format!("{key}={}", service["environment"][key].as_str().unwrap());
            let mut environment: Vec<_> = yaml_keys(&service["environment"]).into_iter().map(variable).collect();
            let (mut entrypoint, mut command) =
                (yaml_strings(&service["entrypoint"]), yaml_strings(&service["command"]));
            // Apply the Dockerfile's default environment and command.
            if name.starts_with("node") {
                environment.push("NIGHTJAR_CONFIG=/etc/nightjar/nightjar.toml".to_owned());
                (entrypoint, command) = (vec!["nightjar"], vec!["serve"]);
            }
            let directory =
                self.write_service_files(name, service["user"].as_str().unwrap_or("1883:1883"), &mounts, &environment);
            write_lines(&directory.join("entrypoint"), &entrypoint);
            write_lines(&directory.join("command"), &command);
        }
    }

    /// Writes the service definition that the fake `docker` script, next to this source file, reads.
    fn write_service_files(&self, name: &str, user: &str, mounts: &[String], environment: &[String]) -> PathBuf {
        let directory = self.directory.path().join("services").join(name);
        fs::create_dir_all(&directory).unwrap();
        write_lines(&directory.join("image"), &[self.current_image()]);
        write_lines(&directory.join("user"), &[user]);
        write_lines(&directory.join("mounts"), mounts);
        write_lines(&directory.join("environment"), environment);
        directory
    }

    /// The command that runs a program on the simulated Docker host, in the clone's directory.
    pub(super) fn program_command(&self, name: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--user", "--preserve-credentials", "--net", "--mount", "--target"]);
        command.arg(self.namespace_holder.0.id().to_string()).args(["env", "-C"]).arg(self.path("")).arg(name);
        let path = format!("{}:{}", self.directory.path().join("bin").display(), search_path());
        command.env_clear().env("PATH", path).env("STACK", self.directory.path());
        command
    }

    pub(super) fn shell_command(&self, line: &str) -> Command {
        let mut command = self.program_command("bash");
        command.args(["-ec", line]);
        command
    }

    #[track_caller]
    pub(super) fn run(&self, line: &str) -> String {
        run(&mut self.shell_command(line))
    }

    /// Runs a command that must fail, and returns its error output.
    #[track_caller]
    pub(super) fn run_failing(&self, line: &str) -> String {
        let output = self.shell_command(line).output().unwrap();
        assert!(!output.status.success(), "{line} succeeded");
        String::from_utf8(output.stderr).unwrap()
    }

    /// Runs commands that may start and stop containers. Returns their output, as an error if they fail.
    pub(super) fn run_with_container_control(&self, lines: &str) -> Result<String, String> {
        let requests = tempfile::tempdir().unwrap();
        let path = |name: &str| requests.path().join(name);
        run(Command::new("mkfifo").arg(path("response")));
        let output = File::create(path("output")).unwrap();
        let mut shell = self.shell_command(lines);
        shell.env("REQUESTS", requests.path()).stdin(Stdio::null()).stdout(output.try_clone().unwrap()).stderr(output);
        let mut shell = KillOnDrop(shell.spawn().unwrap());
        wait_until(&format!("`{lines}` ends"), secs(240), || {
            if let Ok(request) = fs::read_to_string(path("request")) {
                fs::remove_file(path("request")).unwrap();
                fs::write(path("response"), self.handle_compose_request(&request)).unwrap();
            }
            shell.0.try_wait().unwrap().is_some()
        });
        let output = fs::read_to_string(path("output")).unwrap();
        if shell.0.wait().unwrap().success() { Ok(output) } else { Err(output) }
    }

    /// Runs commands that must fail with this error before they stop any container.
    #[track_caller]
    pub(super) fn expect_refusal(&self, lines: &str, error: &str) {
        let before = self.process_ids();
        let output = self.run_with_container_control(lines).unwrap_err();
        assert!(output.contains(error), "{output}");
        assert_eq!(self.process_ids(), before, "{output}");
    }

    pub(super) fn process_ids(&self) -> BTreeMap<String, u32> {
        self.running_containers.borrow().iter().map(|(name, process)| (name.clone(), process.0.id())).collect()
    }

    fn handle_compose_request(&self, request: &str) -> String {
        let is_running = |name: &str| self.running_containers.borrow().contains_key(name);
        match request.split_whitespace().collect::<Vec<_>>()[..] {
            ["ps", .., "-q"] => return self.running_containers.borrow().keys().flat_map(|name| [name, "\n"]).collect(),
            ["config"] => {
                // `docker compose run` may follow, which uses the current definitions.
                let project = self.resolve_project();
                let missing = project.node_names().into_iter().filter(|name| !self.service_file(name, "pid").exists());
                self.define_containers(&project, &missing.chain(["secrets"]).collect::<Vec<_>>());
                return project.1;
            }
            ["stop", service] => self.stop(service),
            ["rm", "-s", "-f", ref services @ ..] => {
                for service in services {
                    self.stop(service);
                    let _ = fs::remove_file(self.service_file(service, "pid"));
                }
            }
            ["up", "-d", ref named @ ..] => {
                let project = self.resolve_project();
                let routes = self.run("ip route show dev front");
                assert!(routes.starts_with(project.front_subnet()), "Compose would recreate the network {routes}");
                let mut services = if named.is_empty() { project.service_names() } else { named.to_vec() };
                let is_current = |name: &str| {
                    is_running(name)
                        && self.container_definitions.borrow()[name] == *project.service_definition(name)
                        && (!name.starts_with("node") || self.image_of(name) == self.current_image())
                };
                services.retain(|name| HOST_NAMES.contains(name) && !is_current(name));
                services.iter().for_each(|service| self.stop(service));
                self.start_after_secrets(&project, &services);
            }
            _ => panic!("unsupported: docker compose {request}"),
        }
        String::new()
    }

    fn open_log_file(&self, service: &str) -> File {
        File::options().create(true).append(true).open(self.directory.path().join("logs").join(service)).unwrap()
    }

    /// The output of all services.
    pub(super) fn read_all_logs(&self) -> String {
        let files = fs::read_dir(self.directory.path().join("logs")).unwrap().map(|entry| entry.unwrap().path());
        files.map(|path| format!("--- {}\n{}", path.display(), fs::read_to_string(&path).unwrap())).collect()
    }

    fn container_command(&self, service: &str) -> Command {
        let mut command = self.program_command("docker");
        command.args(["compose", "run", service]).env("IMAGE", self.image_of(service)).stdin(Stdio::null());
        command.stdout(self.open_log_file(service)).stderr(self.open_log_file(service));
        command
    }

    /// Starts or restarts a container with its existing definition.
    pub(super) fn start(&self, service: &str) {
        self.kill(service);
        let container = KillOnDrop(self.container_command(service).spawn().unwrap());
        fs::write(self.service_file(service, "pid"), container.0.id().to_string()).unwrap();
        self.running_containers.borrow_mut().insert(service.to_owned(), container);
    }

    /// Marks a container as exited, because another process may reuse its process ID.
    fn take_process(&self, service: &str) -> Option<KillOnDrop> {
        let process = self.running_containers.borrow_mut().remove(service)?;
        fs::write(self.service_file(service, "pid"), "none").unwrap();
        Some(process)
    }

    /// Sends SIGTERM, and waits until the service has exited.
    fn stop(&self, service: &str) {
        let Some(mut container) = self.take_process(service) else { return };
        if container.0.try_wait().unwrap().is_none() {
            // The service is the only child of `unshare`, which forwards no signals.
            run(Command::new("pkill").args(["-TERM", "-P", &container.0.id().to_string()]));
        }
        wait_until(&format!("{service} stops"), secs(90), || container.0.try_wait().unwrap().is_some());
    }

    /// Sends SIGKILL, and waits until the service's ports are closed.
    pub(super) fn kill(&self, service: &str) {
        if self.take_process(service).is_some() {
            let listens = || !self.run(&format!("nsenter --net=/run/netns/{service} ss -Hltn")).is_empty();
            wait_until(&format!("{service} exits"), secs(30), || !listens());
        }
    }

    /// `docker compose up -d SERVICE...`, which recreates the containers after the `secrets` service has finished.
    pub(super) fn compose_up(&self, services: &[&str]) {
        self.start_after_secrets(&self.resolve_project(), services);
    }

    fn start_after_secrets(&self, project: &ComposeProject, services: &[&str]) {
        self.define_containers(project, &[&["secrets"], services].concat());
        expect_success("the secrets service", &self.container_command("secrets").output().unwrap());
        services.iter().for_each(|service| self.start(service));
    }

    pub(super) fn ctl(&self, node: &str, arguments: &str) -> Option<Value> {
        let output = self
            .shell_command(&format!("docker compose exec {node} nightjar ctl --json {arguments}"))
            .output()
            .unwrap();
        output.status.success().then(|| serde_json::from_slice(&output.stdout).unwrap())
    }

    pub(super) fn runs_the_bridge(&self, node: &str) -> bool {
        self.ctl(node, "bridge show mosquitto").is_some_and(|bridge| bridge["state"] == "connected")
    }

    /// Waits until exactly these nodes form a ready cluster, HAProxy uses them and one of them runs the bridge.
    #[track_caller]
    pub(super) fn wait_for_nodes(&self, nodes: &[&str]) {
        let get = |url: &str| self.program_command("curl").args(["-sf", "-m", "5", url]).output().unwrap();
        for node in nodes {
            wait_until(&format!("{node} is ready"), secs(120), || {
                // Each attempt starts several processes, which compete with the nodes for the CPU.
                std::thread::sleep(ms(100));
                get(&format!("http://{node}:9883/readyz")).status.success()
                    && self.ctl(node, "cluster status").is_some_and(|status| is_cluster_serving(&status, nodes))
            });
        }
        wait_until(&format!("HAProxy uses {nodes:?}"), secs(60), || {
            nodes_up_in_haproxy(&String::from_utf8_lossy(&get("http://haproxy:8404/metrics").stdout)) == nodes
        });
        wait_until("a node runs the bridge", secs(90), || nodes.iter().any(|node| self.runs_the_bridge(node)));
    }

    pub(super) fn read_credential(&self, name: &str) -> String {
        self.run(&format!("docker compose run --rm -T credentials {name}"))
    }

    /// Returns the clients' passwords. The first call reads them with `read`, and later calls reuse them.
    pub(super) fn cached_passwords(&self, read: impl Fn(&str) -> String) -> &[String; 2] {
        self.client_passwords.get_or_init(|| ["nightjar_client_password", "mosquitto_client_password"].map(read))
    }

    pub(super) fn client_command(&self, program: &str, host: &str, user: &str, password: &str) -> Command {
        let mut command = self.program_command(program);
        command.args(["-h", host, "-u", user, "-P", password]);
        command
    }

    pub(super) fn accepts_login(&self, host: &str, user: &str, password: &str) -> bool {
        succeeds(self.client_command("mosquitto_pub", host, user, password).args(["-q", "1", "-t", "login", "-n"]))
    }
}

impl Brokers for ProcessStack {
    fn nightjar_client(&self, program: &str) -> Command {
        self.client_command(program, "haproxy", "client", &self.cached_passwords(|name| self.read_credential(name))[0])
    }

    fn mosquitto_client(&self, program: &str) -> Command {
        self.client_command(
            program,
            "mosquitto",
            "client",
            &self.cached_passwords(|name| self.read_credential(name))[1],
        )
    }
}

impl Drop for ProcessStack {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let logs = self.read_all_logs();
            for log in logs.split("--- /") {
                let lines: Vec<_> = log.lines().collect();
                let last = &lines[lines.len().saturating_sub(30)..];
                eprintln!("--- {}\n{}", lines.first().unwrap_or(&""), last.join("\n"));
            }
        }
    }
}

fn write_script(path: &Path, script: &str) {
    fs::write(path, format!("#!/bin/sh\n{script}\n")).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}

fn write_lines(path: &Path, lines: &[impl AsRef<str>]) {
    fs::write(path, lines.iter().flat_map(|line| [line.as_ref(), "\n"]).collect::<String>()).unwrap();
}

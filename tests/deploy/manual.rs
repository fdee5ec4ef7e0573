//! Runs the Docker and Compose examples of the manual.
//!
//! The test replaces the names and ports of the examples with its own.

use crate::deployment::{ComposeDeployment, KillOnDrop, NIGHTJAR_IMAGE, NODE_SERVICES};
use crate::engine::run;
use crate::image::docker_build_options;
use crate::pages::{self, CodeBlock};
use crate::prometheus::start_prometheus;
use crate::support::broker::free_port;
use crate::support::{secs, wait_until};
use std::fs;
use std::process::{Command, Stdio};

/// The first code block of the deployment guide that [begins](Block::begins) with this text.
#[track_caller]
pub(crate) fn find_block(beginning: &str) -> CodeBlock {
    pages::code_blocks("docs/deployment.md").into_iter().find(|block| block.has_prefix(beginning)).expect(beginning)
}

#[track_caller]
pub(crate) fn block_commands(beginning: &str) -> Vec<String> {
    find_block(beginning).steps().into_iter().map(|step| step.command).collect()
}

/// The commands of the recipe that contains `text`.
#[track_caller]
pub(crate) fn recipe_commands(text: &str) -> String {
    let mut blocks = pages::code_blocks("docs/deployment.md").into_iter();
    let block = blocks.find(|block| block.language == "sh" && block.text.contains(text)).expect(text);
    assert!(block.steps().len() + block.text.matches("&&").count() <= 3, "{block} has more than three commands");
    block.text.trim_end().to_owned()
}

fn succeeds(mut command: Command) -> bool {
    command.stdin(Stdio::null()).output().unwrap().status.success()
}

/// One container with its volume. Both are removed when this is dropped.
struct Container<'u> {
    deployment: &'u ComposeDeployment,
    /// The host ports for MQTT, MQTT over TLS, and the admin API.
    ports: [u16; 3],
}

impl Container<'_> {
    /// A command with the test's image, container, volume and ports.
    fn shell_command(&self, command: &str) -> Command {
        let name = &self.deployment.project_name;
        let words: Vec<&str> = command.trim_start_matches("sudo ").split_whitespace().collect();
        let private_engine = |(at, word): (usize, &&str)| match (&words[..at], *word) {
            ([.., "--name" | "exec"], "nightjar") => name.clone(),
            ([.., "exec", _], program) => program.to_owned(),
            (_, "nightjar") => NIGHTJAR_IMAGE.to_owned(),
            ([.., "-v"], volume) => volume.replace("nightjar-data:", &format!("{name}:")),
            ([.., "-p"], published) => {
                let [inside, outside, ..] = published.rsplit(':').collect::<Vec<_>>()[..] else { panic!("{command}") };
                let port = self.ports[["1883", "8883", "9883"].iter().position(|usual| *usual == outside).unwrap()];
                format!("127.0.0.1:{port}:{inside}")
            }
            (_, word) => word.to_owned(),
        };
        self.deployment.shell_command(&words.iter().enumerate().map(private_engine).collect::<Vec<_>>().join(" "))
    }

    fn accepts_publish(&self, port: usize, options: &str) -> bool {
        succeeds(
            self.deployment
                .shell_command(&format!("mosquitto_pub -h localhost -p {} -q 1 -t a -n {options}", self.ports[port])),
        )
    }

    fn remove(&self) {
        let _ =
            self.deployment.engine.docker_command().args(["rm", "-f", "-v", &self.deployment.project_name]).output();
    }
}

impl Drop for Container<'_> {
    fn drop(&mut self) {
        self.remove();
        let _ = self.deployment.engine.docker_command().args(["volume", "rm", &self.deployment.project_name]).output();
    }
}

/// Builds the default target. Compose has built it before, so the layers are cached.
pub(crate) fn build_the_image(deployment: &ComposeDeployment) {
    let build = block_commands("sh docker build").remove(0).replace("-t nightjar ", &format!("-t {NIGHTJAR_IMAGE} "));
    run(&mut deployment.shell_command(&format!("{build} {}", docker_build_options())));
}

pub(crate) fn run_single_container_examples(deployment: &ComposeDeployment) {
    const ANN_LOGIN_OPTIONS: &str = "-u ann -P secret";
    let container = Container { deployment, ports: [(); 3].map(|()| free_port()) };
    let to_try = block_commands("sh docker run --rm").remove(0);
    run(&mut container.shell_command(&to_try.replace("--rm", "-d --name nightjar")));
    wait_until("an anonymous client is accepted", secs(60), || container.accepts_publish(0, ""));
    container.remove();

    for command in block_commands("sh echo secret | docker") {
        if command.starts_with("docker exec") {
            wait_until("a user is accepted", secs(60), || container.accepts_publish(0, ANN_LOGIN_OPTIONS));
        }
        run(&mut container.shell_command(&command));
    }
    assert!(!container.accepts_publish(0, ""));
    run(&mut deployment.shell_command(&format!("curl -f http://127.0.0.1:{}/readyz", container.ports[2])));
    container.remove();

    let program = env!("CARGO_BIN_EXE_nightjar");
    run(&mut deployment
        .shell_command(&format!("{program} cert dev tls && install -o 1883 -m 400 tls/server.* secrets")));
    run(&mut container.shell_command(&block_commands("sh docker run -d")[0]));
    wait_until("a user is accepted over TLS", secs(60), || {
        container.accepts_publish(1, &format!("{ANN_LOGIN_OPTIONS} --cafile tls/ca.crt"))
    });
    assert!(container.accepts_publish(0, ANN_LOGIN_OPTIONS), "the image's own listener stays");
}

/// Follows the manual's first start of Compose, which builds the image, and sends a message in each direction.
pub(crate) fn start_compose(deployment: &ComposeDeployment) {
    let printed: Vec<_> =
        block_commands("sh docker compose up -d").iter().map(|line| run(&mut deployment.shell_command(line))).collect();
    assert!(printed.last().unwrap().contains(&deployment.read_secret("nightjar_client_password")));
    let shown = run(&mut deployment.shell_command(&block_commands("sh sh deploy/compose/show.sh")[0]));
    assert_eq!(shown, find_block("text published at").text.trim_end());
    deployment.wait_until_ready();

    let [password, subscribe, publish] = &block_commands("sh password=")[..] else { panic!("other commands") };
    let subscribe = subscribe.replace("-p 18833 ", &format!("-p {} ", deployment.ports.node_ports[2].0));
    let publish = publish.replace("-p 1883 ", &format!("-p {} ", deployment.ports.mqtt));
    let mut subscriber =
        deployment.shell_command(&format!("{password}; exec {} -C 1", subscribe.trim_end_matches(" &")));
    let received = deployment.engine.directory().join("received");
    let mut subscriber = KillOnDrop(subscriber.stdout(fs::File::create(&received).unwrap()).spawn().unwrap());
    wait_until("the subscriber has the message", secs(30), || {
        run(&mut deployment.shell_command(&format!("{password}; {publish}")));
        subscriber.0.try_wait().unwrap().is_some()
    });
    assert_eq!(fs::read_to_string(received).unwrap(), "site/temperature 22.0\n");
}

/// Adds a user, upgrades, and runs the common operations, of which the last one stops everything.
pub(crate) fn run_compose_operations(deployment: &ComposeDeployment) {
    run(&mut deployment.shell_command(&format!(
        "echo secret | {} --stdin",
        recipe_commands("passwd add ann").replace("--rm", "--rm -T")
    )));
    let login = format!("mosquitto_pub -p {} -u ann -P secret -q 1 -t login -n", deployment.ports.mqtt);
    wait_until("the new user is accepted", secs(60), || succeeds(deployment.shell_command(&login)));
    for command in block_commands("sh docker compose build") {
        run(&mut deployment.shell_command(&command));
    }
    deployment.wait_until_ready();

    for command in block_commands("sh docker compose exec") {
        // Start only Prometheus, because Debian has no Grafana package to build an image from.
        run(&mut deployment
            .shell_command(&command.replace("watch up -d --no-recreate", "watch up -d --no-recreate prometheus")));
        if command.contains(" kill node2") {
            deployment.wait_for_nodes(&[NODE_SERVICES[0], NODE_SERVICES[2]]);
        } else if command.contains(" up ") {
            deployment.wait_until_ready();
        }
    }
    assert_eq!(run(deployment.compose_command().args(["ps", "-q"])), "");
}

pub(crate) fn grow_and_remove_compose(deployment: &ComposeDeployment) {
    let [select, create, start, replicas] = &block_commands("sh echo COMPOSE_FILE")[..] else {
        panic!("other commands")
    };
    run(&mut deployment.shell_command(&format!("{select}; {create}; {start}")));
    deployment.wait_for_nodes(&["node1", "node2", "node3", "node4", "node5"]);
    run(&mut deployment.shell_command(replicas));
    start_prometheus(deployment, 5);
    for command in block_commands("sh docker compose --profile watch down -v") {
        run(&mut deployment.shell_command(&command.replace("rm nightjar", &format!("rm {NIGHTJAR_IMAGE}"))));
    }
}

//! The examples of Docker and Compose in the manual, read from their page.
//!
//! The engine may be that of this machine, so names and ports are replaced by the test's own.

use crate::engine::run;
use crate::image::build_options;
use crate::pages::{self, Block};
use crate::prometheus::start_prometheus;
use crate::support::broker::free_port;
use crate::support::{secs, wait_until};
use crate::up::{NIGHTJAR, NODES, Running, Up};
use std::fs;
use std::process::{Command, Stdio};

/// The block that [begins](Block::begins) so.
#[track_caller]
pub(crate) fn block(beginning: &str) -> Block {
    pages::blocks("docs/deployment.md").into_iter().find(|block| block.begins(beginning)).expect(beginning)
}

#[track_caller]
pub(crate) fn commands(beginning: &str) -> Vec<String> {
    block(beginning).steps().into_iter().map(|step| step.command).collect()
}

/// The commands of the recipe that contains `text`.
#[track_caller]
pub(crate) fn recipe(text: &str) -> String {
    let mut blocks = pages::blocks("docs/deployment.md").into_iter();
    let block = blocks.find(|block| block.language == "sh" && block.text.contains(text)).expect(text);
    assert!(block.steps().len() + block.text.matches("&&").count() <= 3, "{block} has more than three commands");
    block.text.trim_end().to_owned()
}

fn works(mut command: Command) -> bool {
    command.stdin(Stdio::null()).output().unwrap().status.success()
}

/// One container with its volume. Both are removed when this is dropped.
struct Container<'u> {
    up: &'u Up,
    /// The ports of this machine for MQTT, MQTT with TLS, and the admin API.
    ports: [u16; 3],
}

impl Container<'_> {
    /// A command with the test's image, container, volume and ports.
    fn shell(&self, command: &str) -> Command {
        let name = &self.up.project;
        let words: Vec<&str> = command.trim_start_matches("sudo ").split_whitespace().collect();
        let own = |(at, word): (usize, &&str)| match (&words[..at], *word) {
            ([.., "--name" | "exec"], "nightjar") => name.clone(),
            ([.., "exec", _], program) => program.to_owned(),
            (_, "nightjar") => NIGHTJAR.to_owned(),
            ([.., "-v"], volume) => volume.replace("nightjar-data:", &format!("{name}:")),
            ([.., "-p"], published) => {
                let [inside, outside, ..] = published.rsplit(':').collect::<Vec<_>>()[..] else { panic!("{command}") };
                let port = self.ports[["1883", "8883", "9883"].iter().position(|usual| *usual == outside).unwrap()];
                format!("127.0.0.1:{port}:{inside}")
            }
            (_, word) => word.to_owned(),
        };
        self.up.shell(&words.iter().enumerate().map(own).collect::<Vec<_>>().join(" "))
    }

    fn accepts(&self, port: usize, options: &str) -> bool {
        works(self.up.shell(&format!("mosquitto_pub -h localhost -p {} -q 1 -t a -n {options}", self.ports[port])))
    }

    fn remove(&self) {
        let _ = self.up.engine.docker().args(["rm", "-f", "-v", &self.up.project]).output();
    }
}

impl Drop for Container<'_> {
    fn drop(&mut self) {
        self.remove();
        let _ = self.up.engine.docker().args(["volume", "rm", &self.up.project]).output();
    }
}

/// Builds the default target. Compose has built it before, so the layers are cached.
pub(crate) fn build_the_image(up: &Up) {
    let build = commands("sh docker build").remove(0).replace("-t nightjar ", &format!("-t {NIGHTJAR} "));
    run(&mut up.shell(&format!("{build} {}", build_options())));
}

pub(crate) fn one_container(up: &Up) {
    const ANN: &str = "-u ann -P secret";
    let container = Container { up, ports: [(); 3].map(|()| free_port()) };
    let to_try = commands("sh docker run --rm").remove(0);
    run(&mut container.shell(&to_try.replace("--rm", "-d --name nightjar")));
    wait_until("a client without a name is let in", secs(60), || container.accepts(0, ""));
    container.remove();

    for command in commands("sh echo secret | docker") {
        if command.starts_with("docker exec") {
            wait_until("a user is let in", secs(60), || container.accepts(0, ANN));
        }
        run(&mut container.shell(&command));
    }
    assert!(!container.accepts(0, ""));
    run(&mut up.shell(&format!("curl -f http://127.0.0.1:{}/readyz", container.ports[2])));
    container.remove();

    let program = env!("CARGO_BIN_EXE_nightjar");
    run(&mut up.shell(&format!("{program} cert dev tls && install -o 1883 -m 400 tls/server.* secrets")));
    run(&mut container.shell(&commands("sh docker run -d")[0]));
    wait_until("a user is let in over TLS", secs(60), || container.accepts(1, &format!("{ANN} --cafile tls/ca.crt")));
    assert!(container.accepts(0, ANN), "the image's own listener stays");
}

/// The first start, which builds the image, and a message in each direction.
pub(crate) fn start_compose(up: &Up) {
    let printed: Vec<_> = commands("sh docker compose up -d").iter().map(|line| run(&mut up.shell(line))).collect();
    assert!(printed.last().unwrap().contains(&up.secret("nightjar_client_password")));
    let shown = run(&mut up.shell(&commands("sh sh deploy/compose/show.sh")[0]));
    assert_eq!(shown, block("text published at").text.trim_end());
    up.wait();

    let [password, subscribe, publish] = &commands("sh password=")[..] else { panic!("other commands") };
    let subscribe = subscribe.replace("-p 18833 ", &format!("-p {} ", up.ports.nodes[2].0));
    let publish = publish.replace("-p 1883 ", &format!("-p {} ", up.ports.mqtt));
    let mut subscriber = up.shell(&format!("{password}; exec {} -C 1", subscribe.trim_end_matches(" &")));
    let received = up.engine.folder().join("received");
    let mut subscriber = Running(subscriber.stdout(fs::File::create(&received).unwrap()).spawn().unwrap());
    wait_until("the subscriber has the message", secs(30), || {
        run(&mut up.shell(&format!("{password}; {publish}")));
        subscriber.0.try_wait().unwrap().is_some()
    });
    assert_eq!(fs::read_to_string(received).unwrap(), "site/temperature 22.0\n");
}

/// Adds a user, upgrades, and runs the common operations, of which the last one stops everything.
pub(crate) fn operate_compose(up: &Up) {
    run(&mut up.shell(&format!("echo secret | {} --stdin", recipe("passwd add ann").replace("--rm", "--rm -T"))));
    let login = format!("mosquitto_pub -p {} -u ann -P secret -q 1 -t login -n", up.ports.mqtt);
    wait_until("the new user is accepted", secs(60), || works(up.shell(&login)));
    for command in commands("sh docker compose build") {
        run(&mut up.shell(&command));
    }
    up.wait();

    for command in commands("sh docker compose exec") {
        // Debian has no Grafana to make an image of.
        run(&mut up.shell(&command.replace("watch up -d", "watch up -d prometheus")));
        if command.contains(" kill node2") {
            up.wait_for_nodes(&[NODES[0], NODES[2]]);
        } else if command.contains(" up ") {
            up.wait();
        }
    }
    assert_eq!(run(up.compose().args(["ps", "-q"])), "");
}

pub(crate) fn grow_and_remove_compose(up: &Up) {
    let [select, create, start, replicas] = &commands("sh echo COMPOSE_FILE")[..] else { panic!("other commands") };
    run(&mut up.shell(&format!("{select}; {create}; {start}")));
    up.wait_for_nodes(&["node1", "node2", "node3", "node4", "node5"]);
    run(&mut up.shell(replicas));
    start_prometheus(up, 5);
    for command in commands("sh docker compose --profile watch down -v") {
        run(&mut up.shell(&command.replace("rm nightjar", &format!("rm {NIGHTJAR}"))));
    }
}

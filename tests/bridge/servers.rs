//! Third-party brokers as remotes, as their packages install them. `make test-remotes` installs them and prints a
//! compatibility table. The bridge must not lose any message that this broker has acknowledged.

use super::support::broker::free_port;
use super::support::client::ack_bytes;
use super::support::wire::PUBREL;
use super::support::{Broker, Client, Connect, Packet, Proxy, Read, V5, V311, ms, secs, wait_until};
use super::{
    WAIT_TIMEOUT, bridge_queue_length, hub_bridge_config, publish, start_bridged_broker, wait_for_bridge_state,
};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// The number of messages that are published around each kill of a broker.
const MESSAGES_PER_KILL: usize = 200;

/// A third-party broker, and the commands that start it on a port with its own directory.
struct ThirdPartyBroker {
    name: &'static str,
    /// The MQTT version that the bridge negotiates with this broker.
    mqtt_version: u8,
    /// The lines that the manual requires in the table of a bridge to this broker.
    bridge_settings: &'static str,
    start_commands: fn(u16, &Path) -> Vec<Command>,
}

/// Returns the directory in which `tests/bridge/servers.sh` has installed the brokers.
fn install_directory() -> PathBuf {
    std::env::var_os("NIGHTJAR_REMOTES").expect("NIGHTJAR_REMOTES, as `make test-remotes` sets it").into()
}

fn command_with_arguments(program: impl AsRef<std::ffi::OsStr>, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(arguments);
    command
}

const THIRD_PARTY_BROKERS: [ThirdPartyBroker; 4] = [
    ThirdPartyBroker {
        name: "mosquitto",
        mqtt_version: V5,
        bridge_settings: "",
        start_commands: |port, directory| {
            let user = if rustix::process::geteuid().is_root() { "root" } else { "mosquitto" };
            let text = format!(
                "user {user}\nlistener {port} 127.0.0.1\nallow_anonymous true\npersistence true\n\
                 persistence_location {}/\nautosave_interval 1\n",
                directory.display()
            );
            fs::write(directory.join("mosquitto.conf"), text).unwrap();
            vec![command_with_arguments("mosquitto", &["-c", &directory.join("mosquitto.conf").to_string_lossy()])]
        },
    },
    ThirdPartyBroker {
        name: "aedes",
        mqtt_version: V5,
        bridge_settings: "",
        start_commands: |port, _| {
            let script = format!(
                "import('aedes').then(async ({{ Aedes }}) => {{ const broker = await Aedes.createBroker(); \
                 require('net').createServer(broker.handle).listen({port}, '127.0.0.1') }})"
            );
            let mut node = command_with_arguments("node", &["-e", &script]);
            node.current_dir(install_directory());
            vec![node]
        },
    },
    ThirdPartyBroker {
        name: "amqtt",
        mqtt_version: V311,
        bridge_settings: "notifications_local_only = true\n",
        start_commands: |port, directory| {
            let text = format!(
                "listeners:\n  default:\n    type: tcp\n    bind: 127.0.0.1:{port}\nplugins:\n  \
                 amqtt.plugins.authentication.AnonymousAuthPlugin:\n    allow_anonymous: true\n"
            );
            fs::write(directory.join("amqtt.yaml"), text).unwrap();
            vec![command_with_arguments(
                install_directory().join("venv/bin/amqtt"),
                &["-c", &directory.join("amqtt.yaml").to_string_lossy()],
            )]
        },
    },
    ThirdPartyBroker {
        name: "RabbitMQ",
        mqtt_version: V311,
        bridge_settings: "",
        start_commands: |port, directory| {
            let (amqp, epmd, dist) = (free_port(), free_port().to_string(), free_port().to_string());
            let text = format!(
                "listeners.tcp.default = 127.0.0.1:{amqp}\nmqtt.listeners.tcp.default = 127.0.0.1:{port}\n\
                 mqtt.allow_anonymous = true\nmqtt.default_user = guest\nmqtt.default_pass = guest\n"
            );
            fs::write(directory.join("rabbitmq.conf"), text).unwrap();
            fs::write(directory.join("plugins"), "[rabbitmq_mqtt].\n").unwrap();
            let libraries = fs::read_dir("/usr/lib/rabbitmq/lib").expect("rabbitmq-server is installed");
            let version = libraries.flatten().next().expect("a version").path();
            let mut server = command_with_arguments(version.join("sbin/rabbitmq-server"), &[]);
            for (name, file) in [
                ("RABBITMQ_CONFIG_FILE", "rabbitmq.conf"),
                ("RABBITMQ_ENABLED_PLUGINS_FILE", "plugins"),
                ("RABBITMQ_MNESIA_BASE", "mnesia"),
                ("RABBITMQ_LOG_BASE", "log"),
                ("HOME", ""),
            ] {
                server.env(name, directory.join(file));
            }
            server.env("RABBITMQ_NODENAME", "nightjar-test@localhost").env("RABBITMQ_DIST_PORT", dist);
            server.env("ERL_EPMD_PORT", &epmd);
            vec![command_with_arguments("epmd", &["-port", &epmd, "-address", "127.0.0.1"]), server]
        },
    },
];

/// The processes of a server. Dropping this kills their process groups.
struct ServerProcesses(Vec<Child>);

impl Drop for ServerProcesses {
    fn drop(&mut self) {
        for child in &mut self.0 {
            let group = rustix::process::Pid::from_child(child);
            let _ = rustix::process::kill_process_group(group, rustix::process::Signal::KILL);
            let _ = child.wait();
        }
    }
}

impl ThirdPartyBroker {
    fn start(&self, port: u16, directory: &Path) -> ServerProcesses {
        use std::os::unix::process::CommandExt as _;
        let log = || fs::File::options().create(true).append(true).open(directory.join("output")).unwrap();
        let start = |mut command: Command| {
            let command = command.process_group(0).stdin(Stdio::null()).stdout(log()).stderr(log());
            command.spawn().unwrap_or_else(|error| panic!("{}: {error}", self.name))
        };
        let running = ServerProcesses((self.start_commands)(port, directory).into_iter().map(start).collect());
        wait_until(&format!("{} answers", self.name), secs(60), || self.try_connect_client(port, "probe").is_some());
        running
    }

    fn try_connect_client(&self, port: u16, id: &str) -> Option<Client> {
        Connect::v311(id).try_open(port, secs(2))
    }

    fn open(&self, port: u16, id: &str) -> Client {
        self.try_connect_client(port, id).unwrap_or_else(|| panic!("{} refuses the connection", self.name))
    }

    fn connect_subscriber(&self, port: u16, filter: &str) -> Client {
        let mut client = self.open(port, "subscriber");
        client.subscribe(filter, 1);
        client
    }
}

/// Collects numeric payloads until `count` different ones have arrived or the connection is idle.
fn collect_numbers(client: &mut Client, count: usize) -> BTreeSet<usize> {
    let mut found = BTreeSet::new();
    while found.len() < count {
        match client.read_packet(secs(15)) {
            Read::Packet(Packet::Publish(message)) => {
                found.extend(String::from_utf8_lossy(&message.payload).parse::<usize>().ok());
            }
            Read::Packet(_) => {}
            _ => break,
        }
    }
    found
}

/// The number of messages that did not arrive, by the side that lost them.
struct LostMessages {
    /// Messages that the remote had not acknowledged, so the bridge lost them.
    lost_by_bridge: usize,
    lost_by_remote: usize,
}

fn count_lost_messages(found: &BTreeSet<usize>, link: &Proxy) -> LostMessages {
    let [acknowledged, _] = link.acknowledged();
    let is_acknowledged =
        |number: &usize| acknowledged.contains(&("out/n".to_owned(), number.to_string().into_bytes()));
    let lost = (0..MESSAGES_PER_KILL).filter(|number| !found.contains(number));
    let (by_remote, by_bridge): (Vec<_>, Vec<_>) = lost.partition(is_acknowledged);
    LostMessages { lost_by_bridge: by_bridge.len(), lost_by_remote: by_remote.len() }
}

fn ctl(broker: &Broker, arguments: &[&str]) -> String {
    String::from_utf8_lossy(&broker.ctl_output(&[&["--json"], arguments].concat()).stdout).into_owned()
}

fn bridge_status(broker: &Broker) -> serde_json::Value {
    serde_json::from_str(&ctl(broker, &["bridge", "show", "hub"])).expect("a bridge")
}

/// Returns the limitations that the bridge has detected in the remote.
fn detected_limitations(broker: &Broker) -> String {
    let status = bridge_status(broker);
    let all = status["limitations"].as_array().into_iter().flatten().filter_map(serde_json::Value::as_str);
    all.collect::<Vec<_>>().join(", ")
}

/// Returns whether `receiver` gets `payload` within three seconds.
fn receives_payload(receiver: &mut Client, payload: &str) -> bool {
    let start = std::time::Instant::now();
    while start.elapsed() < secs(3) {
        if matches!(receiver.read_packet(ms(500)), Read::Packet(Packet::Publish(message)) if message.payload == payload.as_bytes())
        {
            return true;
        }
    }
    false
}

/// Tests a bridge to `server`, and returns its row of the compatibility table.
fn test_server(server: &ThirdPartyBroker) -> String {
    let directory = tempfile::Builder::new().prefix("nightjar-remote-").tempdir().unwrap();
    let port = free_port();
    let mut remote = server.start(port, directory.path());
    let link = Proxy::recording(port, server.mqtt_version);
    let mut broker = start_bridged_broker(&hub_bridge_config(
        link.port(),
        r##"["out/# out 2", "in/# in 2"]"##,
        &format!("connect_timeout = \"2s\"\n{}", server.bridge_settings),
    ));
    wait_until(&format!("the bridge to {} is connected", server.name), secs(60), || {
        bridge_status(&broker)["state"] == "connected"
    });
    let session = Connect::v5("here").persistent();
    let (mut there, mut here) = (server.connect_subscriber(port, "out/#"), session.open(&broker));
    here.subscribe("in/#", 2);
    let yes = |works: bool| if works { "yes" } else { "no" };
    let mut cells = Vec::new();
    let mut out = Vec::new();
    for qos in 0..=2 {
        let payload = format!("out {qos}");
        publish(broker.port(), "out/x", &payload, qos);
        assert!(receives_payload(&mut there, &payload), "{}: a message of QoS {qos} does not arrive", server.name);
        out.push(qos.to_string());
    }
    cells.push(out.join(", "));
    let mut inbound = Vec::new();
    for qos in 0..=2 {
        let payload = format!("in {qos}");
        let mut client = server.open(port, "publisher");
        let message = super::support::Publish::new("in/x", &payload).qos(qos);
        let id = client.send_publish(message);
        if qos == 2 {
            client.try_send(&ack_bytes(PUBREL, id));
        }
        if receives_payload(&mut here, &payload) {
            inbound.push(qos.to_string());
        }
    }
    cells.push(inbound.join(", "));
    // Test retained messages in both directions.
    broker.v5("retains").retain("out/kept", "kept", 1);
    assert!(receives_payload(&mut there, "kept"), "{}: a retained message does not arrive", server.name);
    let mut late = server.open(port, "late");
    late.send_subscribe(&[("out/kept", 1)], &[]);
    cells.push(yes(receives_payload(&mut late, "kept")).to_owned());
    let lacks = detected_limitations(&broker);

    // Kill the local broker while it has messages for the remote.
    let mut client = broker.v5("client");
    (0..MESSAGES_PER_KILL).for_each(|number| assert!(client.publish("out/n", number.to_string(), 1) < 0x80));
    broker.kill();
    let mut absent = server.open(port, "while it is away");
    for number in 0..MESSAGES_PER_KILL {
        absent.send_publish(super::support::Publish::new("in/n", number.to_string()).qos(1));
    }
    broker.start_again();
    let missing = count_lost_messages(&collect_numbers(&mut there, MESSAGES_PER_KILL), &link);
    assert_eq!(missing.lost_by_bridge, 0, "{}: lost by a kill of ours", server.name);
    let mut lost = missing.lost_by_remote;
    let mut here = session.open(&broker);
    cells.push(yes(collect_numbers(&mut here, MESSAGES_PER_KILL).len() == MESSAGES_PER_KILL).to_owned());
    wait_until("the bridge is connected again", secs(60), || bridge_status(&broker)["state"] == "connected");

    // The remote is killed, and the bridge queues messages for it.
    drop(remote);
    wait_for_bridge_state(&broker, "0");
    let mut client = broker.v5("client");
    (0..MESSAGES_PER_KILL).for_each(|number| assert!(client.publish("out/n", number.to_string(), 1) < 0x80));
    ctl(&broker, &["bridge", "pause", "hub"]);
    remote = server.start(port, directory.path());
    let mut there = server.connect_subscriber(port, "out/#");
    ctl(&broker, &["bridge", "resume", "hub"]);
    let missing = count_lost_messages(&collect_numbers(&mut there, MESSAGES_PER_KILL), &link);
    assert_eq!(missing.lost_by_bridge, 0, "{}: lost by a kill of the remote", server.name);
    lost += missing.lost_by_remote;
    wait_until("the queue is empty", WAIT_TIMEOUT, || bridge_queue_length(&broker) == 0);
    let status = bridge_status(&broker);
    assert_eq!(status["set_aside"]["closed_at"], 0, "{status}");
    cells.push(if lost == 0 { "nothing".to_owned() } else { format!("{lost} of {}", 2 * MESSAGES_PER_KILL) });
    cells.push(status["speaks"].as_str().unwrap_or_default().to_owned());
    cells.push(if lacks.is_empty() { "nothing".to_owned() } else { lacks });
    drop(remote);
    format!("| {} | {} |", server.name, cells.join(" | "))
}

#[test]
#[ignore = "needs third-party brokers: make test-remotes"]
fn every_server_gets_all_messages() {
    let wanted = std::env::var("NIGHTJAR_REMOTE").unwrap_or_default();
    println!(
        "| server | QoS to it | QoS from it | keeps retained messages | keeps messages for an absent bridge | loses after its PUBACK | speaks | lacks |"
    );
    for server in THIRD_PARTY_BROKERS.iter().filter(|server| server.name.contains(&wanted)) {
        println!("{}", test_server(server));
    }
}

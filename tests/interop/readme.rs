//! The first messages of the README and of the page for browsers, as they stand there.

use super::{Stdio, success};
use crate::support::broker::{free_port, program};
use crate::support::secrets::{Authority, password_line};
use crate::support::{Broker, Connect, secs, wait_until};
use std::process::Command;

const PROGRAM: &str = "target/quick/nightjar";

/// The README's shell lines that are not for cargo or make, with our port.
fn lines(port: u16) -> Vec<String> {
    let wanted = |line: &&str| ["mosquitto_", "pkill", PROGRAM].iter().any(|word| line.contains(word));
    super::examples("README.md", "sh")
        .lines()
        .filter(wanted)
        .map(|line| {
            let line = line.replace("mosquitto_sub ", &format!("mosquitto_sub -p {port} "));
            line.replace("mosquitto_pub ", &format!("mosquitto_pub -p {port} "))
        })
        .collect()
}

fn shell(line: &str) -> String {
    success(line, Command::new("bash").args(["-c", line]).stdin(Stdio::null()).output().unwrap())
}

#[test]
fn the_first_messages_arrive_as_the_readme_says() {
    super::need_mosquitto_clients();
    let mut broker = Broker::start();
    let lines = lines(broker.port());
    let [subscribe, publish, session, away, kill, start, wait, back] = &lines[..] else {
        panic!("other lines: {lines:#?}")
    };

    let mut listener = Command::new("bash");
    listener.args(["-c", &format!("exec {subscribe} -C 1 -W 10")]).stdin(Stdio::null()).stdout(Stdio::piped());
    let listener = listener.spawn().unwrap();
    let subscribed = || broker.log().contains("connected");
    wait_until("the subscriber is there", secs(5), subscribed);
    // Its SUBSCRIBE may arrive later; a retained message is delivered anyway.
    shell(&format!("{publish} -r"));
    assert_eq!(success(subscribe, listener.wait_with_output().unwrap()), "hello/world first message\n");

    shell(session);
    shell(away);
    assert!(kill.starts_with("pkill -9"), "{kill}");
    broker.crash();
    assert_eq!(start, &format!("{PROGRAM} &"));
    let (program, data) = (program(), broker.data());
    shell(&wait.replace(&format!("{PROGRAM} health"), &format!("{program} health --data {}", data.display())));
    // `-W` ends it with code 27 after its timeout, which is not tested here.
    assert_eq!(shell(&format!("{back} -C 1")), "kept for you\n");
}

#[test]
fn the_script_for_browsers_receives_over_wss() {
    const PAGE: &str = "docs/browser-clients.md";
    super::need_mqttjs();
    let (authority, port) = (Authority::new(), free_port());
    let server = authority.sign("localhost", 1);
    let config = super::examples(PAGE, "toml").replace("/etc/nightjar", "{folder}");
    let config = config.replace("0.0.0.0:8443", &format!("127.0.0.1:{port}"));
    let (users, root) = (password_line("ann", "secret"), authority.certificate());
    let files =
        [("server.crt", &*server.certificate), ("server.key", &server.key), ("passwords", &users), ("ca.crt", &root)];
    let broker = Broker::configured(&format!("{config}[listeners.main]\naddress = \"127.0.0.1:{{port}}\"\n"), &files);
    Connect::v5("writer").user("ann", Some(b"secret")).open(&broker).retain("hello/page", "welcome", 1);

    let script = super::examples(PAGE, "js").replace("broker.example.org:8443", &format!("localhost:{port}"));
    let end = "client.on('message', () => client.end()); setTimeout(() => process.exit(1), 30000).unref();";
    let mut node = Command::new("node");
    node.args(["--input-type=module", "-e", &format!("{script}{end}")]).current_dir(super::folder());
    let said = success(PAGE, node.env("NODE_EXTRA_CA_CERTS", broker.scratch().join("ca.crt")).output().unwrap());
    assert_eq!(said, "hello/page welcome\n");
}

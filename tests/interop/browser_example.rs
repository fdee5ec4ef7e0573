//! Runs the script from the manual's page for browser clients.

use super::expect_success;
use crate::support::broker::free_port;
use crate::support::secrets::{Authority, password_line};
use crate::support::{Broker, Connect};
use std::process::Command;

#[test]
fn the_script_for_browsers_receives_over_wss() {
    const MANUAL_PAGE_PATH: &str = "docs/browser-clients.md";
    super::require_mqttjs();
    let (authority, port) = (Authority::new(), free_port());
    let server = authority.sign("localhost", 1);
    let config = super::code_blocks(MANUAL_PAGE_PATH, "toml").replace("/etc/nightjar", "{folder}");
    let config = config.replace("0.0.0.0:8443", &format!("127.0.0.1:{port}"));
    let (users, root) = (password_line("ann", "secret"), authority.certificate());
    let files =
        [("server.crt", &*server.certificate), ("server.key", &server.key), ("passwords", &users), ("ca.crt", &root)];
    let broker = Broker::configured(&format!("{config}[listeners.main]\naddress = \"127.0.0.1:{{port}}\"\n"), &files);
    Connect::v5("writer").user("ann", Some(b"secret")).open(&broker).retain("hello/page", "welcome", 1);

    let script =
        super::code_blocks(MANUAL_PAGE_PATH, "js").replace("broker.example.org:8443", &format!("localhost:{port}"));
    let end = "client.on('message', () => client.end()); setTimeout(() => process.exit(1), 30000).unref();";
    let mut node = Command::new("node");
    node.args(["--input-type=module", "-e", &format!("{script}{end}")]).current_dir(super::interop_directory());
    let output = expect_success(
        MANUAL_PAGE_PATH,
        node.env("NODE_EXTRA_CA_CERTS", broker.scratch().join("ca.crt")).output().unwrap(),
    );
    assert_eq!(output, "hello/page welcome\n");
}

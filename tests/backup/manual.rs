//! Runs the first example of the manual's backup page.

use crate::support::broker::{free_port, program};
use crate::support::{Connect, secs, wait_until};
use crate::{run_nightjar_ok, write_lines};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::json;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command};

/// A shell, and the brokers that it starts.
struct Shell(Child);

impl Drop for Shell {
    fn drop(&mut self) {
        // The processes may have exited already.
        let _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
        let _ = self.0.wait();
    }
}

#[test]
fn the_backup_example_restores_a_broker() {
    let page = std::fs::read_to_string("docs/backup-and-upgrade.md").unwrap();
    let block = page.split("```sh\n").nth(1).unwrap().split("```").next().unwrap();
    assert_eq!(block.lines().count(), 5, "{block}");
    let (directory, port) = (tempfile::tempdir().unwrap(), free_port());
    let lines = directory.path().join("lines");
    let queued = json!({"type": "queued", "client_id": "s", "topic": "a", "payload": "queued", "qos": 1});
    write_lines(&lines, [json!({"type": "session", "client_id": "s"}), queued]);
    run_nightjar_ok(&[&"store", &"import", &lines, &"--data", &directory.path().join("first")]);
    // Use the binary under test and a free port.
    let script = block.replace("nightjar ", &format!("{} ", program()));
    let script = script.replace(" serve ", &format!(" serve --listen 127.0.0.1:{port} --set admin.address=off "));
    let mut shell =
        Shell(Command::new("sh").current_dir(&directory).args(["-ec", &script]).process_group(0).spawn().unwrap());
    let mut client = None;
    wait_until("the second broker serves", secs(90), || {
        assert_eq!(shell.0.try_wait().unwrap(), None, "a command has failed");
        if directory.path().join("second/admin.sock").exists() {
            client = Connect::v311("s").clean(false).try_open(port, secs(5));
        }
        client.is_some()
    });
    assert!(client.unwrap().expect_payload("queued").dup);
}

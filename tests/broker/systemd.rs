//! Notifications to systemd.

use crate::support::broker::free_port;
use crate::support::command::nightjar;
use crate::support::{Broker, secs, wait_until};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Command, Stdio};

/// A notification socket like systemd's.
struct FakeSystemd {
    socket: UnixDatagram,
    received_notifications: String,
}

impl FakeSystemd {
    fn bind(path: &Path) -> Self {
        let socket = UnixDatagram::bind(path).expect("a socket of our own");
        socket.set_nonblocking(true).expect("set non-blocking mode");
        Self { socket, received_notifications: String::new() }
    }

    fn has_received(&mut self, notification: &str) -> bool {
        let mut buffer = [0; 4096];
        while let Ok(count) = self.socket.recv(&mut buffer) {
            self.received_notifications += &String::from_utf8_lossy(&buffer[..count]);
            self.received_notifications.push('\n');
        }
        self.received_notifications.lines().any(|line| line == notification)
    }

    fn wait_for(&mut self, notification: &str) {
        wait_until(notification, secs(30), || self.has_received(notification));
        self.received_notifications.clear();
    }
}

#[test]
fn systemd_is_notified_of_start_reload_watchdog_and_stop() {
    let broker = Broker::prepare(&[]);
    let path = broker.scratch().join("notify");
    let mut manager = FakeSystemd::bind(&path);
    let mut child = broker
        .command()
        .env("NOTIFY_SOCKET", &path)
        .env("WATCHDOG_USEC", "600000")
        .stderr(Stdio::null())
        .spawn()
        .expect("start the broker");
    let signal = |name: &str| {
        let status = Command::new("kill").args([name, &child.id().to_string()]).status().expect("kill");
        assert!(status.success());
    };
    manager.wait_for("EXTEND_TIMEOUT_USEC=60000000");
    manager.wait_for("READY=1");
    manager.wait_for("WATCHDOG=1");
    signal("-HUP");
    wait_until("a reload, and its end", secs(30), || {
        manager.has_received("RELOADING=1") && manager.has_received("READY=1")
    });
    assert!(manager.received_notifications.contains("MONOTONIC_USEC="), "{}", manager.received_notifications);
    signal("-TERM");
    manager.wait_for("STOPPING=1");
    assert!(child.wait().expect("it ends").success());
}

#[test]
fn a_startup_failure_is_reported_in_the_status_and_the_journal() {
    let broker = Broker::prepare(&[]);
    let _taken = std::net::TcpListener::bind(("127.0.0.1", broker.port())).unwrap();
    let (path, journal) = (broker.scratch().join("notify"), broker.scratch().join("journal"));
    let mut manager = FakeSystemd::bind(&path);
    for (setting, reason) in [("mqtt.max_qos=2", "already in use"), ("mqtt.max_qos=3", "max_qos")] {
        let stream = std::fs::File::create(&journal).unwrap();
        let found = stream.metadata().unwrap();
        let mut command = broker.command();
        command.env("NOTIFY_SOCKET", &path).env("JOURNAL_STREAM", format!("{}:{}", found.dev(), found.ino()));
        assert!(!command.args(["--set", setting]).stderr(stream).status().unwrap().success());
        manager.has_received("");
        let status = manager.received_notifications.lines().rfind(|line| line.starts_with("STATUS="));
        assert!(status.is_some_and(|line| line.contains(reason)), "{}", manager.received_notifications);
        let lines = std::fs::read_to_string(&journal).unwrap();
        assert!(lines.lines().any(|line| line.starts_with("<3>") && line.contains(reason)), "{lines}");
    }
}

#[test]
fn a_node_logs_that_it_is_waiting_for_the_initial_members() {
    let [own, other] = [free_port(), free_port()].map(|port| format!("127.0.0.1:{port}"));
    let settings =
        [format!("cluster.listen={own}"), format!("cluster.nodes={own},{other}"), "cluster.insecure=true".into()];
    let mut broker = Broker::prepare(&settings.each_ref().map(String::as_str));
    broker.launch();
    broker.wait_log(&["WARN", "waiting for the initial members: 1 of 2"]);
}

/// Reloads in the same way as the unit's `ExecReload`.
#[test]
fn a_service_without_an_admin_socket_is_reloaded_too() {
    let config = "[admin]\nsocket = \"off\"\n[listeners.main]\naddress = \"127.0.0.1:{port}\"\n";
    let broker = Broker::configured(config, &[]);
    let reload = |extra: &str| {
        broker.configure(&format!("{config}{extra}"));
        let mut command = nightjar();
        command.args(["ctl", "--config"]).arg(broker.config_path()).arg("reload").current_dir(broker.scratch());
        command.env("MAINPID", broker.pid().to_string()).output().unwrap()
    };
    let refused = reload("[mqtt]\nmax_qos = 3\n");
    assert!(
        refused.status.code() == Some(2) && String::from_utf8_lossy(&refused.stderr).contains("max_qos"),
        "{refused:?}"
    );
    assert!(reload("[mqtt]\nmax_qos = 1\n").status.success());
    broker.wait_log(&["reloaded", "mqtt.max_qos"]);
}

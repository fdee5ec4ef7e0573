//! The same clients over every transport: TLS, WebSocket, secure WebSocket, Unix socket.

use super::{expect_success, interop_directory, python_with_paho, require_mosquitto_clients, require_mqttjs, succeeds};
use crate::support::command::nightjar;
use crate::support::{Broker, need};
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// A broker with plain, TLS and Unix socket listeners.
struct MultiListenerBroker {
    broker: Broker,
    directory: tempfile::TempDir,
}

impl MultiListenerBroker {
    fn open() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name).display().to_string();
        let made = nightjar().args(["cert", "dev", &path("tls")]).output().unwrap();
        expect_success("nightjar cert dev", made);
        let settings = [
            "listeners.tls.address=127.0.0.1:0".to_owned(),
            format!("listeners.tls.certificate={}", path("tls/server.crt")),
            format!("listeners.tls.key={}", path("tls/server.key")),
            format!("listeners.unix.address=unix:{}", path("mqtt.sock")),
        ];
        let settings: Vec<&str> = settings.iter().map(String::as_str).collect();
        Self { broker: Broker::with(&settings), directory }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn ca_path(&self) -> String {
        self.path("tls/ca.crt").display().to_string()
    }

    /// The port that the system chose for the listener with TLS.
    fn tls_port(&self) -> String {
        self.broker.wait_log(&["listening name=tls "]);
        let log = self.broker.log();
        let line = log.lines().find(|line| line.contains("listening name=tls ")).expect("it listens");
        line.rsplit(':').next().unwrap().trim().to_owned()
    }
}

#[test]
fn mqttjs_over_every_transport() {
    require_mqttjs();
    let listeners = MultiListenerBroker::open();
    let (plain, tls) = (listeners.broker.port().to_string(), listeners.tls_port());
    for scheme in ["tcp", "ws", "mqtts", "wss", "unix"] {
        let url = match scheme {
            "tcp" => format!("tcp://127.0.0.1:{plain}"),
            "ws" => format!("ws://127.0.0.1:{plain}/mqtt"),
            "unix" => format!("mqtt+unix://{}", listeners.path("mqtt.sock").display()),
            secure => format!("{secure}://localhost:{tls}"),
        };
        for version in ["4", "5"] {
            let mut command = Command::new("node");
            command.arg(interop_directory().join("mqttjs.mjs")).args([&url, version, &listeners.ca_path()]);
            expect_success(&format!("MQTT.js by {url} at level {version}"), command.output().unwrap());
        }
    }
}

#[test]
fn mqttjs_authenticates_against_a_mosquitto_password_file() {
    need("mosquitto_passwd", succeeds(Command::new("sh").args(["-c", "command -v mosquitto_passwd"])));
    require_mqttjs();
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("users").display().to_string();
    expect_success(
        "mosquitto_passwd",
        Command::new("mosquitto_passwd").args(["-b", "-c", &file, "ann", "secret"]).output().unwrap(),
    );
    let broker = Broker::with(&[&format!("auth.password_file={file}"), "auth.backoff_after=1000"]);
    for scheme in ["mqtt", "ws"] {
        let url = format!("{scheme}://127.0.0.1:{}", broker.port());
        for version in ["4", "5"] {
            let mut command = Command::new("node");
            command.arg(interop_directory().join("mqttjs.mjs")).args([&url, version, "-", "ann", "secret"]);
            expect_success(&format!("MQTT.js by {url} at level {version}"), command.output().unwrap());
        }
    }
}

#[test]
fn paho_for_python_over_every_transport() {
    let python = python_with_paho();
    let listeners = MultiListenerBroker::open();
    let (plain, tls, ca) = (listeners.broker.port().to_string(), listeners.tls_port(), listeners.ca_path());
    for (port, transport, ca) in
        [(&plain, "websockets", None), (&tls, "tcp", Some(&ca)), (&tls, "websockets", Some(&ca))]
    {
        for level in ["4", "5"] {
            let mut command = Command::new(&python);
            command.arg(interop_directory().join("paho_flow.py")).args([port, level, transport]).args(ca);
            expect_success(
                &format!("paho by {transport} at level {level}, TLS {}", ca.is_some()),
                command.output().unwrap(),
            );
        }
    }
}

#[test]
fn mosquitto_clients_over_tls_and_a_unix_socket() {
    require_mosquitto_clients();
    let listeners = MultiListenerBroker::open();
    let (tls, ca) = (listeners.tls_port(), listeners.ca_path());
    let socket = listeners.path("mqtt.sock").display().to_string();
    let endpoints = [vec!["-h", "localhost", "-p", &tls, "--cafile", &ca], vec!["--unix", &socket]];
    for (number, endpoint) in endpoints.iter().enumerate() {
        let (topic, message) = (format!("door/{number}"), format!("by door {number}"));
        let mut publish = Command::new("mosquitto_pub");
        publish.args(endpoint).args(["-V", "5", "-q", "2", "-r", "-t", &topic, "-m", &message]);
        expect_success("mosquitto_pub", publish.output().unwrap());
        let mut subscribe = Command::new("mosquitto_sub");
        subscribe.args(endpoint).args(["-V", "5", "-q", "2", "-C", "1", "-W", "20", "-t", &topic]);
        assert_eq!(expect_success("mosquitto_sub", subscribe.output().unwrap()).trim(), message);
    }
}

#[test]
fn paho_for_c_over_every_transport() {
    let out = tempfile::tempdir().unwrap();
    let program = out.path().join("paho_flow");
    // The test needs Paho's library with TLS and WebSocket support, and is skipped if the header is missing.
    let header = succeeds(Command::new("sh").args(["-c", "echo '#include <MQTTClient.h>' | cc -E - >/dev/null 2>&1"]));
    need("paho for C", header);
    let mut compile = Command::new("cc");
    compile.args(["-std=c23", "-o"]).arg(&program).arg(interop_directory().join("paho_flow.c")).arg("-lpaho-mqtt3cs");
    expect_success("cc, which must be GCC 16 or later", compile.output().unwrap());
    let flow = |scheme: &str, level: &str| {
        let listeners = MultiListenerBroker::open();
        let (plain, tls, ca) = (listeners.broker.port(), listeners.tls_port(), listeners.ca_path());
        let (url, ca) = match scheme {
            "tcp" => (format!("tcp://127.0.0.1:{plain}"), None),
            "ws" => (format!("ws://127.0.0.1:{plain}/mqtt"), None),
            "ssl" => (format!("ssl://localhost:{tls}"), Some(ca)),
            _ => (format!("wss://localhost:{tls}/mqtt"), Some(ca)),
        };
        let output = Command::new(&program).args([url.as_str(), level]).args(ca).output().unwrap();
        expect_success(&format!("paho for C by {url} at level {level}"), output);
    };
    // The library waits for seconds in each run, so the runs are concurrent.
    std::thread::scope(|scope| {
        for scheme in ["tcp", "ws", "ssl", "wss"] {
            for level in ["4", "5"] {
                scope.spawn(move || flow(scheme, level));
            }
        }
    });
}

#[test]
#[ignore = "builds another client: tests/long.sh build_clients"]
fn rumqttc_over_every_transport() {
    let mut build = Command::new(env!("CARGO"));
    build.args(["build", "--quiet", "--locked", "--manifest-path"]).arg(interop_directory().join("rumqttc/Cargo.toml"));
    let target = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("rumqttc");
    build.arg("--target-dir").arg(&target);
    expect_success("the build of rumqttc's program", build.output().unwrap());
    let listeners = MultiListenerBroker::open();
    let (plain, tls, ca) = (listeners.broker.port().to_string(), listeners.tls_port(), listeners.ca_path());
    for (scheme, port) in [("mqtt", &plain), ("ws", &plain), ("mqtts", &tls), ("wss", &tls)] {
        for level in ["4", "5"] {
            let mut command = Command::new(target.join("debug/rumqttc-flow"));
            command.args([scheme, port, level, &ca]);
            expect_success(&format!("rumqttc by {scheme} at level {level}"), command.output().unwrap());
        }
    }
}

#[test]
fn tls_records_respect_the_max_fragment_length() {
    need("openssl", succeeds(Command::new("openssl").arg("version")));
    let listeners = MultiListenerBroker::open();
    listeners.broker.v311("publisher").retain("config", "x".repeat(6_000), 1);
    let address = format!("127.0.0.1:{}", listeners.tls_port());
    let mut device = Command::new("openssl")
        .args(["s_client", "-connect", &address, "-tls1_2", "-maxfraglen", "1024", "-msg", "-nocommands"])
        .args(["-CAfile", &listeners.ca_path()])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let connect = b"\x10\x0e\0\x04MQTT\x04\x02\0\x3c\0\x02d1\x82\x0b\0\x01\0\x06config\0";
    device.stdin.as_mut().unwrap().write_all(connect).unwrap();
    // openssl prints each record header as `17 03 03 HIGH LOW`, after a line that shows the direction.
    let (mut total, mut largest) = (0, 0);
    let mut after_incoming = false;
    for line in BufReader::new(device.stdout.take().unwrap()).split(b'\n').map(Result::unwrap) {
        let line = String::from_utf8_lossy(&line).into_owned();
        if let Some(record) = line.trim().strip_prefix("17 03 03 ").filter(|_| after_incoming) {
            let length = usize::from_str_radix(&record.replace(' ', ""), 16).unwrap();
            (total, largest) = (total + length, largest.max(length));
        }
        after_incoming = line.contains("<<<");
        if total > 6_000 {
            break;
        }
    }
    device.kill().unwrap();
    device.wait().unwrap();
    assert!((1_024..1_024 + 64).contains(&largest), "{largest}");
}

//! A broker with limits and honest clients, and the checks after an attack.

use crate::honest_clients::{HONEST_CLIENT_COUNT, HonestClients, PASSWORD, PASSWORD_HASH};
use crate::support::broker::free_port;
use crate::support::command::nightjar;
use crate::support::{Client, Connect, Packet, Random, Read, Stream, V311, secs, wait_until};
use nightjar_auth::hash::Hash;
use socket2::{Domain, Socket, Type};
use std::fs::{self, File};
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// The environment variable that sets the duration of an attack in seconds.
const ATTACK_SECONDS_VARIABLE: &str = "NIGHTJAR_ATTACK_SECONDS";

/// The configured duration of attacks in seconds.
pub fn configured_attack_seconds() -> Option<u64> {
    std::env::var(ATTACK_SECONDS_VARIABLE).ok().and_then(|text| text.parse().ok())
}

/// The address of attackers. The honest clients use 127.0.0.1.
pub const ATTACKER_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
/// The only address whose PROXY headers are trusted.
pub const LOAD_BALANCER_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 3);

/// The password of every attacker, which must never appear in a log.
pub const ATTACKER_PASSWORD: &str = "canary-password-of-mallory";

const ACCESS_RULES: &str = "\
allow user honest-*  to all                on ring/#
allow user mallory   to all                on #
deny  everyone       to all                on #
";

/// A broker under attack. The tests of this binary run one at a time, because they measure latency and memory.
pub struct AttackedBroker {
    child: Child,
    pub port: u16,
    pub tls_port: u16,
    pub proxy_port: u16,
    directory: tempfile::TempDir,
    honest_clients: Option<HonestClients>,
    baseline_resident_kib: u64,
    _serial_guard: MutexGuard<'static, ()>,
}

impl AttackedBroker {
    /// Starts a broker with these lines in `[limits]` and measures the honest clients before the attack.
    pub fn start(limits: &str) -> Self {
        Self::start_with_config(limits, "")
    }

    /// Like `start`, but also adds `extra` to the configuration.
    pub fn start_with_config(limits: &str, extra: &str) -> Self {
        static SERIAL_LOCK: Mutex<()> = Mutex::new(());
        let serial_guard = SERIAL_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        let directory = tempfile::Builder::new().prefix("nightjar-attack-").tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        fs::write(path("passwords"), password_file_text()).unwrap();
        fs::write(path("rules"), ACCESS_RULES).unwrap();
        let certificates =
            nightjar().args(["cert", "dev"]).arg(path("tls")).args(["--name", "localhost"]).output().unwrap();
        assert!(certificates.status.success(), "{certificates:?}");
        let (port, tls_port, proxy_port) = (free_port(), free_port(), free_port());
        let dir = directory.path().display();
        let config = format!(
            r#"
[listeners.main]
address = "127.0.0.1:{port}"
anonymous = false
[listeners.tls]
address = "127.0.0.1:{tls_port}"
anonymous = false
certificate = "{dir}/tls/server.crt"
key = "{dir}/tls/server.key"
[listeners.proxy]
address = "127.0.0.1:{proxy_port}"
anonymous = false
proxy_protocol = true
trusted_proxies = ["{LOAD_BALANCER_ADDRESS}"]
[auth]
password_file = "{dir}/passwords"
[access]
rules = "{dir}/rules"
[admin]
address = "off"
[store]
segment_size = "8MiB"
[log]
level = "debug"
{extra}
[limits]
{limits}
"#
        );
        fs::write(path("nightjar.toml"), config).unwrap();
        let log = || File::options().create(true).append(true).open(path("log")).unwrap();
        let mut command = nightjar();
        command.args(["serve", "--config"]).arg(path("nightjar.toml")).arg("--data").arg(path("data"));
        let child = command.stdin(Stdio::null()).stdout(log()).stderr(log()).spawn().unwrap();
        let mut target = Self {
            child,
            port,
            tls_port,
            proxy_port,
            directory,
            honest_clients: None,
            baseline_resident_kib: 0,
            _serial_guard: serial_guard,
        };
        wait_until("the broker takes connections", secs(60), || {
            assert!(target.child.try_wait().unwrap().is_none(), "the broker ended at start:\n{}", target.log());
            [port, tls_port, proxy_port].iter().all(|port| TcpStream::connect((Ipv4Addr::LOCALHOST, *port)).is_ok())
        });
        target.honest_clients = Some(HonestClients::start(port));
        target.baseline_resident_kib = target.resident_kib();
        target
    }

    /// Ends the test. Asserts that the honest clients were unaffected, and that memory grew by at most `mib`.
    #[track_caller]
    pub fn finish(mut self, mib: u64) {
        let grown = self.resident_kib().saturating_sub(self.baseline_resident_kib) / 1024;
        assert!(grown <= mib, "memory grew by {grown} MiB");
        let report = self.honest_clients.take().unwrap().finish();
        assert!(self.child.try_wait().unwrap().is_none(), "the process has ended");
        let log = self.log();
        assert!(!log.contains("panicked"), "a panic");
        assert!(!log.contains(ATTACKER_PASSWORD), "a password in the log");
        println!("memory grew by {grown} MiB; {report}");
    }

    /// Starts the attack's timer. The returned closure returns true until the configured duration (by default one
    /// second) has passed.
    pub fn start_attack_timer(&self) -> impl Fn() -> bool + use<> {
        let end = Instant::now() + secs(configured_attack_seconds().unwrap_or(1));
        move || Instant::now() < end
    }

    pub fn resident_kib(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
        line.split_whitespace().nth(1).unwrap().parse().unwrap()
    }

    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.log_path()).unwrap_or_default()).into_owned()
    }

    fn log_path(&self) -> PathBuf {
        self.directory.path().join("log")
    }

    /// Waits for a log line that contains all `parts`.
    #[track_caller]
    pub fn wait_log(&self, parts: &[&str]) {
        wait_until(&format!("a log line with {parts:?}"), secs(15), || {
            self.log().lines().any(|line| parts.iter().all(|part| line.contains(part)))
        });
    }

    /// Opens a TCP connection from the attacker's address.
    pub fn socket(&self, port: u16) -> TcpStream {
        connect_from(ATTACKER_ADDRESS, port).unwrap()
    }

    /// Opens a connection from the attacker's address, without sending CONNECT.
    pub fn open_raw_client(&self, version: u8) -> Client {
        Client::over(Stream::Tcp(self.socket(self.port)), version)
    }

    /// Connects an attacker that has a valid password and may use every topic.
    #[track_caller]
    pub fn connect_attacker(&self, version: u8, id: &str) -> Client {
        self.connect_attacker_with(&Connect::of(version, id))
    }

    #[track_caller]
    pub fn connect_attacker_with(&self, connect: &Connect) -> Client {
        let connect = connect.clone().user("mallory", Some(ATTACKER_PASSWORD.as_bytes()));
        let mut client = self.open_raw_client(connect.version());
        client.send(&connect.encode());
        match client.read_packet(secs(15)) {
            Read::Packet(Packet::Connack { code: 0, .. }) => client,
            other => panic!("CONNACK expected, got {other:?}"),
        }
    }

    /// Connects a new honest client. Returns how long that took.
    #[track_caller]
    pub fn time_honest_login(&self, id: &str) -> Duration {
        let start = Instant::now();
        let connect = Connect::v311(id).user("honest-0", Some(PASSWORD.as_bytes()));
        let client = connect.try_open(self.port, secs(15)).expect("an honest client is accepted");
        client.disconnect();
        start.elapsed()
    }
}

impl Drop for AttackedBroker {
    fn drop(&mut self) {
        if let Some(honest_clients) = self.honest_clients.take() {
            honest_clients.stop();
        }
        self.child.kill().ok();
        self.child.wait().ok();
        if std::thread::panicking() {
            let log = self.log();
            let tail: Vec<&str> = log.lines().rev().take(40).collect();
            println!("--- end of the broker's log ---");
            tail.iter().rev().for_each(|line| println!("{line}"));
        }
    }
}

/// Connects to the local `port` from the address `source`.
pub fn connect_from(source: Ipv4Addr, port: u16) -> std::io::Result<TcpStream> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.bind(&SocketAddr::from((source, 0)).into())?;
    socket.connect_timeout(&SocketAddr::from((Ipv4Addr::LOCALHOST, port)).into(), secs(10))?;
    socket.set_tcp_nodelay(true)?;
    let stream: TcpStream = socket.into();
    stream.set_write_timeout(Some(secs(10)))?;
    stream.set_read_timeout(Some(secs(10)))?;
    Ok(stream)
}

/// Whether the broker has closed the socket. Does not wait.
pub fn is_closed(stream: &TcpStream) -> bool {
    stream.set_nonblocking(true).unwrap();
    let closed = loop {
        match std::io::Read::read(&mut &*stream, &mut [0; 4096]) {
            Ok(0) => break true,
            Ok(_) => {}
            Err(error) => break error.kind() != std::io::ErrorKind::WouldBlock,
        }
    };
    stream.set_nonblocking(false).unwrap();
    closed
}

/// Waits until the broker has closed all `streams`.
#[track_caller]
pub fn wait_all_closed(what: &str, limit: Duration, streams: &mut Vec<TcpStream>) {
    wait_until(&format!("all are closed: {what}"), limit, || {
        streams.retain(|stream| !is_closed(stream));
        streams.is_empty()
    });
}

/// Writes `bytes`. Returns false if the connection is closed or the write times out.
pub fn send_until_closed(stream: &TcpStream, bytes: &[u8]) -> bool {
    (&*stream).write_all(bytes).is_ok()
}

/// The TLS ClientHello of a normal client.
pub fn client_hello() -> Vec<u8> {
    let provider = nightjar_crypto::tls_provider();
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth();
    let name = "localhost".try_into().unwrap();
    let mut hello = Vec::new();
    rustls::ClientConnection::new(std::sync::Arc::new(config), name).unwrap().write_tls(&mut hello).unwrap();
    hello
}

/// Returns the password file of all users. It is computed once, since hashing is slow.
fn password_file_text() -> &'static str {
    static PASSWORD_FILE_TEXT: OnceLock<String> = OnceLock::new();
    PASSWORD_FILE_TEXT.get_or_init(|| {
        let honest = (0..HONEST_CLIENT_COUNT).map(|number| format!("honest-{number}:{PASSWORD_HASH}\n"));
        honest.chain([format!("mallory:{}\n", Hash::make(ATTACKER_PASSWORD.as_bytes()).to_text())]).collect()
    })
}

/// Random bytes.
pub fn random_bytes(random: &mut Random, length: u64) -> Vec<u8> {
    (0..length).map(|_| random.next() as u8).collect()
}

/// An MQTT version in which the broker closes connections without sending DISCONNECT.
pub const VERSION_WITHOUT_DISCONNECT: u8 = V311;

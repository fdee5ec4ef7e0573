//! The effects of an embedded broker on its host process. Each test runs itself in a child process, which is the host.

use crate::builder::{connect, in_memory_builder, on_disk_builder};
use crate::panics::PanicAt;
use nightjar::{Error, Message};
use nightjar_test_support::broker::free_port;
use nightjar_test_support::{Connect, WAIT_TIMEOUT, need, test_name, wait_until};
use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const HOST_DIRECTORY_VARIABLE: &str = "EMBEDDING_HOST_DIRECTORY";

/// The test's directory if this is the child process that embeds the broker, and otherwise `None`.
fn host_directory() -> Option<PathBuf> {
    std::env::var_os(HOST_DIRECTORY_VARIABLE).map(PathBuf::from)
}

fn host_command(directory: &Path) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["--exact", &test_name(), "--nocapture"])
        .env(HOST_DIRECTORY_VARIABLE, directory)
        .current_dir(directory);
    command
}

fn assert_passes(command: &mut Command) {
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && text.contains("1 passed"), "{}: {text}", output.status);
}

/// Runs `host` in a process of its own.
fn in_own_process(host: impl FnOnce(&Path)) {
    match host_directory() {
        Some(directory) => host(&directory),
        None => assert_passes(&mut host_command(tempfile::tempdir().unwrap().path())),
    }
}

fn thread_names() -> Vec<String> {
    let name = |task: fs::DirEntry| fs::read_to_string(task.path().join("comm")).ok();
    fs::read_dir("/proc/self/task").unwrap().flatten().filter_map(name).collect()
}

#[test]
fn a_message_survives_a_kill_after_publish_has_returned() {
    if let Some(directory) = host_directory() {
        let broker = on_disk_builder(&directory).start().unwrap();
        let mut client = connect(&broker, Connect::v311("offline").persistent());
        client.subscribe("numbers", 1);
        client.disconnect();
        for number in 0..100_000 {
            broker.blocking_publish(Message::new("numbers", number.to_string())).unwrap();
            println!("\npublished {number}");
        }
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let mut host = host_command(directory.path()).stdout(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(host.stdout.take().unwrap()).lines().map(Result::unwrap);
    let mut published = lines.filter(|line| line.starts_with("published "));
    assert_eq!(published.by_ref().take(50).count(), 50);
    host.kill().unwrap();
    host.wait().unwrap();
    let broker = on_disk_builder(directory.path()).start().unwrap();
    let mut client = connect(&broker, Connect::v311("offline").persistent());
    for number in 0..50 + published.count() {
        client.expect_payload(number.to_string());
    }
}

#[test]
fn an_embedded_broker_leaves_process_state_unchanged() {
    let Some(directory) = host_directory() else {
        let directory = tempfile::tempdir().unwrap();
        let (socket, config) = (directory.path().join("notify"), directory.path().join("nightjar.toml"));
        let systemd = UnixDatagram::bind(&socket).unwrap();
        fs::write(&config, "invalid").unwrap();
        let mut command = host_command(directory.path());
        command.env("NOTIFY_SOCKET", socket).env("WATCHDOG_USEC", "1000").env("NIGHTJAR_CONFIG", config);
        assert_passes(command.env("NIGHTJAR_NODE__WORKERS", "invalid"));
        systemd.set_nonblocking(true).unwrap();
        assert!(systemd.recv(&mut [0; 100]).is_err(), "systemd was notified");
        return;
    };
    setrlimit(Resource::Nofile, Rlimit { current: Some(900), ..getrlimit(Resource::Nofile) }).unwrap();
    let state = || {
        let status = fs::read_to_string("/proc/self/status").unwrap();
        let is_of_process = |line: &&str| ["Umask", "SigCgt", "SigIgn"].iter().any(|name| line.starts_with(name));
        let lines = status.lines().filter(is_of_process).collect::<Vec<_>>().join("\n");
        let priority = rustix::process::getpriority_process(None).unwrap();
        (lines, fs::read_to_string("/proc/self/limits").unwrap(), priority, log::max_level())
    };
    let count = |path: &Path| fs::read_dir(path).unwrap().count();
    // The C library installs a handler of its own when the first thread starts.
    std::thread::spawn(|| ()).join().unwrap();
    let (before, files) = (state(), count(&directory));
    in_memory_builder().start().unwrap().shutdown().unwrap();
    assert_eq!(count(&directory), files, "a broker in memory has created a file");

    let (threads, descriptors) = (thread_names().len(), count(Path::new("/proc/self/fd")));
    fs::write("passwords", nightjar_test_support::secrets::password_line("ann", "secret")).unwrap();
    let broker = on_disk_builder(&directory.join("data")).set("auth.password_file", "passwords").start().unwrap();
    let mut client = connect(&broker, Connect::v5("ann").user("ann", Some(b"secret")).expiry(60));
    client.subscribe("t", 1);
    let subscription = broker.blocking_subscribe("t").unwrap();
    broker.blocking_publish(Message::new("t", "x").retained()).unwrap();
    assert_eq!(state(), before);
    drop((broker, subscription, client));

    // sled has a thread pool for the process, whose idle threads end later.
    let is_ours = |name: &String| !name.starts_with("sled-io");
    let is_released = || {
        thread_names().into_iter().filter(is_ours).count() <= threads
            && count(Path::new("/proc/self/fd")) <= descriptors
    };
    let started_at = std::time::Instant::now();
    while !is_released() {
        let open: Vec<_> =
            fs::read_dir("/proc/self/fd").unwrap().flatten().flat_map(|file| file.path().read_link()).collect();
        assert!(started_at.elapsed() < WAIT_TIMEOUT, "{threads} {descriptors}: {:?} {open:?}", thread_names());
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    assert!(!tracing::dispatcher::has_been_set());
    nightjar::install_recovery_guard(Some(Box::new(Recorder))).expect("the program can still choose its logger");
}

#[test]
fn a_panic_stops_only_its_broker() {
    in_own_process(|directory| {
        tracing::subscriber::set_global_default(PanicAt("openraft::core")).unwrap();
        let other = in_memory_builder().start().unwrap();
        let address = format!("127.0.0.1:{}", free_port());
        let builder = on_disk_builder(directory).set("cluster.listen", &address).set("cluster.nodes", &address);
        // The panic may come before the start has returned.
        let error = match builder.set("cluster.insecure", true).start() {
            Err(error) => error,
            Ok(broker) => {
                wait_until("the broker fails", WAIT_TIMEOUT, || broker.failure().is_some());
                assert!(matches!(broker.blocking_publish(Message::new("t", "")), Err(Error::Failed(_))));
                broker.shutdown().unwrap_err()
            }
        };
        assert!(error.to_string().contains("panicked: injected"), "{error}");
        std::net::TcpListener::bind(&address).unwrap();
        connect(&other, Connect::v5("client")).ping();
        other.shutdown().unwrap();
    });
}

static LOG_RECORDS: Mutex<Vec<(log::Level, String)>> = Mutex::new(Vec::new());

struct Recorder;

impl log::Log for Recorder {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        LOG_RECORDS.lock().push((record.level(), record.args().to_string()));
    }

    fn flush(&self) {}
}

#[test]
fn the_recovery_guard_forwards_to_the_logger_of_the_host() {
    fn install(logger: Recorder) -> Result<(), Box<dyn std::error::Error>> {
        nightjar::install_recovery_guard(Some(Box::new(logger)))?;
        log::set_max_level(log::LevelFilter::Info);
        Ok(())
    }
    in_own_process(|directory| {
        install(Recorder).unwrap();
        (0..2).for_each(|_| on_disk_builder(directory).start().unwrap().shutdown().unwrap());
        log::info!("from the host");
        let records = LOG_RECORDS.lock().clone();
        assert!(records.iter().all(|(level, _)| *level <= log::Level::Info), "{records:?}");
        assert_eq!(records.last().unwrap().1, "from the host");
        assert!(install(Recorder).is_err());
    });
}

#[test]
fn a_logger_that_displaces_the_recovery_guard_fails_the_start() {
    in_own_process(|directory| {
        log::set_logger(&Recorder).unwrap();
        let error = on_disk_builder(directory).start().unwrap_err().to_string();
        assert!(error.contains("install_recovery_guard"), "{error}");
        in_memory_builder().start().unwrap().shutdown().unwrap();
    });
}

#[test]
fn a_read_error_fails_the_start_without_any_extra_call() {
    if let Some(directory) = host_directory() {
        let error = on_disk_builder(&directory.join("data")).start().unwrap_err().to_string();
        assert!(error.contains("the disk has failed to read"), "{error}");
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    on_disk_builder(&path("data")).start().unwrap().blocking_publish(Message::new("t", "kept").retained()).unwrap();
    let mut compile = Command::new("cc");
    compile.args(["-std=c23", "-shared", "-fPIC", "-o"]).arg(path("bad_reads.so"));
    compile.args(["tests/support/src/bad_reads.c", "-ldl"]);
    need("GCC 16", compile.status().is_ok_and(|status| status.success()));
    fs::write(path("flag-fail-1"), "").unwrap();
    assert_passes(
        host_command(directory.path()).env("LD_PRELOAD", path("bad_reads.so")).env("BAD_READS", directory.path()),
    );
    let broker = on_disk_builder(&path("data")).start().unwrap();
    assert_eq!(broker.blocking_subscribe("t").unwrap().blocking_recv().unwrap().payload, b"kept");
}

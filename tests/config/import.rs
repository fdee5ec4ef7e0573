//! `nightjar import mosquitto` as a command: what it writes, what it refuses, and how it exits.

use super::names_in;
use nightjar::config::Sources;
use nightjar::config::internal::Config;
use nightjar_mqtt::QoS;
use nightjar_policy::internal::{Name, Request};
use nightjar_policy::{Policy, Rules, Subject};
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};
use tempfile::TempDir;

/// A folder with mosquitto's files.
pub(super) struct Import {
    folder: TempDir,
}

impl Import {
    pub(super) fn of(conf: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("mosquitto.conf"), conf.replace("{folder}", &folder.path().to_string_lossy()))
            .unwrap();
        Self { folder }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn import(&self, arguments: &[&str]) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_nightjar"));
        command.args(["import", "mosquitto", "--conf"]).arg(self.path("mosquitto.conf"));
        command.arg("--out").arg(self.path("out")).args(arguments).env_clear();
        command.output().unwrap()
    }

    /// Imports. Returns the report without the folder's path.
    #[track_caller]
    pub(super) fn report(&self, arguments: &[&str]) -> String {
        let done = self.import(arguments);
        assert_eq!(done.status.code(), Some(0), "{done:?}");
        String::from_utf8(done.stdout).unwrap().replace(&format!("{}/", self.folder.path().display()), "")
    }

    /// Imports with a mistake. Returns the errors without the folder's path.
    #[track_caller]
    pub(super) fn refused(&self, code: i32, arguments: &[&str]) -> String {
        let done = self.import(arguments);
        assert_eq!(done.status.code(), Some(code), "{done:?}");
        String::from_utf8(done.stderr).unwrap().replace(&format!("{}/", self.folder.path().display()), "")
    }

    pub(super) fn config(&self) -> Config {
        let sources = Sources { file: Some(self.path("out/nightjar.toml")), ..Sources::default() };
        Config::load(&sources).unwrap_or_else(|mistakes| panic!("{mistakes}")).config
    }

    /// A database of format 6 with its header and one retained message.
    fn database(&self) -> Vec<u8> {
        let mut bytes = b"\0\xb5\0mosquitto db\0\0\0\0\0\0\0\x06".to_vec();
        bytes.extend(b"\0\0\0\x01\0\0\0\x10\x01\0\0\0\0\0\0\0\x01\x08\0\0\0\0\0\0");
        bytes.extend(
            b"\0\0\0\x02\0\0\0\x24\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x01\0\0\x01\x01txyz",
        );
        bytes.extend(b"\0\0\0\x04\0\0\0\x08\x01\0\0\0\0\0\0\0");
        fs::write(self.path("mosquitto.db"), &bytes).unwrap();
        bytes
    }
}

const CONF: &str = "listener 1883 127.0.0.1\nallow_anonymous true\npersistence true\npersistence_location {folder}\nmax_inflight_messages 7\n";

#[test]
fn an_import_writes_a_configuration_and_a_store() {
    let moving = Import::of(CONF);
    moving.database();
    let report = moving.report(&[]);
    assert!(report.contains("mosquitto.conf:1: listener: honoured: listeners.mqtt-1883 at 127.0.0.1:1883"), "{report}");
    assert!(report.contains("mosquitto.conf:5: max_inflight_messages: honoured: session.max_inflight"), "{report}");
    assert!(
        report.contains("database: mosquitto.db, format 6\n") && report.contains(" 1 retained message"),
        "{report}"
    );
    let config = moving.config();
    assert_eq!((config.session.max_inflight, config.node.data), (7, moving.path("out/data")));
    let names = names_in(&moving.path("out"));
    assert_eq!(names, ["data", "nightjar.toml"]);
    let mut export = Command::new(env!("CARGO_BIN_EXE_nightjar"));
    let export = export.args(["store", "export", "--data"]).arg(moving.path("out/data")).output().unwrap();
    assert!(export.status.success() && String::from_utf8_lossy(&export.stdout).contains(r#""type":"retained""#));
}

#[test]
fn a_dry_run_writes_nothing() {
    let moving = Import::of(CONF);
    moving.database();
    let report = moving.report(&["--dry-run"]);
    assert!(
        report.contains(" 1 retained message") && report.ends_with("nothing was written (--dry-run)\n"),
        "{report}"
    );
    assert_eq!(names_in(moving.folder.path()), ["mosquitto.conf", "mosquitto.db"]);
}

#[test]
fn existing_files_are_not_replaced() {
    let moving = Import::of(CONF);
    moving.database();
    moving.report(&[]);
    let output = moving.refused(1, &[]);
    assert!(output.contains("out/nightjar.toml: already exists; --force replaces it"), "{output}");
    assert!(output.contains("out/data: is not empty"), "{output}");
    let output = moving.refused(1, &["--force"]);
    assert!(!output.contains("nightjar.toml") && output.contains("out/data: is not empty"), "{output}");
    assert!(moving.report(&["--dry-run"]).contains("conflict: out/data"));
    // Without an old store, --force is enough.
    fs::remove_dir_all(moving.path("out/data")).unwrap();
    fs::write(moving.path("out/nightjar.toml"), "nonsense").unwrap();
    moving.report(&["--force"]);
    assert_eq!(moving.config().session.max_inflight, 7);
}

#[test]
fn mistakes_in_the_configuration_are_reported_by_line() {
    let moving = Import::of("listener many\n# fine\nmax_qos 3\npersistance true\n");
    let output = moving.refused(2, &[]);
    assert_eq!(
        output,
        "mosquitto.conf:3: max_qos: expected a whole number from 0 to 2, found \"3\"\n\
         mosquitto.conf:4: expected an option of mosquitto 2.0 or 2.1, a space, and its value\n\
         nothing was imported: 2 errors in mosquitto's configuration\n"
    );
    assert!(!moving.path("out").exists());
    fs::remove_file(moving.path("mosquitto.conf")).unwrap();
    assert!(moving.refused(2, &[]).starts_with("mosquitto.conf: does not exist"));
}

#[test]
fn a_damaged_database_is_reported_with_its_offset() {
    let moving = Import::of(CONF);
    let whole = moving.database();
    for (bytes, output) in [
        (&whole[..whole.len() - 1], "mosquitto.db: at offset 99: retained message: expected 8 bytes, found 7"),
        (&b"a file of something else"[..], "mosquitto.db: at offset 0: expected mosquitto's database"),
        (&whole[..23], "mosquitto.db: at offset 23: expected a configuration chunk"),
        (&[], "mosquitto.db: at offset 0: header: expected 23 bytes, found 0"),
    ] {
        fs::write(moving.path("mosquitto.db"), bytes).unwrap();
        let found = moving.refused(2, &[]);
        assert!(found.starts_with(output), "{found}");
        assert!(!moving.path("out").exists());
    }
}

#[test]
fn a_database_named_by_an_option_must_exist() {
    let moving = Import::of("");
    moving.database();
    let named = moving.path("mosquitto.db");
    assert!(moving.report(&["--db", named.to_str().unwrap()]).contains(" 1 retained message"));
    let other = Import::of(CONF);
    assert!(other.refused(2, &["--db", other.path("none").to_str().unwrap()]).starts_with("none: does not exist"));
    // The configured database may not exist yet, which is reported.
    assert!(other.report(&[]).contains("NO DATA WAS FOUND: mosquitto.db does not exist"));
}

#[test]
fn a_missing_password_file_is_created() {
    let moving = Import::of("listener 1883 0.0.0.0\nplugin /usr/lib/some.so\n");
    let report = moving.report(&[]);
    assert!(report.contains("nightjar passwd add out/passwords NAME"), "{report}");
    assert_eq!(moving.config().auth.password_file, Some(moving.path("out/passwords")));
    assert!(report.contains("EVERYTHING IS DENIED by out/rules"), "{report}");
    assert!(!report.contains("fix these errors"), "{report}");
    assert_eq!(moving.config().access.rules, Some(moving.path("out/rules")));
    let rules = fs::read_to_string(moving.path("out/rules")).unwrap();
    let rules = Rules::parse("rules", &rules).unwrap();
    let who = Subject { user: Some("ann"), client_id: "c", ..Subject::default() };
    let request = Request::Publish { qos: QoS::AtMostOnce, retain: false };
    assert!(!Policy::Rules(rules).rights_from(&who, None).allows(request, &Name::routed("ann/a")));
    fs::write(moving.path("out/rules"), "allow user ann to all on a\n").unwrap();
    fs::write(moving.path("out/passwords"), "ann:x\n").unwrap();
    moving.report(&["--force"]);
    assert_eq!(fs::read_to_string(moving.path("out/rules")).unwrap(), "allow user ann to all on a\n", "rules stay");
    assert_eq!(fs::read_to_string(moving.path("out/passwords")).unwrap(), "ann:x\n", "users stay");
}

#[test]
fn mistakes_of_the_new_configuration_are_reported() {
    let moving = Import::of("listener 1883 127.0.0.1\npassword_file {folder}/none\nacl_file {folder}/acl\n");
    fs::write(moving.path("acl"), "user ann\ntopic sometimes a/#\n").unwrap();
    let report = moving.report(&[]);
    assert!(report.contains("fix these errors before starting the broker:"), "{report}");
    assert!(report.contains("none: does not exist") && report.contains("acl:2: expected read, write"), "{report}");
}

#[test]
fn imported_queue_limits_lose_no_messages() {
    let moving = Import::of(&format!("{CONF}max_queued_messages 1\nmax_inflight_messages 1\n"));
    let mut bytes = moving.database();
    bytes.extend(b"\0\0\0\x06\0\0\0\x19\0\0\0\0\0\0\0\0\xff\xff\xff\xff\0\x05\0\x01\0\0\0\0\0\0\0\0c");
    for packet_id in 1..=5 {
        bytes.extend(b"\0\0\0\x03\0\0\0\x11\x01\0\0\0\0\0\0\0\0");
        bytes.extend([packet_id, 0, 1, 1, 11, 0, 1, b'c']);
    }
    fs::write(moving.path("mosquitto.db"), bytes).unwrap();
    let report = moving.report(&[]);
    assert!(report.contains("note: session.queue_messages = 10, not 1: a session has 5 messages"), "{report}");
    assert!(report.contains(" 5 queued messages"), "{report}");
    assert_eq!(moving.config().session.queue_messages, 10);
}

#[test]
fn the_debian_packages_configuration_is_imported() {
    let moving = Import::of(
        "# as Debian ships it\npid_file /run/mosquitto/mosquitto.pid\n\npersistence true\npersistence_location {folder}/\n\n\
         log_dest file /var/log/mosquitto/mosquitto.log\n\ninclude_dir {folder}/conf.d\n",
    );
    moving.database();
    fs::create_dir(moving.path("conf.d")).unwrap();
    fs::write(moving.path("conf.d/README"), "not me\n").unwrap();
    fs::write(moving.path("conf.d/local.conf"), "listener 1884 127.0.0.1\nallow_anonymous true\n").unwrap();
    let report = moving.report(&[]);
    for line in [
        "mosquitto.conf:2: pid_file: unsupported: ",
        "mosquitto.conf:7: log_dest: changed: ",
        "mosquitto.conf:9: include_dir: honoured: ",
        "conf.d/local.conf:1: listener: honoured: listeners.mqtt-1884 at 127.0.0.1:1884",
    ] {
        assert!(report.contains(line), "{line}:\n{report}");
    }
}

#[test]
fn the_port_of_the_admin_api_is_told_before_anything_is_written() {
    let moving = Import::of("listener 9883\nallow_anonymous true\n");
    let report = moving.report(&["--dry-run"]);
    assert!(
        report.contains("listener: changed: ") && report.contains("admin.address = \"127.0.0.1:9884\""),
        "{report}"
    );
    assert!(!moving.report(&[]).contains("fix these errors"));
    assert_eq!(moving.config().admin.address.unwrap().port(), 9884);
}

/// As `./nightjar` is where an archive was unpacked.
#[test]
fn the_default_folder_makes_way_for_the_program() {
    let moving = Import::of("listener 1883 127.0.0.1\nallow_anonymous true\n");
    fs::write(moving.path("nightjar"), "the program").unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_nightjar"));
    let done = command
        .args(["import", "mosquitto", "--conf", "mosquitto.conf"])
        .current_dir(moving.path(""))
        .output()
        .unwrap();
    assert!(done.status.success() && moving.path("nightjar-imported/nightjar.toml").exists(), "{done:?}");
}

#[test]
fn the_data_folder_may_be_a_link_to_another_disk() {
    let moving = Import::of(CONF);
    moving.database();
    fs::create_dir_all(moving.path("disk/lost+found")).unwrap();
    fs::create_dir(moving.path("out")).unwrap();
    std::os::unix::fs::symlink(moving.path("disk"), moving.path("out/data")).unwrap();
    moving.report(&[]);
    assert!(moving.path("out/data").is_symlink() && moving.path("disk/sled").is_dir());
}

#[test]
fn only_paths_are_taken_for_those_of_the_container_and_relative_ones_too() {
    let moving = Import::of(
        "listener 1883 127.0.0.1\npassword_file mosquitto/config/passwords\nconnection b\naddress h\n\
         topic /mosquitto/config/passwords\n",
    );
    fs::write(moving.path("passwords"), "").unwrap();
    moving.report(&[]);
    let config = moving.config();
    assert_eq!(config.auth.password_file, Some(moving.path("passwords")));
    assert!(
        config.bridges[0].topics[0].starts_with("\"/mosquitto/config/passwords\""),
        "{:?}",
        config.bridges[0].topics
    );
}

#[test]
fn a_session_with_many_subscriptions_can_make_more() {
    let moving = Import::of(CONF);
    let mut bytes = moving.database();
    bytes.extend(b"\0\0\0\x06\0\0\0\x19\0\0\0\0\0\0\0\0\xff\xff\xff\xff\0\x05\0\x01\0\0\0\0\0\0\0\0c");
    for number in 10_000..20_000 {
        bytes.extend(b"\0\0\0\x05\0\0\0\x12\0\0\0\0\0\x01\0\x05\x01\0\0\0c");
        bytes.extend(number.to_string().bytes());
    }
    fs::write(moving.path("mosquitto.db"), bytes).unwrap();
    assert!(moving.report(&[]).contains("note: mqtt.max_subscriptions = 20000, not 10000"));
    assert_eq!(moving.config().mqtt.max_subscriptions, 20_000);
}

/// mosquitto 2.0.20 stores port 0 for a client that is away.
#[test]
fn a_name_from_an_unknown_listener_owns_no_session_beside_an_open_one() {
    let conf = "per_listener_settings true\npersistence true\npersistence_location {folder}\nlistener 1883\n\
                password_file {folder}/passwords\n";
    let open = "listener 1884\nallow_anonymous true\n";
    for (more, port, is_owned) in [(open, 0_u16, false), (open, 1884, false), (open, 1883, true), ("", 0, true)] {
        let moving = Import::of(&format!("{conf}{more}"));
        let mut bytes = moving.database();
        bytes.extend(b"\0\0\0\x06\0\0\0\x1c\0\0\0\0\0\0\0\0\xff\xff\xff\xff\0\x05\0\x01");
        bytes.extend(port.to_be_bytes());
        bytes.extend(b"\0\x03\0\0\0\0cann");
        fs::write(moving.path("mosquitto.db"), bytes).unwrap();
        assert_eq!(moving.report(&[]).contains("auth.foreign_session"), !more.is_empty());
        let mut export = Command::new(env!("CARGO_BIN_EXE_nightjar"));
        let export = export.args(["store", "export", "--data"]).arg(moving.path("out/data")).output().unwrap();
        let lines = String::from_utf8_lossy(&export.stdout);
        assert!(lines.contains("\"c\"") && lines.contains("\"ann\"") == is_owned, "{port}: {lines}");
    }
}

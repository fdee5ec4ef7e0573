//! The `nightjar import mosquitto` command: its output files, errors and exit codes.

use super::sorted_entry_names;
use nightjar_config::{Config, Sources};
use nightjar_mqtt::QoS;
use nightjar_policy::{Name, Policy, Request, Rules, Subject};
use nightjar_test_support::command::nightjar;
use std::fs;
use std::path::PathBuf;
use std::process::Output;
use tempfile::TempDir;

/// A temporary directory with mosquitto's files.
pub(super) struct MosquittoImport {
    directory: TempDir,
}

impl MosquittoImport {
    pub(super) fn new(conf: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        fs::write(
            directory.path().join("mosquitto.conf"),
            conf.replace("{folder}", &directory.path().to_string_lossy()),
        )
        .unwrap();
        Self { directory }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn run_import(&self, arguments: &[&str]) -> Output {
        let mut command = nightjar();
        command.args(["import", "mosquitto", "--conf"]).arg(self.path("mosquitto.conf"));
        command.arg("--out").arg(self.path("out")).args(arguments).env_clear();
        command.output().unwrap()
    }

    /// Runs an import that must succeed. Returns the report without the directory's path.
    #[track_caller]
    pub(super) fn run_and_get_report(&self, arguments: &[&str]) -> String {
        let result = self.run_import(arguments);
        assert_eq!(result.status.code(), Some(0), "{result:?}");
        String::from_utf8(result.stdout).unwrap().replace(&format!("{}/", self.directory.path().display()), "")
    }

    /// Runs an import that must exit with `code`. Returns the errors without the directory's path.
    #[track_caller]
    pub(super) fn run_and_get_errors(&self, code: i32, arguments: &[&str]) -> String {
        let result = self.run_import(arguments);
        assert_eq!(result.status.code(), Some(code), "{result:?}");
        String::from_utf8(result.stderr).unwrap().replace(&format!("{}/", self.directory.path().display()), "")
    }

    pub(super) fn imported_config(&self) -> Config {
        let sources = Sources { file: Some(self.path("out/nightjar.toml")), ..Sources::default() };
        Config::load(&sources).unwrap_or_else(|errors| panic!("{errors}")).config
    }

    /// Writes a format 6 database with one retained message, and returns its bytes.
    fn write_database(&self) -> Vec<u8> {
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

const MOSQUITTO_CONF: &str = "listener 1883 127.0.0.1\nallow_anonymous true\npersistence true\npersistence_location {folder}\nmax_inflight_messages 7\n";

#[test]
fn an_import_writes_a_configuration_and_a_store() {
    let import = MosquittoImport::new(MOSQUITTO_CONF);
    import.write_database();
    let report = import.run_and_get_report(&[]);
    assert!(report.contains("mosquitto.conf:1: listener: honoured: listeners.mqtt-1883 at 127.0.0.1:1883"), "{report}");
    assert!(report.contains("mosquitto.conf:5: max_inflight_messages: honoured: session.max_inflight"), "{report}");
    assert!(
        report.contains("database: mosquitto.db, format 6\n") && report.contains(" 1 retained message"),
        "{report}"
    );
    let config = import.imported_config();
    assert_eq!((config.session.max_inflight, config.node.data), (7, import.path("out/data")));
    let names = sorted_entry_names(&import.path("out"));
    assert_eq!(names, ["data", "nightjar.toml"]);
    let mut export = nightjar();
    let export = export.args(["store", "export", "--data"]).arg(import.path("out/data")).output().unwrap();
    assert!(export.status.success() && String::from_utf8_lossy(&export.stdout).contains(r#""type":"retained""#));
}

#[test]
fn a_dry_run_writes_nothing() {
    let import = MosquittoImport::new(MOSQUITTO_CONF);
    import.write_database();
    let report = import.run_and_get_report(&["--dry-run"]);
    assert!(
        report.contains(" 1 retained message") && report.ends_with("nothing was written (--dry-run)\n"),
        "{report}"
    );
    assert_eq!(sorted_entry_names(import.directory.path()), ["mosquitto.conf", "mosquitto.db"]);
}

#[test]
fn existing_files_are_not_replaced() {
    let import = MosquittoImport::new(MOSQUITTO_CONF);
    import.write_database();
    import.run_and_get_report(&[]);
    let output = import.run_and_get_errors(1, &[]);
    assert!(output.contains("out/nightjar.toml: already exists; --force replaces it"), "{output}");
    assert!(output.contains("out/data: is not empty"), "{output}");
    let output = import.run_and_get_errors(1, &["--force"]);
    assert!(!output.contains("nightjar.toml") && output.contains("out/data: is not empty"), "{output}");
    assert!(import.run_and_get_report(&["--dry-run"]).contains("conflict: out/data"));
    // Without an old store, --force is enough.
    fs::remove_dir_all(import.path("out/data")).unwrap();
    fs::write(import.path("out/nightjar.toml"), "nonsense").unwrap();
    import.run_and_get_report(&["--force"]);
    assert_eq!(import.imported_config().session.max_inflight, 7);
}

#[test]
fn errors_in_the_configuration_are_reported_by_line() {
    let import = MosquittoImport::new("listener many\n# fine\nmax_qos 3\npersistance true\n");
    let output = import.run_and_get_errors(2, &[]);
    assert_eq!(
        output,
        "mosquitto.conf:3: max_qos: expected a whole number from 0 to 2, found \"3\"\n\
         mosquitto.conf:4: expected an option of mosquitto 2.0 or 2.1, a space, and its value\n\
         nothing was imported: 2 errors in mosquitto's configuration\n"
    );
    assert!(!import.path("out").exists());
    fs::remove_file(import.path("mosquitto.conf")).unwrap();
    assert!(import.run_and_get_errors(2, &[]).starts_with("mosquitto.conf: does not exist"));
}

#[test]
fn a_damaged_database_is_reported_with_its_offset() {
    let import = MosquittoImport::new(MOSQUITTO_CONF);
    let whole = import.write_database();
    for (bytes, output) in [
        (&whole[..whole.len() - 1], "mosquitto.db: at offset 99: retained message: expected 8 bytes, found 7"),
        (&b"a file of something else"[..], "mosquitto.db: at offset 0: expected mosquitto's database"),
        (&whole[..23], "mosquitto.db: at offset 23: expected a configuration chunk"),
        (&[], "mosquitto.db: at offset 0: header: expected 23 bytes, found 0"),
    ] {
        fs::write(import.path("mosquitto.db"), bytes).unwrap();
        let found = import.run_and_get_errors(2, &[]);
        assert!(found.starts_with(output), "{found}");
        assert!(!import.path("out").exists());
    }
}

#[test]
fn a_database_named_by_an_option_must_exist() {
    let import = MosquittoImport::new("");
    import.write_database();
    let named = import.path("mosquitto.db");
    assert!(import.run_and_get_report(&["--db", named.to_str().unwrap()]).contains(" 1 retained message"));
    let other = MosquittoImport::new(MOSQUITTO_CONF);
    assert!(
        other
            .run_and_get_errors(2, &["--db", other.path("none").to_str().unwrap()])
            .starts_with("none: does not exist")
    );
    // The configured database may not exist yet, which is reported.
    assert!(other.run_and_get_report(&[]).contains("NO DATA WAS FOUND: mosquitto.db does not exist"));
}

#[test]
fn a_missing_password_file_is_created() {
    let import = MosquittoImport::new("listener 1883 0.0.0.0\nplugin /usr/lib/some.so\n");
    let report = import.run_and_get_report(&[]);
    assert!(report.contains("nightjar passwd add out/passwords NAME"), "{report}");
    assert_eq!(import.imported_config().auth.password_file, Some(import.path("out/passwords")));
    assert!(report.contains("EVERYTHING IS DENIED by out/rules"), "{report}");
    assert!(!report.contains("fix these errors"), "{report}");
    assert_eq!(import.imported_config().access.rules, Some(import.path("out/rules")));
    let rules = fs::read_to_string(import.path("out/rules")).unwrap();
    let rules = Rules::parse("rules", &rules).unwrap();
    let subject = Subject { user: Some("ann"), client_id: "c", ..Subject::default() };
    let request = Request::Publish { qos: QoS::AtMostOnce, retain: false };
    assert!(!Policy::Rules(rules).rights_from(&subject, None).allows(request, &Name::routed("ann/a")));
    fs::write(import.path("out/rules"), "allow user ann to all on a\n").unwrap();
    fs::write(import.path("out/passwords"), "ann:x\n").unwrap();
    import.run_and_get_report(&["--force"]);
    assert_eq!(fs::read_to_string(import.path("out/rules")).unwrap(), "allow user ann to all on a\n", "rules stay");
    assert_eq!(fs::read_to_string(import.path("out/passwords")).unwrap(), "ann:x\n", "users stay");
}

#[test]
fn errors_in_the_imported_configuration_are_reported() {
    let import = MosquittoImport::new("listener 1883 127.0.0.1\npassword_file {folder}/none\nacl_file {folder}/acl\n");
    fs::write(import.path("acl"), "user ann\ntopic sometimes a/#\n").unwrap();
    let report = import.run_and_get_report(&[]);
    assert!(report.contains("fix these errors before starting the broker:"), "{report}");
    assert!(report.contains("none: does not exist") && report.contains("acl:2: expected read, write"), "{report}");
}

#[test]
fn imported_queue_limits_lose_no_messages() {
    let import = MosquittoImport::new(&format!("{MOSQUITTO_CONF}max_queued_messages 1\nmax_inflight_messages 1\n"));
    let mut bytes = import.write_database();
    bytes.extend(b"\0\0\0\x06\0\0\0\x19\0\0\0\0\0\0\0\0\xff\xff\xff\xff\0\x05\0\x01\0\0\0\0\0\0\0\0c");
    for packet_id in 1..=5 {
        bytes.extend(b"\0\0\0\x03\0\0\0\x11\x01\0\0\0\0\0\0\0\0");
        bytes.extend([packet_id, 0, 1, 1, 11, 0, 1, b'c']);
    }
    fs::write(import.path("mosquitto.db"), bytes).unwrap();
    let report = import.run_and_get_report(&[]);
    assert!(report.contains("note: session.queue_messages = 10, not 1: a session has 5 messages"), "{report}");
    assert!(report.contains(" 5 queued messages"), "{report}");
    assert_eq!(import.imported_config().session.queue_messages, 10);
}

#[test]
fn the_debian_packages_configuration_is_imported() {
    let import = MosquittoImport::new(
        "# as Debian ships it\npid_file /run/mosquitto/mosquitto.pid\n\npersistence true\npersistence_location {folder}/\n\n\
         log_dest file /var/log/mosquitto/mosquitto.log\n\ninclude_dir {folder}/conf.d\n",
    );
    import.write_database();
    fs::create_dir(import.path("conf.d")).unwrap();
    fs::write(import.path("conf.d/README"), "not me\n").unwrap();
    fs::write(import.path("conf.d/local.conf"), "listener 1884 127.0.0.1\nallow_anonymous true\n").unwrap();
    let report = import.run_and_get_report(&[]);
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
fn a_dry_run_reports_a_changed_admin_port() {
    let import = MosquittoImport::new("listener 9883\nallow_anonymous true\n");
    let report = import.run_and_get_report(&["--dry-run"]);
    assert!(
        report.contains("listener: changed: ") && report.contains("admin.address = \"127.0.0.1:9884\""),
        "{report}"
    );
    assert!(!import.run_and_get_report(&[]).contains("fix these errors"));
    assert_eq!(import.imported_config().admin.address.unwrap().port(), 9884);
}

/// `./nightjar` is the binary in a directory where a release archive was unpacked.
#[test]
fn the_default_output_directory_avoids_the_name_of_the_binary() {
    let import = MosquittoImport::new("listener 1883 127.0.0.1\nallow_anonymous true\n");
    fs::write(import.path("nightjar"), "the program").unwrap();
    let mut command = nightjar();
    let result = command
        .args(["import", "mosquitto", "--conf", "mosquitto.conf"])
        .current_dir(import.path(""))
        .output()
        .unwrap();
    assert!(result.status.success() && import.path("nightjar-imported/nightjar.toml").exists(), "{result:?}");
}

#[test]
fn the_data_directory_may_be_a_link_to_another_disk() {
    let import = MosquittoImport::new(MOSQUITTO_CONF);
    import.write_database();
    fs::create_dir_all(import.path("disk/lost+found")).unwrap();
    fs::create_dir(import.path("out")).unwrap();
    std::os::unix::fs::symlink(import.path("disk"), import.path("out/data")).unwrap();
    import.run_and_get_report(&[]);
    assert!(import.path("out/data").is_symlink() && import.path("disk/sled").is_dir());
}

#[test]
fn relative_container_paths_are_remapped_but_topics_are_not() {
    let import = MosquittoImport::new(
        "listener 1883 127.0.0.1\npassword_file mosquitto/config/passwords\nconnection b\naddress h\n\
         topic /mosquitto/config/passwords\n",
    );
    fs::write(import.path("passwords"), "").unwrap();
    import.run_and_get_report(&[]);
    let config = import.imported_config();
    assert_eq!(config.auth.password_file, Some(import.path("passwords")));
    assert!(
        config.bridges[0].topics[0].starts_with("\"/mosquitto/config/passwords\""),
        "{:?}",
        config.bridges[0].topics
    );
}

#[test]
fn the_subscription_limit_is_raised_for_a_large_session() {
    let import = MosquittoImport::new(MOSQUITTO_CONF);
    let mut bytes = import.write_database();
    bytes.extend(b"\0\0\0\x06\0\0\0\x19\0\0\0\0\0\0\0\0\xff\xff\xff\xff\0\x05\0\x01\0\0\0\0\0\0\0\0c");
    for number in 10_000..20_000 {
        bytes.extend(b"\0\0\0\x05\0\0\0\x12\0\0\0\0\0\x01\0\x05\x01\0\0\0c");
        bytes.extend(number.to_string().bytes());
    }
    fs::write(import.path("mosquitto.db"), bytes).unwrap();
    assert!(import.run_and_get_report(&[]).contains("note: mqtt.max_subscriptions = 20000, not 10000"));
    assert_eq!(import.imported_config().mqtt.max_subscriptions, 20_000);
}

/// mosquitto 2.0.20 stores port 0 for an offline client, so its listener is unknown.
#[test]
fn a_user_name_owns_no_session_if_its_listener_may_be_anonymous() {
    let conf = "per_listener_settings true\npersistence true\npersistence_location {folder}\nlistener 1883\n\
                password_file {folder}/passwords\n";
    let open = "listener 1884\nallow_anonymous true\n";
    for (extra, port, is_owned) in [(open, 0_u16, false), (open, 1884, false), (open, 1883, true), ("", 0, true)] {
        let import = MosquittoImport::new(&format!("{conf}{extra}"));
        let mut bytes = import.write_database();
        bytes.extend(b"\0\0\0\x06\0\0\0\x1c\0\0\0\0\0\0\0\0\xff\xff\xff\xff\0\x05\0\x01");
        bytes.extend(port.to_be_bytes());
        bytes.extend(b"\0\x03\0\0\0\0cann");
        fs::write(import.path("mosquitto.db"), bytes).unwrap();
        assert_eq!(import.run_and_get_report(&[]).contains("auth.foreign_session"), !extra.is_empty());
        let mut export = nightjar();
        let export = export.args(["store", "export", "--data"]).arg(import.path("out/data")).output().unwrap();
        let lines = String::from_utf8_lossy(&export.stdout);
        assert!(lines.contains("\"c\"") && lines.contains("\"ann\"") == is_owned, "{port}: {lines}");
    }
}

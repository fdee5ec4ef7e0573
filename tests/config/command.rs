//! The output and exit codes of the `nightjar` command.

use super::ConfigSetup;
use nightjar_test_support::command::nightjar;
use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::Output;

fn run_nightjar(arguments: &[&str]) -> Output {
    nightjar().args(arguments).env_clear().output().unwrap()
}

/// Runs a command that must succeed, with `input` piped to it. The input must fit in the pipe's buffer.
fn run_with_input(directory: &Path, arguments: &str, input: &[u8]) -> Output {
    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(input).unwrap();
    drop(writer);
    let mut command = nightjar();
    let output = command.args(arguments.split(' ')).env_clear().current_dir(directory).stdin(reader).output().unwrap();
    assert!(output.status.success(), "{arguments}: {output:?}");
    output
}

/// Asserts that `serve` and `check-config` reject a config file with the same error, and returns that error.
fn startup_error(file: &Path) -> String {
    let file = file.to_str().unwrap();
    let serve = run_nightjar(&["serve", "--config", file]);
    let check = run_nightjar(&["check-config", "--config", file]);
    assert_eq!(serve.status.code(), Some(2));
    assert_eq!(check.status.code(), Some(2));
    assert_eq!(serve.stderr, check.stderr, "the same text from both commands");
    assert!(serve.stdout.is_empty());
    String::from_utf8(serve.stderr).unwrap()
}

#[test]
fn f68_missing_config_file() {
    let setup = ConfigSetup::without_file();
    let reported = startup_error(&setup.config_path());
    assert!(reported.starts_with(&format!("{}: does not exist", setup.config_path().display())), "{reported}");
}

#[test]
fn f68_config_file_is_a_directory() {
    let setup = ConfigSetup::without_file();
    let reported = startup_error(setup.directory.path());
    assert!(
        reported.starts_with(&format!("{}: is a directory, expected a file", setup.directory.path().display())),
        "{reported}"
    );
}

#[test]
fn f68_missing_include() {
    let setup = ConfigSetup::with_file("# a\ninclude = [\"more.toml\"]\n");
    let reported = startup_error(&setup.config_path());
    let missing = setup.directory.path().join("more.toml");
    assert!(reported.contains(&format!("{}: does not exist", missing.display())), "{reported}");
}

#[test]
fn f68_unknown_key_on_line_7() {
    let setup = ConfigSetup::with_file("# a\n# b\n# c\n# d\n# e\n[store]\nshard = 16\n");
    let reported = startup_error(&setup.config_path());
    assert!(
        reported.contains("nightjar.toml:7: store.shard: no such setting; did you mean store.shards?"),
        "{reported}"
    );
}

#[test]
fn f68_value_of_the_wrong_type() {
    let setup = ConfigSetup::with_file("[store]\nshards = \"many\"\n");
    let reported = startup_error(&setup.config_path());
    assert!(
        reported.contains("nightjar.toml:2: store.shards: expected an integer from 1 to 1024, found \"many\""),
        "{reported}"
    );
}

#[test]
fn f68_two_listeners_on_one_port() {
    let setup = ConfigSetup::with_file(
        "[listeners.a]\naddress = \"127.0.0.1:1883\"\n[listeners.b]\naddress = \"127.0.0.1:1883\"\n",
    );
    let reported = startup_error(&setup.config_path());
    assert!(
        reported.contains("nightjar.toml:4: listeners.b.address: 127.0.0.1:1883 is already used by listeners.a"),
        "{reported}"
    );
}

#[test]
fn f68_invalid_toml() {
    let setup = ConfigSetup::with_file("[store]\nshards = [\n");
    let reported = startup_error(&setup.config_path());
    assert!(reported.contains("nightjar.toml:2: ") || reported.contains("nightjar.toml:3: "), "{reported}");
    fs::write(setup.config_path(), b"[store]\nshards = \xff\n").unwrap();
    assert!(startup_error(&setup.config_path()).contains("expected text in UTF-8"));
    fs::write(setup.config_path(), "[store]\nshards = 1\nshards = 2\n").unwrap();
    assert!(startup_error(&setup.config_path()).contains("nightjar.toml:3: "));
}

#[test]
fn a_valid_config_is_reported_as_valid() {
    let setup = ConfigSetup::with_file("[store]\nshards = 4\n");
    let file = setup.config_path();
    let checked = run_nightjar(&["check-config", "--config", file.to_str().unwrap()]);
    assert_eq!(checked.status.code(), Some(0), "{checked:?}");
    assert!(String::from_utf8(checked.stdout).unwrap().ends_with("no errors found\n"));
    let effective = run_nightjar(&["check-config", "--config", file.to_str().unwrap(), "--effective"]);
    assert!(String::from_utf8(effective.stdout).unwrap().contains("shards = 4 # "));
}

#[test]
fn errors_in_settings_and_in_files_are_reported_together() {
    let setup = ConfigSetup::with_file(
        "[listeners.a]\naddress = \"127.0.0.1:1883\"\nanonymous = 3\n[listeners.tls]\naddress = \"127.0.0.1:8883\"\n\
         certificate = \"no.crt\"\nkey = \"no.key\"\n[auth]\npassword_file = \"nobody\"\n",
    );
    let refused = startup_error(&setup.config_path());
    let keys = ["listeners.a.anonymous", "listeners.tls.certificate", "listeners.tls.key", "auth.password_file"];
    assert!(refused.contains("4 errors"), "{refused}");
    assert!(refused.lines().zip(keys).all(|(line, key)| line.contains(key)), "{refused}");
}

#[test]
fn check_config_creates_no_data_directory() {
    let setup = ConfigSetup::without_file();
    let data = setup.directory.path().join("data");
    let checked = run_nightjar(&["check-config", "--data", data.to_str().unwrap()]);
    assert_eq!(checked.status.code(), Some(0), "{checked:?}");
    assert!(!data.exists());
}

#[test]
fn store_commands_reject_paths_without_a_store() {
    let setup = ConfigSetup::with_file("");
    for directory in [setup.directory.path().to_owned(), setup.config_path(), setup.directory.path().join("none")] {
        for command in ["export", "set-aside"] {
            let output = run_nightjar(&["store", command, "--data", directory.to_str().unwrap()]);
            assert_eq!(output.status.code(), Some(1), "{output:?}");
            assert!(String::from_utf8_lossy(&output.stderr).contains(directory.to_str().unwrap()), "{output:?}");
        }
    }
    assert!(setup.config_path().exists());
}

#[test]
fn a_wrong_command_line_is_exit_code_2() {
    for arguments in [&["serve", "--bogus"][..], &["bogus"], &["store", "export"], &["serve", "--listen"]] {
        assert_eq!(run_nightjar(arguments).status.code(), Some(2), "{arguments:?}");
    }
}

#[test]
fn the_short_flags_of_mosquitto_are_accepted() {
    let setup = ConfigSetup::with_file("[store]\nshards = 4\n[listeners.public]\naddress = \"0.0.0.0:2883\"\n");
    let effective = |flags: &str| {
        let arguments = format!("check-config --effective -c nightjar.toml {flags}");
        String::from_utf8(run_with_input(setup.directory.path(), &arguments, b"").stdout).unwrap()
    };
    let config = effective("-p 1884 -p 1885 -v");
    for expected in ["shards = 4 # ", "\"127.0.0.1:1884\"", "\"127.0.0.1:1885\"", "level = \"debug\""] {
        assert!(config.contains(expected), "{expected}: {config}");
    }
    assert!(!config.contains("0.0.0.0:2883"), "{config}");
    assert!(effective("-p 1884 --set log.level=trace -v").contains("level = \"trace\""));
    assert_eq!(run_nightjar(&["check-config", "-p", "65536"]).status.code(), Some(2));
}

#[test]
fn mosquitto_habits_get_a_one_line_hint_without_the_password() {
    let setup = ConfigSetup::without_file();
    let refused = |arguments: &str| {
        let mut command = nightjar();
        let output =
            command.args(arguments.split(' ')).env_clear().current_dir(setup.directory.path()).output().unwrap();
        assert!(output.status.code() == Some(2) && output.stdout.is_empty(), "{arguments}: {output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    for (arguments, expected) in [
        ("passwd -b users ann hunter2", "nightjar passwd add --stdin FILE USER"),
        ("passwd -c -b users ann hunter2", "nightjar passwd add --stdin FILE USER"),
        ("passwd add -b users ann hunter2", "nightjar passwd add --stdin FILE USER"),
        ("passwd -c users ann", "`nightjar passwd add FILE USER` creates"),
        ("passwd -D users ann", "nightjar passwd remove FILE USER"),
        ("passwd -U users", "nightjar passwd add FILE USER"),
        ("passwd -H sha512 users ann", "--hash"),
        ("passwd ./users ann", "nightjar passwd change FILE USER"),
        ("passwd add users ann hunter2", "--stdin"),
        ("ctl --data . user add ann hunter2", "--stdin"),
        ("-d", "systemctl start nightjar"),
        ("-c mosquitto.conf -d", "systemctl start nightjar"),
        ("serve --daemon", "systemctl start nightjar"),
    ] {
        let hint = refused(arguments);
        assert!(hint.contains(expected) && hint.lines().count() == 1, "{arguments}: {hint}");
        assert!(!hint.contains("hunter2"), "{arguments}: {hint}");
    }
    assert!(super::sorted_entry_names(setup.directory.path()).is_empty());
    // Misspellings still get the parser's suggestions.
    assert!(refused("passwd remov users ann").contains("'remove'"));
    assert!(refused("passwd add users ann --stdn").contains("'--stdin'"));
}

#[test]
fn certificates_and_passwords_can_be_piped() {
    let setup = ConfigSetup::without_file();
    let run = |arguments: &str, input: &[u8]| run_with_input(setup.directory.path(), arguments, input).stdout;
    run("cert dev tls", b"");
    let shown = run("cert show -", &fs::read(setup.directory.path().join("tls/server.crt")).unwrap());
    assert!(shown.starts_with(b"subject: "));
    run("passwd add users ann --password-file -", b"secret\n");
    run("passwd check users ann --stdin", b"secret\n");
}

#[test]
fn a_certificate_can_be_read_from_a_socket() {
    let setup = ConfigSetup::without_file();
    run_with_input(setup.directory.path(), "cert dev tls", b"");
    let (mut ours, theirs) = std::os::unix::net::UnixStream::pair().unwrap();
    ours.write_all(&fs::read(setup.directory.path().join("tls/server.crt")).unwrap()).unwrap();
    drop(ours);
    let mut command = nightjar();
    let shown = command.args(["cert", "show", "-"]).stdin(std::os::fd::OwnedFd::from(theirs)).output().unwrap();
    assert!(shown.stdout.starts_with(b"subject: "), "{shown:?}");
}

#[test]
fn passwd_says_that_a_reload_is_needed() {
    let setup = ConfigSetup::without_file();
    for arguments in ["passwd add users ann --stdin", "passwd change users ann --stdin", "passwd remove users ann"] {
        let output = run_with_input(setup.directory.path(), arguments, b"secret\n");
        assert!(output.stdout.is_empty(), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("nightjar ctl reload"), "{output:?}");
    }
}

#[test]
fn the_version_flag_includes_the_commit() {
    let version = String::from_utf8(run_nightjar(&["--version"]).stdout).unwrap();
    assert_eq!(version, format!("nightjar {} ({})\n", env!("CARGO_PKG_VERSION"), env!("NIGHTJAR_BUILD_COMMIT")));
}

#[test]
fn version_and_help_are_complete() {
    let version = String::from_utf8(run_nightjar(&["version"]).stdout).unwrap();
    assert_eq!(version, format!("nightjar {}\n", env!("CARGO_PKG_VERSION")));
    for command in [
        &["--help"][..],
        &["serve", "--help"],
        &["check-config", "--help"],
        &["store", "--help"],
        &["import", "mosquitto", "--help"],
    ] {
        let help = String::from_utf8(run_nightjar(command).stdout).unwrap();
        assert!(help.contains("Examples:"), "{command:?}");
    }
}

#[test]
fn log_lines_have_a_priority_prefix_only_for_the_systemd_journal() {
    use std::io::{BufRead as _, BufReader};
    use std::os::fd::OwnedFd;
    use std::os::unix::fs::MetadataExt as _;
    use std::os::unix::net::UnixStream;

    let directory = tempfile::tempdir().unwrap();
    let (ours, theirs) = UnixStream::pair().unwrap();
    let theirs = std::fs::File::from(OwnedFd::from(theirs));
    let metadata = theirs.metadata().unwrap();
    let start = |stream: String, log: std::process::Stdio| {
        let mut command = nightjar();
        command
            .args(["serve", "--listen", "127.0.0.1:0", "--set", "admin.address=off", "--data"])
            .arg(directory.path());
        command.env_clear().env("JOURNAL_STREAM", stream).stderr(log).spawn().unwrap()
    };
    let mut broker = start(format!("{}:{}", metadata.dev(), metadata.ino()), theirs.into());
    let first = BufReader::new(ours).lines().next().unwrap().unwrap();
    broker.kill().unwrap();
    broker.wait().unwrap();
    assert!(first.starts_with("<6>") || first.starts_with("<4>"), "{first}");

    // Every child of a service inherits `JOURNAL_STREAM`, so the broker must ignore a value that names another stream.
    let mut broker = start("1:1".to_owned(), std::process::Stdio::piped());
    let first = BufReader::new(broker.stderr.take().unwrap()).lines().next().unwrap().unwrap();
    broker.kill().unwrap();
    broker.wait().unwrap();
    assert!(!first.starts_with('<'), "{first}");
}

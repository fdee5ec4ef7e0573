//! `node.watch_config`, against the real process.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

use nightjar_test_support::secrets::password_line;
use nightjar_test_support::{Broker, Connect, WAIT_TIMEOUT, wait_until};
use std::fs;
use std::os::unix::fs::symlink;
use std::time::{Duration, Instant};

const BASE_CONFIG: &str = "[node]\nwatch_config = true\n[listeners.main]\naddress = \"127.0.0.1:{port}\"\n";
const AUTH_CONFIG: &str = "[auth]\npassword_file = \"{folder}/passwords\"\n";
const ACCESS_CONFIG: &str = "[access]\nrules = \"{folder}/rules\"\n";
const ACCESS_RULES: &str = "allow everyone to all on open/#\n";
/// Longer than three polling intervals, which is the time within which the broker acts on a change.
const SEVERAL_POLL_INTERVALS: Duration = Duration::from_secs(7);

fn password_file_text(users: &[&str]) -> String {
    users.iter().map(|user| format!("{}\n", password_line(user, "secret").trim_end())).collect()
}

fn start(config: &str) -> Broker {
    Broker::configured(config, &[("passwords", &password_file_text(&["ann", "bob"])), ("rules", ACCESS_RULES)])
}

fn accepts_user(broker: &Broker, user: &str) -> bool {
    Connect::v5(user).user(user, Some(b"secret")).open_any(broker).1 == 0
}

fn may_publish(broker: &Broker, topic: &str) -> bool {
    Connect::v5("publisher").user("ann", Some(b"secret")).open(broker).publish(topic, "", 1) < 0x80
}

/// Replaces a file as `nightjar passwd` and many editors do.
fn replace_file(broker: &Broker, name: &str, text: &str) {
    broker.write("new", text);
    fs::rename(broker.scratch().join("new"), broker.scratch().join(name)).unwrap();
}

fn ctl_status(broker: &Broker) -> String {
    String::from_utf8(broker.ctl_command(&["status"]).output().unwrap().stdout).unwrap()
}

#[track_caller]
fn wait_for_alert(broker: &Broker, is_raised: bool) {
    wait_until("the alert changes", WAIT_TIMEOUT, || ctl_status(broker).contains("was not applied") == is_raised);
}

fn count_in_log(broker: &Broker, text: &str) -> usize {
    broker.log().matches(text).count()
}

#[test]
fn edited_and_renamed_files_are_applied_once() {
    let broker = start(&[BASE_CONFIG, AUTH_CONFIG, ACCESS_CONFIG].concat());
    broker.write("rules", "allow everyone to all on #\n");
    replace_file(&broker, "passwords", &password_file_text(&["ann"]));
    broker.wait_log(&["reloaded", "access.rules", "auth.password_file"]);
    assert!(may_publish(&broker, "other") && !accepts_user(&broker, "bob"));
    // Rewriting the same contents causes no reload.
    broker.write("rules", "allow everyone to all on #\n");
    std::thread::sleep(SEVERAL_POLL_INTERVALS);
    assert_eq!(count_in_log(&broker, "reloaded"), 1);
}

#[test]
fn nothing_is_watched_by_default() {
    let broker = start(&[&BASE_CONFIG.replace("watch_config = true", ""), AUTH_CONFIG].concat());
    replace_file(&broker, "passwords", &password_file_text(&["ann"]));
    std::thread::sleep(SEVERAL_POLL_INTERVALS);
    assert!(accepts_user(&broker, "bob"));
}

/// The kubelet writes a new directory, and then renames a symlink to it over `..data`.
#[test]
fn a_kubernetes_volume_update_is_applied() {
    let mut broker = Broker::prepare(&[]);
    let (root, port) = (broker.scratch().to_owned(), broker.port());
    let update = |version: &str, more: &str, users: &[&str]| {
        let config = [BASE_CONFIG, AUTH_CONFIG, more].concat().replace("{port}", &port.to_string());
        fs::create_dir(root.join(version)).unwrap();
        fs::write(root.join(version).join("nightjar.toml"), config.replace("{folder}", root.to_str().unwrap()))
            .unwrap();
        fs::write(root.join(version).join("passwords"), password_file_text(users)).unwrap();
        symlink(version, root.join("..data_tmp")).unwrap();
        fs::rename(root.join("..data_tmp"), root.join("..data")).unwrap();
    };
    update("..1", "", &["ann", "bob"]);
    for name in ["nightjar.toml", "passwords"] {
        symlink(format!("..data/{name}"), root.join(name)).unwrap();
    }
    broker.start_with_existing_config();
    update("..2", "[session]\nqueue_messages = 7\n[sys]\npresence = true\n", &["ann"]);
    fs::remove_dir_all(root.join("..1")).unwrap();
    broker.wait_log(&["reloaded", "session.queue_messages", "restart=\"sys.presence\""]);
    assert!(accepts_user(&broker, "ann") && !accepts_user(&broker, "bob"));
    wait_until("the status names the setting", WAIT_TIMEOUT, || ctl_status(&broker).contains("restart: sys.presence"));
}

#[test]
fn new_includes_and_token_files_are_watched() {
    let config = format!("include = [\"*.conf\"]\n{BASE_CONFIG}[admin]\ntoken_file = \"{{folder}}/token\"\n");
    let broker = Broker::configured(&config, &[("token", "the-first-token-of-the-test\n")]);
    broker.write("more.conf", "[session]\nqueue_messages = 7\n");
    broker.wait_log(&["reloaded", "session.queue_messages"]);
    broker.write("token", "another-token-of-the-test\n");
    broker.wait_log(&["reloaded", "admin.token"]);
}

#[test]
fn an_invalid_file_is_reported_once_and_applied_when_it_is_fixed() {
    let broker = start(&[BASE_CONFIG, AUTH_CONFIG].concat());
    broker.configure(&[BASE_CONFIG, AUTH_CONFIG, "[access"].concat());
    broker.wait_log(&["not reloaded", "nightjar.toml"]);
    wait_for_alert(&broker, true);
    // Write the file again with the same error, which must not be logged twice.
    broker.configure(&[BASE_CONFIG, AUTH_CONFIG, "[access"].concat());
    std::thread::sleep(SEVERAL_POLL_INTERVALS);
    assert_eq!(count_in_log(&broker, "not reloaded"), 1);

    // The next error is in a file that the active configuration does not name.
    broker.write("rules", "allow everyone to\n");
    broker.configure(&[BASE_CONFIG, AUTH_CONFIG, ACCESS_CONFIG].concat());
    broker.wait_log(&["not reloaded", "rules:1"]);
    std::thread::sleep(SEVERAL_POLL_INTERVALS);
    assert!(may_publish(&broker, "other"));
    broker.write("rules", ACCESS_RULES);
    wait_until("the rules apply", WAIT_TIMEOUT, || !may_publish(&broker, "other"));
    wait_for_alert(&broker, false);
    assert_eq!(count_in_log(&broker, "not reloaded"), 2);
}

#[test]
fn an_empty_or_truncated_password_file_drops_no_user() {
    let broker = start(&[BASE_CONFIG, AUTH_CONFIG].concat());
    let whole = fs::read_to_string(broker.scratch().join("passwords")).unwrap();
    let first_line = whole.split_inclusive('\n').next().unwrap();
    let mut client = Connect::v5("connected").user("bob", Some(b"secret")).open(&broker);
    broker.write("passwords", "");
    broker.wait_log(&["not reloaded", "passwords", "is empty"]);
    wait_for_alert(&broker, true);
    broker.write("passwords", &whole);
    wait_for_alert(&broker, false);

    broker.write("passwords", &format!("{first_line}# the rest is cut o"));
    broker.wait_log(&["not reloaded", "passwords", "in the middle of a line"]);
    client.ping();
    assert!(accepts_user(&broker, "bob"));
    // A requested reload confirms the change.
    assert!(broker.reload().contains("auth.password_file"));
    assert!(!accepts_user(&broker, "bob"));
    wait_for_alert(&broker, false);
}

#[test]
fn deleting_the_last_line_in_place_removes_that_user() {
    let broker = Broker::configured(
        &[BASE_CONFIG, AUTH_CONFIG].concat(),
        &[("passwords", &password_file_text(&["ann", "bob", "cyd"]))],
    );
    let whole = fs::read_to_string(broker.scratch().join("passwords")).unwrap();
    let lines: Vec<&str> = whole.split_inclusive('\n').collect();
    // Some editors also remove the final line break.
    for (text, removed) in [(&*lines[..2].concat(), "cyd"), (lines[0].trim_end(), "bob")] {
        broker.write("passwords", text);
        wait_until("the user is removed", 2 * WAIT_TIMEOUT, || !accepts_user(&broker, removed));
    }
    assert!(accepts_user(&broker, "ann"));
}

#[test]
fn an_incomplete_configuration_opens_no_access() {
    let broker = start(&[BASE_CONFIG, AUTH_CONFIG, ACCESS_CONFIG].concat());
    let shorter = fs::read_to_string(broker.config_path()).unwrap().split("[auth]").next().unwrap().to_owned();
    broker.configure("");
    broker.wait_log(&["not reloaded", "is empty"]);
    broker.configure(&[BASE_CONFIG, AUTH_CONFIG].concat());
    broker.wait_log(&["not reloaded", "turns off the access rules"]);
    replace_file(&broker, "nightjar.toml", &shorter);
    broker.wait_log(&["turns off authentication"]);
    assert!(!may_publish(&broker, "other"));
    assert_ne!(Connect::v5("anonymous").open_any(&broker).1, 0);
}

#[test]
fn a_file_that_is_still_being_written_is_not_applied() {
    let broker = start(&[BASE_CONFIG, AUTH_CONFIG].concat());
    let mut client = Connect::v5("connected").user("bob", Some(b"secret")).open(&broker);
    let whole = fs::read_to_string(broker.scratch().join("passwords")).unwrap();
    // Keep changing the file for longer than the credential watcher waits for it to settle.
    let (begun, mut text) = (Instant::now(), password_file_text(&["cyd"]));
    while begun.elapsed() < Duration::from_secs(11) {
        text += "# more\n";
        broker.write("passwords", &text);
        std::thread::sleep(Duration::from_millis(100));
    }
    broker.write("passwords", &(text + &whole));
    wait_until("the new user is accepted", WAIT_TIMEOUT, || accepts_user(&broker, "cyd"));
    client.ping();
}

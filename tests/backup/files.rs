//! Backup files: permissions, detection of damage, and the state that a restore recreates.

use crate::support::command::nightjar;
use crate::support::{Broker, Connect, list_files, secs, wait_until};
use crate::{back_up, run_nightjar, run_nightjar_ok, start_restored};
use nightjar_backup::{BackupError, Source, inspect_from};
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

#[test]
fn a_backup_file_is_private_and_a_failed_backup_leaves_no_file() {
    let mut broker = Broker::start();
    broker.v311("p").retain("a", "kept", 1);
    let directory = broker.scratch().join("copies");
    fs::create_dir(&directory).unwrap();
    let file = directory.join("backup");
    fs::write(&file, "an older one").unwrap();
    let output_text = back_up(&broker.data(), &file);
    assert!(output_text.contains("0 sessions, 0 queued and 1 retained message"), "{output_text}");
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    broker.kill();
    let refused = run_nightjar(&[&"ctl", &"--data", &broker.data(), &"backup", &directory.join("none")]);
    assert_eq!(refused.status.code(), Some(7), "{refused:?}");
    assert_eq!(list_files(&directory).len(), 1, "a failed backup leaves no file");
}

#[test]
fn a_corrupt_or_truncated_backup_is_rejected_with_the_offset() {
    let broker = Broker::start();
    let mut client = Connect::v311("s").clean(false).open(&broker);
    client.subscribe("a/#", 1);
    client.disconnect();
    let mut publisher = broker.v311("p");
    (0..50).for_each(|n| assert_eq!(publisher.retain(&format!("a/{n}"), "x".repeat(100), 1), 0));
    let file = broker.scratch().join("backup");
    back_up(&broker.data(), &file);
    let whole = fs::read(&file).unwrap();
    let damaged = broker.scratch().join("damaged");
    let read = |bytes: &[u8]| {
        fs::write(&damaged, bytes).unwrap();
        inspect_from(&mut Source::from_path(&damaged), &mut |_, _| {})
    };
    assert_eq!(read(&whole).unwrap().totals.retained, 50);
    for at in (16..whole.len()).step_by(61) {
        let mut bytes = whole.clone();
        bytes[at] ^= 0x20;
        match read(&bytes) {
            Err(BackupError::Damaged { offset, .. }) => assert!(offset <= at as u64, "{at}: {offset}"),
            other => panic!("{at}: {other:?}"),
        }
        assert!(matches!(read(&whole[..at]), Err(BackupError::Damaged { .. })), "{at}");
    }
    assert!(matches!(read(&[&whole[..], &[0]].concat()), Err(BackupError::Damaged { .. })));
    assert!(matches!(read(b"something else"), Err(BackupError::NoBackup(_))));

    fs::write(&damaged, &whole[..whole.len() - 1]).unwrap();
    let data = broker.scratch().join("new");
    let refused = run_nightjar(&[&"store", &"restore", &damaged, &"--data", &data]);
    let output_text = String::from_utf8(refused.stderr).unwrap();
    assert!(refused.status.code() == Some(2) && output_text.contains("damaged or cut off at offset"), "{output_text}");
    assert!(!data.exists(), "the restore created no directory");
}

#[test]
fn an_interrupted_command_leaves_no_file() {
    let broker = Broker::start();
    let (directory, data) = (broker.scratch().join("copies"), broker.data());
    fs::create_dir(&directory).unwrap();
    let file = directory.join("backup");
    (0..10).for_each(|n| assert_eq!(broker.v311("p").retain(&format!("a/{n}"), "x".repeat(50_000), 1), 0));
    back_up(&data, &file);
    let interrupt = |command: &mut Command| {
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let threads = || fs::read_dir(format!("/proc/{}/task", child.id())).unwrap().flatten();
        let waits = |thread: fs::DirEntry| fs::read(thread.path().join("comm")).is_ok_and(|name| name == b"signals\n");
        wait_until("the command handles signals", secs(60), || threads().any(waits));
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 2);
        kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(143));
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
    };
    // Both commands block: the export on its unread output, and the backup on the paused broker.
    interrupt(nightjar().env("TMPDIR", &directory).args(["store", "export", "--backup"]).arg(&file));
    kill_process(Pid::from_raw(broker.pid() as i32).unwrap(), Signal::STOP).unwrap();
    interrupt(nightjar().args(["ctl", "--data"]).arg(&data).arg("backup").arg(&file));
}

#[test]
fn bridges_added_at_run_time_are_restored() {
    let mut broker = Broker::start();
    let data = broker.data();
    wait_until("the admin API is open", secs(10), || data.join("admin.sock").exists());
    let address = "mqtt://127.0.0.1:1";
    run_nightjar_ok(&[
        &"ctl",
        &"--data",
        &data,
        &"bridge",
        &"add",
        &"hub",
        &"--address",
        &address,
        &"--topic",
        &"a/# out 1",
    ]);
    let file = broker.scratch().join("backup");
    assert!(back_up(&data, &file).contains("bridges.toml"));
    broker.kill();
    let restored = start_restored(&file, &[]);
    let bridges = run_nightjar_ok(&[&"ctl", &"--data", &restored.data(), &"bridge", &"list"]);
    assert!(bridges.contains("hub"), "{bridges}");
}

#[test]
fn users_and_roles_are_restored() {
    let mut broker = Broker::start();
    broker.write("password", "secret\n");
    let (data, file, password) = (broker.data(), broker.scratch().join("backup"), broker.scratch().join("password"));
    wait_until("the admin API is open", secs(10), || data.join("admin.sock").exists());
    run_nightjar_ok(&[&"ctl", &"--data", &data, &"user", &"init", &"admin", &"--password-file", &password]);
    let output_text = back_up(&data, &file);
    assert!(output_text.contains("2 administrative records (users"), "{output_text}");
    broker.kill();
    let mut restored = Broker::prepare(&[]);
    run_nightjar_ok(&[&"store", &"restore", &file, &"--data", &restored.data()]);
    restored.launch();
    let login = |password: &[u8]| Connect::v5("c").user("admin", Some(password)).try_open(restored.port(), secs(5));
    wait_until("the user is accepted", secs(30), || login(b"secret").is_some());
    assert!(login(b"another").is_none());
}

#[test]
fn remaining_session_expiry_counts_from_the_first_start_after_a_restore() {
    let mut broker = Broker::start();
    let leave = |broker: &Broker| {
        let mut client = Connect::v5("s").clean(false).expiry(8).open(broker);
        client.subscribe("a", 1);
        client.disconnect();
    };
    let wait_for_end = |broker: &Broker| {
        wait_until("the session expires", secs(60), || {
            let sessions = run_nightjar_ok(&[&"ctl", &"--data", &broker.data(), &"--json", &"sessions", &"list"]);
            !sessions.contains("\"client_id\":\"s\"")
        });
    };
    leave(&broker);
    let file = broker.scratch().join("backup");
    back_up(&broker.data(), &file);
    let mut early = Broker::prepare(&[]);
    run_nightjar_ok(&[&"store", &"restore", &file, &"--data", &early.data()]);
    // Renew the session and wait until it expires. By then, the backed-up session's deadline has passed too.
    leave(&broker);
    wait_for_end(&broker);
    broker.kill();
    early.start_again();
    assert!(Connect::v5("s").clean(false).expiry(8).open(&early).session_present, "the time until the start counts");
    let late = start_restored(&file, &[]);
    assert!(Connect::v5("s").clean(false).expiry(8).open(&late).session_present, "the time until the restore counts");
    assert!(!early.data().join("not-started-since").exists(), "each start would give sessions more time");
}

//! Backups and exports that arrive on standard input.

use crate::support::broker::program;
use crate::support::command::nightjar;
use crate::support::{Broker, secs, wait_until};
use crate::{back_up, lines_of_type, parse_json_lines, run_nightjar_ok};
use std::fs;
use std::io::Write as _;
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Output, Stdio};

const RETAINED_COUNT: usize = 10;
const EXPORT_LINE: &[u8] = b"{\"type\":\"retained\",\"topic\":\"a\",\"payload\":\"x\"}\n";

/// Runs a shell command in `directory`, in which `$N` is the program.
fn run_shell(directory: &Path, line: &str) -> Output {
    let mut command = Command::new("bash");
    command.args(["-o", "pipefail", "-c", line]).env("N", program()).current_dir(directory).output().unwrap()
}

fn store_command(directory: &Path, arguments: &str) -> Command {
    let mut command = nightjar();
    command.arg("store").args(arguments.split(' ')).current_dir(directory);
    command
}

fn count_retained_in(data: &Path) -> usize {
    lines_of_type(&parse_json_lines(&run_nightjar_ok(&[&"store", &"export", &"--data", &data])), "retained").len()
}

fn is_empty(directory: &Path) -> bool {
    fs::read_dir(directory).unwrap().next().is_none()
}

#[test]
fn backups_and_exports_can_be_piped() {
    let (broker, directory) = (Broker::start(), tempfile::tempdir().unwrap());
    let directory = directory.path();
    // The messages exceed the buffer of a pipe.
    let mut publisher = broker.v311("p");
    (0..RETAINED_COUNT).for_each(|n| assert_eq!(publisher.retain(&format!("a/{n}"), "x".repeat(50_000), 1), 0));
    back_up(&broker.data(), &directory.join("backup"));
    fs::create_dir(directory.join("existing")).unwrap();
    let live = format!("$N ctl --data '{}' backup - | $N store restore - --data live", broker.data().display());
    for (line, data) in [
        (live.as_str(), "live"),
        // The temporary copy of the input goes to the data directory's file system, so `TMPDIR` is not needed.
        ("cat backup | TMPDIR=/nonexistent $N store restore - --data existing", "existing"),
        ("cat backup | TMPDIR=/nonexistent $N store restore - --data new/nested", "new/nested"),
        ("$N store restore - --data redirected < backup", "redirected"),
        ("$N store restore <(cat backup) --data substituted", "substituted"),
        ("cat backup | $N store export --backup - | $N store import - --data imported", "imported"),
    ] {
        let output = run_shell(directory, line);
        assert!(output.status.success(), "{line}: {output:?}");
        assert_eq!(count_retained_in(&directory.join(data)), RETAINED_COUNT, "{line}");
    }
    let checked = run_shell(directory, "cat backup | $N store restore - --dry-run");
    assert!(checked.status.success() && checked.stdout.starts_with(b"standard input: "), "{checked:?}");

    let truncated = run_shell(directory, "$N store restore - --data truncated < <(head -c 1000 backup)");
    assert_eq!(truncated.status.code(), Some(2), "{truncated:?}");
    assert!(truncated.stderr.starts_with(b"standard input "), "{truncated:?}");
    assert!(!directory.join("truncated").exists());
}

/// `sshd` can give a remote command a socket as its standard input.
#[test]
fn standard_input_can_be_a_socket() {
    let directory = tempfile::tempdir().unwrap();
    let (mut ours, theirs) = UnixStream::pair().unwrap();
    ours.write_all(EXPORT_LINE).unwrap();
    drop(ours);
    let output = store_command(directory.path(), "import - --data data").stdin(OwnedFd::from(theirs)).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(count_retained_in(&directory.path().join("data")), 1);
}

#[test]
fn invalid_input_is_reported_and_leaves_no_file() {
    let directory = tempfile::tempdir().unwrap();
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = server.local_addr().unwrap();
    let both = format!("$N store import - --to mqtt://{address} --user ann --password-file - < /dev/null");
    for (line, expected) in [
        ("echo nonsense | $N store import - --data data", "standard input:1: "),
        ("echo nonsense | $N store restore - --data data", "standard input is not a Nightjar backup"),
        ("$N store restore - --data data < /dev/null", "standard input: expected a pipe or a redirected file"),
        (both.as_str(), "cannot both"),
    ] {
        let output = run_shell(directory.path(), line);
        assert_eq!(output.status.code(), Some(2), "{line}: {output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(expected), "{line}: {output:?}");
        assert!(is_empty(directory.path()), "{line}");
    }
}

#[test]
fn the_temporary_copy_is_private_and_does_not_survive_a_kill() {
    let scratch = tempfile::tempdir().unwrap();
    let directory = scratch.path().canonicalize().unwrap();
    let mut child = store_command(&directory, "import - --data data").stdin(Stdio::piped()).spawn().unwrap();
    child.stdin.as_mut().unwrap().write_all(EXPORT_LINE).unwrap();
    let descriptors = format!("/proc/{}/fd", child.id());
    let copy = || {
        let mut open = fs::read_dir(&descriptors).unwrap().flatten().map(|entry| entry.path());
        let path = open.find(|path| fs::read_link(path).is_ok_and(|target| target.starts_with(&directory)))?;
        fs::metadata(path).ok()
    };
    wait_until("the input is copied", secs(60), || copy().is_some_and(|copy| copy.len() > 0));
    assert_eq!(copy().unwrap().permissions().mode() & 0o777, 0o600);
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(is_empty(&directory));
}

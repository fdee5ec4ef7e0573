//! Commands that read backups, exports and the process list.

use crate::support::{Broker, need};
use crate::{run_shell, start_with_fallbacks, wait_for_admin_socket};
use std::fs;
use std::process::Command;

#[test]
fn a_backup_is_exported_and_restored_from_a_file_or_standard_input() {
    let broker = start_with_fallbacks(Broker::prepare(&[]));
    crate::offline_subscriber(&broker, "reader", "a");
    assert_eq!(broker.v5("publisher").retain("a", "kept", 1), 0);
    wait_for_admin_socket(&broker);
    let temporary = broker.scratch().join("temporary");
    fs::create_dir(&temporary).unwrap();
    let counts = "1 session with 1 subscription, 1 queued and 1 retained message\n";
    for (line, expected) in [
        ("$N ctl --data $DATA backup backup", ""),
        ("$N store export --backup backup", "kept"),
        ("$N store export --backup - < backup", "kept"),
        ("cat backup | $N store export --backup - | $N store import - --data imported", counts),
        ("$N store restore - --data restored < backup", counts),
    ] {
        // The export changes its working directory, which must not affect relative paths.
        let output = run_shell(&broker, &format!("export TMPDIR=temporary; {line}"));
        assert!(output.status.success(), "{line}: {output:?}");
        assert!(String::from_utf8_lossy(&output.stdout).contains(expected), "{line}: {output:?}");
        assert_eq!(fs::read_dir(&temporary).unwrap().count(), 0, "{line}");
    }
}

#[test]
fn an_import_notices_a_running_mosquitto() {
    need("ps", Command::new("ps").output().is_ok());
    let broker = Broker::prepare(&[]);
    broker.write("mosquitto.conf", "persistence true\nlistener 1883 127.0.0.1\n");
    let import = "$N import mosquitto --conf mosquitto.conf --dry-run 2>&1";
    // `tail` stands in for mosquitto: only the name and the arguments of the process matter.
    let beside_mosquitto = format!(
        "(exec -a mosquitto tail -f $PWD/mosquitto.conf >/dev/null) & \
         until grep -qa ^mosquitto /proc/$!/cmdline; do sleep 0.01; done; {import}; kill $!"
    );
    for (line, is_running) in [(import, false), (beside_mosquitto.as_str(), true)] {
        let report = String::from_utf8(run_shell(&broker, line).stdout).unwrap();
        assert_eq!(report.contains("has not saved yet"), is_running, "{report}");
    }
}

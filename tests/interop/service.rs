//! `nightjar import mosquitto --service`, in a mount namespace with private directories and a fake `systemctl`.

use super::succeeds;
use crate::support::broker::free_port;
use crate::support::command::stdout_and_stderr;
use crate::support::need;
use std::process::Command;

/// Sets up a machine with both packages installed, and a running mosquitto that has not saved its database.
const MACHINE_SETUP_SCRIPT: &str = r#"
set -eu
mkdir -p "$DIR/etc" "$DIR/lib/nightjar" "$DIR/bin"
for file in passwd group hosts nsswitch.conf ld.so.cache ld.so.conf ld.so.conf.d; do
    [ ! -e "/etc/$file" ] || cp -a "/etc/$file" "$DIR/etc"
done
mount --bind "$DIR/etc" /etc
mount --bind "$DIR/lib" /var/lib
# Purging the Debian package leaves its user on the host.
sed -i '/^nightjar:/d' /etc/passwd
echo 'nightjar:x:4242:4242::/var/lib/nightjar:/bin/false' >>/etc/passwd
mkdir -p /etc/nightjar /etc/mosquitto /var/lib/mosquitto
echo '# of the package' >/etc/nightjar/nightjar.toml
cat >"$DIR/bin/systemctl" <<'END'
#!/bin/sh
echo "systemctl $*" >>"$DIR/calls"
case "$*" in
show*) echo activating ;;
"is-enabled --quiet mosquitto") ! grep -q 'disable mosquitto' "$DIR/calls" ;;
"stop mosquitto") kill "$(cat "$DIR/mosquitto.pid")"; while kill -0 "$(cat "$DIR/mosquitto.pid")" 2>/dev/null; do sleep 0.05; done ;;
"start nightjar") [ ! -e "$DIR/fails" ] ;;
esac
END
chmod +x "$DIR/bin/systemctl"
export PATH="$DIR/bin:$PATH"
cat >/etc/mosquitto/mosquitto.conf <<END
user root
listener $PORT 127.0.0.1
listener 0 /var/lib/mosquitto/socket
allow_anonymous false
password_file /etc/mosquitto/passwords
persistence true
persistence_location /var/lib/mosquitto/
END
mosquitto_passwd -b -c /etc/mosquitto/passwords ann secret
chmod 600 /etc/mosquitto/passwords
mosquitto -d -c /etc/mosquitto/mosquitto.conf
until mosquitto_pub -p "$PORT" -u ann -P secret -r -q 1 -t kept -m value 2>/dev/null; do sleep 0.05; done
pidof mosquitto >"$DIR/mosquitto.pid"
"#;

/// Runs the script in a new namespace, and returns all of its output.
fn run_in_namespace(script: &str) -> String {
    need("unshare -m, as root", succeeds(Command::new("unshare").args(["-mp", "--fork", "--mount-proc", "true"])));
    need("mosquitto", succeeds(Command::new("sh").args(["-c", "command -v mosquitto && command -v mosquitto_passwd"])));
    let directory = tempfile::tempdir().unwrap();
    let mut command = Command::new("unshare");
    command
        .args(["-mp", "--fork", "--mount-proc", "--kill-child", "sh", "-c"])
        .arg(format!("{MACHINE_SETUP_SCRIPT}\n{script}"));
    command.env("DIR", directory.path()).env("PORT", free_port().to_string());
    command.env("NIGHTJAR", env!("CARGO_BIN_EXE_nightjar"));
    let done = command.output().unwrap();
    let text = stdout_and_stderr(&done);
    assert!(done.status.success(), "{text}");
    text
}

#[test]
fn service_import_replaces_the_mosquitto_service() {
    let output = run_in_namespace(
        r#"
        ! "$NIGHTJAR" import mosquitto --service 2>&1 || exit 1
        [ "$(cat /etc/nightjar/nightjar.toml)" = '# of the package' ]
        "$NIGHTJAR" import mosquitto --service --stop-mosquitto
        cat "$DIR/calls"
        stat -c '%n %u:%g %a' /var/lib/nightjar /etc/nightjar/nightjar.toml /etc/nightjar/mosquitto/passwords
        [ "$(cat /etc/nightjar/nightjar.toml.before-import-1)" = '# of the package' ]
        mount -t tmpfs none /run && mkdir /run/nightjar
        "$NIGHTJAR" serve --config /etc/nightjar/nightjar.toml --set admin.address=off 2>"$DIR/log" &
        broker=$!
        for _ in $(seq 200); do
            kept=$(mosquitto_sub -p "$PORT" -u ann -P secret -t kept -C 1 -W 5 2>/dev/null) && break
            sleep 0.05
        done
        echo "retained: $kept"
        # A trial broker that was killed has left its socket here.
        cd "$DIR" && mkdir nightjar-data
        python3 -c 'import socket; socket.socket(socket.AF_UNIX).bind("nightjar-data/admin.sock")'
        for _ in $(seq 200); do "$NIGHTJAR" ctl listeners && break; sleep 0.05; done
        kill "$broker"; wait "$broker"
        "#,
    );
    for expected in [
        "mosquitto is running (process ",
        "systemctl stop nightjar",
        // The services are enabled and disabled last.
        "systemctl stop mosquitto\nsystemctl start nightjar\nsystemctl enable nightjar\nsystemctl disable mosquitto\n",
        "To go back: ",
        "unix:/run/nightjar/socket",
        "/var/lib/nightjar 4242:4242 700",
        "/etc/nightjar/nightjar.toml 0:4242 640",
        "/etc/nightjar/mosquitto/passwords 0:4242 640",
        "/etc/nightjar/mosquitto/passwords is a copy of /etc/mosquitto/passwords",
        "/var/lib/mosquitto/socket becomes /run/nightjar/socket",
        "retained: value",
    ] {
        assert!(output.contains(expected), "{expected}:\n{output}");
    }
}

#[test]
fn a_failed_service_import_is_rolled_back() {
    let output = run_in_namespace(
        r#"
        touch "$DIR/fails"
        ! "$NIGHTJAR" import mosquitto --service --stop-mosquitto 2>&1 || exit 1
        cat "$DIR/calls"
        cat /etc/nightjar/nightjar.toml
        echo "there is:" $(ls /etc/nightjar) "and" $(ls /var/lib/nightjar)
        "#,
    );
    for expected in ["journalctl -u nightjar", "rolled back: systemctl start mosquitto", "# of the package"] {
        assert!(output.contains(expected), "{expected}:\n{output}");
    }
    assert!(output.contains("there is: nightjar.toml and\n") && !output.contains("able "), "{output}");
}

#[test]
fn errors_and_losses_are_reported_before_any_service_is_stopped() {
    let output = run_in_namespace(
        r#"
        try() {
            for more in --dry-run ''; do "$NIGHTJAR" import mosquitto --service --stop-mosquitto $more 2>&1 || echo "exit $?"; done
        }
        cp /etc/mosquitto/passwords "$DIR/good"
        echo old:plain >>/etc/mosquitto/passwords
        try
        cp "$DIR/good" /etc/mosquitto/passwords
        echo 'mount_point %u/' >>/etc/mosquitto/mosquitto.conf
        try
        [ ! -e "$DIR/calls" ]
        "$NIGHTJAR" import mosquitto --service --stop-mosquitto --accept-losses
        "#,
    );
    let exits: Vec<&str> = output.lines().filter_map(|line| line.strip_prefix("exit ")).collect();
    assert_eq!(exits, ["2", "2", "1", "1"], "{output}");
    let left = output.rsplit("Remaining steps:\n").next().unwrap();
    assert!(output.contains("passwords:2") && left.lines().next().unwrap().contains("omitted"), "{output}");
}

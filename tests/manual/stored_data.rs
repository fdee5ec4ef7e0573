//! The pages about backing up, moving and deleting stored data.

use crate::reader::ManualReader;
use crate::support::need;
use std::process::Command;

/// Stores a queued message for `gateway-01` and a retained message. `login` has the clients' options for logging in.
fn store_messages(reader: &ManualReader, login: &str) {
    reader.run_command(&format!("mosquitto_sub {login} -i gateway-01 -c -q 1 -t orders -E")).expect_success();
    reader.run_command(&format!("mosquitto_pub {login} -q 1 -t orders -m chairs"));
    reader.run_command(&format!("mosquitto_pub {login} -q 1 -r -t sensors/1 -m 21.5"));
}

pub(crate) fn backup(reader: &ManualReader) {
    let (serve, login) = ("nightjar serve --config /etc/nightjar/nightjar.toml", "-u ann -P secret");
    reader.shell.write(
        "/etc/nightjar/nightjar.toml",
        "node.data = '/var/lib/nightjar'\nauth.password_file = '/etc/nightjar/passwords'\n",
    );
    reader.run_command("ln -s /var/lib/nightjar nightjar-data");
    reader.run_command("nightjar passwd add /etc/nightjar/passwords ann");
    let mut service = reader.run_command(serve);
    store_messages(reader, login);
    reader.run_block("console $ sudo nightjar ctl backup")[0].expect_success();
    reader.run_command("stat -c %a nightjar.backup nightjar-config.tar.gz | paste -s").expect_output("600\t600");

    reader.run_command("nightjar ctl retained remove sensors/1 && rm /etc/nightjar/*");
    for step in reader.take_block("console $ sudo systemctl stop").steps() {
        match &*step.command {
            "sudo systemctl stop nightjar" => reader.shell.stop(&service),
            "sudo systemctl start nightjar" => service = reader.run_command(serve),
            command => drop(reader.run_command(command)),
        }
    }
    reader.run_command("nightjar ctl retained show sensors/1").expect_output("21.5");
    reader
        .run_command(&format!("timeout 10 mosquitto_sub {login} -i gateway-01 -c -q 1 -t orders -C 1"))
        .expect_output("chairs");
    reader.shell.start("mosquitto_pub -u ann -P wrong -t orders -n").expect_output("Connection Refused");
    reader.shell.stop(&service);
    copy_off_site(reader);
}

fn copy_off_site(reader: &ManualReader) {
    need("rclone", Command::new("rclone").arg("version").output().is_ok());
    reader.shell.write("schedule.toml", &reader.take_block("toml [backup]").text);
    reader.run_command("cat schedule.toml >> /etc/nightjar/nightjar.toml && mkdir remote");
    reader
        .run_command("nightjar serve --config /etc/nightjar/nightjar.toml")
        .expect_output("scheduled backup completed");
    reader.shell.start("rclone serve webdav remote --addr 127.0.0.1:8080").expect_output("Server started");
    reader.run_command("rclone config create storage webdav url=http://127.0.0.1:8080");
    reader.run_block("sh sudo rclone config");
    reader.run_command(reader.take_block("text 30 4").text.split_once(" root ").unwrap().1);
    reader.run_command("! grep -r -e sensors/1 -e password_file remote");
    reader.run_command("mv /etc/nightjar lost-config");
    reader.run_block("sh sudo sh -c 'umask 027");
    reader.run_command("diff -r lost-config /etc/nightjar && ! find restored /etc/nightjar -perm -o+r | grep .");
    reader.run_command("nightjar store restore restored/*.backup --dry-run").expect_output("1 retained message");
}

pub(crate) fn export_and_import(reader: &ManualReader) {
    let old = reader.run_command("nightjar serve --data old");
    store_messages(reader, "");
    reader.run_command("nightjar ctl --data old backup nightjar.backup");
    reader.shell.stop(&old);

    reader.run_command("nightjar serve");
    reader.run_block("sh nightjar store export");
    reader.run_command("nightjar ctl retained show sensors/1").expect_output("21.5");
    reader.run_command("nightjar store export --data new").expect_output("chairs");
}

pub(crate) fn stale_retained_topics(reader: &ManualReader) {
    reader.run_command("nightjar serve");
    for topic in ["attic/humidity", "attic/temperature", "garage/door", "garage/light/1"] {
        reader.run_command(&format!("mosquitto_pub -q 1 -r -t sensors/{topic} -m 1"));
    }
    reader.run_block("sh nightjar ctl retained")[0].expect_output("sensors/garage/door");
    let listing = reader.shell.run("nightjar ctl retained list");
    let topics: Vec<_> = listing.split_whitespace().filter(|word| word.starts_with("sensors/")).collect();
    assert_eq!(topics, ["sensors/attic/temperature"]);
}

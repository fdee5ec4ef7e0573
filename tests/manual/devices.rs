//! The page about talking to devices, and the examples in the help of `nightjar ctl`.

use crate::reader::ManualReader;
use crate::sinks::WEBHOOK_RECEIVER_COMMAND;
use std::fs;

/// Starts two devices: one replies to the response topic, and a lamp replies on a fixed topic.
fn start_devices(reader: &ManualReader, client_id: &str, topic: &str) {
    let reply = "xargs -I TOPIC mosquitto_pub -V 5 -t TOPIC -m opened";
    reader.shell.start(&format!("stdbuf -oL mosquitto_sub -V 5 -i {client_id} -t {topic} -F %R | {reply}"));
    let reply = r#"xargs -I STATE mosquitto_pub -t stat/lamp/RESULT -m '{"POWER":"STATE"}'"#;
    reader.shell.start(&format!("stdbuf -oL mosquitto_sub -t cmnd/lamp/POWER | {reply}"));
    reader.shell.retry_until_success(&format!(
        "all=$(nightjar ctl subscriptions); grep {topic} <<<$all; grep cmnd/lamp <<<$all"
    ));
}

pub(crate) fn talk_to_devices(reader: &ManualReader) {
    reader.run_command("nightjar serve");
    reader.shell.write("config.json", r#"{"interval": 60}"#);
    let device = reader.run_command("mosquitto_sub -V 5 -t home/config -F '%C %P %p'");
    reader.run_block("sh nightjar ctl publish");
    device.expect_output(r#"application/json version:2 {"interval": 60}"#);
    reader.run_block("console $ nightjar ctl subscribe");
    start_devices(reader, "door", "door/command");
    reader.run_block("console $ nightjar ctl request");
    reader.run_block("console $ nightjar ctl api-key");
}

#[test]
fn every_example_in_the_help_of_ctl_succeeds() {
    let reader = ManualReader::open("docs/ctl.md");
    reader.run_command("nightjar serve --set mqtt.delayed_publish=true");
    reader.run_command("nightjar serve --data hub -p 1884 --set admin.address=off");
    reader.shell.start(WEBHOOK_RECEIVER_COMMAND);
    reader.shell.retry_until_success("curl -f -d ready http://127.0.0.1:8080/");
    reader.shell.write("firmware.bin", "\0\u{1}");
    reader.shell.write("devices.csv", "username\nmeter1\nmeter2\n");
    start_devices(&reader, "pump7", "pump7/command");
    for session in ["historian", "archive"] {
        reader.run_command(&format!("mosquitto_sub -c -i {session} -q 1 -t 'plant/#' -E")).expect_success();
    }
    reader.run_command("mosquitto_pub -q 1 -t '$delayed/3600/plant/7/state' -m off");

    let examples = fs::read_to_string("src/cli/ctl/examples.txt").unwrap();
    for line in examples.lines().filter(|line| line.starts_with("nightjar ")) {
        let command = line.split("  # ").next().unwrap();
        let words: Vec<&str> = command.split(' ').collect();
        let has_prompt = matches!(words[2..], ["user" | "account", "init" | "add" | "password", ..]);
        let password = if has_prompt { " --stdin <<<'a long password'" } else { "" };
        reader.shell.run(&format!("set -o pipefail; {command}{password}"));
    }
    let help = reader.shell.run("nightjar ctl retained remove --help; nightjar ctl --help");
    for part in
        ["  nightjar ctl retained remove --all 'plant/#'\n", "\nGlobal options:\n", "\n Talk to devices\n  publish "]
    {
        assert!(help.contains(part), "{part}: {help}");
    }
}

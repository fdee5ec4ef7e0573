//! The pages about bridges.

use crate::grammar::generate_sentences;
use crate::reader::ManualReader;

fn wait_for_hub_state(reader: &ManualReader, state: u8) {
    let read = "mosquitto_sub -t '$SYS/broker/connection/hub/state' -C 1 -W 5";
    reader.shell.retry_until_success(&format!("{read} | grep {state}"));
}

pub(crate) fn first_bridge(reader: &ManualReader) {
    let hub = reader.take_block("sh nightjar serve --data hub-data").text;
    let running_hub = reader.run_command(&hub);
    reader.shell.write("site.toml", &reader.take_block("toml [node]").text);
    let site = reader.run_block("sh nightjar serve --config site.toml");
    wait_for_hub_state(reader, 1);
    let clients = reader.run_block("sh mosquitto_sub");
    clients[0].expect_output("plant7/sensors/1 21.5");
    clients[0].expect_output("plant7/commands/pump on");
    clients[1].expect_output("\ncommands/pump on");

    // The hub keeps what the bridge forwards for this session.
    let collect = "mosquitto_sub -p 1884 -c -i collector -q 1 -t 'plant7/sensors/#'";
    reader.shell.run(&format!("{collect} -E"));
    reader.shell.stop(&running_hub);
    wait_for_hub_state(reader, 0);
    let steps = reader.take_block("console $ mosquitto_pub").steps();
    reader.run_step(&steps[0]);
    reader.run_step(&steps[1]);
    // Nothing acknowledges a QoS 0 message, so it may be counted later.
    reader.shell.retry_until_success(&format!("{} | grep qos0_offline", steps[2].command));
    reader.run_step(&steps[2]);
    reader.shell.stop(&site[0]);

    let buffering = reader.take_block("toml [bridges.hub]").text;
    reader.shell.write("buffer.toml", &buffering);
    reader.run_command("nightjar serve --config buffer.toml --data site-data");
    wait_for_hub_state(reader, 0);
    reader.run_command("mosquitto_pub -t sensors/1 -m 23.0 -q 0");
    reader.shell.retry_until_success("nightjar ctl --data site-data queue '$bridge/hub' | grep 'queued  *2'");
    reader.run_command(&hub);
    assert_eq!(reader.shell.run(&format!("{collect} -C 2")), "22.0\n23.0\n");

    let rules = r#"topics = ['# out 1 "" a/', '# in 1 b/ ""']"#;
    reader.shell.write("loop.toml", &format!("[bridges.hub]\naddress = \"mqtt://hub.example\"\n{rules}\n"));
    reader
        .shell
        .start("nightjar check-config --config loop.toml")
        .expect_output(reader.take_block("text bridges.hub").text.trim());

    let words = [("PATTERN", "a/#"), ("QOS", "1"), ("LOCAL", "here/"), ("REMOTE", "there/")];
    for rule in generate_sentences(&reader.take_block("text PATTERN").text, &words) {
        let bridge = format!("[bridges.hub]\naddress = 'mqtt://hub.example'\ntopics = ['{rule}']\n");
        reader.run_command(&format!("echo \"{bridge}\" > rule.toml; nightjar check-config --config rule.toml"));
    }

    reader.shell.write("rules", &reader.take_block("text allow user").text);
    reader.run_command("nightjar check-config --set access.rules=rules");
}

pub(crate) fn bridges_at_run_time(reader: &ManualReader) {
    reader.run_command("nightjar serve");
    reader.run_command("nightjar ctl bridge add hub --address mqtt://hub.example:1884 --topic 'sensors/# out 1'");
    reader.run_block("sh nightjar ctl bridge")[0].expect_output("hub");
}

pub(crate) fn presets(reader: &ManualReader) {
    reader.run_command("nightjar cert dev /etc/nightjar/tls");
    reader.shell.write("/etc/nightjar/nightjar.toml", &reader.take_block("toml [bridges.aws]").text);
    reader.run_block("console $ nightjar check-config");
}

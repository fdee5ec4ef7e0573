//! The pages about bridges.

use crate::grammar::generate_sentences;
use crate::reader::ManualReader;

pub(crate) fn first_bridge(reader: &ManualReader) {
    let hub = reader.take_block("sh nightjar serve --data hub-data").text;
    let running_hub = reader.run_command(&hub);
    reader.shell.write("site.toml", &reader.take_block("toml [node]").text);
    reader.run_block("sh nightjar serve --config site.toml");
    reader.shell.retry_until_success("mosquitto_sub -t '$SYS/broker/connection/hub/state' -C 1 -W 5 | grep 1");
    let clients = reader.run_block("sh mosquitto_sub");
    clients[0].expect_output("plant7/sensors/1 21.5");
    clients[0].expect_output("plant7/commands/pump on");
    clients[1].expect_output("\ncommands/pump on");

    reader.shell.stop(&running_hub);
    reader.run_block("sh mosquitto_pub");
    reader.run_command(&hub);
    reader.run_command("mosquitto_sub -p 1884 -t plant7/sensors/1").expect_output("22.0");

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

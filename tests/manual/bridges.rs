//! The pages about bridges.

use crate::grammar::sentences;
use crate::reader::Reader;

pub(crate) fn first_bridge(reader: &Reader) {
    let hub = reader.take("sh nightjar serve --data hub-data").text;
    let running_hub = reader.enter(&hub);
    reader.shell.write("site.toml", &reader.take("toml [node]").text);
    reader.follow("sh nightjar serve --config site.toml");
    reader.shell.until("mosquitto_sub -t '$SYS/broker/connection/hub/state' -C 1 -W 5 | grep 1");
    let clients = reader.follow("sh mosquitto_sub");
    clients[0].prints("plant7/sensors/1 21.5");
    clients[0].prints("plant7/commands/pump on");
    clients[1].prints("\ncommands/pump on");

    reader.shell.stop(&running_hub);
    reader.follow("sh mosquitto_pub");
    reader.enter(&hub);
    reader.enter("mosquitto_sub -p 1884 -t plant7/sensors/1").prints("22.0");

    let rules = r#"topics = ['# out 1 "" a/', '# in 1 b/ ""']"#;
    reader.shell.write("loop.toml", &format!("[bridges.hub]\naddress = \"mqtt://hub.example\"\n{rules}\n"));
    reader.shell.start("nightjar check-config --config loop.toml").prints(reader.take("text bridges.hub").text.trim());

    let words = [("PATTERN", "a/#"), ("QOS", "1"), ("LOCAL", "here/"), ("REMOTE", "there/")];
    for rule in sentences(&reader.take("text PATTERN").text, &words) {
        let bridge = format!("[bridges.hub]\naddress = 'mqtt://hub.example'\ntopics = ['{rule}']\n");
        reader.enter(&format!("echo \"{bridge}\" > rule.toml; nightjar check-config --config rule.toml"));
    }

    reader.shell.write("rules", &reader.take("text allow user").text);
    reader.enter("nightjar check-config --set access.rules=rules");
}

pub(crate) fn bridges_at_run_time(reader: &Reader) {
    reader.enter("nightjar serve");
    reader.enter("nightjar ctl bridge add hub --address mqtt://hub.example:1884 --topic 'sensors/# out 1'");
    reader.follow("sh nightjar ctl bridge")[0].prints("hub");
}

pub(crate) fn presets(reader: &Reader) {
    reader.enter("nightjar cert dev /etc/nightjar/tls");
    reader.shell.write("/etc/nightjar/nightjar.toml", &reader.take("toml [bridges.aws]").text);
    reader.follow("console $ nightjar check-config");
}

//! The pages about installing, inspecting and backing up a single node.

use crate::reader::ManualReader;
use crate::support::need;
use std::env;
use std::process::Command;
use yaml_rust2::YamlLoader;

pub(crate) fn api(reader: &ManualReader) {
    reader.run_block("sh nightjar serve");
    reader.run_command("nightjar ctl sessions show lamp");
}

pub(crate) fn backup_format(reader: &ManualReader) {
    let lines = reader.take_block("json").text;
    reader.shell.write("lines.jsonl", &lines);
    reader.run_command("nightjar store import lines.jsonl --data new");
    let export = reader.run_command("nightjar store export --data new");
    // The first line has the time of the export.
    lines.lines().skip(1).for_each(|line| export.expect_output(line));
}

pub(crate) fn configuration(reader: &ManualReader) {
    reader.shell.write("/etc/nightjar/nightjar.toml", &reader.take_block("toml include").text);
    reader.run_command(
        "cd /etc/nightjar && mkdir conf.d && touch passwords && echo a-token-of-some-length > admin-token",
    );
    reader.run_block("sh nightjar check-config")[1].expect_output("0.0.0.0:1883");
}

pub(crate) fn ctl(reader: &ManualReader) {
    // Make all three data directories of the examples refer to the same broker.
    reader.run_command("ln -s /var/lib/nightjar nightjar-data && ln -s /var/lib/nightjar /srv/nightjar");
    reader.run_command("nightjar serve --data /var/lib/nightjar");
    reader.run_block("sh nightjar ctl status");
}

pub(crate) fn dashboard(reader: &ManualReader) {
    reader.run_command("nightjar serve");
    let token = reader.run_block("sh cat")[0].output();
    reader
        .run_command(&format!("curl -f -H 'Authorization: Bearer {}' http://127.0.0.1:9883/api/v1/log", token.trim()));
}

pub(crate) fn stand_in_for_the_dashboard(reader: &ManualReader) {
    need("Node.js", Command::new("node").arg("--version").output().is_ok());
    let (top, command) = (env::current_dir().unwrap(), reader.take_block("sh node tests/page/fake").text);
    let stand_in = reader.shell.start(&format!("cd '{}'; {command}", top.display()));
    stand_in.expect_output("http://127.0.0.1:8000, token \"fake\"");
    reader.run_command("curl -f http://127.0.0.1:8000/").expect_output("<title>Nightjar</title>");
}

pub(crate) fn install(reader: &ManualReader) {
    reader.shell.write("nightjar.toml", &reader.take_block("toml [node]").text);
    reader.run_command("nightjar passwd add /etc/nightjar/passwords ann");
    reader.run_command("nightjar serve --config nightjar.toml");
    reader.run_block("console $ nightjar health");
    reader.run_block("console $ nightjar completions");
    reader.run_command("source /etc/bash_completion.d/nightjar && complete -p nightjar && test -s man/nightjar.1");
}

pub(crate) fn metrics(reader: &ManualReader) {
    reader.run_command("nightjar serve");
    reader.run_block(" curl")[0].expect_output("nightjar_ready 1");
    let config = YamlLoader::load_from_str(&reader.take_block("yaml").text).unwrap();
    let target = config[0]["scrape_configs"][0]["static_configs"][0]["targets"][0].as_str().unwrap();
    reader.run_command(&format!("curl -f http://{target}/metrics"));
}

pub(crate) fn import_report(reader: &ManualReader) {
    // The blank lines put the options on the line numbers that the example report shows.
    let config = "\n\nlistener 8883 0.0.0.0\ncertfile tls/server.crt\nkeyfile tls/server.key\nallow_anonymous true\n\n\n\
                  max_queued_bytes 1048576\n\n\npid_file mosquitto.pid\n";
    reader.shell.write("/etc/mosquitto/mosquitto.conf", config);
    reader.run_command("nightjar cert dev tls");
    let import = reader.run_command("nightjar import mosquitto --conf /etc/mosquitto/mosquitto.conf --dry-run");
    reader.take_block("text /etc/mosquitto").text.lines().for_each(|line| import.expect_output(line));
}

pub(crate) fn queues(reader: &ManualReader) {
    reader.run_command("nightjar serve");
    reader.run_command("mosquitto_sub -c -i ID -q 1 -t news -E").expect_success();
    reader.run_block("sh nightjar ctl sessions")[0].expect_output("news");
    reader.run_command("mosquitto_pub -q 1 -t news -m today");
    let browsed = reader.run_block("sh nightjar ctl queue");
    browsed[0].expect_output("today");
    browsed[1].expect_output(r#""payload_base64":"dG9kYXk=""#);
}

pub(crate) fn delayed_messages(reader: &ManualReader) {
    reader.run_command("nightjar serve --set mqtt.delayed_publish=true");
    for topic in ["lamp/off", "lamp/on"] {
        reader.run_command(&format!("mosquitto_pub -q 1 -t '$delayed/600/{topic}' -m now"));
    }
    let steps = reader.take_block("sh nightjar ctl delayed").steps();
    let [list, cancel, cancel_all] = &steps[..] else { panic!("expected three commands") };
    reader.run_step(list).expect_output("lamp/off");
    reader.run_command(&cancel.command.replace("ID", "$(nightjar ctl delayed | grep lamp/off | cut -d' ' -f1)"));
    reader.run_step(cancel_all).expect_output("1 cancelled");
}

pub(crate) fn sys_topics(reader: &ManualReader) {
    reader.run_command("nightjar serve --set sys.presence=true");
    reader.run_block("sh mosquitto_sub")[0].expect_output("$SYS/broker/version");
    reader.run_command("mosquitto_sub -i press-1 -t commands");
    reader.run_block("console $ mosquitto_sub");
}

//! The examples of the pages about streams.

use crate::reader::ManualReader;
use crate::sinks::WEBHOOK_RECEIVER_COMMAND;

const SINK_CONFIG: &str = "[bridges.archive]\naddress = 'http://127.0.0.1:8080'\ntopics = ['plant/# out 1']\n";

pub(crate) fn record_and_replay(reader: &ManualReader) {
    let stream = reader.take_block("toml [streams.plant]").text;
    reader.shell.write("plant.toml", &stream);
    let broker = reader.run_command("nightjar serve --config plant.toml");
    reader.run_block("sh nightjar ctl stream set");
    // The dashboard draws its chart from this route.
    let plot = "http://localhost/api/v1/stream-plot/office%2Ftemperature?from=-12h";
    reader
        .shell
        .retry_until_success(&format!("curl -s --unix-socket nightjar-data/admin.sock '{plot}' | grep ',21.5]'"));
    reader.run_block("sh nightjar ctl history office");
    reader.run_command("cat night.csv").expect_output("office/temperature,0,false,21.5,");
    reader.run_block("sh nightjar ctl stream list")[0].expect_output("office/#");
    reader.run_command("mosquitto_pub -q 1 -t plant/7/temperature -m 21.5");
    reader.run_block("console $ nightjar ctl history");
    reader.run_block("sh nightjar ctl history")[1].expect_output("plant/7/temperature");
    reader.run_block("console $ curl");
    reader.run_block("console $ nightjar ctl publish");
    reader.run_block("console $ nightjar ctl api-key");
    reader.run_command("mosquitto_pub -q 1 -r -t plant/9/temperature -m 20");
    reader.run_block("console $ nightjar ctl erase");
    reader.shell.stop(&broker);

    // The sink is newer than the message, so only a replay can deliver it.
    reader.shell.write("sink.toml", &format!("{stream}\n{SINK_CONFIG}"));
    let receiver = reader.shell.start(WEBHOOK_RECEIVER_COMMAND);
    reader.run_command("nightjar serve --config sink.toml");
    let steps = reader.take_block("sh nightjar ctl replay start archive").steps();
    let jobs: Vec<_> = steps.iter().map(|step| reader.run_command(&step.command.replace("-8h", "now"))).collect();
    jobs[2].expect_output("finished");
    receiver.expect_output(r#""payload":21.5"#);
    reader.run_command("mosquitto_sub -c -i historian -q 1 -t 'plant/#' -E");
    reader.run_block("sh nightjar ctl replay start --session");
    reader.run_command("timeout 10 mosquitto_sub -c -i historian -q 1 -t 'plant/#' -C 1").expect_output("21.5");
}

pub(crate) fn read_over_mqtt(reader: &ManualReader) {
    reader.shell.write("plant.toml", "[streams.plant]\ntopics = ['plant/#']\n");
    let broker = reader.run_command("nightjar serve --config plant.toml");
    reader.run_command("mosquitto_pub -q 1 -t plant/7/temperature -m 21.5");
    reader.run_block("console $ mosquitto_sub");
    reader.run_command("mosquitto_pub -q 1 -t plant/8/temperature -m 19 && mosquitto_pub -q 1 -t plant/7/state -m on");
    reader.shell.stop(&broker);

    reader.shell.write("rules", &reader.take_block("text allow user ann").text);
    reader.run_command("nightjar passwd add passwords ann");
    reader
        .run_command("nightjar serve --config plant.toml --set auth.password_file=passwords --set access.rules=rules");
    reader
        .run_command("timeout 10 mosquitto_sub -u ann -P secret -C 2 -t '$history/plant/#' | paste -s")
        .expect_output("21.5\ton");
}

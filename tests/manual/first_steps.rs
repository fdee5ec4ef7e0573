//! The README, the tutorial and the page about Home Assistant.

use crate::pages;
use crate::reader::ManualReader;
use yaml_rust2::YamlLoader;

pub(crate) fn readme(reader: &ManualReader) {
    let broker = reader.run_command("nightjar serve");
    reader.run_block("sh mosquitto_sub")[0].expect_output("hello/world first message");
    reader.shell.stop(&broker);

    reader.run_command("mkdir -p target/quick && ln -s \"$(command -v nightjar)\" target/quick/");
    // The commands share a variable, so they run in one shell. `wait` reports the kill as a failure.
    let output = reader.shell.run(&format!("set +e\n{}", reader.take_block("sh target/quick").text));
    assert!(output.contains("still here"), "{output}");

    // `make test-containers` runs this command from the deployment guide.
    let compose = reader.take_block("sh docker compose").text;
    assert!(pages::code_blocks("docs/deployment.md").iter().any(|block| block.text.starts_with(&compose)));
}

pub(crate) fn tutorial(reader: &ManualReader) {
    let broker = reader.run_block("sh nightjar serve").remove(0);
    reader.run_block("console $ mosquitto_pub");

    reader.run_block("sh nightjar passwd");
    let config = reader.take_block("toml [auth]").text;
    reader.shell.write("nightjar.toml", &config);
    reader.shell.stop(&broker);
    reader.run_block("sh nightjar serve -c");
    reader.run_block("console $ mosquitto_sub");
    reader.shell.start("mosquitto_pub -p 8883 --cafile tls/ca.crt -t anonymous -n").expect_output("Refused");

    reader.shell.write("rules", &reader.take_block("text allow").text);
    reader.shell.write("nightjar.toml", &(config + &reader.take_block("toml [access]").text));
    reader.run_block("console $ nightjar ctl reload");
    reader.run_command("nightjar ctl retained show sensors/kitchen").expect_output("22.0");
    reader.run_block("sh nightjar ctl status")[1].expect_output("rule");
}

/// The mosquitto clients stand in for Home Assistant and Zigbee2MQTT.
pub(crate) fn home_assistant(reader: &ManualReader) {
    const DISCOVERY_TOPIC: &str = "homeassistant/sensor/0x00158d0001a2b3c4/temperature/config";
    const OTHER_DISCOVERY_TOPIC: &str = "homeassistant/light/0x00158d0005e6f7a8/light/config";

    let config = pages::code_blocks("docs/install.md").into_iter().find(|block| block.has_prefix("toml [node]"));
    reader.shell.write("nightjar.toml", &config.unwrap().text);
    // `ctl` would find the package's data directory, but the sandbox has moved it.
    reader.run_command("ln -s /var/lib/nightjar nightjar-data");
    reader.run_command("nightjar passwd add /etc/nightjar/passwords ann");
    let broker = reader.run_command("nightjar serve --config nightjar.toml");
    reader.run_block("sh sudo nightjar passwd");

    let settings = &YamlLoader::load_from_str(&reader.take_block("yaml homeassistant:").text).unwrap()[0]["mqtt"];
    let [server, user, password] = ["server", "user", "password"].map(|key| settings[key].as_str().unwrap());
    for (topic, payload) in
        [("zigbee2mqtt/bridge/state", "online"), (DISCOVERY_TOPIC, "{}"), (OTHER_DISCOVERY_TOPIC, "{}")]
    {
        reader.run_command(&format!("mosquitto_pub -L {server}/{topic} -u {user} -P {password} -q 1 -r -m {payload}"));
    }
    reader.shell.stop(&broker);
    reader.run_command("nightjar serve --config nightjar.toml");

    let subscriber = reader.run_command("mosquitto_sub -u homeassistant -P secret -v -t 'homeassistant/#'");
    subscriber.expect_output(&format!("{DISCOVERY_TOPIC} {{}}"));
    let checks = reader.run_block("sh sudo nightjar ctl clients");
    checks[0].expect_output("homeassistant");
    checks[1].expect_output("online");
    checks[2].expect_output(DISCOVERY_TOPIC);
    reader.shell.start("mosquitto_pub -u homeassistant -P wrong -t a -n").expect_output("Refused");
    reader.shell.retry_until_success("nightjar ctl explain homeassistant | grep 'wrong user name or password'");

    reader.run_block("sh sudo nightjar ctl retained remove");
    subscriber.expect_output(&format!("{DISCOVERY_TOPIC} (null)"));
    let remaining = reader.shell.run("nightjar ctl retained");
    assert!(remaining.contains(OTHER_DISCOVERY_TOPIC) && !remaining.contains(DISCOVERY_TOPIC), "{remaining}");
}

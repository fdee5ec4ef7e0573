//! The README and the tutorial.

use crate::pages;
use crate::reader::ManualReader;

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

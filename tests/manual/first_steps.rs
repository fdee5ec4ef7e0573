//! The README and the tutorial.

use crate::pages;
use crate::reader::Reader;

pub(crate) fn readme(reader: &Reader) {
    let broker = reader.enter("nightjar serve");
    reader.follow("sh mosquitto_sub")[0].prints("hello/world first message");
    reader.shell.stop(&broker);

    reader.enter("mkdir -p target/quick && ln -s \"$(command -v nightjar)\" target/quick/");
    // The commands share a variable, so they run in one shell. `wait` reports the kill as a failure.
    let output = reader.shell.run(&format!("set +e\n{}", reader.take("sh target/quick").text));
    assert!(output.contains("still here"), "{output}");

    // `make test-containers` runs this command from the deployment guide.
    let compose = reader.take("sh docker compose").text;
    assert!(pages::blocks("docs/deployment.md").iter().any(|block| block.text.starts_with(&compose)));
}

pub(crate) fn tutorial(reader: &Reader) {
    let broker = reader.follow("sh nightjar serve").remove(0);
    reader.follow("console $ mosquitto_pub");

    reader.follow("sh nightjar passwd");
    let config = reader.take("toml [auth]").text;
    reader.shell.write("nightjar.toml", &config);
    reader.shell.stop(&broker);
    reader.follow("sh nightjar serve -c");
    reader.follow("console $ mosquitto_sub");
    reader.shell.start("mosquitto_pub -p 8883 --cafile tls/ca.crt -t anonymous -n").prints("Refused");

    reader.shell.write("rules", &reader.take("text allow").text);
    reader.shell.write("nightjar.toml", &(config + &reader.take("toml [access]").text));
    reader.follow("console $ nightjar ctl reload");
    reader.enter("nightjar ctl retained show sensors/kitchen").prints("22.0");
    reader.follow("sh nightjar ctl status")[1].prints("rule");
}

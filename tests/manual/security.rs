//! The pages about logins, permissions, limits and configuration changes.

use crate::grammar::generate_sentences;
use crate::reader::ManualReader;
use crate::support::{Broker, Connect};
use serde_json::Value;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;

pub(crate) fn access_rules(reader: &ManualReader) {
    reader.shell.write("nightjar.toml", &reader.take_block("toml [access]").text);
    reader.shell.write("/etc/nightjar/rules", &reader.take_block("text group").text);
    reader.run_command("nightjar passwd add /etc/nightjar/passwords ann");
    reader.run_command("nightjar serve --config nightjar.toml");
    reader.run_block("console $ nightjar ctl acl test");

    let grammar = reader.take_block("text allow|deny").text;
    let mut rules = Vec::new();
    for who in ["everyone", "anonymous", "authenticated", "user \"a b\"", "client gw-*", "group operators"] {
        for action in ["publish", "retain", "subscribe", "share", "receive", "all"] {
            let words = [("WHO", who), ("ACTION", action), ("FILTER", "a/#"), ("N", "1"), ("M", "2")];
            rules.extend(generate_sentences(&grammar, &words));
        }
    }
    reader.shell.write("/etc/nightjar/rules", &rules.join("\n"));
    reader.run_command("nightjar check-config --config nightjar.toml");
}

pub(crate) fn accounts(reader: &ManualReader) {
    reader.run_command("nightjar serve");
    read_only_colleague(reader);

    let steps = reader.take_block("sh nightjar ctl account").steps();
    let [add, change_role, disable] = &steps[..] else { panic!("expected three commands") };
    reader.run_command(&format!("{} --stdin <<<a-long-password", add.command));
    let log_in = r#"curl -s http://127.0.0.1:9883/api/v1/login -H 'Content-Type: application/json' \
        -d '{"username": "alice", "password": "a-long-password"}'"#;
    reader.run_step(change_role);
    reader.run_command(log_in).expect_output(r#""role":"operator""#);
    reader.run_step(disable);
    reader.run_command(log_in).expect_output("this account is disabled");

    let steps = reader.take_block("sh nightjar ctl api-key").steps();
    let [add, status, remove] = &steps[..] else { panic!("expected three commands") };
    reader.run_step(add);
    reader.run_step(status);
    reader.run_command("mosquitto_sub -c -i lamp -t light -E").expect_success();
    reader.run_command(&status.command.replace("status", "sessions delete lamp"));
    reader.run_step(remove);
    reader.shell.start(&status.command).expect_output("has been removed");
    reader.run_block("console $ nightjar ctl audit");
}

fn read_only_colleague(reader: &ManualReader) {
    let add = &reader.take_block("sh nightjar ctl account add support").steps()[0];
    reader.run_command(&format!("{} --stdin <<<a-long-password", add.command));
    let request = |arguments: &str| {
        let headers = "-H 'Content-Type: application/json' -H 'Origin: http://127.0.0.1:9883'";
        reader.run_command(&format!("curl -s -b jar -c jar {headers} http://127.0.0.1:9883/api/v1/{arguments}"))
    };
    request(r#"login -d '{"username": "support", "password": "a-long-password"}'"#).expect_output(r#""role":"viewer""#);
    request("clients").expect_output(r#""items":[]"#);
    request(r#"publish -d '{"topic": "light", "payload": "on"}'"#).expect_output("operator");
}

pub(crate) fn authentication(reader: &ManualReader) {
    reader.shell.write("/etc/nightjar/nightjar.toml", &reader.take_block("toml [auth]\npassword_file").text);
    reader.run_block("sh nightjar passwd add /etc");

    let ann = "-h broker -u ann -P secret -q 1 -t devices/ann/level";
    reader.run_command(&format!("mosquitto_pub {ann} -r -m 3"));
    reader.run_command(&format!("mosquitto_sub {ann} -c -i gw-1 -E")).expect_success();
    reader.run_block("sh nightjar passwd remove")[3].expect_output("1 ");
    assert_ne!(reader.shell.start(&format!("mosquitto_pub {ann} -m 4")).wait(), 0, "the user is removed");

    reader.run_block("sh nightjar passwd add --scram");
    reader.run_command("grep -i ^ann:.*scram /etc/nightjar/passwords");

    device_certificates(reader);
}

pub(crate) fn http_service(reader: &ManualReader) {
    let mut shown: Value = serde_json::from_str(&reader.take_block("json").text).unwrap();
    shown["address"] = "127.0.0.1".into();
    assert_eq!(capture_auth_request(), shown);
}

fn device_certificates(reader: &ManualReader) {
    reader.run_command("nightjar cert dev tls");
    reader.run_block("sh nightjar cert dev tls --client");
    let listener = "[listeners.devices]\naddress = '127.0.0.1:8883'\ncertificate = 'tls/server.crt'\n\
                    key = 'tls/server.key'\nclient_ca = 'tls/ca.crt'\ncrl = 'tls/ca.crl'\nidentity = 'cn'\n";
    reader.shell.write("devices.toml", listener);
    reader.run_command("nightjar serve --config devices.toml --data devices --set admin.address=off");
    reader.run_block("sh openssl req")[1].expect_output("CN=pump-8");
    reader.run_block("sh nightjar ctl clients list --expiring")[1].expect_output("CN=pump-8");
    reader.run_command("mv pump-8.key tls");
    let publish = |name: &str| {
        let files = format!("--cafile tls/ca.crt --cert tls/{name}.crt --key tls/{name}.key");
        reader.shell.start(&format!("mosquitto_pub -p 8883 {files} -q 1 -t level -m 3")).wait()
    };
    assert_eq!(publish("pump-8"), 0);
    assert_ne!(publish("pump-7"), 0, "the certificate is revoked");
}

/// Captures the request that the broker sends to an HTTP authentication service for the example's client.
fn capture_auth_request() -> Value {
    let service = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/mqtt", service.local_addr().unwrap());
    let answering = std::thread::spawn(move || {
        let socket = service.accept().unwrap().0;
        let mut request = BufReader::new(&socket);
        (&mut request).lines().find(|line| line.as_ref().unwrap().is_empty());
        let body = serde_json::Deserializer::from_reader(request).into_iter().next().unwrap().unwrap();
        write!(&socket, "HTTP/1.1 200 OK\r\nContent-Length: 15\r\n\r\n{{\"allow\": true}}").unwrap();
        body
    });
    let config = format!("[auth]\nhttp_url = \"{url}\"\n[listeners.main]\naddress = \"127.0.0.1:{{port}}\"\n");
    Connect::v5("gw-1").user("ann", Some(b"secret")).open(&Broker::configured(&config, &[]));
    answering.join().unwrap()
}

pub(crate) fn dynamic_security(reader: &ManualReader) {
    reader.shell.write("nightjar.toml", &reader.take_block("toml [auth]").text);
    let broker = reader.run_command("nightjar serve --config nightjar.toml");
    reader.run_block("sh nightjar ctl user init");
    reader.run_block("sh mosquitto_sub")[0].expect_output("\n7\n");
    reader.run_block("console $ nightjar ctl acl test");
    reader.run_block("console $ curl");

    reader.shell.write("devices.csv", &reader.take_block("csv").text);
    reader.run_block("sh nightjar ctl user import-csv");
    let publish = |topic: &str| {
        let password = "$(grep ^meter-1, passwords.csv | cut -d, -f2 | tr -d '\\r')";
        reader.run_command(&format!("mosquitto_pub -d -V 5 -u meter-1 -P {password} -q 1 -t {topic} -m 1"))
    };
    publish("plant/meter-1/level").expect_output("RC:0)");
    publish("plant/meter-2/level").expect_output("RC:135)");

    let audit = reader.take_block("text INFO users changed").text;
    let fields = |line: &str| -> Vec<String> {
        line.split(' ').filter_map(|word| Some(word.split_once('=')?.0.to_owned())).collect()
    };
    let log = broker.output();
    assert_eq!(fields(log.lines().find(|line| line.contains("INFO users changed")).unwrap()), fields(&audit));
}

pub(crate) fn mosquitto_tools(reader: &ManualReader) {
    reader.run_command("nightjar cert dev tls --name broker.example.org && cp tls/ca.crt ca.pem");
    reader.run_command(
        "nightjar serve --set listeners.tls.address=127.0.0.1:8883 \
         --set listeners.tls.certificate=tls/server.crt --set listeners.tls.key=tls/server.key",
    );
    reader.run_command("nightjar ctl user init admin");
    reader.run_command("nightjar ctl user add pump");

    // Pass the password as an option, because `mosquitto_ctrl` would prompt for it.
    let list = reader.take_block("sh mosquitto_ctrl").text.replace(" dynsec ", " -P secret dynsec ");
    reader.run_command(&list).expect_output("pump");

    reader.run_command("nightjar ctl user export > dynamic-security.json");
    reader.run_block("sh nightjar ctl user import");
    reader.run_command("grep pump dynamic-security.json");
}

pub(crate) fn reload(reader: &ManualReader) {
    reader.shell.write("nightjar.toml", "");
    reader.run_command("nightjar serve --config nightjar.toml");
    reader.shell.write("nightjar.toml", &reader.take_block("toml [limits]").text);
    reader.run_block("console $ nightjar ctl reload");
}

pub(crate) fn flood(reader: &ManualReader) {
    reader.run_command("nightjar serve");
    reader.run_command("mosquitto_sub -i lamp -t light");
    reader.shell.start("mosquitto_pub -i pump7 -t level -m 3 --repeat 100000 --repeat-delay 0.01");
    reader.shell.retry_until_success("nightjar ctl clients --sort rate | sed -n 2p | grep '^pump7 .*[1-9].*/s'");
    reader.run_block("console $ nightjar ctl clients");

    let steps = reader.take_block("sh nightjar ctl ban").steps();
    let [limit, ban, lift] = &steps[..] else { panic!("expected three commands") };
    let publish = "mosquitto_pub -V 5 -i pump7 -t level -m 3";
    reader.run_step(limit);
    reader.run_command("nightjar ctl explain pump7").expect_output("limited to 5 messages per second");
    reader.run_step(ban);
    reader.shell.start(publish).expect_output("Banned");
    reader.run_step(lift);
    reader.run_command(publish);
}

/// Runs the first-aid commands of the troubleshooting page, and diagnoses a refused login.
pub(crate) fn diagnose(reader: &ManualReader) {
    reader.run_command("nightjar passwd add passwords ann");
    reader.run_command("nightjar serve --anonymous --set auth.password_file=passwords");
    reader.run_command("mosquitto_sub -i CLIENT -t TOPIC");
    reader.run_command("mosquitto_sub -i NAME -t other");
    for step in reader.take_block("sh nightjar ctl status").steps() {
        reader.run_command(&step.command.replace("--for 30s", "--for 1s"));
    }
    reader.run_block("console $ mosquitto_pub");
    reader.run_block("sh nightjar ctl support-bundle");
    reader.run_command("cat nightjar-support.json").expect_output("password_file");
}

pub(crate) fn tls(reader: &ManualReader) {
    let jobs = reader.run_block("sh nightjar cert dev");
    reader.shell.stop(&jobs[1]);
    lets_encrypt(reader);
}

/// Replaces certbot with a function that issues a certificate from a new CA, and runs the deploy hook.
fn lets_encrypt(reader: &ManualReader) {
    let stand_in = r#"certbot() {
        nightjar cert dev live --name broker.example.org --new-authority --force
        cp live/server.crt live/fullchain.pem; cp live/server.key live/privkey.pem
        RENEWED_LINEAGE=live sh -c "${@: -1}"
    }"#;
    // The sandbox has only the user root.
    let command = reader.take_block("sh sudo certbot").steps()[0].command.replace("-o nightjar", "-o root");
    let certbot = format!("{stand_in}; {}", command.trim_start_matches("sudo "));
    let publish = "mosquitto_pub -h broker.example.org -p 8883 --cafile live/ca.crt -t hello -m world";
    reader.run_command(&certbot);
    reader.run_command(
        "nightjar serve --set listeners.tls.address=127.0.0.1:8883 \
         --set listeners.tls.certificate=/etc/nightjar/fullchain.pem --set listeners.tls.key=/etc/nightjar/privkey.pem",
    );
    reader.run_command(publish);

    reader.run_command(&certbot);
    reader.shell.retry_until_success(publish);
}

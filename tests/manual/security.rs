//! The pages about authentication and authorization.

use crate::grammar::generate_sentences;
use crate::reader::ManualReader;
use crate::support::{Broker, Connect};
use serde_json::Value;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;

pub(crate) fn access_rules(reader: &ManualReader) {
    reader.shell.write("nightjar.toml", &reader.take_block("toml [access]").text);
    reader.shell.write("/etc/nightjar/rules", &reader.take_block("text group").text);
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

pub(crate) fn authentication(reader: &ManualReader) {
    reader.shell.write("nightjar.toml", &reader.take_block("toml [auth]\npassword_file").text);
    reader.run_command("nightjar passwd add /etc/nightjar/passwords bob");
    reader.run_command("nightjar serve --config nightjar.toml");
    reader.run_block("sh nightjar passwd add /etc");

    reader.run_command("nightjar passwd remove /etc/nightjar/passwords ann");
    reader.run_block("sh nightjar passwd add --scram");
    reader.run_command("grep -i ^ann:.*scram /etc/nightjar/passwords");

    device_certificates(reader);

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
    reader.run_command("nightjar cert dev tls --client pump-8");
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
    reader.run_command("nightjar cert dev tls --name broker.example.org && cp tls/ca.crt ca.pem");
    let broker = reader.run_command(
        "nightjar serve --set listeners.main.address=127.0.0.1:1883 --set listeners.tls.address=127.0.0.1:8883 \
         --set listeners.tls.certificate=tls/server.crt --set listeners.tls.key=tls/server.key",
    );
    reader.run_block("sh nightjar ctl user init");
    reader.run_block("sh mosquitto_sub")[0].expect_output("\n7\n");
    reader.run_block("console $ nightjar ctl acl test");
    reader.run_block("console $ curl");

    // Pass the password as an option, because `mosquitto_ctrl` would prompt for it.
    let list = reader.take_block("sh mosquitto_ctrl").text.replace(" dynsec ", " -P secret dynsec ");
    reader.run_command(&list).expect_output("pump");

    reader.run_command("nightjar ctl user export > dynamic-security.json");
    reader.run_block("sh nightjar ctl user import");
    reader.run_command("grep pump dynamic-security.json");

    let audit = reader.take_block("text INFO users changed").text;
    let fields = |line: &str| -> Vec<String> {
        line.split(' ').filter_map(|word| Some(word.split_once('=')?.0.to_owned())).collect()
    };
    let log = broker.output();
    assert_eq!(fields(log.lines().find(|line| line.contains("INFO users changed")).unwrap()), fields(&audit));
}

pub(crate) fn tls(reader: &ManualReader) {
    reader.run_block("sh nightjar cert dev");
}

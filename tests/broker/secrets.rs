//! Secrets never appear in the log, in responses or in command output, even after errors.

use crate::support::command::{nightjar, stdout_and_stderr};
use crate::support::secrets::{Authority, in_seconds, password_line, token};
use crate::support::{Broker, Client, Connect, Stream, V5, V311};

/// A marker that the test's secrets contain, so that a leak is easy to find.
const SECRET_CANARY: &str = "canary-0451";

const CONFIG_WITH_SECRETS: &str = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\n\
    [listeners.tls]\naddress = \"unix:{folder}/tls\"\ncertificate = \"{folder}/server.crt\"\nkey = \"{folder}/server.key\"\n\
    [auth]\npassword_file = \"{folder}/passwords\"\njwt_secret = \"jwt-canary-0451-jwt\"\n\
    http_url = \"http://127.0.0.1:9/auth\"\nhttp_token = \"http-canary-0451\"\nhttp_timeout = \"200ms\"\n\
    [admin]\ntoken = \"admin-canary-0451\"\nread_token = \"read-canary-0451\"\n[log]\nlevel = \"trace\"\n";

/// Runs the command, and returns its standard output and standard error.
fn run_nightjar(broker: &Broker, arguments: &[&str]) -> String {
    stdout_and_stderr(&nightjar().args(arguments).arg("--config").arg(broker.config_path()).output().unwrap())
}

/// Checks and reloads invalid settings that contain secrets. Returns the output of the commands.
fn try_invalid_settings(broker: &Broker) -> String {
    let mut seen = String::new();
    for (key, value) in [
        ("jwt_secret", "jwt_secret = [\"canary-0451\"]"),
        ("jwt_secret", "jwt_secret = \"canary-0451\""),
        ("http_token", "http_token = { x = \"canary-0451\" }"),
        ("token", "token = \"canary-0451\"\nunknown = \"x\""),
        ("http_url", "http_url = \"ftp://user:canary-0451@localhost/\""),
        ("http_url", "http_url = \"http://user:canary-0451@localhost/\""),
    ] {
        let line = CONFIG_WITH_SECRETS.lines().find(|line| line.starts_with(&format!("{key} ="))).unwrap();
        broker.configure(&CONFIG_WITH_SECRETS.replace(line, value));
        let command_output = run_nightjar(broker, &["check-config"]);
        assert!(command_output.contains(key), "{command_output}");
        seen += &command_output;
        broker.reload();
    }
    for url in ["http://u:canary-0451@127.0.0.1:1", "http://127.0.0.1:1/?mail=a@b&token=canary-0451"] {
        let printed = run_nightjar(broker, &["ctl", "status", "--url", url]);
        assert!(printed.contains("expected http://HOST:PORT"), "{printed}");
        seen += &printed;
    }
    // A syntax error on a line with a secret is reported only by its location.
    let line = CONFIG_WITH_SECRETS.lines().position(|line| line.starts_with("jwt_secret")).unwrap();
    for typo in [
        "jwt_secret = \"canary-0451-jwt",
        "jwt_secret \"canary-0451-jwt\"",
        "jwt_secret = canary-0451-jwt",
        "canary-0451-jwt",
        "jwt_secret = \"canary-0451-jwt\" x",
        "jwt_secret = { canary-0451 = 1 }",
        "jwt_secret.canary-0451 = \"x\"",
        "jwt_secret = \"${canary-0451}\"",
        "jwt_secret = \"${canary-0451\"",
        "jwt_secrets = \"canary-0451-jwt\"",
    ] {
        let lines = CONFIG_WITH_SECRETS.lines().enumerate().map(|(at, text)| if at == line { typo } else { text });
        broker.configure(&lines.collect::<Vec<_>>().join("\n"));
        let command_output = run_nightjar(broker, &["check-config"]);
        assert!(command_output.contains(&format!("nightjar.toml:{}", line + 1)), "{typo}: {command_output}");
        seen += &command_output;
        broker.reload();
    }
    for arguments in [["--set", "admin.token:canary-0451"], ["--set", "admin=canary-0451"], ["--set", "canary-0451"]] {
        seen += &run_nightjar(broker, &[&["check-config"], &arguments[..]].concat());
    }
    seen
}

#[test]
fn secrets_are_never_shown() {
    let authority = Authority::new();
    let server = authority.sign("localhost", 1);
    let key: String = server.key.lines().nth(1).unwrap().into();
    let right = format!("right-{SECRET_CANARY}");
    let users = password_line("ann", &right);
    let hash: String = users.rsplit('$').next().unwrap().trim().into();
    let files = [
        ("passwords", users.as_str()),
        ("server.crt", server.certificate.as_str()),
        ("server.key", server.key.as_str()),
    ];
    let broker = Broker::configured(CONFIG_WITH_SECRETS, &files);
    let mut seen = String::new();

    // Attempt a valid and an invalid login with every method.
    let good = token("jwt-canary-0451-jwt", &format!(r#"{{"sub":"dev","exp":{}}}"#, in_seconds(3_600)));
    let bad = token("another-canary-0451", &format!(r#"{{"sub":"dev","exp":{}}}"#, in_seconds(3_600)));
    let wrong = format!("wrong-{SECRET_CANARY}");
    for version in [V5, V311] {
        let with = |password: &str| Connect::of(version, "c").user("ann", Some(password.as_bytes()));
        with(&right).open(&broker).disconnect();
        with(&good).open_any(&broker);
        for refused in [&wrong, &bad] {
            let (mut client, code) = with(refused).open_any(&broker);
            assert_ne!(code, 0);
            let rest = client.expect_closed();
            seen += &format!("{:?}{rest:?}", client.connack);
        }
        // For an unknown user, the broker queries the HTTP service, which is not running.
        Connect::of(version, "c").user("eve", Some(wrong.as_bytes())).open_any(&broker);
        // One CONNECT is truncated inside the password, and another has extra bytes after it.
        let bytes = with(&right).encode();
        let mut half = Client::raw(broker.port(), version);
        half.send(&bytes[..bytes.len() - 3]);
        half.fin();
        let mut longer = Client::raw(broker.port(), version);
        longer.send(&[&[0x10, bytes[1] + 2], &bytes[2..], b"xx"].concat());
        longer.expect_closed();
        // Send secrets in a WebSocket URL and in an Authorization header.
        let path = format!("/mqtt?token={SECRET_CANARY}");
        drop(Stream::tcp(broker.port()).upgrade(&path, &format!("Authorization: Basic {SECRET_CANARY}\r\n")));
        drop(Stream::tcp(broker.port()).upgrade(&path, "Sec-WebSocket-Version: 8\r\nUpgrade: no\r\n"));
    }

    // Check and reload both valid and invalid configurations.
    seen += &run_nightjar(&broker, &["check-config", "--effective"]);
    assert!(seen.contains("jwt_secret"), "{seen}");
    seen += &try_invalid_settings(&broker);
    // URLs can contain secrets too.
    let auth_url = "http://127.0.0.1:9/auth?key=canary-0451";
    broker.configure(
        &(CONFIG_WITH_SECRETS.replace("http://127.0.0.1:9/auth", auth_url)
            + "[bridges.hub]\naddress = \"ws://127.0.0.1:9/mqtt?token=canary-0451\"\ntopics = [\"# out\"]\n\
               password = \"canary-0451\"\nusername = \"u\"\n"),
    );
    seen += &run_nightjar(&broker, &["check-config", "--effective"]);
    assert!(broker.reload().contains(" reloaded"));
    Connect::v5("c").user("eve", Some(wrong.as_bytes())).open_any(&broker);
    broker.wait_log(&["did not answer"]);
    broker.configure(
        &(CONFIG_WITH_SECRETS.to_owned() + "[bridges.hub]\naddress = \"mqtt://u:canary-0451@hub\"\ntopics = []\n"),
    );
    seen += &run_nightjar(&broker, &["check-config"]);
    broker.reload();
    broker.configure(CONFIG_WITH_SECRETS);
    broker.write("passwords", &format!("ann:{SECRET_CANARY}\n"));
    seen += &run_nightjar(&broker, &["check-config"]);
    broker.reload();
    broker.write("passwords", &format!("ann:$7$1$salt${SECRET_CANARY}\n"));
    broker.reload();
    broker.write("server.key", &server.certificate);
    broker.reload();

    // Secrets from environment variables must not appear either.
    let command_output = nightjar()
        .args(["check-config", "--effective"])
        .env("NIGHTJAR_AUTH__JWT_SECRET", "short-0451")
        .env("NIGHTJAR_AUTH__HTTP_TOKEN", format!("environment-{SECRET_CANARY}"))
        .output()
        .unwrap();
    seen += &stdout_and_stderr(&command_output);

    let all = seen + &broker.log();
    for secret in [SECRET_CANARY, "short-0451", &hash, &key, &good, &bad, good.rsplit('.').next().unwrap()] {
        let line = all.lines().find(|line| line.contains(secret));
        assert_eq!(line, None, "{secret} was leaked");
    }
}

//! Everyday commands: confirmations, support bundles, the columns of `history`, and topics by filter.

use crate::http::AdminClient;
use crate::streams::{PLANT_STREAM_SETTING, publish_numbers};
use crate::support::broker::program;
use crate::support::command::{nightjar, run_ok, run_with_code, stdout_and_stderr};
use crate::support::{Broker, Connect, WAIT_TIMEOUT, wait_until};
use crate::team::{SLOW_TIMEOUT, start_three_nodes};
use serde_json::Value;
use std::io::Write as _;
use std::process::{Command, Stdio};

/// Runs a `ctl` command in a terminal, types `reply`, and returns the screen.
fn run_in_terminal(broker: &Broker, arguments: &str, reply: &str) -> String {
    let command = format!("'{}' ctl --data '{}' {arguments}", program(), broker.data().display());
    let mut script = Command::new("script");
    script.args(["-qec", &command, "/dev/null"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut terminal = script.spawn().expect("`script` of util-linux provides the terminal");
    let mut keyboard = terminal.stdin.take().unwrap();
    keyboard.write_all(reply.as_bytes()).unwrap();
    stdout_and_stderr(&terminal.wait_with_output().unwrap())
}

#[test]
fn bulk_removals_ask_in_a_terminal_and_not_in_a_script() {
    let admin = AdminClient::open(&["mqtt.delayed_publish=true"]);
    let (broker, mut publisher) = (&admin.broker, admin.broker.v5("publisher"));
    let mut fill = || {
        Connect::v5("reader").persistent().open(broker).subscribe("a/#", 1);
        wait_until("the reader is offline", WAIT_TIMEOUT, || admin.get("/api/v1/clients/reader").status == 404);
        for topic in ["a/1", "a/2", "$delayed/3600/b/1", "$delayed/3600/b/2"] {
            publisher.retain(topic, "x", 1);
        }
        broker.ctl(&["sessions", "remove", "reader"]);
    };
    let commands =
        [("retained", "delete --all '#'"), ("dead-letters", "discard --all"), ("delayed", "cancel --all '#'")];
    let is_empty = |noun: &str| broker.ctl_json(&[noun])[0].is_null();
    fill();
    for (noun, removal) in commands {
        let screen = run_in_terminal(broker, &format!("{noun} {removal}"), "\n");
        assert!(screen.contains(": 2.\r\nContinue?") && !is_empty(noun), "{screen}");
        run_in_terminal(broker, &format!("{noun} {removal}"), "y\n");
        assert!(is_empty(noun), "{noun}");
    }
    fill();
    for ((noun, removal), ending) in commands.into_iter().zip(["| cat", "-y", "--json"]) {
        let screen = run_in_terminal(broker, &format!("{noun} {removal} {ending}"), "");
        assert!(!screen.contains("Continue?") && is_empty(noun), "{screen}");
    }
}

#[test]
fn mistakes_on_the_command_line_get_advice() {
    let admin = AdminClient::open(&[]);
    let advice = stdout_and_stderr(&run_with_code(nightjar().arg("status"), 2));
    assert!(advice.contains("use `nightjar ctl status`"), "{advice}");
    for (arguments, code, advice) in [
        (&["retained", "remove", "a/#"][..], 5, "add --all"),
        (&["user", "remove", "nobody"], 1, "User not found"),
        (&["topics", "a/#/b"], 2, "invalid topic filter"),
    ] {
        let output = run_with_code(&mut admin.broker.ctl_command(arguments), code);
        assert!(stdout_and_stderr(&output).contains(advice), "{output:?}");
    }
}

#[test]
fn live_topics_can_be_selected_by_a_filter() {
    let admin = AdminClient::open(&[]);
    let topics = || admin.list_all("/api/v1/topics?under=devices/%2B/level");
    assert!(topics().is_empty());
    let mut publisher = admin.broker.v5("publisher");
    for topic in ["devices/1/level", "devices/1/state", "devices/2/level"] {
        publisher.publish(topic, "1", 1);
    }
    assert_eq!(
        topics().iter().map(|level| &level["topic"]).collect::<Vec<_>>(),
        ["devices/1/level", "devices/2/level"]
    );
}

#[test]
fn explain_names_the_limit_that_throttles_a_client() {
    let admin = AdminClient::open(&["limits.publish_bytes=1KiB"]);
    let mut client = admin.broker.v5("flood");
    assert!(admin.broker.ctl(&["explain", "flood"]).contains("No problem found"));
    client.publish("t", "x".repeat(200_000), 0);
    let expected = "flood is throttled: it has exceeded the rate limit of 1024 bytes/s (publish_bytes)";
    for subject in ["flood", "127.0.0.1"] {
        wait_until("the verdict names the limit", WAIT_TIMEOUT, || {
            admin.broker.ctl(&["explain", subject]).lines().next().unwrap().contains(expected)
        });
    }
}

#[test]
fn a_support_bundle_covers_all_nodes_and_names_one_that_is_down() {
    let [first, _second, mut third] = start_three_nodes(&[]);
    third.broker.kill();
    wait_until("the node is down", SLOW_TIMEOUT, || first.get("/api/v1/alerts").json()["missing"][0].is_object());
    let file = first.broker.scratch().join("bundle.json");
    assert!(first.broker.ctl_text(&["support-bundle", file.to_str().unwrap()]).contains("excludes n2"));
    let bundle: Value = serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
    let sections =
        |part: &Value| part.as_object().unwrap().values().map(|it| it["error"].is_string()).collect::<Vec<_>>();
    assert_eq!([&bundle["nodes"]["n0"], &bundle["nodes"]["n1"]].map(sections), [[false; 8]; 2], "{bundle:#}");
    assert_eq!((sections(&bundle["shared"]), sections(&bundle["nodes"]["n2"])), (vec![false; 7], vec![true; 8]));
    assert!(bundle["nodes"]["n1"]["config"]["toml"].as_str().unwrap().contains("name = \"n1\""));
}

#[test]
fn history_has_json_fields_as_columns_in_one_response() {
    let admin = AdminClient::open(&[PLANT_STREAM_SETTING]);
    let mut publisher = admin.broker.v5("publisher");
    publisher.publish("plant/a", r#"{"temperature": -3.5, "battery": {"level": 80}}"#, 1);
    publish_numbers(&mut publisher, "plant/n", 0..2_500);
    let csv = admin.get("/api/v1/stream-messages?fields=temperature,battery.level,value&format=csv&all=true");
    let (text, cursor) = (csv.text(), csv.header("x-next-cursor"));
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!((lines.len(), lines[0], cursor), (2_502, "arrived_at,topic,temperature,battery.level,value", None));
    assert!(lines[1].ends_with("Z,plant/a,-3.5,80,") && lines[2_501].ends_with("Z,plant/n,,,2499"), "{}", lines[1]);
    let history = ["history", "plant/#", "--format", "csv", "--fields", "temperature,battery.level,value"];
    assert_eq!(admin.broker.ctl(&history), text);
    assert_eq!(
        admin.get("/api/v1/stream-messages?fields=temperature").json()["items"][0]["fields"]["temperature"],
        -3.5
    );
    for query in ["all=true", "all=true&format=csv&limit=5", "fields=a,,b"] {
        assert_eq!(admin.get(&format!("/api/v1/stream-messages?{query}")).status, 422, "{query}");
    }
    let table = admin.broker.ctl_text(&["history", "plant/a", "--fields", "temperature,humidty"]);
    assert!(table.contains("-3.5") && table.contains("no message has these fields: humidty"), "{table}");

    // This zone is 30 minutes ahead of UTC.
    let local = |arguments: &[&str]| {
        let all =
            [&["history", "plant/a", "--format", "csv", "--fields", "temperature", "--local-time"], arguments].concat();
        run_ok(admin.broker.ctl_command(&all).env("TZ", "XXX-0:30")).lines().nth(1).map(|row| row[..23].to_owned())
    };
    let time = local(&[]).unwrap();
    let minute = |time: &str| time[14..16].parse::<u32>().unwrap();
    assert_eq!(minute(&time), (minute(lines[1]) + 30) % 60, "{time}");
    assert_eq!((local(&["--from", &time]), local(&["--to", &time])), (Some(time), None));
}

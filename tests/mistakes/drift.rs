//! Nodes whose configurations differ, and changes that must reach all of them.

use crate::endpoint::Endpoint;
use crate::site::{ALLOW_ALL_RULES, DENY_READER_RULES, Site, bridge_config, expect_numbers, reader_connect};
use crate::support::Connect;
use crate::support::command::stdout_and_stderr;
use serde_json::json;
use std::io::Write as _;
use std::process::Stdio;

/// Runs a command on the first node without `--json`. Returns whether it succeeded, and all its output.
fn ctl_text(site: &Site, command: &str, input: &str) -> (bool, String) {
    let mut command = site.cluster[0].ctl_command(&command.split(' ').collect::<Vec<_>>());
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    (output.status.success(), stdout_and_stderr(&output))
}

#[test]
fn a_difference_is_reported_without_its_secret_until_it_is_fixed_or_declared() {
    let token = |number: u8| format!("[admin]\nread_token = 'hidden-read-token-{number}'\n");
    let mut site = Site::start(&[&token(1), &token(1), &token(2)]);
    site.reload_node(1, &token(1), DENY_READER_RULES);
    site.wait_for_ctl("alerts", |alerts| {
        alerts.to_string().contains("access.rules (n1, n3 versus n2); admin.read_token (n1, n2 versus n3)")
    });
    let shown = site.ctl("config diff").to_string() + &ctl_text(&site, "config diff", "").1;
    assert!(shown.contains("different contents") && !shown.contains("hidden") && !shown.contains("digest"), "{shown}");

    site.write_config(1, &token(1), &format!("# A comment.\r\n{ALLOW_ALL_RULES}"));
    let path = site.cluster[0].config_path();
    let declared =
        std::fs::read_to_string(&path).unwrap().replace("insecure", "may_differ = ['admin.read_token']\ninsecure");
    std::fs::write(path, declared).unwrap();
    assert!(ctl_text(&site, "reload", "").1.contains("node n2: reloaded"));
    site.wait_for_alert("config_drift", false);
    let differences = &site.ctl("config diff")["differences"];
    assert_eq!((&differences[0]["deliberate"], &differences[1]), (&json!(true), &json!(null)));
}

#[test]
fn an_unapplied_edit_and_a_failed_reload_are_reported_until_they_are_undone() {
    let mut site = Site::start(&[""; 3]);
    site.write_config(2, "", DENY_READER_RULES);
    assert!(ctl_text(&site, "reload --local", "").0);
    site.wait_for_alert("config_not_applied", true);
    site.write_config(2, "typo = 1", DENY_READER_RULES);
    let (has_succeeded, output) = ctl_text(&site, "reload", "");
    assert!(has_succeeded && output.contains("node n3: not reloaded"), "{output}");
    assert!(!ctl_text(&site, "reload --all", "").0 && !ctl_text(&site, "reload --dry-run", "").0);
    site.wait_for_alert("reload_failed", true);
    site.write_config(2, "", ALLOW_ALL_RULES);
    site.wait_for_alert("reload_failed", false);
    site.wait_for_alert("config_not_applied", false);
}

#[test]
fn a_node_with_older_rules_queues_exactly_what_the_newer_rules_allow() {
    let mut site = Site::start(&[""; 3]);
    site.reload_config("", DENY_READER_RULES);
    site.reload_node(0, "", &DENY_READER_RULES.replace("t/#", "t/private"));
    for filter in ["t/#", "$share/g/t/#"] {
        let mut client = site.connect(&reader_connect());
        client.subscribe(filter, 1);
        site.publish_numbers("t/private", 100..101);
        site.publish_numbers("t/n", 0..5);
        expect_numbers(&mut client, 0..5);
        client.unsubscribe(filter);
    }
    assert_eq!(site.ctl("queue reader")["accepted"], 5);
}

#[test]
fn a_revocation_applies_at_once_although_other_nodes_still_allow_the_topic() {
    let mut site = Site::start(&[""; 3]);
    let mut client = site.connect(&reader_connect());
    client.subscribe("#", 1);
    site.reload_node(0, "", DENY_READER_RULES);
    for node in [0, 2] {
        let mut publisher = site.cluster[node].v5("publisher");
        publisher.publish("t/n", "denied", 0);
        publisher.publish("t/n", "denied", 1);
        publisher.publish("other", "allowed", 1);
        client.expect_payload("allowed");
    }
}

#[test]
fn a_bridge_change_is_checked_on_every_node_and_its_secret_is_replicated() {
    let endpoint = Endpoint::start(200);
    let table = bridge_config(&endpoint.url);
    let mut site = Site::start(&[&table, &table, &format!("{table}username = 'ann'")]);
    let (has_succeeded, output) = ctl_text(&site, "bridge set out --stdin token", "hidden\r\n");
    assert!(!has_succeeded && output.contains("node n3: "), "{output}");
    site.reload_config(&table, ALLOW_ALL_RULES);
    assert!(ctl_text(&site, "bridge set out --stdin token", "hidden\r\n").0);
    for command in ["config", "bridge show out", "reload --dry-run", "config diff"] {
        assert!(!ctl_text(&site, command, "").1.contains("hidden"), "{command}");
    }
    site.kill_and_restart();
    site.cluster.terminate(0);
    site.publish_numbers("t/n", 0..1);
    assert_eq!(endpoint.wait_for_requests(1)[0].headers["authorization"], "Bearer hidden");
    assert!((0..3).all(|node| !site.cluster[node].log().contains("hidden")));
}

#[test]
fn a_broken_bridge_blocks_no_change_and_no_start() {
    let endpoint = Endpoint::start(200);
    let mut site = Site::start(&[bridge_config(&endpoint.url).as_str(); 3]);
    let token = site.cluster[0].scratch().join("token");
    std::fs::write(&token, "abc").unwrap();
    assert!(
        ctl_text(
            &site,
            &format!("bridge add second --address {} --topic b/# token_file={}", endpoint.url, token.display()),
            ""
        )
        .0
    );
    std::fs::remove_file(token).unwrap();
    site.cluster.ctl(0, &["bridge", "pause", "out"]);
    site.wait_for_ctl("bridge show out --all", |status| status["state"] == "paused");
    site.cluster.ctl(0, &["bridge", "pause", "second"]);
    site.wait_for_ctl("bridge show second --all", |status| status["state"] == "paused");
    site.cluster.ctl(0, &["reload", "--all"]);
    site.kill_and_restart();
    site.wait_for_alert("reload_failed", true);
    assert!(ctl_text(&site, "bridge set second --stdin token", "abc").0);
    site.wait_for_alert("reload_failed", false);
}

#[test]
fn a_preview_names_clients_backlogs_and_protections_and_changes_nothing() {
    let table = format!("{}mode = 'paused'\n", bridge_config("mqtt://127.0.0.1:1"));
    let mut site = Site::start(&[&format!("{table}[admin]\nopen_metrics = false")]);
    site.create_offline_session(&reader_connect());
    site.publish_numbers("t/n", 0..3);
    let [mut sensor, mut viewer, _unaffected] = ["sensor", "viewer", "other"].map(|id| site.connect(&Connect::v5(id)));
    viewer.subscribe("#", 1);
    let rules =
        format!("deny client sensor to publish on a/#\ndeny client viewer to receive on a/+\n{DENY_READER_RULES}");
    site.write_config(0, &format!("{}[sys]\npresence = true", table.replace("t/#", "typo/#")), &rules);
    let preview = &site.ctl("reload --dry-run")["nodes"][0];
    assert_eq!(preview["applied"], json!(["admin.open_metrics", "bridges.out.topics", "access.rules"]));
    assert_eq!(preview["needs_restart"], json!(["sys.presence"]));
    assert_eq!(preview["protections"], json!({"admin.open_metrics": "the token for metrics"}));
    assert_eq!(
        preview["clients"]["examples"],
        json!({"sensor": "could no longer publish to a/#", "viewer": "could no longer receive a/+"})
    );
    assert_eq!(preview["backlogs"]["count"], 2);
    assert!(ctl_text(&site, "bridge resume out", "").1.contains("turns off the token for metrics"));
    sensor.publish("a/1", "still allowed", 1);
    viewer.expect_payload("still allowed");
}

#[test]
fn an_emptied_node_says_where_to_replace_it() {
    let mut site = Site::start(&[""; 3]);
    site.cluster.kill(0);
    std::fs::remove_dir_all(site.cluster[0].data()).unwrap();
    site.cluster.launch(0);
    site.wait_for_ctl("cluster status", |status| status["waiting_for"].is_string());
    assert!(ctl_text(&site, "cluster replace n1", "").1.contains("on another node"));
}

#[test]
fn a_bridge_change_neither_applies_other_edits_nor_is_blocked_by_them() {
    let table = bridge_config("mqtt://127.0.0.1:1");
    let mut site = Site::start(&[table.as_str(); 3]);
    site.write_config(1, &table, DENY_READER_RULES);
    site.write_config(2, &format!("typo = 1\n{table}"), ALLOW_ALL_RULES);
    site.cluster.ctl(0, &["bridge", "pause", "out"]);
    (0..3).for_each(|node| site.wait_for_ctl_at(node, "bridge show out", |status| status["mode"] == "paused"));
    let (_, output) = ctl_text(&site, "config diff", "");
    assert!(output.contains("node n2: edited, but not in effect: access.rules"), "{output}");
}

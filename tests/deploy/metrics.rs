//! The alerting rules and the Grafana dashboard use only metrics and labels that exist.

use crate::{read_source_file, read_yaml};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

const ALERT_RULES_PATH: &str = "deploy/prometheus/nightjar.rules.yml";
const GRAFANA_DASHBOARD_PATH: &str = "deploy/grafana/nightjar.json";

/// Labels that Prometheus adds.
const TARGET_LABELS: &[&str] = &["job", "instance"];

/// The documented metrics with their labels, including the `_sum`, `_count` and `_bucket` series of histograms.
struct DocumentedMetrics(BTreeMap<String, BTreeSet<String>>);

impl DocumentedMetrics {
    fn read() -> Self {
        let mut metrics = BTreeMap::new();
        // Prometheus adds this metric: whether a target could be scraped.
        metrics.insert("up".to_owned(), BTreeSet::new());
        for line in read_source_file("docs/metrics.md").lines() {
            let Some(row) = line.strip_prefix("| `nightjar_") else { continue };
            let cells: Vec<&str> = row.split('|').map(str::trim).collect();
            let [name, kind, _, labels, ..] = cells[..] else { panic!("{line}") };
            let name = format!("nightjar_{}", name.trim_end_matches('`'));
            let labels: BTreeSet<String> =
                labels.split(", ").map(|label| label.trim_matches('`').to_owned()).filter(|l| !l.is_empty()).collect();
            if kind == "histogram" {
                for part in ["_sum", "_count"] {
                    metrics.insert(format!("{name}{part}"), labels.clone());
                }
                let buckets = labels.iter().cloned().chain(["le".to_owned()]).collect();
                metrics.insert(format!("{name}_bucket"), buckets);
            } else {
                metrics.insert(name, labels);
            }
        }
        assert!(metrics.len() > 50, "the format of the page has changed");
        Self(metrics)
    }

    /// Checks a PromQL expression. Returns its errors and the labels of its series.
    fn check_expression(&self, expression: &str) -> (Vec<String>, BTreeSet<String>) {
        let mut errors = Vec::new();
        let mut all: BTreeSet<String> = TARGET_LABELS.iter().map(|label| (*label).to_owned()).collect();
        let mut groups = Vec::new();
        let mut named = 0;
        let mut rest = expression;
        while let Some(start) = rest.find(|c: char| c.is_ascii_alphabetic() || c == '"') {
            rest = &rest[start..];
            if let Some(text) = rest.strip_prefix('"') {
                rest = text.split_once('"').map_or("", |(_, remainder)| remainder);
                continue;
            }
            let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len());
            let (word, remainder) = rest.split_at(end);
            rest = remainder;
            if let Some(labels) = self.0.get(word) {
                named += 1;
                all.extend(labels.iter().cloned());
                let matchers = rest.strip_prefix('{').and_then(|inner| inner.split_once('}'));
                if let Some((matchers, remainder)) = matchers {
                    rest = remainder;
                    for label in matcher_labels(matchers) {
                        if !labels.contains(label) && !TARGET_LABELS.contains(&label) {
                            errors.push(format!("{word} has no label {label}"));
                        }
                    }
                }
            } else if word.starts_with("nightjar_") {
                errors.push(format!("there is no metric {word}"));
            } else if ["by", "on", "without", "ignoring"].contains(&word) {
                let (inside, remainder) = rest.split_once(')').expect("a list of labels");
                groups.extend(inside.trim_start().trim_start_matches('(').split(',').map(|l| l.trim().to_owned()));
                rest = remainder;
            }
        }
        errors.extend(groups.into_iter().filter(|l| !all.contains(l)).map(|l| format!("nothing has a label {l}")));
        if named == 0 {
            errors.push("it asks for no metric".to_owned());
        }
        (errors, all)
    }
}

/// The label names in matchers such as `a="b",c=~"d|e"`.
fn matcher_labels(matchers: &str) -> Vec<&str> {
    let outside = matchers.split('"').step_by(2);
    outside.map(|part| part.trim_matches([',', ' ', '=', '!', '~'])).filter(|label| !label.is_empty()).collect()
}

/// The identifier after each occurrence of `open`.
fn identifiers_after<'a>(text: &'a str, open: &str) -> Vec<&'a str> {
    let name = |rest: &'a str| rest.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').next().unwrap_or("");
    text.split(open).skip(1).map(|rest| name(rest.trim_start())).collect()
}

#[test]
fn the_check_finds_unknown_metrics_and_labels() {
    let manual = DocumentedMetrics::read();
    for good in [
        "up{job=\"nightjar\"} == 0",
        "sum by (instance, reason) (rate(nightjar_refused_total{reason!~\"a|b\",job=~\"$job\"}[10m])) > 1",
        "histogram_quantile(0.99, sum by (instance, le) (rate(nightjar_ack_latency_seconds_bucket[5m]))) > 1",
    ] {
        assert_eq!(manual.check_expression(good).0, Vec::<String>::new(), "{good}");
    }
    for (bad, error) in [
        ("nightjar_clients > 1", "there is no metric nightjar_clients"),
        ("nightjar_ready{bridge=\"x\"} > 1", "nightjar_ready has no label bridge"),
        ("sum by (le) (nightjar_ready)", "nothing has a label le"),
        ("nightjar_ack_latency_seconds > 1", "there is no metric nightjar_ack_latency_seconds"),
        ("vector(1)", "it asks for no metric"),
    ] {
        assert!(
            manual.check_expression(bad).0.contains(&error.to_owned()),
            "{bad}: {:?}",
            manual.check_expression(bad).0
        );
    }
}

#[test]
fn alerts_use_metrics_and_labels_that_exist() {
    let manual = DocumentedMetrics::read();
    let rules = read_yaml(ALERT_RULES_PATH);
    let mut names = BTreeSet::new();
    let mut errors = Vec::new();
    for group in rules["groups"].as_vec().unwrap() {
        for rule in group["rules"].as_vec().unwrap() {
            let name = rule["alert"].as_str().expect("an alert has a name");
            assert!(names.insert(name), "{name} is there twice");
            let (wrong, labels) = manual.check_expression(rule["expr"].as_str().unwrap());
            errors.extend(wrong.into_iter().map(|error| format!("{name}: {error}")));
            assert!(["warning", "critical"].contains(&rule["labels"]["severity"].as_str().unwrap()), "{name}");
            for part in ["summary", "description"] {
                let text = rule["annotations"][part].as_str().unwrap_or_else(|| panic!("{name} has no {part}"));
                let unknown = identifiers_after(text, "$labels.").into_iter().filter(|label| !labels.contains(*label));
                errors.extend(unknown.map(|label| format!("{name}: {part} names {label}")));
            }
        }
    }
    assert!(names.len() > 15, "{names:?}");
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

/// Release 5e8adba had these labels, and alert routing depends on them.
#[test]
fn alerts_about_a_bridge_or_listener_have_its_name_as_a_label() {
    let rules = read_yaml(ALERT_RULES_PATH);
    let rules: Vec<_> =
        rules["groups"].as_vec().unwrap().iter().flat_map(|group| group["rules"].as_vec().unwrap()).collect();
    for (name, label) in [
        ("NightjarBridgeAway", "bridge"),
        ("NightjarBridgeNowhere", "bridge"),
        ("NightjarCertificateExpires", "listener"),
    ] {
        let rule = rules.iter().find(|rule| rule["alert"].as_str() == Some(name)).unwrap();
        let first = rule["expr"].as_str().unwrap().split(" or ").next().unwrap();
        let is_kept = first.split_once(" by (").is_none_or(|(_, rest)| rest.split(')').next().unwrap().contains(label));
        assert!(DocumentedMetrics::read().check_expression(first).1.contains(label) && is_kept, "{name}");
    }
}

/// The anchors that GitHub generates for the headings of a page.
fn heading_anchors(page: &str) -> BTreeSet<String> {
    let name = |title: &str| {
        let kept = title.to_lowercase().replace(' ', "-");
        kept.chars().filter(|c| c.is_alphanumeric() || ['-', '_'].contains(c)).collect()
    };
    let titles = page.lines().filter(|line| line.starts_with("##"));
    titles.map(|line| name(line.trim_start_matches('#').trim())).collect()
}

#[test]
fn every_alert_kind_has_a_runbook_section_and_a_prometheus_rule() {
    let manual = heading_anchors(&read_source_file("docs/alerts.md"));
    let rules = read_yaml(ALERT_RULES_PATH);
    let mut covered = BTreeSet::new();
    for rule in rules["groups"].as_vec().unwrap().iter().flat_map(|group| group["rules"].as_vec().unwrap()) {
        let name = rule["alert"].as_str().unwrap();
        let runbook = rule["annotations"]["runbook"].as_str().unwrap_or_else(|| panic!("{name} has no runbook"));
        let (page, section) = runbook.split_once('#').unwrap_or_else(|| panic!("{name}: {runbook}"));
        assert!(heading_anchors(&read_source_file(page)).contains(section), "{name}: {runbook} is not there");
        let asked = rule["expr"].as_str().unwrap().split("alert=\"").nth(1).and_then(|rest| rest.split('"').next());
        assert!(asked.is_none_or(|kind| kind == section), "{name} asks for {asked:?}, and its runbook is {runbook}");
        covered.extend(asked.map(|kind| (kind, rule["labels"]["severity"].as_str().unwrap().to_owned())));
    }
    for kind in nightjar_admin::ALERT_KINDS {
        assert!(manual.contains(kind.name), "docs/alerts.md has no section {}", kind.name);
        let severity = format!("{:?}", kind.severity).to_lowercase();
        assert!(
            covered.contains(&(kind.name, severity)),
            "no Prometheus rule queries {} with the same severity",
            kind.name
        );
    }
}

#[test]
fn the_dashboard_uses_metrics_and_labels_that_exist() {
    let manual = DocumentedMetrics::read();
    let dashboard: Value = serde_json::from_str(&read_source_file(GRAFANA_DASHBOARD_PATH)).unwrap();
    let mut errors = Vec::new();
    let mut ids = BTreeSet::new();
    let mut asked = 0;
    for panel in dashboard["panels"].as_array().unwrap() {
        let title = panel["title"].as_str().unwrap();
        assert!(ids.insert(panel["id"].as_u64().unwrap()), "{title}: its id is there twice");
        for target in panel["targets"].as_array().into_iter().flatten() {
            asked += 1;
            let (wrong, labels) = manual.check_expression(target["expr"].as_str().unwrap());
            errors.extend(wrong.into_iter().map(|error| format!("{title}: {error}")));
            let unknown = identifiers_after(target["legendFormat"].as_str().unwrap_or(""), "{{");
            let unknown = unknown.into_iter().filter(|label| !labels.contains(*label));
            errors.extend(unknown.map(|label| format!("{title}: the legend names {label}")));
        }
    }
    for variable in dashboard["templating"]["list"].as_array().unwrap() {
        if let Some(query) = variable["query"]["query"].as_str() {
            asked += 1;
            errors.extend(manual.check_expression(query).0);
        }
    }
    assert!(asked > 30, "{asked}");
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn mounted_prometheus_and_grafana_files_match() {
    let prometheus = read_yaml("deploy/prometheus/prometheus.yml");
    let jobs: Vec<_> =
        prometheus["scrape_configs"].as_vec().unwrap().iter().map(|job| job["job_name"].as_str()).collect();
    assert!(jobs.contains(&Some("nightjar")), "the alert NightjarDown asks for this job: {jobs:?}");
    assert_eq!(crate::yaml_strings(&prometheus["rule_files"]), ["nightjar.rules.yml"]);
    let source = read_yaml("deploy/grafana/provisioning/datasources/prometheus.yml");
    assert_eq!(source["datasources"][0]["isDefault"].as_bool(), Some(true));
    let boards = read_yaml("deploy/grafana/provisioning/dashboards/nightjar.yml");
    let directory = boards["providers"][0]["options"]["path"].as_str().unwrap();
    let compose = read_yaml("docker-compose.yml");
    let mounts = crate::yaml_strings(&compose["services"]["grafana"]["volumes"]).join("\n");
    assert!(mounts.contains(&format!("nightjar.json:{directory}/nightjar.json")), "{mounts}");
    let mounts = crate::yaml_strings(&compose["services"]["prometheus"]["volumes"]).join("\n");
    assert!(mounts.contains("/prometheus/nightjar.rules.yml:/etc/prometheus/nightjar.rules.yml"), "{mounts}");
}

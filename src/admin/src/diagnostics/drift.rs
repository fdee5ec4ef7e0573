//! Compares the configurations of the nodes, and raises the alerts about them. These are pure functions.

use super::alerts::{Alert, alert};
use crate::model::config::{ComparedValue, ConfigReport};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// How long a difference between nodes or an unapplied edit must last before it raises an alert. The delay avoids
/// alerts during a reload.
const ALERT_AFTER_MS: u64 = 10_000;
/// The maximum number of settings that an alert's text lists.
const MAX_SETTINGS_IN_TEXT: usize = 5;
const DIFF_COMMAND: &str = "nightjar ctl config diff";

/// The configuration reports by node name. The name is empty on a standalone broker.
pub(crate) type ConfigReportsByNode<'a> = BTreeMap<&'a str, &'a ConfigReport>;

/// A setting, listener or bridge that differs between nodes.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct ConfigDifference {
    /// The name of the setting or table.
    setting: String,
    /// Whether `cluster.may_differ` lists it.
    deliberate: bool,
    /// The different values. Two of them look alike if they are secrets, or files with different contents.
    values: Vec<ConfigVariant>,
}

/// The nodes that agree on a value.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
struct ConfigVariant {
    /// The names of the nodes.
    nodes: Vec<String>,
    /// The value, with secrets masked. `null` if it is the default, or the table is missing.
    value: Option<String>,
}

pub(crate) fn find_config_differences(reports: &ConfigReportsByNode<'_>) -> Vec<ConfigDifference> {
    let nodes: Vec<_> = reports.iter().filter_map(|(name, report)| Some((*name, report.values.as_ref()?))).collect();
    let keys: BTreeSet<&String> = nodes.iter().flat_map(|(_, values)| values.keys()).collect();
    let compare = |key: &String| {
        // A missing listener or bridge is one difference, not one for each of its settings.
        let table = key.rsplit_once('.').map(|(table, _)| table).filter(|table| table.contains('.'));
        let mut variants: BTreeMap<Option<u64>, ConfigVariant> = BTreeMap::new();
        for (name, values) in nodes.iter().filter(|(_, values)| table.is_none_or(|table| values.contains_key(table))) {
            let (digest, value) =
                values.get(key).map(|ComparedValue { shown, digest }| (*digest, shown.clone())).unzip();
            variants.entry(digest).or_insert(ConfigVariant { nodes: Vec::new(), value }).nodes.push((*name).to_owned());
        }
        let mut values: Vec<_> = variants.into_values().collect();
        values.sort_by(|one, other| one.nodes.cmp(&other.nodes));
        let covers = |entry: &String| {
            key.strip_prefix(entry.as_str()).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
        };
        let deliberate = reports.values().flat_map(|report| &report.may_differ).any(covers);
        (values.len() > 1).then(|| ConfigDifference { setting: key.clone(), deliberate, values })
    };
    keys.into_iter().filter_map(compare).collect()
}

pub(super) fn config_drift_alerts(reports: &ConfigReportsByNode<'_>) -> impl Iterator<Item = Alert> {
    let failed = format_nodes_and_first_problem(reports, |report| report.error.as_ref()).map(|text| {
        alert("reload_failed", format!("A reload failed{text}"), "Fix the error, and run nightjar ctl reload.")
    });
    let edited = format_nodes_and_first_problem(reports, |report| {
        report.not_applied.as_ref().filter(|_| report.error.is_none() && report.not_applied_ms >= ALERT_AFTER_MS)
    });
    let edited = edited.map(|text| {
        let next =
            "Check the edit with nightjar ctl reload --dry-run and reload, or undo it. A restart would apply it.";
        alert("config_not_applied", format!("An edited file is not in effect{text}"), next)
    });
    let stray = format_nodes_and_first_problem(reports, |report| report.stray_variables.as_ref()).map(|text| {
        let next = "Correct the variable's name, or remove it from the broker's environment, and restart the broker.";
        alert("variable_ignored", format!("An environment variable has no effect{text}"), next)
    });
    let nested = format_nodes_and_first_problem(reports, |report| report.nested_mount_points.as_ref()).map(|text| {
        let next = "Assign mount points of which none begins with another.";
        alert("mount_points_nested", format!("A tenant cannot log in{text}"), next)
    });
    let compared = [failed, config_drift_alert(reports), edited].into_iter().flatten();
    compared.map(|alert| alert.command(DIFF_COMMAND)).chain(stray).chain(nested).map(|alert| alert.link("#/config"))
}

/// Formats the names of the nodes that have a problem, followed by the first node's problem.
fn format_nodes_and_first_problem(
    reports: &ConfigReportsByNode<'_>,
    problem: impl Fn(&ConfigReport) -> Option<&String>,
) -> Option<String> {
    let (nodes, problems): (Vec<&str>, Vec<_>) =
        reports.iter().filter_map(|(name, report)| Some((*name, problem(report)?))).unzip();
    let place = if nodes == [""] { String::new() } else { format!(" on {}", nodes.join(", ")) };
    let problem = problems.first()?.lines().next()?;
    Some(format!("{place}: {problem}{}", if problem.ends_with(['.', '?']) { "" } else { "." }))
}

fn config_drift_alert(reports: &ConfigReportsByNode<'_>) -> Option<Alert> {
    let mut stable = reports.clone();
    stable.retain(|_, report| report.stable_ms >= ALERT_AFTER_MS);
    let persistent = find_config_differences(&stable);
    let mut found = find_config_differences(reports);
    found.retain(|difference| {
        !difference.deliberate && persistent.iter().any(|other| other.setting == difference.setting)
    });
    let describe = |difference: &ConfigDifference| {
        let groups: Vec<String> = difference.values.iter().map(|variant| variant.nodes.join(", ")).collect();
        format!("{} ({})", difference.setting, groups.join(" versus "))
    };
    let mut named: Vec<String> = found.iter().take(MAX_SETTINGS_IN_TEXT).map(describe).collect();
    named.extend((found.len() > MAX_SETTINGS_IN_TEXT).then(|| format!("{} more", found.len() - MAX_SETTINGS_IN_TEXT)));
    let next =
        "Give all nodes the same files and run nightjar ctl reload. List deliberate differences in cluster.may_differ.";
    (!found.is_empty())
        .then(|| alert("config_drift", format!("The nodes' configurations differ: {}.", named.join("; ")), next))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report_with_settings(keys: &[&str]) -> ConfigReport {
        let values = keys.iter().map(|key| ((*key).to_owned(), ComparedValue { shown: String::new(), digest: 0 }));
        ConfigReport { values: Some(values.collect()), stable_ms: ALERT_AFTER_MS, ..ConfigReport::default() }
    }

    #[test]
    fn only_a_persistent_and_unintended_difference_raises_an_alert() {
        let with_bridge = report_with_settings(&["bridges.hub", "bridges.hub.address"]);
        let text = |other: ConfigReport| {
            config_drift_alert(&[("a", &with_bridge), ("b", &other)].into()).map(|alert| alert.text)
        };
        let allowing = |entry: &str| ConfigReport { may_differ: vec![entry.to_owned()], ..report_with_settings(&[]) };
        assert_eq!(
            text(allowing("bridges.h")).as_deref(),
            Some("The nodes' configurations differ: bridges.hub (a versus b).")
        );
        assert_eq!(text(allowing("bridges")), None);
        assert_eq!(text(ConfigReport { stable_ms: 0, ..report_with_settings(&[]) }), None);
        assert_eq!(text(ConfigReport { values: None, ..report_with_settings(&[]) }), None, "a witness");
    }
}

//! Warnings about settings and access rules that are valid but probably unintended.

use nightjar_auth::Auth;
use nightjar_config::{Bridge, ClientIdNamespace, Config, HttpFormat, Sources, access};
use nightjar_mqtt::QoS;
use nightjar_policy::{
    Direction, FileError, FilterUse, Policy, Reach, TopicRule, bridge_filter_warnings, mount_point_warning,
    topic_filter_warning,
};
use std::path::{Path, PathBuf};

/// The places where an operator may expect the broker to find a config file.
const USUAL_CONFIG_PATHS: [&str; 2] = ["nightjar.toml", "/etc/nightjar/nightjar.toml"];
/// How many warnings about the rules file are shown.
const MAX_RULE_WARNINGS: usize = 20;

pub(super) fn log_warnings(warnings: &[String]) {
    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
}

/// Whether `path` is one of `files`, under any name.
pub(crate) fn is_among(path: &Path, files: &[PathBuf]) -> bool {
    let resolve = |path: &Path| path.canonicalize().or_else(|_| std::path::absolute(path)).ok();
    files.iter().any(|file| resolve(file) == resolve(path))
}

/// Warns about a config file in the working directory or another usual place, if the broker does not read it. `files`
/// are those that it reads. A file that `--config` names is taken as a deliberate choice.
pub(crate) fn unused_file_warning(sources: &Sources, config: &Config, files: &[PathBuf]) -> Option<String> {
    let in_data_directory = config.node.data.join(USUAL_CONFIG_PATHS[0]);
    let mut candidates = USUAL_CONFIG_PATHS.map(PathBuf::from).into_iter().chain([in_data_directory]);
    let path = candidates.find(|path| sources.file.is_none() && path.is_file() && !is_among(path, files))?;
    let used = sources.file().map_or("the built-in defaults".to_owned(), |file| file.display().to_string());
    Some(format!("{0} is not in use, because the broker uses {used}: add --config {0} to use it", path.display()))
}

/// Warns if scheduled backups would fail. This is not an error, because a disk may be mounted after the start.
pub(super) fn backup_folder_warning(config: &Config) -> Option<String> {
    let folder = config.backup.folder.as_ref().filter(|folder| config.backup.every.is_some() && !folder.is_dir())?;
    // A URL may contain credentials, so it is not quoted.
    Some(match folder.to_string_lossy().contains(":/") {
        true => "backup.folder: expected a local directory, not a URL: copy the backups from there with a program such as rclone".to_owned(),
        false => format!("backup.folder: {} is not a directory, so backups fail until you create or mount it", folder.display()),
    })
}

/// Warnings about the topic filters of streams, bridges and topic policies.
pub(super) fn topic_filter_warnings(config: &Config) -> Vec<String> {
    let mut warnings = Vec::new();
    for stream in &config.streams {
        let found = stream.topics.iter().filter_map(|filter| topic_filter_warning(filter, FilterUse::Stream));
        warnings.extend(found.map(|warning| format!("streams.{}.topics: {warning}", stream.name)));
    }
    for bridge in &config.bridges {
        let found = bridge_filter_warnings(&bridge.topics, &bridge.exclude);
        warnings.extend(found.into_iter().map(|warning| format!("bridges.{}.{warning}", bridge.name)));
    }
    let policies = config.mqtt.topic_policies.iter();
    let found = policies.filter_map(|policy| topic_filter_warning(&policy.filter, FilterUse::Setting));
    warnings.extend(found.map(|warning| format!("mqtt.topic_policies: {warning}")));
    warnings
}

/// Warns about origins with a path or a wildcard, which no browser sends. This is not an error, because the other
/// origins still work.
pub(super) fn warn_about_unmatchable_origins(listener: &nightjar_config::Listener) {
    let has_path_or_wildcard =
        |origin: &&String| origin.trim_end_matches('/').matches('/').count() > 2 || origin.contains(['*', '?', '#']);
    for origin in listener.origins.iter().flatten().filter(has_path_or_wildcard) {
        tracing::warn!(
            listener = %listener.name, origin,
            "this origin can never match: expected a scheme, a host and an optional port, without a path or wildcard"
        );
    }
}

/// Warns if a bridge has a filter and rules in both directions, because a filter for outgoing readings would also
/// discard incoming commands.
pub(crate) fn filter_warning(bridge: &str, filter: &str, rules: &[impl AsRef<str>]) -> Option<String> {
    let carries =
        |direction| rules.iter().any(|line| line.as_ref().parse().is_ok_and(|rule: TopicRule| rule.carries(direction)));
    (carries(Direction::In) && carries(Direction::Out) && !filter.contains("direction")).then(|| {
        format!("bridges.{bridge}.filter also discards incoming messages: to keep them, begin it with `direction == 'in' or`")
    })
}

/// Warns about the rules of a bridge that queue nothing because they have no QoS. An explicit 0 is taken as intended.
pub(super) fn missing_qos_warning(config: &Config, bridge: &Bridge) -> Option<String> {
    let queues_outgoing = bridge.sink.is_some() || bridge.queue_qos0 || config.session.queue_qos0;
    let queues_nothing =
        |rule: TopicRule| rule.qos() == QoS::AtMostOnce && (rule.carries(Direction::In) || !queues_outgoing);
    let is_explicit = |line: &str| line.split_whitespace().skip(2).any(|word| word.trim_matches('"') == "0");
    let lines = bridge.topics.iter().filter(|line| line.parse().is_ok_and(queues_nothing) && !is_explicit(line));
    let lines = lines.map(|line| format!("{line:?}")).collect::<Vec<_>>().join(", ");
    (!lines.is_empty()).then(|| {
        format!(
            "bridges.{}.topics: a rule without a QoS queues nothing, so its messages are dropped during an outage: add \
             a QoS to {lines}, as in \"sensors/# out 1\"; QoS 0 accepts the loss",
            bridge.name
        )
    })
}

/// Warnings about access rules that can never match, and about settings that need access rules when none are
/// configured.
pub(super) fn access_rule_warnings(config: &Config, policy: &Policy, auth: &Auth) -> Vec<String> {
    let mut warnings = Vec::new();
    if config.access.rules.is_none()
        && config.auth.jwt_groups_claim != nightjar_config::Auth::default().jwt_groups_claim
    {
        warnings.push("auth.jwt_groups_claim has no effect without access.rules".to_owned());
    }
    let Some(path) = config.access.rules.as_ref().or(config.access.mosquitto_acl.as_ref()) else {
        if config.auth.http_format != HttpFormat::Nightjar {
            warnings.push(
                "auth.http_format: the service is asked about logins only; set access.rules to restrict topics"
                    .to_owned(),
            );
        }
        return warnings;
    };
    let mut found = policy.warnings(auth.may_grant());
    let reach = Reach {
        mount_points: config.mount_points(|listener| listener.access_rules),
        queue_prefix: config.mqtt.queue_prefix,
        delayed_publish: config.mqtt.delayed_publish,
    };
    found.extend(reach.file_warnings(policy));
    let describe =
        |warning: &FileError| access::shorten(format!("{}:{}: {}", path.display(), warning.line, warning.problem));
    warnings.extend(found.iter().take(MAX_RULE_WARNINGS).map(describe));
    if found.len() > MAX_RULE_WARNINGS {
        warnings.push(format!("{}: {} more warnings", path.display(), found.len() - MAX_RULE_WARNINGS));
    }
    warnings
}

/// Warns if the rules or a mount point distinguish users, and no configured method verifies their names.
pub(super) fn unverified_name_warning(config: &Config, policy: &Policy, auth: &Auth) -> Option<String> {
    const REFUSED: &str = "clients that send a user name are refused";
    let has_tenants = config.listeners.iter().filter_map(|one| one.mount_point.as_ref()).any(|one| one.contains("%u"));
    let (cause, effect) = match policy {
        _ if !auth.is_empty() || config.access.unverified_names => return None,
        _ if has_tenants => ("a mount point contains %u", REFUSED),
        _ if !policy.names_users() => return None,
        Policy::Mosquitto(_) => ("the access rules name users", "any client can claim any user's permissions"),
        _ => ("the access rules name users", REFUSED),
    };
    Some(format!(
        "{cause}, but authentication is not configured, so {effect} unless dynamic security is \
         enabled; set auth.password_file or another login method, or accept any name with access.unverified_names = true"
    ))
}

/// Warnings about mount points and client ID namespaces.
pub(super) fn tenant_warnings(config: &Config) -> Vec<String> {
    let may_be_assigned = config.auth.http_url.is_some() || config.auth.jwt_mount_point_claim.is_some();
    let warnings = config.listeners.iter().filter_map(|listener| match &listener.mount_point {
        Some(text) => Some(format!("listeners.{}.mount_point: {}", listener.name, mount_point_warning(text)?)),
        None => (listener.client_id_namespace == ClientIdNamespace::MountPoint && !may_be_assigned).then(|| {
            format!("listeners.{}.client_id_namespace has no effect without a mount point; use \"user\"", listener.name)
        }),
    });
    warnings.collect()
}

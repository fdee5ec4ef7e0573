//! Finds the mistakes that every source of rules can have: a filter that cannot match, and a deny that another source
//! overrides.

use crate::decide::{Decision, Request, strip_share_prefix};
use crate::examples::example_topics;
use crate::filter_sets::overlaps;
use crate::lint::{FilterUse, suspicious_text_warning, topic_filter_warning};
use crate::name::{HISTORY_PREFIX, Name, STREAM_PREFIX};
use crate::rights::{Entry, bits};
use crate::{FileError, Policy, Rights, RuleRef};
use nightjar_dynsec::{Acl, Decision as RoleDecision};
use nightjar_mqtt::{QoS, topic};

/// How many of a client's deny rules and allow rules are compared with each other to find overridden deny rules.
const MAX_COMPARED_RULES: usize = 64;

/// The settings that determine which topics and filters the access rules can ever be asked about.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reach {
    /// The configured mount points, with their placeholders. Empty if any client may have no mount point, or an unknown
    /// one.
    pub mount_points: Vec<String>,
    /// Whether `$queue/` starts a shared subscription (the setting `mqtt.queue_prefix`).
    pub queue_prefix: bool,
    /// Whether `$delayed/` starts a delayed message (the setting `mqtt.delayed_publish`).
    pub delayed_publish: bool,
}

impl Reach {
    /// The reason why no request can match a rule's filter, if none can.
    fn why_never_matches(&self, filter: &str) -> Option<String> {
        let removed = [(self.delayed_publish, "$delayed/"), (self.queue_prefix, "$queue/"), (true, "$share/")];
        if let Some((_, prefix)) = removed.iter().find(|(is_removed, prefix)| *is_removed && filter.starts_with(prefix))
        {
            return Some(format!("the {prefix} filter never matches: rules apply to the topic without this prefix"));
        }
        if let Some(why) = why_stream_rule_never_matches(filter) {
            return Some(why);
        }
        let first = self.mount_points.first()?;
        let topics = placeholders_as_wildcards(filter);
        let reaches = |mount_point: &String| {
            let whole_levels = &mount_point[..mount_point.rfind('/').map_or(0, |slash| slash + 1)];
            overlaps(&placeholders_as_wildcards(&format!("{whole_levels}+/#")), &topics)
        };
        // Clients with a mount point cannot reach `$` topics, but the usual rules for those do no harm and get no
        // warning.
        (!filter.starts_with('$') && !self.mount_points.iter().any(reaches)).then(|| {
            format!("{filter:?} never matches: rules apply to the topic including the mount point; write \"{first}{filter}\"")
        })
    }

    /// Warnings about a rules file or a mosquitto ACL file.
    #[must_use]
    pub fn file_warnings(&self, policy: &Policy) -> Vec<FileError> {
        let check = |line, filter| Some(FileError { line, problem: self.why_never_matches(filter)? });
        match policy {
            Policy::Open => Vec::new(),
            Policy::Rules(file) => (file.rules.iter())
                .flat_map(|rule| rule.filters.iter().filter_map(|(_, filter)| check(rule.source.line, filter.text())))
                .collect(),
            Policy::Mosquitto(file) => file.lines().filter_map(|line| check(line.source.line, &line.filter)).collect(),
        }
    }

    /// A warning about an ACL of a dynamic security role, if it is probably a mistake.
    #[must_use]
    pub fn acl_warning(&self, acl: &Acl) -> Option<String> {
        if self.queue_prefix && acl.topic.starts_with("$queue/") {
            return Some(format!("{:?} never matches: roles see it as \"$share/{}\"", acl.topic, acl.topic));
        }
        let topics = strip_share_prefix(&acl.topic).unwrap_or(&acl.topic);
        acl.typo().or_else(|| topic_filter_warning(topics, FilterUse::Rule)).or_else(|| self.why_never_matches(topics))
    }

    /// A warning about the rules in a client's token or in the response of the login service.
    #[must_use]
    pub fn credentials_warning(&self, rights: &Rights) -> Option<String> {
        let mounted = Self { mount_points: rights.mount_point().map(str::to_owned).into_iter().collect(), ..*self };
        let unmounted = Self { mount_points: Vec::new(), ..*self };
        rights.sources()?.credential_rules.iter().find_map(|Entry { filter, is_relative, allow, .. }| {
            if *is_relative && *allow && rights.mount_point().is_some_and(|prefix| filter.starts_with(prefix)) {
                return Some(format!("{filter:?} probably never matches: write EMQX rules without the mount point"));
            }
            let reach = if *is_relative { &unmounted } else { &mounted };
            topic_filter_warning(filter, FilterUse::Rule).or_else(|| reach.why_never_matches(filter))
        })
    }
}

/// The reason why a rule has no effect on the readers of a stream, if it is written like their subscriptions.
fn why_stream_rule_never_matches(filter: &str) -> Option<String> {
    let rest = filter.strip_prefix(STREAM_PREFIX).or_else(|| filter.strip_prefix(HISTORY_PREFIX))?;
    let (name, topics) = rest.split_once('/').unwrap_or((rest, "#"));
    (filter.starts_with(HISTORY_PREFIX) || name.contains('@') || topics != "#").then(|| {
        let name = name.split('@').next().unwrap_or(name);
        let stream = format!("write {STREAM_PREFIX}{name} for the whole stream");
        let topics = if topics == "#" { String::new() } else { format!(", or {topics} for these topics") };
        format!("{filter:?} never matches the reader of a stream: {stream}{topics}")
    })
}

/// Replaces the levels that have a placeholder with `+`.
fn placeholders_as_wildcards(filter: &str) -> String {
    let levels =
        topic::levels(filter).map(|level| if level.contains("%u") || level.contains("%c") { "+" } else { level });
    levels.collect::<Vec<_>>().join("/")
}

/// Describes a likely mistake in a valid mount point.
#[must_use]
pub fn mount_point_warning(text: &str) -> Option<String> {
    let is_placeholder = |level: &str| level.contains(['{', '}', '<', '>', '[', ']', '$']) || level.starts_with(':');
    if topic::levels(text).any(is_placeholder) {
        return Some(format!(
            "{text:?} is used literally, so its clients share their topics: the only placeholders are %u and %c"
        ));
    }
    suspicious_text_warning(text)
        .or_else(|| {
            text.contains(char::is_whitespace)
                .then(|| format!("{text:?} contains white space, which becomes part of every topic"))
        })
        .or_else(|| {
            (!text.ends_with('/'))
                .then(|| format!("{text:?} has no final slash, so the topic a becomes {text}a; write \"{text}/\""))
        })
}

impl Rights {
    /// The deny rules of the file that the client's roles or credentials override, each with the cause and the fix.
    #[must_use]
    pub fn overridden_denies(&self) -> Vec<(RuleRef, String)> {
        let Some(sources) = self.sources() else { return Vec::new() };
        let mut allows = self.filters(true);
        allows.truncate(MAX_COMPARED_RULES);
        let describe = |deny: &Entry, request, example: &str| {
            let name = Name::routed(example);
            if !matches!(sources.decide_by_file(request, &name), Decision::File(entry) if std::ptr::eq(entry, deny)) {
                return None;
            }
            let source = match self.decide(request, &name) {
                decision if !decision.allows() => return None,
                Decision::Credentials(_) => "a rule in the credentials".to_owned(),
                Decision::Roles(RoleDecision::ByAcl(role, acl)) => format!("`{acl}` of role {}", role.name),
                _ => "the default access of roles".to_owned(),
            };
            Some((RuleRef::from(&*deny.source), format!("{source} allows {example} first; deny the topic there too")))
        };
        // A deny rule for `#` only states the default, so overriding it deserves no warning.
        let denies = sources.file.entries().iter().filter(|entry| !entry.allow && &*entry.filter != "#");
        let overridden = denies.take(MAX_COMPARED_RULES).filter_map(|deny| {
            let qos = QoS::from_bits(deny.qos_mask.trailing_zeros().try_into().ok()?)?;
            let retain = deny.actions & bits::publish_bit(false) == 0;
            let requests = [Request::Publish { qos, retain }, Request::Subscribe(qos), Request::Receive];
            let mut reachable =
                example_topics(&deny.filter, &allows).filter(|example| self.is_below_mount_point(example));
            reachable.find_map(|example| requests.into_iter().find_map(|request| describe(deny, request, &example)))
        });
        overridden.collect()
    }
}

//! Generates random access rules for every source of rules (files, roles, tokens and the HTTP service), and the clients
//! and requests that test them.

use crate::site::{DEFAULT_CLIENT_ADDRESS, LISTENERS, role_acl};
use crate::support::Random;
use serde_json::{Value, json};

/// The possible mount points: none, that of the listener `tenant`, and the one that credentials assign.
pub(crate) const MOUNT_POINTS: [&str; 3] = ["", "m/", "t/"];
pub(crate) const TOPICS: [&str; 3] = ["a/x", "a/dyn", "b/x"];
/// The topic for which [`World::with_denies`] puts a deny rule before all other rules.
pub(crate) const DENIED_TOPIC: &str = TOPICS[0];
/// The stream that every source of rules allows its clients to read.
pub(crate) const READABLE_STREAM: &str = "$stream/open";
/// Streams that no client may read, because the rules grant only one of the two necessary permissions.
pub(crate) const UNREADABLE_STREAMS: [&str; 2] = ["$stream/subscribe-only", "$stream/receive-only"];
/// The filters that rules and subscriptions use. The first five match [`DENIED_TOPIC`].
const FILTERS: [&str; 7] = ["#", "a/#", "a/+", "+/x", "a/x", "a/dyn", "b/#"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RulesFormat {
    Rules,
    Mosquitto,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoginMethod {
    Anonymous,
    Password,
    Token,
    Http,
    Dynsec,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Message {
    pub(crate) topic: &'static str,
    pub(crate) qos: u8,
    pub(crate) retain: bool,
}

/// A client and its requests.
#[derive(Clone, Debug)]
pub(crate) struct TestClient {
    pub(crate) login: LoginMethod,
    /// The client ID, and the user name unless the client is anonymous.
    pub(crate) name: &'static str,
    /// The token's claims or the response of the HTTP service; otherwise null.
    pub(crate) credentials: Value,
    pub(crate) node: usize,
    pub(crate) listener: &'static str,
    pub(crate) address: &'static str,
    pub(crate) is_persistent: bool,
    /// Filters with their QoS.
    pub(crate) subscriptions: [(&'static str, u8); 2],
    pub(crate) messages: [Message; 2],
    pub(crate) will: Message,
}

/// A random scenario of access rules and clients. Every source of rules also starts with fixed rules, not stored here,
/// that allow the marker topic `end` and [`READABLE_STREAM`].
#[derive(Clone, Debug)]
pub(crate) struct Scenario {
    pub(crate) format: Option<RulesFormat>,
    lines: Vec<String>,
    /// The ACLs in the role of the user `dyn`, highest priority first.
    acls: Vec<Value>,
    pub(crate) actors: Vec<TestClient>,
    /// Whether [`Self::with_denies`] denies [`DENIED_TOPIC`] in the role, and not only in the file.
    role_has_denied_topic: bool,
}

fn pick<T: Copy>(random: &mut Random, choices: &[T]) -> T {
    choices[random.below(choices.len() as u64) as usize]
}

fn one_in(random: &mut Random, count: u64) -> bool {
    random.below(count) == 0
}

/// Generates `count` rules with `rule`. About two thirds are allow rules.
fn random_rules<T>(random: &mut Random, count: usize, rule: impl Fn(&mut Random, bool) -> T) -> Vec<T> {
    let next = |_| {
        let allow = !one_in(random, 3);
        rule(random, allow)
    };
    (0..count).map(next).collect()
}

fn insert_at_random_position<T>(rules: &mut Vec<T>, rule: T, random: &mut Random) {
    rules.insert(random.below(rules.len() as u64 + 1) as usize, rule);
}

/// A random filter that matches full topics, which include their mount point.
fn random_full_filter(random: &mut Random, filters: &[&str]) -> String {
    let filter = pick(random, filters).replace("dyn", pick(random, &["dyn", "%u", "%c"]));
    format!("{}{filter}", pick(random, &["", "", "+/", "m/"]))
}

fn random_file_rule(random: &mut Random, format: Option<RulesFormat>, allow: bool) -> String {
    if format == Some(RulesFormat::Mosquitto) {
        let start = pick(random, &["pattern", "pattern", "topic", "user ann\ntopic", "user dyn\ntopic"]);
        let access = if allow { pick(random, &["read", "write", "readwrite"]) } else { "deny" };
        // In this format a deny overrides all allows, so skip the filter `#`, which would deny the marker topic.
        return format!("{start} {access} {}", random_full_filter(random, &FILTERS[usize::from(!allow)..]));
    }
    let who = pick(random, &["everyone", "everyone", "authenticated", "anonymous", "group staff", "client d*"]);
    let address = pick(random, &["", "", " and address 127.0.1.0/24"]);
    let action = pick(random, &["all", "all", "publish", "retain", "subscribe", "share", "receive"]);
    let qos = if action == "receive" { "" } else { pick(random, &["", "", " at qos 0-1", " at qos 2"]) };
    format!(
        "{} {who}{address} to {action}{qos} on {:?}",
        permission_keyword(allow),
        random_full_filter(random, &FILTERS)
    )
}

fn permission_keyword(allow: bool) -> &'static str {
    if allow { "allow" } else { "deny" }
}

fn random_role_rule(random: &mut Random, allow: bool) -> Value {
    let kind = pick(random, &["publishClientSend", "publishClientReceive", "subscribePattern", "subscribeLiteral"]);
    let prefix = if kind.starts_with("sub") { pick(random, &["", "", "$share/g/", "$share/$queue/"]) } else { "" };
    role_acl(kind, &format!("{prefix}{}", random_full_filter(random, &FILTERS)), allow)
}

fn emqx_acl_entry(allow: bool, action: &str, topic: &str) -> Value {
    json!({"permission": permission_keyword(allow), "action": action, "topic": topic})
}

fn random_emqx_rule(random: &mut Random, allow: bool) -> Value {
    let topic = [pick(random, &["", "", "", "eq "]), pick(random, &FILTERS)].concat();
    let mut rule = emqx_acl_entry(allow, pick(random, &["all", "publish", "subscribe"]), &topic);
    match random.below(4) {
        0 => rule["qos"] = json!(pick(random, &[[0, 1], [1, 2]])),
        1 => rule["retain"] = json!(one_in(random, 2)),
        _ => {}
    }
    rule
}

fn random_credentials(random: &mut Random, login: LoginMethod) -> Value {
    let mut credentials = match login {
        LoginMethod::Token => json!({"groups": [pick(random, &["staff", "guests"])]}),
        LoginMethod::Http => json!({"result": "allow"}),
        _ => return Value::Null,
    };
    match random.below(6) {
        0 if login == LoginMethod::Token => {
            credentials["publish"] = json!([random_full_filter(random, &FILTERS)]);
            credentials["subscribe"] = json!(["end", "+/end", READABLE_STREAM, random_full_filter(random, &FILTERS)]);
        }
        0 => {}
        1 => {
            credentials["acl"] =
                json!({"pub": [pick(random, &FILTERS)], "sub": ["end", READABLE_STREAM, pick(random, &FILTERS)]});
        }
        _ => credentials["acl"] = json!(random_rules(random, 4, random_emqx_rule)),
    }
    if one_in(random, 6) {
        credentials["is_superuser"] = json!(true);
    }
    if one_in(random, 3) {
        credentials["mount_point"] = json!(MOUNT_POINTS[2]);
    }
    credentials
}

fn random_message(random: &mut Random, topics: &[&'static str]) -> Message {
    Message { topic: pick(random, topics), qos: pick(random, &[0, 1, 2]), retain: one_in(random, 2) }
}

impl TestClient {
    fn new(random: &mut Random, login: LoginMethod, name: &'static str, nodes: usize) -> Self {
        Self {
            login,
            name,
            credentials: random_credentials(random, login),
            node: random.below(nodes as u64) as usize,
            listener: LISTENERS[pick(random, &[0, 0, 1, 1, 2])],
            address: pick(random, &[DEFAULT_CLIENT_ADDRESS, "127.0.2.1"]),
            is_persistent: one_in(random, 2),
            subscriptions: [&FILTERS[..4], &FILTERS[4..]].map(|from| (pick(random, from), pick(random, &[0, 1, 2]))),
            messages: [random_message(random, &[DENIED_TOPIC]), random_message(random, &TOPICS[1..])],
            will: random_message(random, &TOPICS),
        }
    }

    pub(crate) fn mount_point(&self) -> &str {
        self.credentials["mount_point"].as_str().unwrap_or(MOUNT_POINTS[usize::from(self.listener == "tenant")])
    }

    pub(crate) fn credentials_with_marker(&self) -> Value {
        let mut credentials = self.credentials.clone();
        if let Some(rules) = emqx_rules_mut(&mut credentials) {
            rules.splice(..0, ["end", READABLE_STREAM].map(|topic| emqx_acl_entry(true, "subscribe", topic)));
        }
        credentials
    }
}

fn emqx_rules_mut(credentials: &mut Value) -> Option<&mut Vec<Value>> {
    credentials.get_mut("acl")?.as_array_mut()
}

impl Scenario {
    pub(crate) fn new(random: &mut Random, format: Option<RulesFormat>, has_roles: bool, nodes: usize) -> Self {
        let mut lines = random_rules(random, 10, |random, allow| random_file_rule(random, format, allow));
        let rest =
            if format == Some(RulesFormat::Rules) { "allow everyone to all on #" } else { "pattern readwrite #" };
        lines.extend(one_in(random, 2).then(|| rest.to_owned()));
        let mut acls = random_rules(random, 6, random_role_rule);
        for (kind, topic) in [("subscribePattern", "$share/#"), ("subscribePattern", "#"), ("publishClientSend", "#")] {
            acls.extend((!one_in(random, 3)).then(|| role_acl(kind, topic, true)));
        }
        let mut logins = vec![
            (LoginMethod::Anonymous, "guest"),
            (LoginMethod::Password, "ann"),
            (LoginMethod::Token, "jwt"),
            (LoginMethod::Http, "http"),
        ];
        if has_roles {
            logins.extend([(LoginMethod::Dynsec, "dyn"); 2]);
        }
        let actors = logins.into_iter().map(|(login, name)| TestClient::new(random, login, name, nodes)).collect();
        Self {
            format,
            lines,
            acls,
            actors,
            role_has_denied_topic: format != Some(RulesFormat::Rules) || one_in(random, 2),
        }
    }

    /// Adds a random deny rule to each source of rules, and puts denies for [`DENIED_TOPIC`] first. Those have no
    /// prefix such as `$share`.
    pub(crate) fn with_denies(mut self, random: &mut Random) -> Self {
        insert_at_random_position(&mut self.lines, random_file_rule(random, self.format, false), random);
        insert_at_random_position(&mut self.acls, random_role_rule(random, false), random);
        for rules in self.actors.iter_mut().filter_map(|actor| emqx_rules_mut(&mut actor.credentials)) {
            insert_at_random_position(rules, random_emqx_rule(random, false), random);
            rules.insert(0, emqx_acl_entry(false, "all", DENIED_TOPIC));
        }
        for topic in MOUNT_POINTS.map(|mount_point| format!("{mount_point}{DENIED_TOPIC}")) {
            let deny = if self.format == Some(RulesFormat::Rules) { "deny everyone to all on" } else { "pattern deny" };
            self.lines.insert(0, format!("{deny} {topic}"));
            if self.role_has_denied_topic {
                self.acls
                    .splice(..0, ["subscribePattern", "publishClientSend"].map(|kind| role_acl(kind, &topic, false)));
            }
        }
        self
    }

    /// Whether none of the denies for [`DENIED_TOPIC`] that [`Self::with_denies`] adds applies to the client. Its role
    /// may then allow the topic only with a prefix such as `$share`.
    pub(crate) fn is_exempt_from_added_denies(&self, actor: &TestClient) -> bool {
        actor.login == LoginMethod::Dynsec && actor.listener == "exempt" && !self.role_has_denied_topic
    }

    /// Whether the client is certainly denied every request that no rule allows.
    pub(crate) fn denies_by_default(&self, actor: &TestClient) -> bool {
        self.format.is_some() && actor.listener != "exempt" && actor.credentials["is_superuser"] != true
    }

    /// Adds rules for other clients and other topics to each source of rules.
    pub(crate) fn with_unrelated_rules(mut self, random: &mut Random) -> Self {
        let lines = match self.format {
            Some(RulesFormat::Rules) => {
                ["allow address 127.0.9.0/24 to all on #", "deny group other to all on #", "allow everyone to all on z"]
            }
            _ => ["user bob\ntopic readwrite #", "user other\ntopic deny #", "pattern readwrite z"],
        };
        lines.into_iter().for_each(|line| insert_at_random_position(&mut self.lines, line.to_owned(), random));
        insert_at_random_position(&mut self.acls, role_acl("subscribePattern", "$share/g/z", true), random);
        insert_at_random_position(&mut self.acls, role_acl("publishClientReceive", "z", false), random);
        for rules in self.actors.iter_mut().filter_map(|actor| emqx_rules_mut(&mut actor.credentials)) {
            insert_at_random_position(rules, emqx_acl_entry(true, "all", "z"), random);
        }
        self
    }

    /// The text of the rules file, if this scenario uses `format`.
    pub(crate) fn file(&self, format: RulesFormat) -> Option<String> {
        let [subscribe_only, receive_only] = UNREADABLE_STREAMS;
        let start = match self.format.filter(|own| *own == format)? {
            RulesFormat::Rules => format!(
                "group staff = ann, dyn\ndeny everyone to receive on {subscribe_only}\n\
                 allow everyone to receive on {receive_only}\n\
                 allow everyone to subscribe on end +/end {READABLE_STREAM} {subscribe_only}"
            ),
            RulesFormat::Mosquitto => format!("pattern read end\npattern read +/end\npattern read {READABLE_STREAM}"),
        };
        let mut lines = self.lines.clone();
        // In mosquitto's format, the lines for anonymous clients come first.
        lines.sort_by_key(|line| line.starts_with("user"));
        Some(format!("{start}\n{}\n", lines.join("\n")))
    }

    pub(crate) fn role(&self) -> Value {
        let markers = ["subscribeLiteral", "publishClientReceive"]
            .map(|kind| ["end", "m/end", READABLE_STREAM].map(|topic| role_acl(kind, topic, true)));
        let closed = [
            role_acl("subscribeLiteral", UNREADABLE_STREAMS[0], true),
            role_acl("publishClientReceive", UNREADABLE_STREAMS[0], false),
        ];
        let mut acls: Vec<Value> = Vec::new();
        for mut acl in markers.into_iter().flatten().chain(closed).chain(self.acls.clone()) {
            // A role has at most one ACL for each type and topic.
            if !acls.iter().any(|earlier| earlier["acltype"] == acl["acltype"] && earlier["topic"] == acl["topic"]) {
                acl["priority"] = json!(100 - acls.len());
                acls.push(acl);
            }
        }
        json!({"acls": acls})
    }
}

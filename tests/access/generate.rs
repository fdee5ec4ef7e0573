//! Generates random access rules for every source of rules (files, roles, tokens, services), and the clients
//! and requests that test them.

use crate::site::{DEFAULT_CLIENT_ADDRESS, LISTENER_NAMES, role_acl};
use crate::support::Random;
use serde_json::{Value, json};

/// The possible mount points: none, that of the listener `tenant`, and the one that credentials assign.
pub(crate) const MOUNT_POINTS: [&str; 3] = ["", "m/", "t/"];
pub(crate) const TEST_TOPICS: [&str; 3] = ["a/x", "a/dyn", "b/x"];
/// The topic for which [`Scenario::with_deny_rules`] puts a deny rule before all other rules.
pub(crate) const DENIED_TOPIC: &str = TEST_TOPICS[0];
/// The stream that every source of rules allows its clients to read.
pub(crate) const READABLE_STREAM: &str = "$stream/open";
/// Streams that no client may read, because the rules grant only one of the two necessary permissions.
pub(crate) const UNREADABLE_STREAMS: [&str; 2] = ["$stream/subscribe-only", "$stream/receive-only"];
/// The filters that rules and subscriptions use. The first five match [`DENIED_TOPIC`].
const TEST_FILTERS: [&str; 7] = ["#", "a/#", "a/+", "+/x", "a/x", "a/dyn", "b/#"];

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
    Sql,
    Ldap,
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
    pub(crate) login_method: LoginMethod,
    /// The client ID, and the user name unless the client is anonymous.
    pub(crate) name: &'static str,
    /// The token's claims, the HTTP service's response or the account in a database. Null for other methods.
    pub(crate) credentials: Value,
    pub(crate) node: usize,
    pub(crate) listener: &'static str,
    pub(crate) address: &'static str,
    pub(crate) is_persistent: bool,
    /// The filter and QoS of each subscription.
    pub(crate) subscriptions: [(&'static str, u8); 2],
    pub(crate) messages: [Message; 2],
    pub(crate) will: Message,
}

/// A random scenario of access rules and clients. Every source of rules also starts with fixed rules, not stored here,
/// that allow the marker topic `end` and [`READABLE_STREAM`].
#[derive(Clone, Debug)]
pub(crate) struct Scenario {
    pub(crate) format: Option<RulesFormat>,
    file_rules: Vec<String>,
    /// The ACLs in the role of the user `dyn`, highest priority first.
    role_acls: Vec<Value>,
    pub(crate) test_clients: Vec<TestClient>,
    /// Whether [`Self::with_deny_rules`] denies [`DENIED_TOPIC`] in the role, and not only in the file.
    role_has_denied_topic: bool,
}

fn pick_random<T: Copy>(random: &mut Random, choices: &[T]) -> T {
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
    let filter = pick_random(random, filters).replace("dyn", pick_random(random, &["dyn", "%u", "%c"]));
    format!("{}{filter}", pick_random(random, &["", "", "+/", "m/"]))
}

fn random_file_rule(random: &mut Random, format: Option<RulesFormat>, allow: bool) -> String {
    if format == Some(RulesFormat::Mosquitto) {
        let start = pick_random(random, &["pattern", "pattern", "topic", "user ann\ntopic", "user dyn\ntopic"]);
        let access = if allow { pick_random(random, &["read", "write", "readwrite"]) } else { "deny" };
        // In this format a deny overrides all allows, so skip the filter `#`, which would deny the marker topic.
        return format!("{start} {access} {}", random_full_filter(random, &TEST_FILTERS[usize::from(!allow)..]));
    }
    let who = pick_random(random, &["everyone", "everyone", "authenticated", "anonymous", "group staff", "client d*"]);
    let address = pick_random(random, &["", "", " and address 127.0.1.0/24"]);
    let action = pick_random(random, &["all", "all", "publish", "retain", "subscribe", "share", "receive"]);
    let qos = if action == "receive" { "" } else { pick_random(random, &["", "", " at qos 0-1", " at qos 2"]) };
    format!(
        "{} {who}{address} to {action}{qos} on {:?}",
        permission_keyword(allow),
        random_full_filter(random, &TEST_FILTERS)
    )
}

fn permission_keyword(allow: bool) -> &'static str {
    if allow { "allow" } else { "deny" }
}

fn random_role_rule(random: &mut Random, allow: bool) -> Value {
    let kind =
        pick_random(random, &["publishClientSend", "publishClientReceive", "subscribePattern", "subscribeLiteral"]);
    let prefix =
        if kind.starts_with("sub") { pick_random(random, &["", "", "$share/g/", "$share/$queue/"]) } else { "" };
    role_acl(kind, &format!("{prefix}{}", random_full_filter(random, &TEST_FILTERS)), allow)
}

fn emqx_acl_entry(allow: bool, action: &str, topic: &str) -> Value {
    json!({"permission": permission_keyword(allow), "action": action, "topic": topic})
}

pub(crate) fn random_emqx_rule(random: &mut Random, allow: bool) -> Value {
    let topic = [pick_random(random, &["", "", "", "eq "]), pick_random(random, &TEST_FILTERS)].concat();
    let mut rule = emqx_acl_entry(allow, pick_random(random, &["all", "publish", "subscribe"]), &topic);
    match random.below(4) {
        0 => rule["qos"] = json!(pick_random(random, &[[0, 1], [1, 2]])),
        1 => rule["retain"] = json!(one_in(random, 2)),
        _ => {}
    }
    rule
}

fn random_credentials(random: &mut Random, login: LoginMethod) -> Value {
    let mut credentials = match login {
        LoginMethod::Token => json!({"groups": [pick_random(random, &["staff", "guests"])]}),
        LoginMethod::Http => json!({"result": "allow"}),
        LoginMethod::Sql | LoginMethod::Ldap => {
            return json!({"acl": random_rules(random, 4, random_emqx_rule), "is_superuser": one_in(random, 6)});
        }
        _ => return Value::Null,
    };
    match random.below(6) {
        0 if login == LoginMethod::Token => {
            credentials["publish"] = json!([random_full_filter(random, &TEST_FILTERS)]);
            credentials["subscribe"] =
                json!(["end", "+/end", READABLE_STREAM, random_full_filter(random, &TEST_FILTERS)]);
        }
        0 => {}
        1 => {
            credentials["acl"] = json!({"pub": [pick_random(random, &TEST_FILTERS)], "sub": ["end", READABLE_STREAM, pick_random(random, &TEST_FILTERS)]});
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
    Message { topic: pick_random(random, topics), qos: pick_random(random, &[0, 1, 2]), retain: one_in(random, 2) }
}

impl TestClient {
    fn new(random: &mut Random, login: LoginMethod, name: &'static str, nodes: usize) -> Self {
        Self {
            login_method: login,
            name,
            credentials: random_credentials(random, login),
            node: random.below(nodes as u64) as usize,
            listener: LISTENER_NAMES[pick_random(random, &[0, 0, 1, 1, 2])],
            address: pick_random(random, &[DEFAULT_CLIENT_ADDRESS, "127.0.2.1"]),
            is_persistent: one_in(random, 2),
            subscriptions: [&TEST_FILTERS[..4], &TEST_FILTERS[4..]]
                .map(|from| (pick_random(random, from), pick_random(random, &[0, 1, 2]))),
            messages: [random_message(random, &[DENIED_TOPIC]), random_message(random, &TEST_TOPICS[1..])],
            will: random_message(random, &TEST_TOPICS),
        }
    }

    pub(crate) fn is_in_database(&self) -> bool {
        matches!(self.login_method, LoginMethod::Sql | LoginMethod::Ldap)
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
            (LoginMethod::Sql, "sql"),
            (LoginMethod::Ldap, "ldap"),
        ];
        if has_roles {
            logins.extend([(LoginMethod::Dynsec, "dyn"); 2]);
        }
        let actors = logins.into_iter().map(|(login, name)| TestClient::new(random, login, name, nodes)).collect();
        Self {
            format,
            file_rules: lines,
            role_acls: acls,
            test_clients: actors,
            role_has_denied_topic: format != Some(RulesFormat::Rules) || one_in(random, 2),
        }
    }

    /// Adds a random deny rule to each source of rules, and puts deny rules for [`DENIED_TOPIC`] first. The rules for
    /// that topic have no prefix such as `$share`.
    pub(crate) fn with_deny_rules(mut self, random: &mut Random) -> Self {
        insert_at_random_position(&mut self.file_rules, random_file_rule(random, self.format, false), random);
        insert_at_random_position(&mut self.role_acls, random_role_rule(random, false), random);
        for rules in self.test_clients.iter_mut().filter_map(|actor| emqx_rules_mut(&mut actor.credentials)) {
            insert_at_random_position(rules, random_emqx_rule(random, false), random);
            rules.insert(0, emqx_acl_entry(false, "all", DENIED_TOPIC));
        }
        for topic in MOUNT_POINTS.map(|mount_point| format!("{mount_point}{DENIED_TOPIC}")) {
            let deny = if self.format == Some(RulesFormat::Rules) { "deny everyone to all on" } else { "pattern deny" };
            self.file_rules.insert(0, format!("{deny} {topic}"));
            if self.role_has_denied_topic {
                self.role_acls
                    .splice(..0, ["subscribePattern", "publishClientSend"].map(|kind| role_acl(kind, &topic, false)));
            }
        }
        self
    }

    /// Whether none of the deny rules for [`DENIED_TOPIC`] that [`Self::with_deny_rules`] adds applies to the client.
    /// The client's role may then allow the topic only with a prefix such as `$share`.
    pub(crate) fn is_exempt_from_added_denies(&self, actor: &TestClient) -> bool {
        actor.login_method == LoginMethod::Dynsec && actor.listener == "exempt" && !self.role_has_denied_topic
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
        lines.into_iter().for_each(|line| insert_at_random_position(&mut self.file_rules, line.to_owned(), random));
        insert_at_random_position(&mut self.role_acls, role_acl("subscribePattern", "$share/g/z", true), random);
        insert_at_random_position(&mut self.role_acls, role_acl("publishClientReceive", "z", false), random);
        for rules in self.test_clients.iter_mut().filter_map(|actor| emqx_rules_mut(&mut actor.credentials)) {
            insert_at_random_position(rules, emqx_acl_entry(true, "all", "z"), random);
        }
        self
    }

    /// The text of the rules file, if this scenario uses `format`.
    pub(crate) fn rules_file_text(&self, format: RulesFormat) -> Option<String> {
        let [subscribe_only, receive_only] = UNREADABLE_STREAMS;
        let start = match self.format.filter(|own| *own == format)? {
            RulesFormat::Rules => format!(
                "group staff = ann, dyn\ndeny everyone to receive on {subscribe_only}\n\
                 allow everyone to receive on {receive_only}\n\
                 allow everyone to subscribe on end +/end {READABLE_STREAM} {subscribe_only}"
            ),
            RulesFormat::Mosquitto => format!("pattern read end\npattern read +/end\npattern read {READABLE_STREAM}"),
        };
        let mut lines = self.file_rules.clone();
        // In mosquitto's format, the lines for anonymous clients come first.
        lines.sort_by_key(|line| line.starts_with("user"));
        Some(format!("{start}\n{}\n", lines.join("\n")))
    }

    pub(crate) fn role_definition(&self) -> Value {
        let markers = ["subscribeLiteral", "publishClientReceive"]
            .map(|kind| ["end", "m/end", READABLE_STREAM].map(|topic| role_acl(kind, topic, true)));
        let closed = [
            role_acl("subscribeLiteral", UNREADABLE_STREAMS[0], true),
            role_acl("publishClientReceive", UNREADABLE_STREAMS[0], false),
        ];
        let mut acls: Vec<Value> = Vec::new();
        for mut acl in markers.into_iter().flatten().chain(closed).chain(self.role_acls.clone()) {
            // A role has at most one ACL for each type and topic.
            if !acls.iter().any(|earlier| earlier["acltype"] == acl["acltype"] && earlier["topic"] == acl["topic"]) {
                acl["priority"] = json!(100 - acls.len());
                acls.push(acl);
            }
        }
        json!({"acls": acls})
    }
}

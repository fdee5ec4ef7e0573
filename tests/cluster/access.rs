//! Authentication and authorization give the same result on every node.

use crate::Cluster;
use crate::support::broker::free_port;
use crate::support::http_server::HttpServer;
use crate::support::secrets::{Authority, SignedCertificate, in_seconds, password_line, token};
use crate::support::{Broker, Client, Connect, Packet, Publish, Random, Read, Stream, Will, ms, secs, wait_until};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

const JWT_SECRET: &str = "a secret that signs tokens";

fn write_file(folder: &Path, name: &str, text: &str) -> String {
    let path = folder.join(name);
    std::fs::write(&path, text).unwrap();
    path.to_str().unwrap().to_owned()
}

#[test]
fn a_session_is_bound_to_its_user_on_every_node() {
    let folder = tempfile::tempdir().unwrap();
    let users = write_file(folder.path(), "passwords", &(password_line("ann", "a") + &password_line("bob", "b")));
    let cluster = Cluster::start_with_settings(3, &[&format!("auth.password_file={users}")]);
    for round in 0..20 {
        let connect =
            |user: &str| Connect::v5(&format!("meter-{round}")).persistent().user(user, Some(&user.as_bytes()[..1]));
        let mut ann = connect("ann").open(&cluster[round % 3]);
        // The next node may not know of Ann's session yet.
        let code = connect("bob").open_any(&cluster[(round + 1) % 3]).1;
        assert_eq!(code, 0x87, "round {round}");
        ann.ping();
        ann.disconnect();
        let mut ann = connect("ann").open(&cluster[(round + 2) % 3]);
        assert!(ann.session_present, "round {round}");
        ann.ping();
    }
}

/// The broker removes a disconnected clean session with a delay, which the next connection must not notice.
#[test]
fn a_client_id_is_free_after_a_clean_disconnect() {
    let folder = tempfile::tempdir().unwrap();
    let users = write_file(folder.path(), "passwords", &(password_line("ann", "a") + &password_line("bob", "b")));
    let cluster = Cluster::start_with_settings(3, &[&format!("auth.password_file={users}")]);
    for user in ["ann", "bob"].repeat(4) {
        let mut client = Connect::v5("shared").user(user, Some(&user.as_bytes()[..1])).open(&cluster[1]);
        client.send(&[0xe0, 0]);
        client.expect_closed();
    }
}

#[test]
fn a_kick_invalidates_the_cached_login_on_every_node() {
    let service = HttpServer::start(None);
    let cluster =
        Cluster::start_with_settings(3, &[&format!("auth.http_url={}/", service.origin), "auth.http_cache=1h"]);
    for command in [["clients", "kick", "pump"], ["sessions", "delete", "lamp"]] {
        service.respond("/", 200, r#"{"allow": true}"#);
        let connect = Connect::v5(command[2]).persistent().user("ann", Some(b"a"));
        let [_, _, mut client] = [0, 1, 2].map(|node| cluster.connect_client(node, &connect));
        client.ping();
        service.respond("/", 403, "");
        cluster.ctl(2, &command);
        client.expect_disconnect(&[0x98]);
        assert_eq!([0, 1, 2].map(|node| connect.open_any(&cluster[node]).1), [0x86; 3], "{command:?}");
    }
}

#[test]
fn the_takeover_limit_applies_across_nodes() {
    let cluster = Cluster::start_with_settings(2, &["limits.takeovers_per_minute=3"]);
    let connect = Connect::v5("two devices");
    let mut clients = vec![connect.open(&cluster[0])];
    for takeover in 1..=3 {
        clients.push(connect.open(&cluster[takeover % 2]));
    }
    assert_eq!(connect.open_any(&cluster[0]).1, Connect::CLOSED);
    clients.pop().unwrap().ping();
}

#[test]
fn a_reload_of_all_nodes_locks_out_a_removed_user() {
    let folder = tempfile::tempdir().unwrap();
    let (ann, bob) = (password_line("ann", "a"), password_line("bob", "b"));
    let users = write_file(folder.path(), "passwords", &(ann.clone() + &bob));
    let cluster = Cluster::start_with_settings(3, &[&format!("auth.password_file={users}")]);
    let connect = |id: &str| Connect::v5(id).user("bob", Some(b"b"));
    let mut there = connect("bob").open(&cluster[1]);
    write_file(folder.path(), "passwords", &ann);
    let answer = cluster.ctl(0, &["reload"]);
    assert_eq!(answer["others"].as_array().map(Vec::len), Some(2), "{answer}");
    assert!(answer["others"].as_array().unwrap().iter().all(|other| other["reloaded"] == false), "{answer}");
    there.ping();
    let answer = cluster.ctl(0, &["reload", "--all"]);
    assert!(answer["others"].as_array().unwrap().iter().all(|other| other["reloaded"] == true), "{answer}");
    there.expect_disconnect(&[0x87, 0x98]);
    for node in 0..3 {
        assert_eq!(connect("again").open_any(&cluster[node]).1, 0x86, "node {node}");
    }
    // A node that cannot reload keeps its configuration, and the command fails.
    write_file(folder.path(), "passwords", "ann:nonsense\n");
    assert_eq!(cluster.ctl(0, &["reload", "--all"]), serde_json::Value::Null, "this one cannot either");
    Connect::v5("ann").user("ann", Some(b"a")).open(&cluster[2]).ping();
}

#[test]
fn warnings_are_logged_at_startup_and_returned_by_a_reload_of_all_nodes() {
    let directory = tempfile::tempdir().unwrap();
    let rules =
        write_file(directory.path(), "rules", "allow anonymous to publish on #\ndeny anonymous to publish on a\n");
    let cluster = Cluster::start_with_settings(2, &[&format!("access.rules={rules}")]);
    cluster[0].wait_log(&["WARN", &format!("{rules}:2")]);
    let answer = cluster.ctl(0, &["reload", "--all"]);
    let own = answer["warnings"][0].as_str().unwrap();
    assert_eq!(answer["warnings"], serde_json::json!([own, format!("node n2: {own}")]));
}

/// The topics that clients use. Jobs, wills and retained messages use subtopics of these.
const CLIENT_TOPICS: [&str; 7] = ["open/t", "own/ann/t", "own/bob/t", "own/tom/t", "own/dev/t", "granted/t", "role/t"];
/// The topics that the bridge forwards if it is authorized.
const BRIDGED_TOPICS: [&str; 3] = ["open/t", "own/ann/t", "role/t"];
/// The dynamic security user, which changes while the cluster runs. The bridge has this user's permissions.
const DYNSEC_USER: &str = "dyn";

/// A client's credentials.
#[derive(Clone, Debug, Default)]
struct Credentials {
    /// The authenticated user, if the credentials are valid.
    user: Option<&'static str>,
    is_invalid: bool,
    password: Option<String>,
    has_certificate: bool,
    /// Whether the token grants `granted/#`.
    has_token_grants: bool,
}

impl Credentials {
    fn with_password(user: &'static str, password: &str) -> Self {
        Self { user: Some(user), password: Some(password.to_owned()), ..Self::default() }
    }

    fn with_token(expires: i64, has_grants: bool) -> Self {
        let grants = if has_grants { r#","publish":["granted/#"],"subscribe":["granted/#"]"# } else { "" };
        let claims = format!(r#"{{"sub":"tom","exp":{}{grants}}}"#, in_seconds(expires));
        Self {
            is_invalid: expires < 0,
            has_token_grants: has_grants,
            ..Self::with_password("tom", &token(JWT_SECRET, &claims))
        }
    }

    fn to_connect(&self, id: &str) -> Connect {
        match (self.user, &self.password) {
            (Some(user), Some(password)) => Connect::v5(id).user(user, Some(password.as_bytes())),
            _ => Connect::v5(id),
        }
    }
}

/// The expected state of a session.
#[derive(Debug, Default)]
struct ExpectedSession {
    owner: Option<&'static str>,
    /// The session's unique share name.
    share_group_number: usize,
    /// The subscribed topics, without the share name. Job topics use shared subscriptions.
    subscribed_topics: BTreeSet<String>,
    /// The topic and payload of each queued message.
    queued_messages: Vec<(String, String)>,
    received_payloads: BTreeSet<String>,
}

/// The expected state of the access rules, roles and sessions.
#[derive(Default)]
struct AuthorizationModel {
    is_dynsec_enabled: bool,
    dynsec_user_has_role: bool,
    is_dynsec_user_disabled: bool,
    sessions: BTreeMap<String, ExpectedSession>,
    /// The payloads that the bridge must forward.
    expected_bridged_payloads: BTreeSet<String>,
    /// The kinds of events that have occurred, to check the coverage of the steps.
    covered_events: BTreeSet<&'static str>,
}

impl AuthorizationModel {
    /// Everyone may use `open/`, and each user may use `own/USER/`. Other topics need a token grant or a role.
    fn is_authorized(&self, user: Option<&str>, has_grants: bool, topic: &str) -> bool {
        let is_own = user.is_some_and(|user| topic.starts_with(&format!("own/{user}/")));
        let by_role = user == Some(DYNSEC_USER) && self.dynsec_user_has_role && topic.starts_with("role/");
        let is_allowed = topic.starts_with("open/") || is_own || by_role || has_grants && topic.starts_with("granted/");
        is_allowed && !(user == Some(DYNSEC_USER) && self.is_dynsec_user_disabled)
    }

    /// Records an acknowledged message. `here` is the client that is connected to the publisher's node, if any.
    fn record_publish(&mut self, topic: &str, text: &str, here: Option<(&str, &Credentials)>) {
        let is_queued =
            |(id, session): &(&String, &ExpectedSession)| match here.filter(|(client_id, _)| client_id == id) {
                Some((_, credentials)) => self.is_authorized(credentials.user, credentials.has_token_grants, topic),
                // The session is offline, and its next token may grant the topic.
                None => session.owner != Some(DYNSEC_USER) || self.is_authorized(session.owner, false, topic),
            };
        let subscribed = self.sessions.iter().filter(|(_, session)| session.subscribed_topics.contains(topic));
        let ids: Vec<String> = subscribed.filter(is_queued).map(|(id, _)| id.clone()).collect();
        for id in ids {
            self.sessions.get_mut(&id).unwrap().queued_messages.push((topic.to_owned(), text.to_owned()));
        }
        if BRIDGED_TOPICS.contains(&topic) && self.is_authorized(Some(DYNSEC_USER), false, topic) {
            self.expected_bridged_payloads.insert(text.to_owned());
        }
    }

    /// Removes and returns the queued messages that the client may receive. Denied jobs stay queued, and other denied
    /// messages are dropped.
    fn take_deliverable_messages(&mut self, id: &str, credentials: &Credentials) -> Vec<String> {
        let queue = std::mem::take(&mut self.sessions.get_mut(id).unwrap().queued_messages);
        let (sent, mut rest): (Vec<_>, Vec<_>) = queue
            .into_iter()
            .partition(|(topic, _)| self.is_authorized(credentials.user, credentials.has_token_grants, topic));
        self.covered_events.extend(rest.first().map(|_| "held back"));
        for (topic, _) in &sent {
            self.covered_events.extend(["granted", "role", "jobs"].into_iter().filter(|kind| topic.contains(kind)));
        }
        rest.retain(|(topic, _)| topic.ends_with("/jobs"));
        self.sessions.get_mut(id).unwrap().queued_messages = rest;
        sent.into_iter().map(|(_, text)| text).collect()
    }
}

struct Harness {
    cluster: Cluster,
    tls_ports: Vec<u16>,
    authority: Authority,
    device_certificate: SignedCertificate,
    /// A subscriber at the remote broker, and the payloads that this subscriber has received.
    remote_subscriber: (Client, BTreeSet<String>),
    paused_node: Option<usize>,
    random: Random,
    step_number: usize,
    model: AuthorizationModel,
}

impl Harness {
    /// Connects, retrying while the node closes the connection without a CONNACK.
    fn connect(&self, node: usize, credentials: &Credentials, connect: &Connect) -> (Client, u8) {
        let mut outcome = None;
        wait_until("the node decides", secs(30), || {
            let stream = if credentials.has_certificate {
                let own = (self.device_certificate.certificate.as_str(), self.device_certificate.key.as_str());
                Stream::tcp(self.tls_ports[node]).tls(&self.authority.certificate(), Some(own))
            } else {
                Stream::tcp(self.cluster.mqtt_port(node))
            };
            outcome = Some(connect.open_any_over(stream)).filter(|(_, code)| *code != Connect::CLOSED);
            outcome.is_some()
        });
        outcome.expect("the condition held")
    }

    /// Connects a client that has all permissions.
    fn admin_client(&self, node: usize) -> Client {
        self.cluster.connect_client(node, &Credentials::with_password("helper", "helper's").to_connect(""))
    }

    fn pick_random<T: Clone>(&mut self, all: &[T]) -> T {
        all[self.random.below(all.len() as u64) as usize].clone()
    }

    /// Connects one client, performs a random action, and disconnects. Every result must match the model.
    fn run_client(&mut self, node: usize, credentials: &Credentials) {
        let mut ids = vec![credentials.user.map_or_else(|| format!("nobody-{}", self.step_number / 15), str::to_owned)];
        if self.random.below(4) == 0 {
            ids.extend(self.model.sessions.keys().cloned());
        }
        let id = self.pick_random(&ids);
        let special = match credentials.user {
            Some("tom") => "granted/t",
            Some(DYNSEC_USER) => "role/t",
            _ => "open/t",
        };
        let any = self.pick_random(&CLIENT_TOPICS);
        let topic = self.pick_random(&[special, any]);
        let context = format!("step {}: {credentials:?} as {id} at node {node} on {topic}", self.step_number);
        let (is_allowed, has_will) = (
            self.model.is_authorized(credentials.user, credentials.has_token_grants, topic),
            self.random.below(6) == 0,
        );
        let mut connect = credentials.to_connect(&id).persistent();
        if has_will {
            connect = connect.will(Will::new(&format!("{topic}/will"), &context).qos(1));
        }
        let before = self.model.sessions.get(&id).map(|session| session.owner);
        let is_locked_out = credentials.user == Some(DYNSEC_USER)
            && (self.model.is_dynsec_user_disabled || !self.model.is_dynsec_enabled);
        let expected = match before.flatten() {
            _ if credentials.is_invalid || is_locked_out => 0x86,
            Some(owner) if Some(owner) != credentials.user => 0x87,
            _ if has_will && !is_allowed && !self.model.is_dynsec_enabled => 0x87,
            _ => 0,
        };
        let (mut client, code) = self.connect(node, credentials, &connect);
        assert_eq!(code, expected, "{context}, will {has_will}");
        if code != 0 {
            return;
        }
        assert_eq!(client.session_present, before.is_some(), "{context}");
        self.model.covered_events.extend(before.filter(|owner| *owner != credentials.user).map(|_| "another owner"));
        let group = 3 * self.step_number + node;
        self.model
            .sessions
            .entry(id.clone())
            .or_insert_with(|| ExpectedSession { share_group_number: group, ..ExpectedSession::default() })
            .owner = credentials.user;
        self.perform_random_action(&mut client, (&id, credentials), topic, &context);
        self.publish_at_every_node(node, &id, credentials);
        self.expect_messages(&mut client, (node, &id, credentials), &context);
        if has_will {
            self.expect_will(client, node, is_allowed.then_some(&context));
        } else {
            client.disconnect();
        }
        // Wait until the node has stopped using the credentials of this connection.
        wait_until("the client is offline", secs(30), || {
            self.cluster.ctl(node, &["sessions", "show", &id])["connected"] == false
        });
    }

    fn perform_random_action(
        &mut self,
        client: &mut Client,
        (id, credentials): (&str, &Credentials),
        topic: &str,
        context: &str,
    ) {
        let is_allowed = self.model.is_authorized(credentials.user, credentials.has_token_grants, topic);
        let session = self.model.sessions.get_mut(id).unwrap();
        let group = session.share_group_number;
        let mut subscribe = |filter: &str, topic: String| {
            assert_eq!(client.subscribe(filter, 1), if is_allowed { 1 } else { 0x87 }, "{context}: {filter}");
            session.subscribed_topics.extend(is_allowed.then_some(topic));
        };
        match self.random.below(6) {
            0 | 1 => subscribe(topic, topic.to_owned()),
            2 | 3 => subscribe(&format!("$share/{group}/{topic}/jobs"), format!("{topic}/jobs")),
            4 => {
                // No other client subscribes to this topic.
                let kept = format!("{topic}/kept");
                let code = client.retain(&kept, "kept", 1);
                assert_eq!(code < 0x80, is_allowed, "{context} retains: {code:#x}");
                assert_eq!(client.subscribe(&kept, 0) < 0x80, is_allowed, "{context}");
                if is_allowed {
                    let is_kept = |packet: &Packet| {
                        matches!(packet, Packet::Publish(publish) if publish.topic == kept).then_some(())
                    };
                    client.recv_where("the retained message", is_kept);
                    client.unsubscribe(&kept);
                }
            }
            _ => {
                let code = client.publish_as(Publish::new(topic, context).qos(1));
                assert_eq!(code < 0x80, is_allowed, "{context} publishes: {code:#x}");
                if is_allowed {
                    self.model.record_publish(topic, context, Some((id, credentials)));
                }
            }
        }
    }

    /// Publishes at every node, which must route according to the current owner of each session.
    fn publish_at_every_node(&mut self, node: usize, id: &str, credentials: &Credentials) {
        let all: Vec<String> =
            self.model.sessions.values().flat_map(|session| session.subscribed_topics.clone()).collect();
        let mut topics = self.model.sessions[id].subscribed_topics.clone();
        topics.insert(self.pick_random(&[&all[..], &BRIDGED_TOPICS.map(str::to_owned)].concat()));
        let paused_node = self.paused_node;
        for at in (0..3).filter(|at| Some(*at) != paused_node) {
            let mut admin_client = self.admin_client(at);
            for topic in &topics {
                let text = format!("step {} for {id} at {node}, by {at} on {topic}", self.step_number);
                assert!(admin_client.publish(topic, &text, 1) < 0x80, "{text}");
                self.model.record_publish(topic, &text, (at == node).then_some((id, credentials)));
            }
        }
    }

    fn expect_messages(
        &mut self,
        client: &mut Client,
        (node, id, credentials): (usize, &str, &Credentials),
        context: &str,
    ) {
        // Mark the end of the queue. When this marker arrives, all earlier messages have been sent or dropped.
        let end = format!("open/end/{id}");
        assert_eq!(client.subscribe(&end, 1), 1);
        assert_eq!(self.admin_client(node).publish(&end, "end", 1), 0);
        let mut expected = self.model.take_deliverable_messages(id, credentials);
        expected.push("end".to_owned());
        let received = &mut self.model.sessions.get_mut(id).unwrap().received_payloads;
        while let Read::Packet(packet) = client.read_packet(if expected.is_empty() { ms(10) } else { secs(30) }) {
            let Packet::Publish(message) = packet else { panic!("{context}: {packet:?}") };
            let text = String::from_utf8_lossy(&message.payload).into_owned();
            match expected.iter().position(|one| *one == text) {
                Some(at) => drop(received.insert(expected.remove(at))),
                // The acknowledgement of a job may reach its shard after the next CONNECT.
                None => assert!(message.dup && received.contains(&text), "{context}: got {text}"),
            }
        }
        assert!(expected.is_empty(), "{context}: lost {expected:?}");
        // Ensures that the broker reads the acknowledgements before the client disconnects.
        client.ping();
    }

    /// Closes the connection without DISCONNECT. A wrongly published will would arrive instead of a later, expected
    /// one.
    fn expect_will(&mut self, client: Client, node: usize, will: Option<&String>) {
        let mut watcher = self
            .cluster
            .connect_client(node, &Credentials::with_password("helper", "helper's").to_connect("watcher").persistent());
        assert_eq!(watcher.subscribe_many(&[("+/t/will", 1), ("own/+/t/will", 1)], &[]), [1, 1]);
        client.fin();
        if let Some(will) = will {
            watcher.expect_payload(will);
            self.model.covered_events.insert("will");
        }
        watcher.disconnect();
    }

    /// Checks that the bridge has forwarded exactly the expected messages.
    fn expect_bridged_messages(&mut self) {
        let text = format!("the end of its queue at step {}", self.step_number);
        assert!(self.admin_client(0).publish("open/t", &text, 1) < 0x80);
        self.model.record_publish("open/t", &text, None);
        let (remote_subscriber, received) = &mut self.remote_subscriber;
        while !self.model.expected_bridged_payloads.is_subset(received) {
            let lost: Vec<_> = self.model.expected_bridged_payloads.difference(received).collect();
            let Read::Packet(Packet::Publish(message)) = remote_subscriber.read_packet(secs(30)) else {
                panic!("lost {lost:?}")
            };
            received.insert(String::from_utf8_lossy(&message.payload).into_owned());
        }
        assert_eq!(*received, self.model.expected_bridged_payloads);
    }

    /// Changes users at a node.
    fn run_user_commands(&mut self, node: usize, commands: &[&[&str]]) {
        self.expect_bridged_messages();
        self.cluster[node].write("password", "dyn's\n");
        let file = self.cluster[node].scratch().join("password");
        for command in commands {
            let has_password = matches!(command[..2], ["user", "init" | "add"]);
            let from = if has_password { vec!["--password-file", file.to_str().unwrap()] } else { Vec::new() };
            assert!(!self.cluster.ctl(node, &[command, &from[..]].concat()).is_null(), "{command:?}");
        }
    }

    /// Applies the change of dynamic security users that is scheduled for this step, if any.
    fn apply_scheduled_user_change(&mut self, node: usize) {
        const ADD_USER_COMMAND: &[&str] = &["user", "add", DYNSEC_USER, "--role", "r"];
        match self.step_number {
            15 => {
                let allow = |action, filter| ["role", "allow", "r", action, filter];
                let (plain, shared) = (allow("publish,subscribe", "role/#"), allow("subscribe", "$share/+/role/#"));
                self.run_user_commands(
                    node,
                    &[&["user", "init", "admin"], &["role", "add", "r"], &plain, &shared, ADD_USER_COMMAND],
                );
                (self.model.is_dynsec_enabled, self.model.dynsec_user_has_role) = (true, true);
            }
            55 | 65 => {
                self.run_user_commands(
                    node,
                    &[&["user", if self.model.dynsec_user_has_role { "revoke" } else { "grant" }, DYNSEC_USER, "r"]],
                );
                self.model.dynsec_user_has_role ^= true;
            }
            85 | 95 => {
                self.run_user_commands(
                    node,
                    &[&["user", if self.model.is_dynsec_user_disabled { "enable" } else { "disable" }, DYNSEC_USER]],
                );
                self.model.is_dynsec_user_disabled ^= true;
            }
            105 => {
                self.run_user_commands(node, &[&["user", "remove", DYNSEC_USER], ADD_USER_COMMAND]);
                self.model.sessions.retain(|_, session| session.owner != Some(DYNSEC_USER));
            }
            _ => {}
        }
    }
}

/// Clients with all kinds of credentials connect to random nodes, some with the client identifiers of others.
/// Meanwhile, the test enables dynamic security, changes and removes users, restarts a node, and makes nodes lag.
#[test]
fn authorization_matches_the_model_across_nodes_and_user_changes() {
    const STEP_COUNT: usize = 120;
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new();
    let (server, device) = (authority.sign("localhost", 1), authority.sign("dev", 2));
    let lines = |users: &[&str]| users.iter().map(|user| password_line(user, &format!("{user}'s"))).collect::<String>();
    let path = |name: &str, text: &str| write_file(folder.path(), name, text);
    let users = path("passwords", &lines(&["helper", "ann", "bob", "eve"]));
    let rules =
        "allow user helper to all on #\nallow everyone to all on open/#\nallow authenticated to all on own/%u/#\n";
    let (ca, chain, key) =
        (path("ca", &authority.certificate()), path("chain", &server.certificate), path("key", &server.key));
    let settings = [
        format!("auth.password_file={users}"),
        format!("auth.jwt_secret={JWT_SECRET}"),
        "auth.backoff_after=1000000".to_owned(),
        format!("access.rules={}", path("rules", rules)),
    ];
    let remote = Broker::start();
    let mut remote_subscriber = Connect::v5("far").keep_alive(0).open(&remote);
    assert_eq!(remote_subscriber.subscribe("#", 1), 1);
    let mut cluster = Cluster::prepare_with_settings(3, &settings.each_ref().map(String::as_str));
    let tls_ports: Vec<u16> = (0..3).map(|_| free_port()).collect();
    for (node, port) in tls_ports.iter().enumerate() {
        let config = std::fs::read_to_string(cluster[node].config_path()).unwrap();
        cluster[node].configure(&format!(
            "{config}[listeners.tls]\naddress = \"127.0.0.1:{port}\"\ncertificate = \"{chain}\"\nkey = \"{key}\"\n\
             client_ca = \"{ca}\"\nidentity = \"cn\"\n"
        ));
        let topics = format!("{:?}", BRIDGED_TOPICS.map(|topic| format!("{topic} out 1")));
        cluster.add_bridge(node, remote.port(), &topics, &format!("local_user = \"{DYNSEC_USER}\"\n"));
    }
    cluster.launch_all();
    cluster.wait_until_all_serving();
    cluster.wait_for_voters();
    cluster.wait_for_bridge_owner(&[0, 1, 2]);
    let dynamic = Credentials::with_password(DYNSEC_USER, "dyn's");
    let mut all_credentials = [
        Credentials::default(),
        Credentials::with_password("ann", "ann's"),
        Credentials::with_password("bob", "bob's"),
        Credentials::with_password("eve", "eve's"),
        Credentials { is_invalid: true, ..Credentials::with_password("ann", "bob's") },
        Credentials::with_token(3_600, false),
        Credentials::with_token(3_600, true),
        Credentials::with_token(-3_600, true),
        Credentials { user: Some("dev"), has_certificate: true, ..Credentials::default() },
        dynamic.clone(),
        dynamic,
    ];
    let (remote_subscriber, model) = ((remote_subscriber, BTreeSet::new()), AuthorizationModel::default());
    let mut world = Harness {
        cluster,
        tls_ports,
        authority,
        device_certificate: device,
        remote_subscriber,
        paused_node: None,
        random: Random(38),
        step_number: 0,
        model,
    };
    for step in 0..STEP_COUNT {
        world.step_number = step;
        let mut node = world.pick_random(&[0, 1, 2]);
        world.apply_scheduled_user_change(node);
        match step {
            45 => {
                path("passwords", &lines(&["helper", "ann", "bob"]));
                let answer = world.cluster.ctl(node, &["reload", "--all"]);
                assert!(answer["others"].as_array().unwrap().iter().all(|other| other["reloaded"] == true), "{answer}");
                all_credentials[3].is_invalid = true;
            }
            75 => {
                world.cluster.kill(node);
                world.cluster.start_again(node);
            }
            _ if step % 20 == 9 => {
                // The next client connects to a node that was paused while the previous client acted.
                let behind = (node + 1) % 3;
                world.cluster.pause(behind);
                world.paused_node = Some(behind);
                let credentials = world.pick_random(&all_credentials[1..3]);
                world.run_client(node, &credentials);
                world.cluster.resume(behind);
                (world.paused_node, node) = (None, behind);
            }
            _ => {}
        }
        let credentials = world.pick_random(&all_credentials);
        world.run_client(node, &credentials);
    }
    world.expect_bridged_messages();
    let all = ["another owner", "granted", "held back", "jobs", "role", "will"];
    assert_eq!(world.model.covered_events, all.into(), "the steps reach too little");
}

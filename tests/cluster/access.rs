//! Who may do what, whichever node is asked.

use crate::Cluster;
use crate::support::broker::free_port;
use crate::support::http_server::HttpServer;
use crate::support::secrets::{Authority, Signed, in_seconds, password_line, token};
use crate::support::{Broker, Client, Connect, Packet, Publish, Random, Read, Stream, Will, ms, secs, wait_until};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

const SECRET: &str = "a secret that signs tokens";

fn write(folder: &Path, name: &str, text: &str) -> String {
    let path = folder.join(name);
    std::fs::write(&path, text).unwrap();
    path.to_str().unwrap().to_owned()
}

#[test]
fn a_session_stays_its_users_at_every_node() {
    let folder = tempfile::tempdir().unwrap();
    let users = write(folder.path(), "passwords", &(password_line("ann", "a") + &password_line("bob", "b")));
    let cluster = Cluster::with(3, &[&format!("auth.password_file={users}")]);
    for round in 0..20 {
        let connect =
            |user: &str| Connect::v5(&format!("meter-{round}")).persistent().user(user, Some(&user.as_bytes()[..1]));
        let mut ann = connect("ann").open(&cluster[round % 3]);
        // The next node may not know of her session yet.
        let code = connect("bob").open_any(&cluster[(round + 1) % 3]).1;
        assert_eq!(code, 0x87, "round {round}");
        ann.ping();
        ann.disconnect();
        let mut ann = connect("ann").open(&cluster[(round + 2) % 3]);
        assert!(ann.session_present, "round {round}");
        ann.ping();
    }
}

/// The detach of a clean session is deferred, which the next connection must not notice.
#[test]
fn a_client_id_is_free_after_a_clean_disconnect() {
    let folder = tempfile::tempdir().unwrap();
    let users = write(folder.path(), "passwords", &(password_line("ann", "a") + &password_line("bob", "b")));
    let cluster = Cluster::with(3, &[&format!("auth.password_file={users}")]);
    for user in ["ann", "bob"].repeat(4) {
        let mut client = Connect::v5("shared").user(user, Some(&user.as_bytes()[..1])).open(&cluster[1]);
        client.send(&[0xe0, 0]);
        client.expect_closed();
    }
}

#[test]
fn a_kick_invalidates_the_cached_login_on_every_node() {
    let service = HttpServer::start(None);
    let cluster = Cluster::with(3, &[&format!("auth.http_url={}/", service.origin), "auth.http_cache=1h"]);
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
fn takeovers_are_limited_over_all_nodes() {
    let cluster = Cluster::with(2, &["limits.takeovers_per_minute=3"]);
    let connect = Connect::v5("two devices");
    let mut clients = vec![connect.open(&cluster[0])];
    for takeover in 1..=3 {
        clients.push(connect.open(&cluster[takeover % 2]));
    }
    assert_eq!(connect.open_any(&cluster[0]).1, Connect::CLOSED);
    clients.pop().unwrap().ping();
}

#[test]
fn a_reload_of_all_nodes_shuts_a_removed_user_out() {
    let folder = tempfile::tempdir().unwrap();
    let (ann, bob) = (password_line("ann", "a"), password_line("bob", "b"));
    let users = write(folder.path(), "passwords", &(ann.clone() + &bob));
    let cluster = Cluster::with(3, &[&format!("auth.password_file={users}")]);
    let connect = |id: &str| Connect::v5(id).user("bob", Some(b"b"));
    let mut there = connect("bob").open(&cluster[1]);
    write(folder.path(), "passwords", &ann);
    let answer = cluster.ctl(0, &["reload"]);
    assert_eq!(answer["others"].as_array().map(Vec::len), Some(2), "{answer}");
    assert!(answer["others"].as_array().unwrap().iter().all(|of| of["reloaded"] == false), "{answer}");
    there.ping();
    let answer = cluster.ctl(0, &["reload", "--all"]);
    assert!(answer["others"].as_array().unwrap().iter().all(|of| of["reloaded"] == true), "{answer}");
    there.expect_disconnect(&[0x87, 0x98]);
    for node in 0..3 {
        assert_eq!(connect("again").open_any(&cluster[node]).1, 0x86, "node {node}");
    }
    // A node that cannot reload goes on as it was, and the answer names it.
    write(folder.path(), "passwords", "ann:nonsense\n");
    assert_eq!(cluster.ctl(0, &["reload", "--all"]), serde_json::Value::Null, "this one cannot either");
    Connect::v5("ann").user("ann", Some(b"a")).open(&cluster[2]).ping();
}

#[test]
fn warnings_are_logged_at_startup_and_returned_by_a_reload_of_all_nodes() {
    let directory = tempfile::tempdir().unwrap();
    let rules = write(directory.path(), "rules", "allow anonymous to publish on #\ndeny anonymous to publish on a\n");
    let cluster = Cluster::with(2, &[&format!("access.rules={rules}")]);
    cluster[0].wait_log(&["WARN", &format!("{rules}:2")]);
    let answer = cluster.ctl(0, &["reload", "--all"]);
    let own = answer["warnings"][0].as_str().unwrap();
    assert_eq!(answer["warnings"], serde_json::json!([own, format!("node n2: {own}")]));
}

/// What clients publish and subscribe to. Jobs, wills and retained messages are below these.
const TOPICS: [&str; 7] = ["open/t", "own/ann/t", "own/bob/t", "own/tom/t", "own/dev/t", "granted/t", "role/t"];
/// Those that the bridge would carry.
const BRIDGED: [&str; 3] = ["open/t", "own/ann/t", "role/t"];
/// The user that changes while the cluster runs. The bridge has its rights.
const DYNAMIC: &str = "dyn";

/// A client's credentials.
#[derive(Clone, Debug, Default)]
struct Person {
    /// Whom they prove it to be, if they are good.
    user: Option<&'static str>,
    is_bad: bool,
    password: Option<String>,
    has_certificate: bool,
    /// Whether they grant `granted/#`.
    has_grants: bool,
}

impl Person {
    fn password(user: &'static str, password: &str) -> Self {
        Self { user: Some(user), password: Some(password.to_owned()), ..Self::default() }
    }

    fn token(expires: i64, has_grants: bool) -> Self {
        let grants = if has_grants { r#","publish":["granted/#"],"subscribe":["granted/#"]"# } else { "" };
        let claims = format!(r#"{{"sub":"tom","exp":{}{grants}}}"#, in_seconds(expires));
        Self { is_bad: expires < 0, has_grants, ..Self::password("tom", &token(SECRET, &claims)) }
    }

    fn login(&self, id: &str) -> Connect {
        match (self.user, &self.password) {
            (Some(user), Some(password)) => Connect::v5(id).user(user, Some(password.as_bytes())),
            _ => Connect::v5(id),
        }
    }
}

/// What is known of a session that is right.
#[derive(Debug, Default)]
struct Session {
    owner: Option<&'static str>,
    /// Its share name, which no other has.
    group: usize,
    /// What it has subscribed to, without the share name. Shared subscriptions are those for jobs.
    topics: BTreeSet<String>,
    /// The topic and text of what waits for it.
    queue: Vec<(String, String)>,
    received: BTreeSet<String>,
}

/// The rules, roles and sessions.
#[derive(Default)]
struct Model {
    are_users_on: bool,
    has_role: bool,
    is_disabled: bool,
    sessions: BTreeMap<String, Session>,
    /// What the bridge is to carry.
    carried: BTreeSet<String>,
    /// The kinds of things that have happened, to see that the steps reach enough.
    seen: BTreeSet<&'static str>,
}

impl Model {
    /// Everybody has `open/`, a user what is below its own name, and the rest needs a grant or a role.
    fn may(&self, user: Option<&str>, has_grants: bool, topic: &str) -> bool {
        let is_own = user.is_some_and(|user| topic.starts_with(&format!("own/{user}/")));
        let by_role = user == Some(DYNAMIC) && self.has_role && topic.starts_with("role/");
        let is_allowed = topic.starts_with("open/") || is_own || by_role || has_grants && topic.starts_with("granted/");
        is_allowed && !(user == Some(DYNAMIC) && self.is_disabled)
    }

    /// A message was acknowledged by a node, which knows the login of `here`.
    fn published(&mut self, topic: &str, text: &str, here: Option<(&str, &Person)>) {
        let is_queued = |(id, session): &(&String, &Session)| match here.filter(|(of, _)| of == id) {
            Some((_, person)) => self.may(person.user, person.has_grants, topic),
            // Nobody knows what the next token grants.
            None => session.owner != Some(DYNAMIC) || self.may(session.owner, false, topic),
        };
        let subscribed = self.sessions.iter().filter(|(_, session)| session.topics.contains(topic));
        let ids: Vec<String> = subscribed.filter(is_queued).map(|(id, _)| id.clone()).collect();
        for id in ids {
            self.sessions.get_mut(&id).unwrap().queue.push((topic.to_owned(), text.to_owned()));
        }
        if BRIDGED.contains(&topic) && self.may(Some(DYNAMIC), false, topic) {
            self.carried.insert(text.to_owned());
        }
    }

    /// What a connected client gets of all that waits. The rest is dropped, but jobs wait on.
    fn delivered(&mut self, id: &str, person: &Person) -> Vec<String> {
        let queue = std::mem::take(&mut self.sessions.get_mut(id).unwrap().queue);
        let (sent, mut rest): (Vec<_>, Vec<_>) =
            queue.into_iter().partition(|(topic, _)| self.may(person.user, person.has_grants, topic));
        self.seen.extend(rest.first().map(|_| "held back"));
        for (topic, _) in &sent {
            self.seen.extend(["granted", "role", "jobs"].into_iter().filter(|kind| topic.contains(kind)));
        }
        rest.retain(|(topic, _)| topic.ends_with("/jobs"));
        self.sessions.get_mut(id).unwrap().queue = rest;
        sent.into_iter().map(|(_, text)| text).collect()
    }
}

struct World {
    cluster: Cluster,
    tls_ports: Vec<u16>,
    authority: Authority,
    device: Signed,
    /// A subscriber behind the bridge, and what it has received.
    far: (Client, BTreeSet<String>),
    paused: Option<usize>,
    random: Random,
    step: usize,
    model: Model,
}

impl World {
    /// Connects, and tries again while the cluster is busy with itself.
    fn connect(&self, node: usize, person: &Person, connect: &Connect) -> (Client, u8) {
        let mut outcome = None;
        wait_until("the node decides", secs(30), || {
            let stream = if person.has_certificate {
                let own = (self.device.certificate.as_str(), self.device.key.as_str());
                Stream::tcp(self.tls_ports[node]).tls(&self.authority.certificate(), Some(own))
            } else {
                Stream::tcp(self.cluster.port(node))
            };
            outcome = Some(connect.open_any_over(stream)).filter(|(_, code)| *code != Connect::CLOSED);
            outcome.is_some()
        });
        outcome.expect("the condition held")
    }

    /// A client that may do everything.
    fn helper(&self, node: usize) -> Client {
        self.cluster.connect_client(node, &Person::password("helper", "helper's").login(""))
    }

    fn pick<T: Clone>(&mut self, all: &[T]) -> T {
        all[self.random.below(all.len() as u64) as usize].clone()
    }

    /// One client comes, does something, and leaves its session behind. All of it must go as the model says.
    fn visit(&mut self, node: usize, person: &Person) {
        let mut ids = vec![person.user.map_or_else(|| format!("nobody-{}", self.step / 15), str::to_owned)];
        if self.random.below(4) == 0 {
            ids.extend(self.model.sessions.keys().cloned());
        }
        let id = self.pick(&ids);
        let special = match person.user {
            Some("tom") => "granted/t",
            Some(DYNAMIC) => "role/t",
            _ => "open/t",
        };
        let any = self.pick(&TOPICS);
        let topic = self.pick(&[special, any]);
        let about = format!("step {}: {person:?} as {id} at node {node} on {topic}", self.step);
        let (is_allowed, has_will) = (self.model.may(person.user, person.has_grants, topic), self.random.below(6) == 0);
        let mut connect = person.login(&id).persistent();
        if has_will {
            connect = connect.will(Will::new(&format!("{topic}/will"), &about).qos(1));
        }
        let before = self.model.sessions.get(&id).map(|session| session.owner);
        let is_kept_out = person.user == Some(DYNAMIC) && (self.model.is_disabled || !self.model.are_users_on);
        let expected = match before.flatten() {
            _ if person.is_bad || is_kept_out => 0x86,
            Some(owner) if Some(owner) != person.user => 0x87,
            _ if has_will && !is_allowed && !self.model.are_users_on => 0x87,
            _ => 0,
        };
        let (mut client, code) = self.connect(node, person, &connect);
        assert_eq!(code, expected, "{about}, will {has_will}");
        if code != 0 {
            return;
        }
        assert_eq!(client.session_present, before.is_some(), "{about}");
        self.model.seen.extend(before.filter(|owner| *owner != person.user).map(|_| "another owner"));
        let group = 3 * self.step + node;
        self.model.sessions.entry(id.clone()).or_insert_with(|| Session { group, ..Session::default() }).owner =
            person.user;
        self.act(&mut client, (&id, person), topic, &about);
        self.publish_everywhere(node, &id, person);
        self.expect_messages(&mut client, (node, &id, person), &about);
        if has_will {
            self.expect_will(client, node, is_allowed.then_some(&about));
        } else {
            client.disconnect();
        }
        // So that its node no longer goes by its login.
        wait_until("it has left", secs(30), || {
            self.cluster.ctl(node, &["sessions", "show", &id])["connected"] == false
        });
    }

    fn act(&mut self, client: &mut Client, (id, person): (&str, &Person), topic: &str, about: &str) {
        let is_allowed = self.model.may(person.user, person.has_grants, topic);
        let session = self.model.sessions.get_mut(id).unwrap();
        let group = session.group;
        let mut subscribe = |filter: &str, topic: String| {
            assert_eq!(client.subscribe(filter, 1), if is_allowed { 1 } else { 0x87 }, "{about}: {filter}");
            session.topics.extend(is_allowed.then_some(topic));
        };
        match self.random.below(6) {
            0 | 1 => subscribe(topic, topic.to_owned()),
            2 | 3 => subscribe(&format!("$share/{group}/{topic}/jobs"), format!("{topic}/jobs")),
            4 => {
                // Nobody else subscribes to this one.
                let kept = format!("{topic}/kept");
                let code = client.retain(&kept, "kept", 1);
                assert_eq!(code < 0x80, is_allowed, "{about} retains: {code:#x}");
                assert_eq!(client.subscribe(&kept, 0) < 0x80, is_allowed, "{about}");
                if is_allowed {
                    let is_kept =
                        |packet: &Packet| matches!(packet, Packet::Publish(of) if of.topic == kept).then_some(());
                    client.recv_where("the retained message", is_kept);
                    client.unsubscribe(&kept);
                }
            }
            _ => {
                let code = client.publish_as(Publish::new(topic, about).qos(1));
                assert_eq!(code < 0x80, is_allowed, "{about} publishes: {code:#x}");
                if is_allowed {
                    self.model.published(topic, about, Some((id, person)));
                }
            }
        }
    }

    /// Every node has to route to the session as its owner is now, and to all others.
    fn publish_everywhere(&mut self, node: usize, id: &str, person: &Person) {
        let all: Vec<String> = self.model.sessions.values().flat_map(|session| session.topics.clone()).collect();
        let mut topics = self.model.sessions[id].topics.clone();
        topics.insert(self.pick(&[&all[..], &BRIDGED.map(str::to_owned)].concat()));
        let paused = self.paused;
        for at in (0..3).filter(|at| Some(*at) != paused) {
            let mut helper = self.helper(at);
            for topic in &topics {
                let text = format!("step {} for {id} at {node}, by {at} on {topic}", self.step);
                assert!(helper.publish(topic, &text, 1) < 0x80, "{text}");
                self.model.published(topic, &text, (at == node).then_some((id, person)));
            }
        }
    }

    fn expect_messages(&mut self, client: &mut Client, (node, id, person): (usize, &str, &Person), about: &str) {
        // The end of its queue: what is before it has been sent or dropped.
        let end = format!("open/end/{id}");
        assert_eq!(client.subscribe(&end, 1), 1);
        assert_eq!(self.helper(node).publish(&end, "end", 1), 0);
        let mut expected = self.model.delivered(id, person);
        expected.push("end".to_owned());
        let received = &mut self.model.sessions.get_mut(id).unwrap().received;
        while let Read::Packet(packet) = client.read_packet(if expected.is_empty() { ms(10) } else { secs(30) }) {
            let Packet::Publish(message) = packet else { panic!("{about}: {packet:?}") };
            let text = String::from_utf8_lossy(&message.payload).into_owned();
            match expected.iter().position(|one| *one == text) {
                Some(at) => drop(received.insert(expected.remove(at))),
                // The acknowledgement of a job may reach its shard after the next CONNECT.
                None => assert!(message.dup && received.contains(&text), "{about}: got {text}"),
            }
        }
        assert!(expected.is_empty(), "{about}: lost {expected:?}");
        // Its acknowledgements are read before it leaves.
        client.ping();
    }

    /// The connection breaks. A will that should not come would be found in the place of a later one.
    fn expect_will(&mut self, client: Client, node: usize, will: Option<&String>) {
        let mut watcher =
            self.cluster.connect_client(node, &Person::password("helper", "helper's").login("watcher").persistent());
        assert_eq!(watcher.subscribe_many(&[("+/t/will", 1), ("own/+/t/will", 1)], &[]), [1, 1]);
        client.fin();
        if let Some(will) = will {
            watcher.expect_payload(will);
            self.model.seen.insert("will");
        }
        watcher.disconnect();
    }

    /// The bridge has carried all that it should, and nothing else.
    fn expect_carried(&mut self) {
        let text = format!("the end of its queue at step {}", self.step);
        assert!(self.helper(0).publish("open/t", &text, 1) < 0x80);
        self.model.published("open/t", &text, None);
        let (far, received) = &mut self.far;
        while !self.model.carried.is_subset(received) {
            let lost: Vec<_> = self.model.carried.difference(received).collect();
            let Read::Packet(Packet::Publish(message)) = far.read_packet(secs(30)) else { panic!("lost {lost:?}") };
            received.insert(String::from_utf8_lossy(&message.payload).into_owned());
        }
        assert_eq!(*received, self.model.carried);
    }

    /// Changes users at a node.
    fn change(&mut self, node: usize, commands: &[&[&str]]) {
        self.expect_carried();
        self.cluster[node].write("password", "dyn's\n");
        let file = self.cluster[node].scratch().join("password");
        for command in commands {
            let has_password = matches!(command[..2], ["user", "init" | "add"]);
            let from = if has_password { vec!["--password-file", file.to_str().unwrap()] } else { Vec::new() };
            assert!(!self.cluster.ctl(node, &[command, &from[..]].concat()).is_null(), "{command:?}");
        }
    }

    /// What happens to the users that change while the cluster runs.
    fn change_users(&mut self, node: usize) {
        const ADD: &[&str] = &["user", "add", DYNAMIC, "--role", "r"];
        match self.step {
            15 => {
                let allow = |action, filter| ["role", "allow", "r", action, filter];
                let (plain, shared) = (allow("publish,subscribe", "role/#"), allow("subscribe", "$share/+/role/#"));
                self.change(node, &[&["user", "init", "admin"], &["role", "add", "r"], &plain, &shared, ADD]);
                (self.model.are_users_on, self.model.has_role) = (true, true);
            }
            55 | 65 => {
                self.change(node, &[&["user", if self.model.has_role { "revoke" } else { "grant" }, DYNAMIC, "r"]]);
                self.model.has_role ^= true;
            }
            85 | 95 => {
                self.change(node, &[&["user", if self.model.is_disabled { "enable" } else { "disable" }, DYNAMIC]]);
                self.model.is_disabled ^= true;
            }
            105 => {
                self.change(node, &[&["user", "remove", DYNAMIC], ADD]);
                self.model.sessions.retain(|_, session| session.owner != Some(DYNAMIC));
            }
            _ => {}
        }
    }
}

/// Clients with all kinds of credentials come to random nodes, some with the client identifiers of others. In between users are
/// switched on, changed and removed, a node is restarted, and nodes fall behind.
#[test]
fn the_rules_hold_at_every_node_and_over_time() {
    const STEPS: usize = 120;
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new();
    let (server, device) = (authority.sign("localhost", 1), authority.sign("dev", 2));
    let lines = |users: &[&str]| users.iter().map(|user| password_line(user, &format!("{user}'s"))).collect::<String>();
    let path = |name: &str, text: &str| write(folder.path(), name, text);
    let users = path("passwords", &lines(&["helper", "ann", "bob", "eve"]));
    let rules =
        "allow user helper to all on #\nallow everyone to all on open/#\nallow authenticated to all on own/%u/#\n";
    let (ca, chain, key) =
        (path("ca", &authority.certificate()), path("chain", &server.certificate), path("key", &server.key));
    let settings = [
        format!("auth.password_file={users}"),
        format!("auth.jwt_secret={SECRET}"),
        "auth.backoff_after=1000000".to_owned(),
        format!("access.rules={}", path("rules", rules)),
    ];
    let remote = Broker::start();
    let mut far = Connect::v5("far").keep_alive(0).open(&remote);
    assert_eq!(far.subscribe("#", 1), 1);
    let mut cluster = Cluster::prepare_with(3, &settings.each_ref().map(String::as_str));
    let tls_ports: Vec<u16> = (0..3).map(|_| free_port()).collect();
    for (node, port) in tls_ports.iter().enumerate() {
        let config = std::fs::read_to_string(cluster[node].config_path()).unwrap();
        cluster[node].configure(&format!(
            "{config}[listeners.tls]\naddress = \"127.0.0.1:{port}\"\ncertificate = \"{chain}\"\nkey = \"{key}\"\n\
             client_ca = \"{ca}\"\nidentity = \"cn\"\n"
        ));
        let topics = format!("{:?}", BRIDGED.map(|topic| format!("{topic} out 1")));
        cluster.add_bridge(node, remote.port(), &topics, &format!("local_user = \"{DYNAMIC}\"\n"));
    }
    cluster.launch_all();
    cluster.wait_all();
    cluster.wait_for_voters();
    cluster.wait_bridge(&[0, 1, 2]);
    let dynamic = Person::password(DYNAMIC, "dyn's");
    let mut people = [
        Person::default(),
        Person::password("ann", "ann's"),
        Person::password("bob", "bob's"),
        Person::password("eve", "eve's"),
        Person { is_bad: true, ..Person::password("ann", "bob's") },
        Person::token(3_600, false),
        Person::token(3_600, true),
        Person::token(-3_600, true),
        Person { user: Some("dev"), has_certificate: true, ..Person::default() },
        dynamic.clone(),
        dynamic,
    ];
    let (far, model) = ((far, BTreeSet::new()), Model::default());
    let mut world =
        World { cluster, tls_ports, authority, device, far, paused: None, random: Random(38), step: 0, model };
    for step in 0..STEPS {
        world.step = step;
        let mut node = world.pick(&[0, 1, 2]);
        world.change_users(node);
        match step {
            45 => {
                path("passwords", &lines(&["helper", "ann", "bob"]));
                let answer = world.cluster.ctl(node, &["reload", "--all"]);
                assert!(answer["others"].as_array().unwrap().iter().all(|of| of["reloaded"] == true), "{answer}");
                people[3].is_bad = true;
            }
            75 => {
                world.cluster.kill(node);
                world.cluster.start_again(node);
            }
            _ if step % 20 == 9 => {
                // What the first does is news to the node that the second comes to.
                let behind = (node + 1) % 3;
                world.cluster.pause(behind);
                world.paused = Some(behind);
                let person = world.pick(&people[1..3]);
                world.visit(node, &person);
                world.cluster.resume(behind);
                (world.paused, node) = (None, behind);
            }
            _ => {}
        }
        let person = world.pick(&people);
        world.visit(node, &person);
    }
    world.expect_carried();
    let all = ["another owner", "granted", "held back", "jobs", "role", "will"];
    assert_eq!(world.model.seen, all.into(), "the steps reach too little");
}

//! Compares `acl test` with what clients observe under random rules, and checks the effect of added rules.
//!
//! `NIGHTJAR_WORLD_ROUNDS` multiplies the number of generated scenarios.

use crate::databases::Databases;
use crate::generate::{
    DENIED_TOPIC, LoginMethod, MOUNT_POINTS, Message, READABLE_STREAM, RulesFormat, Scenario, TEST_TOPICS, TestClient,
    UNREADABLE_STREAMS,
};
use crate::site::{
    DISCONNECT_WITH_WILL, JWT_SECRET, NOT_AUTHORIZED, NodeSetup, Site, password_login, publish, token_login,
};
use crate::support::http_server::HttpServer;
use crate::support::{Client, Connect, Packet, Publish, Random, Read, WAIT_TIMEOUT, Will, burst, prop, seed};
use nightjar_mqtt::topic::matches;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

const SUBSCRIBE_PREFIXES: [&str; 3] = ["", "$share/g/", "$queue/"];
const PUBLISH_PREFIXES: [&str; 2] = ["", "$delayed/0/"];
const RETAIN_AS_PUBLISHED: u8 = 0x08;
/// The payload of the last messages in [`READABLE_STREAM`].
const STREAM_END_MARKER: &str = "end of the stream";
/// The first subscription identifier for streams. All other subscriptions use lower ones.
const FIRST_READER_ID: u32 = 100;

/// A client's request. Topics and filters are relative to the client's mount point.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ClientAction {
    /// Subscribe, and be granted at least this QoS.
    Subscribe {
        filter: &'static str,
        qos: u8,
    },
    Receive {
        filter: &'static str,
        topic: String,
        is_retained: bool,
    },
    /// Read a message from a stream. The filter follows the stream's name, and may be empty.
    Read {
        filter: &'static str,
        topic: String,
    },
    Publish(Message),
    Will(Message),
}

/// Whether each action succeeds, by topic prefix (such as `$share/g/`) and action.
type ActionOutcomes = BTreeMap<(&'static str, ClientAction), bool>;

impl ClientAction {
    fn kind_and_topic(&self) -> (&'static str, &str) {
        match self {
            Self::Subscribe { filter, .. } => ("subscribe", filter),
            Self::Receive { topic, is_retained, .. } => (if *is_retained { "retained" } else { "receive" }, topic),
            Self::Read { topic, .. } => ("read", topic),
            Self::Publish(message) => ("publish", message.topic),
            Self::Will(message) => ("will", message.topic),
        }
    }
}

fn all_topics() -> impl Iterator<Item = String> {
    MOUNT_POINTS.into_iter().flat_map(|mount_point| TEST_TOPICS.map(|topic| format!("{mount_point}{topic}")))
}

/// Reads until the marker message and all `expected` items have arrived, and fails on any other item. `classify`
/// converts a message to the items that it represents.
#[track_caller]
fn expect_exact_deliveries<T: Ord + Clone + std::fmt::Debug>(
    client: &mut Client,
    marker: &str,
    expected: &BTreeSet<T>,
    classify: impl Fn(&Publish) -> Vec<T>,
) {
    let (mut missing, mut has_marker) = (expected.clone(), false);
    while !has_marker || !missing.is_empty() {
        match client.read_packet(WAIT_TIMEOUT) {
            Read::Packet(Packet::Publish(message)) if message.topic.ends_with("end") => {
                has_marker |= message.text() == marker
            }
            Read::Packet(Packet::Publish(message)) => {
                for found in classify(&message) {
                    assert!(expected.contains(&found), "delivered, but not predicted: {found:?}");
                    missing.remove(&found);
                }
            }
            other => panic!("predicted, but not delivered: {missing:?}; marker: {has_marker}; {other:?}"),
        }
    }
}

struct AccessHarness {
    site: Site,
    login_service: HttpServer,
    databases: Databases,
    /// An unrestricted publisher.
    unrestricted_publisher: Client,
    /// An unrestricted subscriber of all topics.
    witness_subscriber: Client,
    /// The topic, payload and retain flag of each message that the witness has yet to receive.
    pending_for_witness: BTreeSet<(String, String, bool)>,
    payload_count: u64,
}

impl AccessHarness {
    fn start(nodes: usize) -> Self {
        let site = Site::start(&vec![NodeSetup { has_exempt_listener: true, ..NodeSetup::default() }; nodes]);
        let mut source = site.connect(site.last_node(), "exempt", &password_login("backend", "source"));
        let path = |stream: &str| stream.replace("$stream", "streams");
        UNREADABLE_STREAMS
            .iter()
            .chain([&READABLE_STREAM])
            .for_each(|stream| site.api_put(&path(stream), json!({"topics": ["#"]})));
        all_topics().for_each(|topic| assert!(source.retain(&topic, "source", 1) < 0x80));
        for mount_point in MOUNT_POINTS {
            publish(&mut source, &format!("{mount_point}end"), STREAM_END_MARKER);
        }
        // Stop recording, so that every reader finds the same messages, and the other checks cover topics without a
        // stream.
        for stream in UNREADABLE_STREAMS.iter().chain([&READABLE_STREAM]) {
            site.call_api(&format!("POST {}/stop", path(stream)));
        }
        let mut witness = site.connect(0, "exempt", &password_login("backend", "witness").keep_alive(0));
        assert_eq!(witness.subscribe("#", RETAIN_AS_PUBLISHED), 0);
        Self {
            site,
            login_service: HttpServer::start(None),
            databases: Databases::start(),
            unrestricted_publisher: source,
            witness_subscriber: witness,
            pending_for_witness: BTreeSet::new(),
            payload_count: 0,
        }
    }

    fn apply_scenario(&self, world: &Scenario) {
        let url = &self.login_service.origin;
        let mut auth =
            format!("jwt_secret = '{JWT_SECRET}'\nhttp_url = '{url}/'\nhttp_format = 'emqx'\nhttp_cache = '0s'\n");
        auth += &self.databases.settings();
        world.test_clients.iter().for_each(|actor| self.databases.store_account(actor));
        for (setting, claim) in [("acl", "acl"), ("superuser", "is_superuser"), ("mount_point", "mount_point")] {
            if world
                .test_clients
                .iter()
                .any(|actor| actor.login_method == LoginMethod::Token && !actor.credentials[claim].is_null())
            {
                auth += &format!("jwt_{setting}_claim = '{claim}'\n");
            }
        }
        let files = [RulesFormat::Rules, RulesFormat::Mosquitto].map(|format| world.rules_file_text(format));
        let [rules, mosquitto_acl] = files.each_ref().map(Option::as_deref);
        println!("\n{}", rules.or(mosquitto_acl).unwrap_or("no file"));
        let tenant = "mount_point = 'm/'";
        self.site.reload_config(NodeSetup {
            rules,
            mosquitto_acl,
            auth_config: &auth,
            tenant_listener_config: tenant,
            has_exempt_listener: true,
            extra_config_tables: "",
        });
        if world.test_clients.iter().any(|actor| actor.login_method == LoginMethod::Dynsec) {
            println!("{}", world.role_definition());
            self.site.api_put("roles/member", world.role_definition());
        }
    }

    /// Asks `acl test` about all of a client's requests. `parameters` are added to each query.
    fn query_acl_test(&self, actor: &TestClient, parameters: &str) -> ActionOutcomes {
        let user = if actor.login_method == LoginMethod::Anonymous { "" } else { actor.name };
        let allows = |action: String| {
            let request = format!("GET rules/test?user={user}&client={}{parameters}&action={action}", actor.name);
            self.site.call_api_at(actor.node, &request, &Value::Null)["allowed"].as_bool().unwrap()
        };
        let topics = all_topics().filter_map(|topic| Some(topic.strip_prefix(actor.mount_point())?.to_owned()));
        let topics: Vec<_> = topics.map(|topic| (allows(format!("receive&topic={topic}")), topic)).collect();
        let mut outcomes = ActionOutcomes::new();
        for (prefix, filter, qos) in subscriptions_of(actor) {
            let mut is_granted = false;
            for qos in (0..=qos).rev() {
                is_granted = is_granted || allows(format!("subscribe&topic={prefix}{filter}&qos={qos}"));
                outcomes.insert((prefix, ClientAction::Subscribe { filter, qos }), is_granted);
            }
            for (may_receive, topic) in topics.iter().filter(|(_, topic)| matches(filter, topic)) {
                // A shared subscription gets no retained messages.
                for is_retained in [false, prefix.is_empty()] {
                    let action = ClientAction::Receive { filter, topic: topic.clone(), is_retained };
                    outcomes.insert((prefix, action), is_granted && *may_receive);
                }
            }
        }
        let may_subscribe = |filter: &str| (0..=2).any(|qos| allows(format!("subscribe&topic={filter}&qos={qos}")));
        for (filter, _) in stream_readers_of(actor) {
            let selected = if filter.is_empty() { "#" } else { filter };
            let has_filter = may_subscribe(selected);
            for (may_receive, topic) in topics.iter().filter(|(_, topic)| matches(selected, topic)) {
                let is_allowed = *may_receive && (has_filter || may_subscribe(topic));
                outcomes.insert((READABLE_STREAM, ClientAction::Read { filter, topic: topic.clone() }), is_allowed);
            }
        }
        for prefix in PUBLISH_PREFIXES {
            let may_publish = |Message { topic, qos, retain }| {
                allows(format!("publish&topic={prefix}{topic}&qos={qos}&retain={retain}"))
            };
            outcomes
                .extend(actor.messages.map(|message| ((prefix, ClientAction::Publish(message)), may_publish(message))));
            outcomes.insert((prefix, ClientAction::Will(actor.will)), may_publish(actor.will));
        }
        outcomes
    }

    fn connect(&self, actor: &TestClient, will: Option<Will>) -> (Client, u8) {
        let credentials = actor.credentials_with_marker();
        // The service is also asked about anonymous clients.
        let approval = json!({"result": if actor.is_in_database() { "ignore" } else { "allow" }});
        self.login_service.respond(
            "/",
            200,
            if actor.login_method == LoginMethod::Http { &credentials } else { &approval },
        );
        let connect = match actor.login_method {
            LoginMethod::Anonymous => Connect::v5(actor.name),
            LoginMethod::Token => token_login(actor.name, credentials),
            _ => password_login(actor.name, actor.name),
        };
        let connect = will.into_iter().fold(connect, Connect::will).expiry(if actor.is_persistent { 600 } else { 0 });
        connect.open_any_over(self.site.open_proxied_stream(actor.node, actor.listener, actor.address))
    }

    fn unique_payload(&mut self) -> String {
        self.payload_count += 1;
        self.payload_count.to_string()
    }

    /// Returns a unique payload for a client's message. If the message is allowed, records that the witness must
    /// receive it.
    fn expect_payload_if_allowed(
        &mut self,
        actor: &TestClient,
        prefix: &str,
        message: Message,
        is_allowed: bool,
    ) -> String {
        let payload = format!("{} from {}: {prefix} {message:?}", self.unique_payload(), actor.name);
        if is_allowed {
            self.pending_for_witness.insert((
                [actor.mount_point(), message.topic].concat(),
                payload.clone(),
                message.retain,
            ));
        }
        payload
    }

    fn check_subscriptions(&mut self, actor: &TestClient, client: &mut Client, predicted: &ActionOutcomes) {
        let subscriptions = subscriptions_of(actor);
        for (id, &(prefix, filter, qos)) in (1..).zip(&subscriptions) {
            let granted = (0..=qos).rfind(|&qos| predicted[&(prefix, ClientAction::Subscribe { filter, qos })]);
            let codes = client.subscribe_many(&[(&[prefix, filter].concat(), qos)], &[prop::subscription_id(id)]);
            assert_eq!(codes, [granted.unwrap_or(NOT_AUTHORIZED)], "SUBACK for {prefix}{filter}");
        }
        assert_eq!(client.subscribe("end", 1), 1);
        let refused = burst::publish_all(
            &mut self.unrestricted_publisher,
            all_topics().map(|topic| Publish::new(&topic, "source")),
        );
        assert_eq!(refused, 0);
        let marker = self.unique_payload();
        publish(&mut self.unrestricted_publisher, &format!("{}end", actor.mount_point()), &marker);
        let expected = allowed_requests(predicted).filter(|(_, action)| matches!(action, ClientAction::Receive { .. }));
        expect_exact_deliveries(client, &marker, &expected.cloned().collect(), |message| {
            let ids = message.numbers(prop::SUBSCRIPTION_ID);
            assert!(!ids.is_empty(), "delivered without a subscription: {message:?}");
            assert!(ids[0] < FIRST_READER_ID, "read from a stream, but not predicted: {message:?}");
            let action =
                |filter| ClientAction::Receive { filter, topic: message.topic.clone(), is_retained: message.retain };
            ids.iter()
                .map(|id| subscriptions[*id as usize - 1])
                .map(|(prefix, filter, _)| (prefix, action(filter)))
                .collect()
        });
    }

    fn check_publishing(&mut self, actor: &TestClient, client: &mut Client, predicted: &ActionOutcomes) {
        for ((prefix, action), &is_allowed) in predicted {
            let &ClientAction::Publish(message @ Message { topic, qos, retain }) = action else { continue };
            let payload = self.expect_payload_if_allowed(actor, prefix, message, is_allowed);
            let code =
                client.publish_as(Publish { qos, retain, ..Publish::new(&format!("{prefix}{topic}"), &payload) });
            assert!(if is_allowed || qos == 0 { code < 0x80 } else { code == NOT_AUTHORIZED }, "{payload}: {code:#x}");
        }
    }

    fn check_wills(&mut self, actor: &TestClient, predicted: &ActionOutcomes) {
        for prefix in PUBLISH_PREFIXES {
            let is_allowed = predicted[&(prefix, ClientAction::Will(actor.will))];
            let payload = self.expect_payload_if_allowed(actor, prefix, actor.will, is_allowed);
            let will = Will::new(&[prefix, actor.will.topic].concat(), &payload).qos(actor.will.qos);
            // Roles and mosquitto ACLs accept a client with a denied will, but do not publish it.
            match self.connect(actor, Some(if actor.will.retain { will.retain() } else { will })) {
                (client, 0) => client.disconnect_with(DISCONNECT_WITH_WILL, &[prop::session_expiry(0)]),
                (_, code) => assert!(!is_allowed && code == NOT_AUTHORIZED, "the will {payload}: {code:#x}"),
            }
        }
    }

    fn check_test_client(&mut self, world: &Scenario, actor: &TestClient) -> ActionOutcomes {
        println!("{actor:?}");
        // `acl test` knows a client's token or HTTP service response only while that client is connected.
        let place = format!("&listener={}&address={}", actor.listener, actor.address);
        let offline =
            (actor.credentials.is_null() || actor.is_in_database()).then(|| self.query_acl_test(actor, &place));
        let (mut client, code) = self.connect(actor, None);
        assert_eq!(code, 0, "CONNACK");
        let predicted = self.query_acl_test(actor, "");
        for (request, is_allowed) in offline.iter().flatten() {
            assert_eq!(predicted[request], *is_allowed, "the predictions with and without a connection: {request:?}");
        }
        check_streams(world, actor, &mut client, &predicted);
        self.check_subscriptions(actor, &mut client, &predicted);
        self.check_publishing(actor, &mut client, &predicted);
        client.disconnect_with(0, &[prop::session_expiry(0)]);
        self.check_wills(actor, &predicted);
        predicted
    }

    /// Checks that the broker behaves as `acl test` predicts, and returns the predictions for each client.
    fn check_scenario(&mut self, world: &Scenario) -> Vec<ActionOutcomes> {
        self.apply_scenario(world);
        let outcomes = world.test_clients.iter().map(|actor| self.check_test_client(world, actor)).collect();
        self.site.wait_for_item_count("delayed", 0);
        let marker = self.unique_payload();
        publish(&mut self.unrestricted_publisher, "end", &marker);
        expect_exact_deliveries(
            &mut self.witness_subscriber,
            &marker,
            &std::mem::take(&mut self.pending_for_witness),
            |message| {
                Vec::from_iter(
                    (message.text() != "source").then(|| (message.topic.clone(), message.text(), message.retain)),
                )
            },
        );
        outcomes
    }
}

/// The prefix, filter and QoS of each subscription.
fn subscriptions_of(actor: &TestClient) -> Vec<(&'static str, &'static str, u8)> {
    SUBSCRIBE_PREFIXES.map(|prefix| actor.subscriptions.map(|(filter, qos)| (prefix, filter, qos))).concat()
}

/// The filter and QoS of each reader of [`READABLE_STREAM`]. The last one has no filter, so it gets the marker.
fn stream_readers_of(actor: &TestClient) -> [(&'static str, u8); 3] {
    let [first, second] = actor.subscriptions;
    [first, second, ("", first.1)]
}

/// Checks the client's access to streams. Its stream subscriptions stay active, so the later checks notice a denied
/// message that arrives after the marker.
fn check_streams(world: &Scenario, actor: &TestClient, client: &mut Client, predicted: &ActionOutcomes) {
    if world.denies_by_default(actor) {
        for stream in UNREADABLE_STREAMS {
            assert_eq!(client.subscribe(stream, 1), NOT_AUTHORIZED, "SUBACK for {stream}");
        }
    }
    let readers = stream_readers_of(actor);
    for (id, (filter, qos)) in (FIRST_READER_ID..).zip(readers) {
        // Below a mount point, a reader without a filter would be the same subscription as one with `#`, so give it
        // another start position.
        let name =
            if filter.is_empty() { format!("{READABLE_STREAM}@1") } else { format!("{READABLE_STREAM}/{filter}") };
        let codes = client.subscribe_many(&[(&name, qos)], &[prop::subscription_id(id)]);
        assert_eq!(codes, [qos], "SUBACK for {name}");
    }
    let expected = allowed_requests(predicted).filter(|(_, action)| matches!(action, ClientAction::Read { .. }));
    expect_exact_deliveries(client, STREAM_END_MARKER, &expected.cloned().collect(), |message| {
        let (filter, _) = readers[(message.number(prop::SUBSCRIPTION_ID).unwrap() - FIRST_READER_ID) as usize];
        vec![(READABLE_STREAM, ClientAction::Read { filter, topic: message.topic.clone() })]
    });
}

fn allowed_requests(outcomes: &ActionOutcomes) -> impl Iterator<Item = &(&'static str, ClientAction)> {
    outcomes.iter().filter(|(_, is_allowed)| **is_allowed).map(|(request, _)| request)
}

fn check_random_scenarios(nodes: usize) {
    let rounds = std::env::var("NIGHTJAR_WORLD_ROUNDS").map_or(1, |rounds| rounds.parse().unwrap());
    println!("NIGHTJAR_SEED={}", seed());
    let mut random = Random(seed() ^ ((nodes as u64) << 32));
    let mut harness = AccessHarness::start(nodes);
    let mut seen: BTreeMap<String, BTreeSet<bool>> = BTreeMap::new();
    let formats = [Some(RulesFormat::Rules), Some(RulesFormat::Mosquitto), None];
    for (has_roles, formats) in [(false, &formats[..2]), (true, &formats)] {
        if has_roles {
            harness.site.enable_roles("?keep=password,jwt,http,anonymous");
            harness.site.add_member_user("dyn");
        }
        for format in formats.repeat(rounds) {
            let world = Scenario::new(&mut random, format, has_roles, nodes);
            let original = harness.check_scenario(&world);
            let unrelated = harness.check_scenario(&world.clone().with_unrelated_rules(&mut random));
            let denied = harness.check_scenario(&world.clone().with_deny_rules(&mut random));
            for (index, actor) in world.test_clients.iter().enumerate() {
                for (request @ (prefix, action), &before) in &original[index] {
                    let (after, (kind, topic)) = (denied[index][request], action.kind_and_topic());
                    assert_eq!(
                        unrelated[index][request], before,
                        "an unrelated rule changes {request:?} for {actor:?}"
                    );
                    assert!(before || !after, "a deny grants {request:?} to {actor:?}");
                    // Skip streams, whose prediction is already derived from the predictions for requests without a
                    // prefix.
                    if after
                        && topic == DENIED_TOPIC
                        && *prefix != READABLE_STREAM
                        && !world.is_exempt_from_added_denies(actor)
                    {
                        assert!(denied[index][&("", action.clone())], "{request:?} bypasses a deny for {actor:?}");
                    }
                    for class in [format!("{kind} {prefix}"), format!("credentials: {}", !actor.credentials.is_null())]
                    {
                        seen.entry(class).or_default().extend([before, after]);
                    }
                    seen.entry(format!("the effect of a deny on {prefix:?}")).or_default().insert(before != after);
                }
            }
        }
    }
    assert!(seen.values().all(|outcomes| outcomes.len() == 2), "a class has only one outcome: {seen:?}");
}

#[test]
fn acl_test_predicts_one_node_and_added_rules_grant_nothing() {
    check_random_scenarios(1);
}

#[test]
fn acl_test_predicts_three_nodes_and_added_rules_grant_nothing() {
    check_random_scenarios(3);
}

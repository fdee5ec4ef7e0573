//! Every pair of login method and database: random rules restrict each client, and a failing database admits none.

use crate::generate::{TEST_TOPICS, random_emqx_rule};
use crate::postgres::Postgres;
use crate::site::{JWT_SECRET, USER_PASSWORD, password_login, token_login};
use crate::support::broker::free_port;
use crate::support::http_server::HttpServer;
use crate::support::secrets::{Authority, password_line};
use crate::support::slapd::Slapd;
use crate::support::{Broker, Client, Connect, Random, Stream, seed};
use nightjar_mqtt::topic::matches;
use serde_json::{Value, json};

/// The login methods, each of which is also the name of its user.
const METHODS: [&str; 9] =
    ["password", "certificate", "token", "token-acl", "http", "sql", "ldap", "dynsec", "anonymous"];
const ROUNDS: usize = 3;

struct World {
    broker: Broker,
    postgres: Postgres,
    directory: Slapd,
    service: HttpServer,
    authority: Authority,
    tls_port: u16,
}

impl World {
    /// The rules file, the token and the role all allow everything, so only a database can deny a request.
    fn start() -> Self {
        let (postgres, directory, service) = (Postgres::start(), Slapd::start(None), HttpServer::start(None));
        postgres.query(&format!(
            "create table mqtt_user (username text, password_hash text, salt text, is_superuser boolean);
            create table mqtt_acl (id serial, username text, permission text, action text, topic text, qos text, retain boolean);
            insert into mqtt_user values ('sql', '{USER_PASSWORD}', null, false)"
        ));
        let entry = |name| {
            Slapd::entry(name, &format!("userPassword: {}", if name == "ldap" { USER_PASSWORD } else { "other" }))
        };
        directory.modify(&METHODS.map(entry).concat());
        let (authority, tls_port) = (Authority::new(), free_port());
        let server = authority.sign("localhost", 1);
        let config = format!(
            "[listeners.main]\naddress = '127.0.0.1:{{port}}'\nanonymous = true\n\
             [listeners.tls]\naddress = '127.0.0.1:{tls_port}'\ncertificate = '{{folder}}/crt'\nkey = '{{folder}}/key'\n\
             client_ca = '{{folder}}/ca'\nidentity = 'cn'\n[access]\nrules = '{{folder}}/rules'\n\
             [auth]\nadmin_password = 'admin'\npassword_file = '{{folder}}/passwords'\njwt_secret = '{JWT_SECRET}'\n\
             http_url = '{}/'\nhttp_cache = '0s'\ndatabase_refresh = '1s'\nsql_url = '{}'\nsql_hash = 'plain'\n\
             ldap_url = 'ldap://127.0.0.1:{}?sslmode=disable'\nldap_base_dn = 'dc=test'\n",
            service.origin,
            postgres.url(),
            directory.port
        );
        let (ca, passwords) = (authority.certificate(), password_line("password", USER_PASSWORD));
        let files = [("crt", &*server.certificate), ("key", &server.key), ("ca", &ca), ("passwords", &passwords)];
        let broker = Broker::configured(&config, &[&files[..], &[("rules", "allow everyone to all on #")]].concat());
        broker.write("password", USER_PASSWORD);
        let password = broker.scratch().join("password");
        broker.ctl(&["user", "add", "dynsec", "--password-file", password.to_str().unwrap()]);
        Self { broker, postgres, directory, service, authority, tls_port }
    }

    fn login(&self, method: &str) -> (Connect, Stream) {
        self.service.respond("/", if method == "http" { 200 } else { 204 }, json!({"allow": true}));
        let connect = match method {
            "certificate" | "anonymous" => Connect::v5(method),
            "token" => token_login(method, json!({})),
            "token-acl" => token_login(method, json!({"acl": {"all": ["#"]}})),
            _ => password_login(method, method),
        };
        if method != "certificate" {
            return (connect, Stream::tcp(self.broker.port()));
        }
        let own = self.authority.sign(method, 2);
        (connect, Stream::tcp(self.tls_port).tls(&self.authority.certificate(), Some((&own.certificate, &own.key))))
    }

    fn connect(&self, method: &str) -> Client {
        let (connect, stream) = self.login(method);
        connect.open_over(stream)
    }

    /// Gives every user these rules in one database, and none in the other.
    fn store(&self, source: &str, rules: &Value) {
        let none = json!([]);
        let (sql, ldap) = if source == "sql" { (rules, &none) } else { (&none, rules) };
        let names = METHODS.join(",").replace("anonymous", "");
        self.postgres.query(&format!(
            "truncate mqtt_acl; insert into mqtt_acl (username, permission, action, topic, qos, retain)
            select name, permission, action, topic, btrim(qos, '[]'), retain from unnest(string_to_array('{names}', ',')) name,
            json_populate_recordset(null::mqtt_acl, '{sql}') with ordinality order by ordinality"
        ));
        let change =
            |name| format!("dn: uid={name},dc=test\nchangetype: modify\nreplace: mqttAclRule\nmqttAclRule: {ldap}\n\n");
        self.directory.modify(&METHODS.map(change).concat());
    }
}

/// Whether the first rule that matches a request without the retain flag is a deny, as EMQX decides it.
fn is_denied(rules: &[Value], action: &str, topic: &str, qos: u8) -> bool {
    let applies = |rule: &&Value| {
        let filter = rule["topic"].as_str().unwrap();
        (rule["action"] == action || rule["action"] == "all")
            && rule["qos"].as_array().is_none_or(|levels| levels.contains(&json!(qos)))
            && (action != "publish" || rule["retain"] != true)
            && filter.strip_prefix("eq ").map_or_else(|| matches(filter, topic), |literal| literal == topic)
    };
    rules.iter().find(applies).is_some_and(|rule| rule["permission"] == "deny")
}

#[test]
fn the_rules_of_a_database_restrict_every_login_method() {
    let (world, mut random) = (World::start(), Random(seed()));
    for source in ["sql", "ldap"].repeat(ROUNDS) {
        let mut rules: Vec<_> = [true, false, true, false].map(|allow| random_emqx_rule(&mut random, allow)).into();
        rules.push(json!({"permission": "deny", "action": "all", "topic": "locked"}));
        rules.rotate_right(1);
        world.store(source, &json!(rules));
        // A directory has no entry for a client without a name.
        for method in METHODS.into_iter().filter(|method| (source, *method) != ("ldap", "anonymous")) {
            let mut client = world.connect(method);
            for topic in TEST_TOPICS.into_iter().chain(["locked", "other"]) {
                let denied = [client.publish(topic, "x", 1), client.subscribe(topic, 0)].map(|code| code >= 0x80);
                let expected =
                    [("publish", 1), ("subscribe", 0)].map(|(action, qos)| is_denied(&rules, action, topic, qos));
                assert_eq!(denied, expected, "{method} with {source} on {topic}: {}", json!(rules));
            }
            client.disconnect();
        }
    }
}

#[test]
fn a_new_row_reaches_connected_clients_and_a_failing_database_admits_none() {
    let mut world = World::start();
    let clients = METHODS.map(|method| world.connect(method));
    world.store("sql", &json!([{"permission": "deny", "action": "all", "topic": "locked"}]));
    clients.into_iter().for_each(|mut client| client.expect_disconnect(&[0x98]));
    let mut clients = METHODS.map(|method| world.connect(method));
    let failures: [fn(&mut World); 3] = [
        |world| drop(world.postgres.query("alter table mqtt_acl rename topic to hidden")),
        |world| drop(world.postgres.query("alter table mqtt_acl rename to hidden")),
        |world| {
            world.postgres.query("alter table hidden rename to mqtt_acl; alter table mqtt_acl rename hidden to topic");
            world.directory.crash();
        },
    ];
    for (number, fail) in failures.into_iter().enumerate() {
        fail(&mut world);
        for method in METHODS.into_iter().filter(|method| number < 2 || *method != "anonymous") {
            let (connect, stream) = world.login(method);
            assert_eq!(connect.send_over(stream).expect_closed(), [], "{method} after failure {number}");
        }
    }
    for client in &mut clients {
        assert_eq!(
            [client.publish("locked", "x", 1), client.publish("other", "x", 1)].map(|code| code >= 0x80),
            [true, false]
        );
    }
    world.broker.wait_log(&["refused", "auth.database_acl_for_all = false"]);
}

#[test]
fn a_new_deny_row_withholds_only_its_own_topics_from_a_stored_subscription() {
    let world = World::start();
    let methods = ["password", "certificate", "token-acl", "dynsec"];
    let resume = |method| {
        let (connect, stream) = world.login(method);
        connect.persistent().open_over(stream)
    };
    for method in methods {
        let mut client = resume(method);
        assert_eq!(client.subscribe("q/#", 1), 1);
        client.disconnect();
    }
    world.postgres.query(&format!(
        "insert into mqtt_acl (username, permission, action, topic) select unnest('{{{}}}'::text[]), 'deny', 'all', 'q/1'",
        methods.join(",")
    ));
    let mut publisher = world.connect("sql");
    assert_eq!(["q/1", "q/2"].map(|topic| publisher.publish(topic, topic, 1)), [0; 2]);
    methods.into_iter().for_each(|method| drop(resume(method).expect_payload("q/2")));
}

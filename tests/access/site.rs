//! One node or a cluster, with a password file and three listeners. A PROXY header sets each client's address.

use crate::CONDITION_TIMEOUT;
use crate::cluster::Cluster;
use crate::support::broker::free_port;
use crate::support::secrets::{in_seconds, password_line, token};
use crate::support::{Client, Connect, Stream, wait_until};
use serde_json::{Value, json};
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;

pub(crate) const DISCONNECT_WITH_WILL: u8 = 0x04;
pub(crate) const NOT_AUTHORIZED: u8 = 0x87;
pub(crate) const LISTENER_NAMES: [&str; 3] = ["plain", "tenant", "exempt"];
/// The address of a client, unless the test chooses another one.
pub(crate) const DEFAULT_CLIENT_ADDRESS: &str = "127.0.1.1";
pub(crate) const USER_PASSWORD: &str = "secret";
pub(crate) const JWT_SECRET: &str = "a secret that signs tokens";

/// The configuration of a node.
#[derive(Clone, Copy, Default)]
pub(crate) struct NodeSetup<'a> {
    pub(crate) rules: Option<&'a str>,
    pub(crate) mosquitto_acl: Option<&'a str>,
    /// Lines for `[auth]`.
    pub(crate) auth_config: &'a str,
    /// Lines for `[listeners.tenant]`.
    pub(crate) tenant_listener_config: &'a str,
    /// Whether the listener `exempt` ignores the rules.
    pub(crate) has_exempt_listener: bool,
    pub(crate) extra_config_tables: &'a str,
}

pub(crate) struct Site {
    pub(crate) cluster: Cluster,
    listener_ports: Vec<[u16; 3]>,
}

pub(crate) fn password_login(user: &str, client_id: &str) -> Connect {
    Connect::v5(client_id).user(user, Some(USER_PASSWORD.as_bytes()))
}

/// A client whose ID is its user name.
pub(crate) fn token_login(user: &str, mut claims: Value) -> Connect {
    (claims["sub"], claims["exp"]) = (json!(user), json!(in_seconds(3600)));
    Connect::v5(user).user(user, Some(token(JWT_SECRET, &claims.to_string()).as_bytes()))
}

pub(crate) fn role_acl(kind: &str, topic: &str, allow: bool) -> Value {
    json!({"acltype": kind, "topic": topic, "allow": allow})
}

/// Publishes at QoS 1. The broker must accept the message.
#[track_caller]
pub(crate) fn publish(client: &mut Client, topic: &str, payload: &str) {
    let code = client.publish(topic, payload, 1);
    assert!(code < 0x80, "{topic}: {code:#x}");
}

impl Site {
    /// Starts one node for each setup. The password file has the users `ann`, `bob` and `backend`.
    pub(crate) fn start(setups: &[NodeSetup<'_>]) -> Self {
        let settings = ["store.shards=2", "mqtt.delayed_publish=true", "mqtt.queue_prefix=true"];
        let ports = setups.iter().map(|_| LISTENER_NAMES.map(|_| free_port())).collect();
        let mut site = Self { cluster: Cluster::prepare_with_settings(setups.len(), &settings), listener_ports: ports };
        site.write_passwords(Some(USER_PASSWORD));
        setups.iter().enumerate().for_each(|(node, setup)| site.write_config(node, *setup));
        if setups.len() > 1 {
            site.cluster = site.cluster.start_all();
        } else {
            site.cluster.start_again(0);
        }
        site.wait_for_api();
        site
    }

    /// Writes each node's password file. `ann` is the password of the user `ann`; `None` omits that user.
    pub(crate) fn write_passwords(&self, ann: Option<&str>) {
        let mut lines = password_line("bob", USER_PASSWORD) + &password_line("backend", USER_PASSWORD);
        lines.extend(ann.map(|password| password_line("ann", password)));
        (0..=self.last_node()).for_each(|node| self.cluster[node].write("passwords", &lines));
    }

    pub(crate) fn write_config(&self, node: usize, setup: NodeSetup<'_>) {
        let path = |name| self.cluster[node].scratch().join(name);
        let mut config = format!("[auth]\npassword_file = {:?}\n{}\n[access]\n", path("passwords"), setup.auth_config);
        for (name, text) in [("rules", setup.rules), ("mosquitto_acl", setup.mosquitto_acl)] {
            if let Some(text) = text {
                self.cluster[node].write(name, text);
                config += &format!("{name} = {:?}\n", path(name));
            }
        }
        let lines =
            ["", setup.tenant_listener_config, if setup.has_exempt_listener { "access_rules = false" } else { "" }];
        for ((name, port), lines) in LISTENER_NAMES.iter().zip(self.listener_ports[node]).zip(lines) {
            config += &format!(
                "[listeners.{name}]\naddress = '127.0.0.1:{port}'\nanonymous = true\nproxy_protocol = true\n\
                 trusted_proxies = ['127.0.0.1']\n{lines}\n"
            );
        }
        if self.last_node() == 0 {
            self.cluster.configure_standalone(node);
        } else {
            self.cluster.write_config(node);
        }
        self.cluster.append_config(node, &(config + setup.extra_config_tables));
    }

    pub(crate) fn reload_config(&self, setup: NodeSetup<'_>) {
        for node in 0..=self.last_node() {
            self.write_config(node, setup);
            self.call_api_at(node, "POST reload", &Value::Null);
        }
    }

    /// Kills every node, and starts them again.
    pub(crate) fn kill_and_restart(&mut self) {
        (0..=self.last_node()).for_each(|node| self.cluster.kill(node));
        self.start_again();
    }

    pub(crate) fn start_again(&mut self) {
        self.cluster.launch_all();
        self.cluster.wait_until_all_serving();
        self.wait_for_api();
    }

    fn wait_for_api(&self) {
        wait_until("the admin API opens", CONDITION_TIMEOUT, || {
            (0..=self.last_node()).all(|node| self.connect_admin_socket(node).is_ok())
        });
    }

    pub(crate) fn last_node(&self) -> usize {
        self.cluster.node_count() - 1
    }

    pub(crate) fn open_proxied_stream(&self, node: usize, listener: &str, address: &str) -> Stream {
        let port = self.listener_ports[node][LISTENER_NAMES.iter().position(|name| *name == listener).unwrap()];
        Stream::tcp(port).after_sending(format!("PROXY TCP4 {address} 127.0.0.1 50000 {port}\r\n").as_bytes())
    }

    #[track_caller]
    pub(crate) fn connect(&self, node: usize, listener: &str, connect: &Connect) -> Client {
        connect.open_over(self.open_proxied_stream(node, listener, DEFAULT_CLIENT_ADDRESS))
    }

    #[track_caller]
    pub(crate) fn connect_subscriber(&self, node: usize, listener: &str, connect: &Connect, filter: &str) -> Client {
        let mut client = self.connect(node, listener, connect);
        assert_eq!(client.subscribe(filter, 1), 1, "{filter}");
        client
    }

    /// Publishes through the last node, without a mount point.
    #[track_caller]
    pub(crate) fn publish(&self, topic: &str, payload: &str) {
        let mut client = self.connect(self.last_node(), "plain", &password_login("backend", ""));
        publish(&mut client, topic, payload);
        client.disconnect();
    }

    fn connect_admin_socket(&self, node: usize) -> std::io::Result<UnixStream> {
        UnixStream::connect(self.cluster[node].data().join("admin.sock"))
    }

    /// Sends a request such as `GET alerts` to the admin API. It must succeed.
    #[track_caller]
    pub(crate) fn call_api_at(&self, node: usize, request: &str, body: &Value) -> Value {
        let line = request.replace(' ', " /api/v1/").replace('#', "%23").replace('+', "%2B");
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let headers = format!("Host: localhost\r\nContent-Type: application/json\r\nContent-Length: {}", body.len());
        let (mut stream, mut response) = (self.connect_admin_socket(node).unwrap(), String::new());
        stream.set_read_timeout(Some(CONDITION_TIMEOUT)).unwrap();
        stream.write_all(format!("{line} HTTP/1.0\r\n{headers}\r\n\r\n{body}").as_bytes()).unwrap();
        stream.read_to_string(&mut response).unwrap();
        assert!(response.starts_with("HTTP/1.0 2"), "{request} {body}: {response}");
        serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap_or_default()
    }

    #[track_caller]
    pub(crate) fn call_api(&self, request: &str) -> Value {
        self.call_api_at(0, request, &Value::Null)
    }

    #[track_caller]
    pub(crate) fn api_put(&self, path: &str, body: Value) {
        self.call_api_at(0, &format!("PUT {path}"), &body);
    }

    /// Does what `ctl user init` does, and creates the role `member`, which allows everything.
    pub(crate) fn enable_roles(&self, query: &str) {
        self.call_api_at(
            0,
            &format!("POST dynsec/init{query}"),
            &json!({"username": "admin", "password": USER_PASSWORD}),
        );
        let acls = [("publishClientSend", "#"), ("subscribePattern", "#"), ("subscribePattern", "$share/#")];
        self.api_put("roles/member", json!({"acls": acls.map(|(kind, topic)| role_acl(kind, topic, true))}));
    }

    pub(crate) fn add_member_user(&self, user: &str) {
        self.api_put(&format!("users/{user}"), json!({"password": USER_PASSWORD, "roles": [{"rolename": "member"}]}));
    }

    /// The number of items in a list of the API.
    pub(crate) fn count_list_items(&self, path: &str) -> usize {
        self.call_api(&format!("GET {path}"))["items"].as_array().unwrap().len()
    }

    #[track_caller]
    pub(crate) fn wait_for_item_count(&self, path: &str, count: usize) {
        wait_until(&format!("{path} lists {count} items"), CONDITION_TIMEOUT, || self.count_list_items(path) == count);
    }

    #[track_caller]
    pub(crate) fn wait_for_dead_letters(&self, reason: &str, count: usize) {
        self.wait_for_item_count(&format!("dead-letters/messages?reason={reason}"), count);
    }

    #[track_caller]
    pub(crate) fn wait_for_alert(&self, kind: &str, is_active: bool) {
        wait_until(&format!("the alert {kind} is active: {is_active}"), CONDITION_TIMEOUT, || {
            self.call_api("GET alerts")["alerts"].as_array().unwrap().iter().any(|alert| alert["kind"] == kind)
                == is_active
        });
    }

    /// Replays all dead letters, and returns the response with the counts `replayed` and `kept`.
    pub(crate) fn replay_dead_letters(&self) -> Value {
        self.cluster.ctl(0, &["dead-letters", "replay", "--all"])
    }
}

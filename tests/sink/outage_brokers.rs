//! MQTT brokers as destinations of the table in `outage.rs`.

use crate::outage::{Condition, Destination, SIZE_LIMIT_BYTES, payload_number};
use crate::support::{Broker, Client, Connect, Mosquitto, Packet, Proxy, Read, mosquitto, ms, wait_until};
use crate::{CONDITION_TIMEOUT, config_with_listener, start_with_sink, wait_for_bridge_error, wait_for_bridge_state};
use std::process::Command;

/// Access rules in mosquitto's format.
const READ_ONLY_RULES: &str = "topic read t/#\ntopic readwrite $SYS/#\n";
const OPEN_RULES: &str = "topic readwrite t/#\ntopic readwrite $SYS/#\n";
/// The client ID of mosquitto's own bridge.
const INCOMING_BRIDGE: &str = "hub";

/// The broker that receives the site's messages.
pub(crate) trait Hub: Sized {
    /// The client ID of the queue at the site.
    const QUEUE: &str = "$bridge/out";
    /// Whether [`Self::allow_everything`] restarts the hub.
    const MUST_RESTART: bool = false;
    /// Returns the hub, the link and the site.
    fn start_with_site(condition: Condition) -> (Self, Proxy, Broker);
    fn port(&self) -> u16;
    fn allow_everything(&mut self);

    fn wait_for_rejections(&self, site: &Broker) {
        wait_for_bridge_error(site, "rejects every message");
    }
}

pub(crate) struct Bridged<H> {
    site: Broker,
    link: Proxy,
    hub: H,
    consumer: Client,
    received: Vec<u32>,
}

impl<H: Hub> Destination for Bridged<H> {
    fn start(condition: Condition) -> Self {
        let (hub, link, site) = H::start_with_site(condition);
        let consumer = connect_consumer(hub.port());
        Self { site, link, hub, consumer, received: Vec::new() }
    }

    fn link(&self) -> &Proxy {
        &self.link
    }

    fn publisher(&self) -> Client {
        self.site.v5("publisher")
    }

    fn stop_rejecting(&mut self) {
        self.hub.wait_for_rejections(&self.site);
        if !H::MUST_RESTART {
            return self.hub.allow_everything();
        }
        self.link.down();
        self.hub.allow_everything();
        self.consumer = connect_consumer(self.hub.port());
        self.link.up();
    }

    fn received(&mut self) -> Vec<u32> {
        // A fixed schedule keeps the consumer's rate independent of the machine's load.
        let mut due = std::time::Instant::now();
        while let Read::Packet(Packet::Publish(message)) = self.consumer.read_packet(ms(200)) {
            self.received.push(payload_number(&message.text()));
            due += ms(5) / 2;
            std::thread::sleep(due.saturating_duration_since(std::time::Instant::now()));
        }
        self.received.clone()
    }

    fn dead_letters(&self) -> u64 {
        wait_until("the queue is empty", CONDITION_TIMEOUT, || {
            self.site.ctl_json(&["sessions", "show", H::QUEUE])["queued"] == 0
        });
        let queues = self.site.ctl_json(&["dead-letters", "list"]);
        queues.as_array().unwrap().iter().map(|queue| queue["messages"].as_u64().unwrap()).sum()
    }
}

fn connect_consumer(port: u16) -> Client {
    let mut consumer = mosquitto::open(port, &Connect::v311("consumer"));
    assert_eq!(consumer.subscribe("t/#", 1), 1);
    consumer
}

fn start_site(hub_port: u16, lines: &str) -> (Proxy, Broker) {
    let link = Proxy::to(hub_port);
    let site = start_with_sink(&format!("mqtt://127.0.0.1:{}", link.port()), lines);
    wait_for_bridge_state(&site, "connected");
    (link, site)
}

impl Hub for Broker {
    fn start_with_site(condition: Condition) -> (Self, Proxy, Broker) {
        let tables = match condition {
            Condition::SlowLink => "",
            Condition::SizeLimit => &format!("[mqtt]\nmax_packet_size = {SIZE_LIMIT_BYTES}"),
            // The queue is scaled down with the backlog.
            Condition::SlowConsumer => "[session]\ntransient_queue_messages = 500",
            Condition::RejectsEverything => "[access]\nmosquitto_acl = '{folder}/acl'",
        };
        let hub = Self::configured(&config_with_listener(tables), &[("acl", READ_ONLY_RULES)]);
        let (link, site) = start_site(hub.port(), "");
        (hub, link, site)
    }

    fn port(&self) -> u16 {
        self.port()
    }

    fn allow_everything(&mut self) {
        self.write("acl", OPEN_RULES);
        self.reload();
    }
}

fn start_mosquitto(condition: Condition, size_setting: &str, bridge: &str) -> Mosquitto {
    let setting = match condition {
        Condition::SlowLink | Condition::SlowConsumer => "",
        Condition::SizeLimit => &format!("{size_setting} {SIZE_LIMIT_BYTES}"),
        Condition::RejectsEverything => "acl_file {folder}/acl",
    };
    let mut hub = Mosquitto::prepare();
    std::fs::write(hub.folder().join("acl"), READ_ONLY_RULES).unwrap();
    hub.configure(&format!("listener {} 127.0.0.1\nallow_anonymous true\n{setting}\n{bridge}\n", hub.port()));
    hub.launch();
    hub
}

impl Hub for Mosquitto {
    fn start_with_site(condition: Condition) -> (Self, Proxy, Broker) {
        let hub = start_mosquitto(condition, "message_size_limit", "");
        let (link, site) = start_site(hub.port(), "preset = 'mosquitto'");
        (hub, link, site)
    }

    fn port(&self) -> u16 {
        self.port()
    }

    fn allow_everything(&mut self) {
        std::fs::write(self.folder().join("acl"), OPEN_RULES).unwrap();
        assert!(Command::new("kill").args(["-HUP", &self.pid().to_string()]).status().unwrap().success());
    }
}

/// A mosquitto whose own bridge fetches the site's messages.
pub(crate) struct FetchingMosquitto(Mosquitto);

impl Hub for FetchingMosquitto {
    const QUEUE: &str = INCOMING_BRIDGE;
    const MUST_RESTART: bool = true;

    fn start_with_site(condition: Condition) -> (Self, Proxy, Broker) {
        let site = Broker::start();
        let link = Proxy::to(site.port());
        // mosquitto applies no access rules to its own bridges, and MQTT 3.1.1 rejects only by disconnecting.
        let limit = if condition == Condition::RejectsEverything { "max_packet_size 50" } else { "" };
        let bridge = format!(
            "{limit}\nconnection site\naddress 127.0.0.1:{}\nremote_clientid {INCOMING_BRIDGE}\nrestart_timeout 1\n\
             topic t/# in 1",
            link.port()
        );
        let hub = start_mosquitto(condition, "max_packet_size", &bridge);
        wait_until("the bridge has subscribed", CONDITION_TIMEOUT, || hub.log().contains("Received SUBACK"));
        (Self(hub), link, site)
    }

    fn port(&self) -> u16 {
        self.0.port()
    }

    fn allow_everything(&mut self) {
        let path = self.0.folder().join("mosquitto.conf");
        let config = std::fs::read_to_string(&path).unwrap();
        std::fs::write(path, config.replace("max_packet_size 50", "max_packet_size 5000")).unwrap();
        self.0.stop();
        self.0.launch();
    }

    fn wait_for_rejections(&self, _: &Broker) {
        wait_until("the bridge disconnects", CONDITION_TIMEOUT, || self.0.log().matches("oversize").count() >= 3);
    }
}

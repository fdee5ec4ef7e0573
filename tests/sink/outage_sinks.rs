//! The sinks as destinations of the table in `outage.rs`.

use crate::endpoint::Endpoint;
use crate::kafka_server::Kafka;
use crate::outage::{Condition, Destination, SIZE_LIMIT_BYTES, payload_number};
use crate::servers::{Postgres, postgres_url};
use crate::support::proxy::Proxy;
use crate::support::{Broker, Client, ms};
use crate::{start_with_sink, wait_for_bridge_error, wait_for_bridge_state, wait_for_outcome_counts};

/// The server to which a sink writes.
pub(crate) trait Receiver: Sized {
    const SETTINGS: &str;
    const IS_EXACTLY_ONCE: bool = false;
    /// Returns the server, its link, and the sink's address.
    fn start_under(condition: Condition) -> (Self, Proxy, String);
    fn accept_everything(&self);
    fn stored_numbers(&self) -> Vec<u32>;
}

pub(crate) struct Sink<R> {
    site: Broker,
    link: Proxy,
    receiver: R,
}

impl<R: Receiver> Destination for Sink<R> {
    fn start(condition: Condition) -> Self {
        let (receiver, link, address) = R::start_under(condition);
        // The timeout is scaled down with the backlog: a full batch and the large message both take longer.
        Self { site: start_with_sink(&address, &format!("ack_timeout = '2s'\n{}", R::SETTINGS)), link, receiver }
    }

    fn link(&self) -> &Proxy {
        &self.link
    }

    fn publisher(&self) -> Client {
        self.site.v5("publisher")
    }

    fn stop_rejecting(&mut self) {
        wait_for_bridge_error(&self.site, "rejects every message");
        // Without the pause, a single rejection just before the change would look like a bad message.
        self.site.ctl(&["bridge", "pause", "out"]);
        wait_for_bridge_state(&self.site, "paused");
        self.receiver.accept_everything();
        self.site.ctl(&["bridge", "resume", "out"]);
    }

    fn received(&mut self) -> Vec<u32> {
        self.receiver.stored_numbers()
    }

    fn dead_letters(&self) -> u64 {
        let counts = wait_for_outcome_counts(&self.site);
        counts["dead"].as_object().unwrap().values().map(|count| count.as_u64().unwrap()).sum()
    }

    fn is_exactly_once(&self) -> bool {
        R::IS_EXACTLY_ONCE
    }
}

impl Receiver for Endpoint {
    const SETTINGS: &str = "format = 'raw'";

    fn start_under(condition: Condition) -> (Self, Proxy, String) {
        let endpoint = Self::start(200);
        endpoint.set_response_script(move |request| {
            if condition == Condition::SlowConsumer {
                std::thread::sleep(ms(2));
            }
            let status = match condition {
                Condition::SizeLimit if request.body.len() > SIZE_LIMIT_BYTES => 413,
                Condition::RejectsEverything => 400,
                _ => 200,
            };
            (status, String::new())
        });
        let (link, address) = endpoint.behind_proxy();
        (endpoint, link, address)
    }

    fn accept_everything(&self) {
        self.set_response_status(200);
    }

    fn stored_numbers(&self) -> Vec<u32> {
        self.accepted_requests().iter().map(|request| payload_number(request.body_text())).collect()
    }
}

impl Receiver for Postgres {
    const SETTINGS: &str = "table = 'mqtt'";
    const IS_EXACTLY_ONCE: bool = true;

    fn start_under(condition: Condition) -> (Self, Proxy, String) {
        let database = Self::start();
        database.create_table("");
        database.query("create user writer password 'pw'; grant all on mqtt, mqtt_n_seq to writer; grant create on schema public to writer");
        match condition {
            Condition::SlowLink => {}
            // An index entry must fit into a page, even after compression.
            Condition::SizeLimit => drop(database.query("create index on mqtt (payload)")),
            Condition::SlowConsumer => database.run_before_each_row("perform pg_sleep(0.002)"),
            Condition::RejectsEverything => drop(database.query("alter table mqtt enable row level security")),
        }
        let link = Proxy::to(database.port);
        let address = postgres_url(link.port()).replace("postgres@", "writer:pw@");
        (database, link, address)
    }

    fn accept_everything(&self) {
        self.query("alter table mqtt disable row level security");
    }

    fn stored_numbers(&self) -> Vec<u32> {
        self.query("select json from mqtt order by n").lines().map(payload_number).collect()
    }
}

impl Receiver for Kafka {
    const SETTINGS: &str = "";

    fn start_under(condition: Condition) -> (Self, Proxy, String) {
        let (kafka, link) = Self::start_behind_proxy();
        kafka.run_tool("create plant 1 1");
        match condition {
            Condition::SlowLink | Condition::SizeLimit => {}
            Condition::SlowConsumer => drop(kafka.run_tool("quota nightjar-out 20000")),
            Condition::RejectsEverything => drop(kafka.run_tool("set plant/message.timestamp.before.max.ms 0")),
        }
        let address = format!("kafka://127.0.0.1:{}/plant", link.port());
        (kafka, link, address)
    }

    fn accept_everything(&self) {
        self.run_tool("set plant/message.timestamp.before.max.ms 3600000");
    }

    fn stored_numbers(&self) -> Vec<u32> {
        self.run_tool("read plant").iter().map(|record| payload_number(record["value"].as_str().unwrap())).collect()
    }
}

//! A fleet reconnects at once. docs/measurements.md has the results of the benchmark.

use crate::sql::{SALTED_HASH, Server, connect, wait_for_service_alert};
use crate::support::service::raise_file_limit;
use crate::support::slapd::Slapd;
use crate::support::{Broker, Client, Connect, Packet, Read, ms, processor_time, secs};
use crate::{LISTENER_CONFIG, start_with_auth};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

const MAX_CONNECTIONS: usize = 16;

fn device(number: usize) -> Connect {
    connect(&format!("d{number}"), &format!("d{number}"), "c").persistent().keep_alive(0)
}

/// Connects all devices at once, and repeats that for those that are refused temporarily. `during` runs after the
/// CONNECT packets of each round are sent.
fn reconnect_all(broker: &Broker, count: usize, mut during: impl FnMut(usize)) -> Vec<Client> {
    let (mut waiting, mut connected, start) = (Vec::from_iter(0..count), Vec::new(), Instant::now());
    for round in 0.. {
        let attempts: Vec<_> = waiting.drain(..).map(|number| (number, device(number).send_to(broker))).collect();
        during(round);
        for (number, mut client) in attempts {
            match client.read_packet(secs(30)) {
                Read::Packet(Packet::Connack { code: 0, .. }) => connected.push(client),
                Read::Closed => waiting.push(number),
                other => panic!("d{number}: {other:?}"),
            }
        }
        if waiting.is_empty() {
            break;
        }
        assert!(start.elapsed() < secs(180), "{} devices cannot connect", waiting.len());
        // Devices back off.
        std::thread::sleep(ms(100));
    }
    connected
}

fn with_fleet(server: Server, count: usize) -> Server {
    let server = server.with_emqx_tables();
    let numbers = match server {
        Server::Postgres(_) => format!("generate_series(0, {count}) as seq"),
        Server::MariaDb(_) => format!("seq_0_to_{count}"),
    };
    server.query(&format!(
        "insert into mqtt_user select concat('d', seq), '{SALTED_HASH}', 'ab', false from {numbers};
        insert into mqtt_acl (username, permission, action, topic) select concat('d', seq), 'allow', 'all', 'fleet' from {numbers};
        create index by_user on mqtt_acl (username)"
    ));
    server
}

fn database_connections(server: &Server) -> usize {
    let query = match server {
        Server::Postgres(_) => "select count(*) from pg_stat_activity where usename = 'nightjar'",
        Server::MariaDb(_) => "select count(*) from information_schema.processlist where user = 'nightjar'",
    };
    server.query(query).parse().unwrap()
}

/// Queues three messages for each device, kills the database while they reconnect, and counts the deliveries.
fn crash_during_storm(server: Server, count: usize) {
    let mut server = with_fleet(server, count);
    let broker = start_with_auth(&(server.settings() + "http_cache = '0s'"), &[]);
    let mut publisher = connect("root", "publisher", "c").keep_alive(0).open(&broker);
    for mut client in reconnect_all(&broker, count, |_| assert!(database_connections(&server) <= MAX_CONNECTIONS)) {
        assert_eq!(client.subscribe("fleet", 1), 1);
        client.disconnect();
    }
    assert_eq!([publisher.publish("fleet", "0", 1), publisher.publish("fleet", "1", 1)], [0, 0]);
    let mut is_published = false;
    let clients = reconnect_all(&broker, count, |round| {
        if round == 0 {
            server.crash();
            // The storm may already be over, so make sure that a login fails.
            crate::sql::expect_temporary_refusal(&broker, &connect("alice", "late", "c"));
            wait_for_service_alert(&broker, true);
            is_published = publisher.publish("fleet", "2", 1) == 0;
            server.start_again();
        }
    });
    assert!(is_published);
    let expect_all = |mut client: Client| ["0", "1", "2"].map(|payload| client.expect_payload(payload)).len();
    let delivered: usize = clients.into_iter().map(expect_all).sum();
    assert_eq!(delivered, 3 * count);
}

#[test]
fn a_database_crash_during_a_reconnect_storm_loses_no_queued_message() {
    crash_during_storm(Server::postgres(None), 300);
}

/// Approves every request of a connection that is kept alive.
fn serve_approvals(stream: TcpStream) -> Option<()> {
    const BODY: &str = r#"{"result":"allow","acl":[{"permission":"allow","action":"all","topic":"fleet"}]}"#;
    let mut reader = BufReader::new(&stream);
    loop {
        let headers: Vec<_> =
            reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
        let length =
            headers.iter().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok())?;
        reader.read_exact(&mut vec![0; length]).ok()?;
        (&stream)
            .write_all(format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{BODY}", BODY.len()).as_bytes())
            .ok()?;
    }
}

/// The broker's processor time for a reconnect of all devices, the elapsed time, and the number of rounds.
fn measure(auth: &str, count: usize, mut during: impl FnMut()) -> (Duration, Duration, usize) {
    let broker = Broker::configured(&format!("{LISTENER_CONFIG}[auth]\nhttp_cache = '0s'\n{auth}"), &[]);
    reconnect_all(&broker, count, |_| {}).into_iter().for_each(Client::disconnect);
    crate::support::service::wait_until_idle(&broker);
    let (before, start, mut rounds) = (processor_time(broker.pid()), Instant::now(), 0);
    let _clients = reconnect_all(&broker, count, |_| {
        rounds += 1;
        during();
    });
    (processor_time(broker.pid()) - before, start.elapsed(), rounds)
}

#[test]
#[ignore = "a benchmark: see docs/measurements.md"]
fn ten_thousand_devices() {
    const COUNT: usize = 10_000;
    raise_file_limit();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let http = format!("http_url = 'http://{}/'\nhttp_format = 'emqx'", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        listener.incoming().flatten().for_each(|stream| drop(std::thread::spawn(|| serve_approvals(stream))));
    });
    let servers = [("PostgreSQL", Server::postgres(None)), ("MariaDB", Server::mariadb(None))];
    let servers = servers.map(|(name, server)| (name, with_fleet(server, COUNT)));
    let directory = Slapd::start(None);
    let entry = |number| Slapd::entry(&format!("d{number}"), "userPassword: c\nmqttPubSubTopic: fleet");
    directory.modify(&(0..COUNT).map(entry).collect::<String>());
    let ldap = format!("ldap_url = 'ldap://127.0.0.1:{}?sslmode=disable'\nldap_base_dn = 'dc=test'", directory.port);
    for _ in 0..3 {
        println!("HTTP: {:?}", measure(&http, COUNT, || {}));
        for (name, server) in &servers {
            let mut most = 0;
            let result = measure(&server.settings(), COUNT, || most = most.max(database_connections(server)));
            println!("{name}: {result:?}, {most} connections");
        }
        println!("OpenLDAP: {:?}", measure(&ldap, COUNT, || {}));
    }
    crash_during_storm(Server::postgres(None), COUNT);
    crash_during_storm(Server::mariadb(None), COUNT);
    println!("all {} messages were delivered after each crash", 3 * COUNT);
}

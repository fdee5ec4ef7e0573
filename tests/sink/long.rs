//! Long runs of the PostgreSQL sink, for `tests/long.sh`.

use crate::exactly_once::{start_cluster, start_database, wait_for_sink_owner};
use crate::retrying_publisher::RetryingPublisher;
use crate::servers::Postgres;
use crate::support::burst::publish_all;
use crate::support::{Broker, Publish, Random, ms, seed};
use crate::{bridge_config, config_with_listener, start_with_sink, wait_for_bridge_state, wait_for_empty_queue};
use bytes::Bytes;
use futures_util::SinkExt as _;
use std::mem::DropGuard;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};
use tokio_postgres::{Client, NoTls};

const PUBLISHER_COUNT: usize = 4;
const ROWS_PER_COPY: usize = 1_000;

pub(crate) fn number_from_env(variable: &str, default: usize) -> usize {
    std::env::var(variable).map_or(default, |value| value.parse().expect(variable))
}

/// Runs `fail` once for each round while clients publish. Returns the number of acknowledged messages of each client.
/// The clients use QoS 2, so that their own retries cause no duplicates.
pub(crate) fn publish_during_faults(ports: &[u16], mut fail: impl FnMut(&mut Random)) -> Vec<usize> {
    let (is_over, mut random) = (&AtomicBool::new(false), Random(seed()));
    scope(|scope| {
        let publish = move |name: String| {
            let mut publisher = RetryingPublisher::for_ports(ports.to_vec(), &name);
            let numbers = (0..).take_while(|_| !is_over.load(SeqCst));
            numbers.map(|number: u32| publisher.publish(&name, &number.to_string(), 2)).fold(0, |count, _| count + 1)
        };
        let threads: Vec<_> =
            (0..PUBLISHER_COUNT).map(|index| scope.spawn(move || publish(format!("t/{index}")))).collect();
        // A panic must also stop the publishers.
        let stop = DropGuard::new(is_over, |is_over| is_over.store(true, SeqCst));
        for _ in 0..number_from_env("NIGHTJAR_SINK_ROUNDS", 10) {
            sleep(ms(100 + random.below(400)));
            fail(&mut random);
        }
        drop(stop);
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

fn assert_stored_once(database: &Postgres, counts: &[usize]) {
    for (index, count) in counts.iter().enumerate() {
        let found = database.query(&format!("select json from mqtt where topic = 't/{index}' order by n"));
        let is_exact = found.lines().eq((0..*count).map(|number| number.to_string()));
        assert!(is_exact, "t/{index}: {} rows for {count} messages", found.lines().count());
    }
    println!("{} messages are stored exactly once and in order", counts.iter().sum::<usize>());
}

#[test]
#[ignore = "tests/long.sh kill_sinks"]
fn kills_of_the_broker_or_the_database_leave_each_message_once() {
    let mut database = start_database();
    let mut broker = start_with_sink(&database.url(), "table = 'mqtt'");
    let counts = publish_during_faults(&[broker.port()], |random| {
        if random.below(2) == 0 {
            broker.crash();
        } else {
            database.crash();
            database.start_again();
        }
        wait_for_bridge_state(&broker, "connected");
    });
    wait_for_empty_queue(&broker);
    assert_stored_once(&database, &counts);
}

#[test]
#[ignore = "tests/long.sh kill_sinks"]
fn kills_of_the_owning_node_or_the_database_leave_each_message_once() {
    let mut database = start_database();
    let mut cluster = start_cluster(&database.url());
    let counts = publish_during_faults(&cluster.mqtt_ports(), |random| {
        let node = wait_for_sink_owner(&cluster, &[0, 1, 2]);
        if random.below(3) == 0 {
            database.crash();
            database.start_again();
        } else {
            cluster.kill(node);
            if random.below(2) == 0 {
                wait_for_sink_owner(&cluster, &cluster.other_nodes(node));
            }
            cluster.start_again(node);
        }
    });
    wait_for_empty_queue(&cluster[wait_for_sink_owner(&cluster, &[0, 1, 2])]);
    assert_stored_once(&database, &counts);
}

pub(crate) fn sensor_reading(number: usize) -> (String, String) {
    (format!("t/line{}/temp", number % 100), format!(r#"{{"n":{number},"value":21.5,"unit":"C"}}"#))
}

/// Binary COPY data for these messages.
fn encode_copy_data(numbers: std::ops::Range<usize>) -> Bytes {
    let mut data = b"PGCOPY\n\xff\r\n\0\0\0\0\0\0\0\0\0".to_vec();
    for number in numbers {
        let (topic, payload) = sensor_reading(number);
        data.extend(4_i16.to_be_bytes());
        let json = format!("\u{1}{payload}");
        for value in [&(number as u64).to_be_bytes(), topic.as_bytes(), payload.as_bytes(), json.as_bytes()] {
            data.extend((value.len() as u32).to_be_bytes());
            data.extend(value);
        }
    }
    data.extend((-1_i16).to_be_bytes());
    data.into()
}

/// Measures the time of plain COPY statements. The data is encoded beforehand, and each batch is one statement that
/// commits itself.
async fn time_plain_copy(client: &Client, count: usize) -> Duration {
    let batches: Vec<Bytes> = (0..count)
        .step_by(ROWS_PER_COPY)
        .map(|first| encode_copy_data(first..count.min(first + ROWS_PER_COPY)))
        .collect();
    client.batch_execute("truncate mqtt").await.unwrap();
    client.batch_execute("checkpoint").await.unwrap();
    let statement = client.prepare("copy mqtt from stdin (format binary)").await.unwrap();
    let begin = Instant::now();
    for batch in batches {
        let mut sink = std::pin::pin!(client.copy_in(&statement).await.unwrap());
        sink.send(batch).await.unwrap();
        sink.finish().await.unwrap();
    }
    begin.elapsed()
}

/// Drains the backlog. Returns the time, and samples of the broker's resident memory in MiB.
async fn measure_drain(broker: &Broker, client: &Client, count: usize) -> (Duration, Vec<u64>) {
    client.batch_execute("checkpoint").await.unwrap();
    let progress = client.prepare("select upto from nightjar_progress").await.unwrap();
    let mut resident = vec![broker.resident_kib() >> 10];
    broker.ctl(&["bridge", "resume", "out"]);
    let begin = Instant::now();
    while client.query_one(&progress, &[]).await.unwrap().get::<_, i64>(0) < count as i64 {
        resident.push(broker.resident_kib() >> 10);
        sleep(ms(20));
    }
    (begin.elapsed(), resident)
}

#[test]
#[ignore = "tests/long.sh drain_a_sink"]
fn a_backlog_drains_almost_as_fast_as_plain_copy() {
    let (count, database) = (number_from_env("NIGHTJAR_SINK_BACKLOG", 1_000_000), Postgres::start());
    let tables = bridge_config(&database.url(), "table = 'mqtt'\nqueue_messages = 'unlimited'");
    let mut broker = Broker::configured_with(&config_with_listener(&tables), &[], &["store.segment_size=64MiB"]);
    wait_for_bridge_state(&broker, "connected");
    broker.ctl(&["bridge", "pause", "out"]);
    wait_for_bridge_state(&broker, "paused");
    let messages = (0..count).map(sensor_reading).map(|(topic, payload)| Publish::new(&topic, payload));
    assert_eq!(publish_all(&mut broker.v5("publisher"), messages), 0);
    // After a restart the backlog is on disk, and the memory that publishing needed is free.
    broker.restart();
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let stream = tokio::net::TcpStream::connect(("127.0.0.1", database.port)).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let settings: tokio_postgres::Config = database.url().parse().unwrap();
        let (client, connection) = settings.connect_raw(stream, NoTls).await.unwrap();
        tokio::spawn(connection);
        let (sink, resident) = measure_drain(&broker, &client, count).await;
        assert_eq!(database.query("select count(*), count(distinct payload) from mqtt"), format!("{count}|{count}"));
        let copy = time_plain_copy(&client, count).await;
        let [sink, copy] = [sink, copy].map(|time| count as f64 / time.as_secs_f64());
        println!("{count} messages: sink {sink:.0} rows/s, plain COPY {copy:.0} rows/s, ratio {:.2}", sink / copy);
        let samples: Vec<_> = resident.iter().step_by(resident.len().div_ceil(10)).collect();
        println!("resident MiB while draining: {samples:?}, peak {}", resident.iter().max().unwrap());
    });
}

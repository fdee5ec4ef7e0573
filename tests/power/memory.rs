//! A service with a limit on its memory, which the kernel enforces: what it has accepted under that limit it can open under it.

use crate::support::burst::{absent_subscriber, publish_all};
use crate::support::service::{MemoryLimit, peak_mib};
use crate::support::{Client, Connect, Publish, secs, wait_until};

const LIMIT_MIB: u64 = 160;
const SETTINGS: &[&str] = &["store.shards=1", "store.segment_size=64MiB"];

#[test]
fn a_queue_that_is_larger_than_the_memory_is_opened_again() {
    const MESSAGES: usize = 20_000;
    let limit = MemoryLimit::new("queue", LIMIT_MIB);
    let mut broker = limit.start(SETTINGS);
    let reader = absent_subscriber(&broker, "reader", "t");
    let message = |number: usize| Publish::new("t", format!("{number:9000}"));
    assert_eq!(publish_all(&mut broker.v5("p"), (0..MESSAGES).map(message)), 0);
    let running = peak_mib(&broker);
    broker.crash();
    let started = peak_mib(&broker);
    let mut client = reader.open(&broker);
    (0..MESSAGES).for_each(|number| assert!(client.expect_publish().payload == message(number).payload));
    println!("a queue of 180 MB: {running} MiB to fill it, {started} to start, {} to read it", peak_mib(&broker));
    assert!(started < LIMIT_MIB * 4 / 5, "a start is above the mark: {started} MiB");
}

#[test]
fn retained_topics_up_to_the_limit_are_opened_again_and_can_be_deleted() {
    let limit = MemoryLimit::new("retained", LIMIT_MIB);
    let mut broker = limit.start(SETTINGS);
    let topics = |first: usize, count: usize, payload: &'static [u8]| {
        (first..first + count).map(move |number| Publish::new(&format!("t/{number}"), payload).retain())
    };
    let fill = |client: &mut Client| {
        let is_refused = |first: &usize| publish_all(client, topics(*first, 500, &[7; 900])) > 0;
        (0..500_000).step_by(500).find(is_refused).expect("memory is limited") + 500
    };
    let count = fill(&mut broker.v5("p"));
    assert!(count > 10_000, "only {count} topics");
    broker.crash();
    println!("{count} retained topics: {} MiB to start", peak_mib(&broker));

    // There is room for who cleans up, and what was freed is free although the process has not become smaller.
    let mut client = broker.v5("p");
    let count = count.max(fill(&mut client));
    assert_eq!(publish_all(&mut broker.v5("cleaner"), topics(0, count, &[])), 0);
    wait_until("new topics are taken again", secs(30), || client.retain("new", "x", 1) == 0);
    assert_eq!(broker.v5("new").subscribe("new", 0), 0);
}

/// A firmware image. The journal has it once for each device, and a start reads all of that.
#[test]
fn a_retained_message_in_many_queues_is_opened_again() {
    const DEVICES: usize = 40;
    const BYTES: usize = 5 << 20;
    let limit = MemoryLimit::new("image", LIMIT_MIB);
    let mut broker = limit.start(SETTINGS);
    broker.v5("p").retain("image", vec![7; BYTES], 1);
    let device = |number: usize| Connect::v5(&format!("device-{number}")).persistent().manual();
    let mut devices: Vec<Client> = (0..DEVICES).map(|number| device(number).open(&broker)).collect();
    for client in &mut devices {
        client.send_subscribe(&[("image", 1)], &[]);
    }
    for client in &mut devices {
        client.recv();
        assert_eq!(client.expect_publish().payload.len(), BYTES);
    }
    broker.crash();
    for number in 0..DEVICES {
        assert!(device(number).open(&broker).expect_publish().payload == [7; BYTES]);
    }
    broker.terminate();
    let tables = broker.data().join("sled/db").metadata().unwrap().len();
    assert!(tables < (DEVICES * BYTES / 4) as u64, "the tables have {} MiB", tables >> 20);
}

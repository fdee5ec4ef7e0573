//! The memory watermark with an allocator that does not report its free memory, such as those of musl and macOS.

use crate::start_with_fallbacks;
use crate::support::{Broker, Client, Connect, Publish, V5, secs, wait_until};

const LISTENER_CONFIG: &str = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n";
const QUOTA_EXCEEDED: u8 = 0x97;
const FILTER_BYTES: usize = 30_000;

/// Starts a broker whose watermark is 64 MiB above its initial memory use, and subscribes until it refuses. Also
/// returns the watermark in KiB.
fn start_near_memory_limit() -> (Broker, Client, u64) {
    let broker = start_with_fallbacks(Broker::prepare_with_config(LISTENER_CONFIG, &["mqtt.max_packet_size=64MiB"]));
    let watermark = broker.resident_kib() + (64 << 10);
    set_memory_watermark(&broker, watermark);
    let mut subscriber = Connect::v5("subscriber").keep_alive(0).open(&broker);
    let filter = |number: usize| format!("{number}{}", "x".repeat(FILTER_BYTES));
    let refused = (0..10_000).map(|number| subscriber.subscribe(&filter(number), 0)).find(|code| *code != 0);
    assert_eq!(refused, Some(QUOTA_EXCEEDED));
    broker.wait_log(&["memory is near limits.memory_high_watermark"]);
    (broker, subscriber, watermark)
}

fn set_memory_watermark(broker: &Broker, kib: u64) {
    broker.configure(&format!("{LISTENER_CONFIG}[limits]\nmemory_high_watermark = \"{kib}KiB\"\n"));
    assert!(!broker.reload().contains("not reloaded"));
}

fn accepts_a_client(broker: &Broker) -> bool {
    Connect::v5("new").open_any(broker).1 == 0
}

#[test]
fn overload_ends_when_memory_is_released() {
    let (broker, _subscriber, watermark) = start_near_memory_limit();
    // Subscriptions are refused at seven eighths of the watermark, so an incomplete packet must fill the rest.
    let packet = Publish::new("t", vec![1; watermark as usize * 1024 / 6]).encode(V5);
    let mut sender = broker.v5("sender");
    sender.try_send(&packet[..packet.len() - 1]);
    broker.wait_log(&["memory is above limits.memory_high_watermark"]);

    drop(sender);
    broker.wait_log(&["memory is below limits.memory_high_watermark again"]);
    wait_until("the memory is returned", secs(30), || broker.resident_kib() < watermark);
    assert!(accepts_a_client(&broker));
}

#[test]
fn a_client_that_left_is_replaced_although_resident_memory_stays_high() {
    let (broker, mut subscriber, _) = start_near_memory_limit();
    let leaving = broker.v5("leaving");
    // The broker measures its memory and counts its clients after each mebibyte of requested allocations.
    for _ in 0..=(1 << 20) / FILTER_BYTES {
        assert_eq!(subscriber.subscribe(&"y".repeat(FILTER_BYTES), 0), QUOTA_EXCEEDED);
    }
    let watermark = broker.resident_kib() / 20 * 19;
    set_memory_watermark(&broker, watermark);
    broker.wait_log(&["memory is above limits.memory_high_watermark"]);
    assert!(!accepts_a_client(&broker));

    leaving.disconnect();
    let mut replacement = None;
    wait_until("another client is accepted", secs(30), || {
        let (client, code) = Connect::v5("replacement").open_any(&broker);
        replacement = Some(client);
        code == 0
    });
    assert!(broker.resident_kib() > watermark);
    wait_until("further clients are refused", secs(30), || !accepts_a_client(&broker));
}

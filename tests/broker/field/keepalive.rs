//! F38 and F39: keep alive.

use crate::support::wire::{self, packet};
use crate::support::{Broker, Client, Connect, Packet, Publish, Read, V5, V311, ms, prop, secs};
use std::time::{Duration, Instant};

/// Calls `send` `times` times, once per `interval`. The connection must stay open.
fn expect_kept_alive_by(client: &mut Client, interval: Duration, times: usize, mut send: impl FnMut(&mut Client)) {
    for n in 0..times {
        std::thread::sleep(interval);
        send(client);
        match client.read_packet(ms(300)) {
            Read::Packet(Packet::Pingresp) | Read::Timeout => {}
            other => panic!("after packet {n}: {other:?}"),
        }
    }
}

fn send_pingreq(client: &mut Client) {
    client.send(&[0xc0, 0]);
}

/// Checks that one packet restarts a keep alive of 4 s. A delay in the test can only lengthen the measured time.
fn expect_keep_alive_restarted_by(client: &mut Client, send: impl FnOnce(&mut Client)) {
    client.expect_nothing_for(secs(2));
    let start = Instant::now();
    send(client);
    client.expect_closed_by_broker(&[0x8d]);
    assert!(start.elapsed() > ms(5900), "cut after {:?}", start.elapsed());
}

#[test]
fn f38_server_keep_alive_applies_only_to_v5_clients() {
    let broker = Broker::with(&["mqtt.server_keep_alive=3s"]);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut old = Connect::v311("old").keep_alive(10).open(&broker);
            expect_kept_alive_by(&mut old, secs(9), 2, send_pingreq);
        });
        scope.spawn(|| {
            let mut new = Connect::v5("new").keep_alive(10).open(&broker);
            assert_eq!(wire::number(&new.connack, prop::SERVER_KEEP_ALIVE), Some(3));
            expect_kept_alive_by(&mut new, ms(2200), 3, send_pingreq);
            let start = Instant::now();
            new.ping();
            new.expect_closed_by_broker(&[0x8d]);
            let after = start.elapsed();
            assert!(after > ms(4300) && after < ms(7200), "cut after {after:?}");
        });
    });
}

#[test]
fn f39_no_client_is_disconnected_before_one_and_a_half_keep_alives() {
    let broker = Broker::with(&["limits.packet_timeout=8s"]);
    let broker = &broker;
    std::thread::scope(|scope| {
        for version in [V311, V5] {
            scope.spawn(move || {
                let mut pings = Connect::of(version, &format!("pings{version}")).keep_alive(4).open(broker);
                expect_keep_alive_restarted_by(&mut pings, Client::ping);
            });
            scope.spawn(move || {
                let mut publishes = Connect::of(version, &format!("publishes{version}")).keep_alive(4).open(broker);
                expect_keep_alive_restarted_by(&mut publishes, |c| {
                    c.send_publish(Publish::new("t", "x"));
                });
            });
            scope.spawn(move || {
                let mut drips = Connect::of(version, &format!("drips{version}")).keep_alive(4).open(broker);
                let bytes = packet(0x30, &[0; 1000]);
                let start = Instant::now();
                for byte in bytes {
                    if !drips.try_send(&[byte]) {
                        break;
                    }
                    match drips.read_packet(secs(1)) {
                        Read::Closed | Read::Packet(Packet::Disconnect { .. }) => break,
                        Read::Timeout => {}
                        other => panic!("{other:?}"),
                    }
                    assert!(start.elapsed() < secs(14), "half a packet was waited for too long");
                }
                assert!(start.elapsed() > ms(5500), "cut after {:?}", start.elapsed());
            });
        }
    });
}

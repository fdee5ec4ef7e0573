//! Attacks on authentication: guessed credentials and forged client addresses.

use crate::support::{Client, Connect, Packet, Read, Stream, V5, V311, ms, secs, wait_until};
use crate::target::{
    ATTACKER_ADDRESS, ATTACKER_PASSWORD, AttackedBroker, LOAD_BALANCER_ADDRESS, connect_from, is_closed,
    send_until_closed,
};
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

/// Sends wrong passwords from many addresses, for existing and unknown users.
#[test]
fn a_flood_of_wrong_passwords_leads_to_a_ban() {
    let target = AttackedBroker::start_with_config("", "");
    let is_ongoing = target.start_attack_timer();
    let codes: [AtomicUsize; 256] = std::array::from_fn(|_| AtomicUsize::new(0));
    let count = |code: usize| codes[code].load(Ordering::SeqCst);
    // Continue at least until an address is banned.
    let is_ongoing = || is_ongoing() || count(0x8a) == 0;
    thread::scope(|scope| {
        for thread in 0..4_u8 {
            let (target, is_ongoing, codes) = (&target, &is_ongoing, &codes);
            scope.spawn(move || {
                for number in 0_u32.. {
                    if !is_ongoing() {
                        break;
                    }
                    let source = Ipv4Addr::new(127, 0, 1 + thread, 1 + (number % 2) as u8);
                    let user = if number % 2 == 0 { "mallory".to_owned() } else { format!("nobody-{number}") };
                    let mut client = Client::over(Stream::Tcp(connect_from(source, target.port).unwrap()), V5);
                    let password = format!("{ATTACKER_PASSWORD}-{number}");
                    client.try_send(&Connect::v5("guess").user(&user, Some(password.as_bytes())).encode());
                    match client.read_packet(secs(20)) {
                        Read::Packet(Packet::Connack { code, .. }) => {
                            codes[usize::from(code)].fetch_add(1, Ordering::SeqCst)
                        }
                        other => panic!("{other:?}"),
                    };
                }
            });
        }
        while is_ongoing() {
            target.time_honest_login("late");
            thread::sleep(ms(50));
        }
    });
    assert_eq!(count(0), 0);
    assert!(count(0x86) > 0, "wrong");
    assert!(count(0x8a) > 0, "banned");
    target.wait_log(&["refused", "127.0.", "mallory"]);
    // Two password hashes at a time need 19 MiB each, and the allocator keeps some of it.
    target.finish(96);
}

/// Sends new user names of 64 KiB each. The broker's record of failed logins must stay small.
#[test]
fn long_unknown_user_names_are_not_stored() {
    let target = AttackedBroker::start("");
    let is_ongoing = target.start_attack_timer();
    let name = "x".repeat(65_000);
    let mut number = 0_u32;
    while is_ongoing() || number < 2_000 {
        number += 1;
        let source = Ipv4Addr::new(127, 1, (number / 200) as u8, 1 + (number % 200) as u8);
        let mut client = Client::over(Stream::Tcp(connect_from(source, target.port).unwrap()), V311);
        client.try_send(&Connect::v311("long").user(&format!("{number}{name}"), None).encode());
        match client.read_packet(secs(20)) {
            Read::Packet(Packet::Connack { code: 1.., .. }) => {}
            other => panic!("{other:?}"),
        }
    }
    assert!(target.log().len() < 4 * 1024 * 1024 + number as usize * 1_000, "long names fill the log");
    target.finish(48);
}

/// Sends PROXY headers that are forged, malformed, too long or endless.
#[test]
fn forged_proxy_headers_are_rejected() {
    let target = AttackedBroker::start("connect_timeout = \"2s\"");
    let connect = Connect::v311("proxied").user("mallory", Some(ATTACKER_PASSWORD.as_bytes())).encode();
    let header = b"PROXY TCP4 10.9.9.9 127.0.0.1 1000 1883\r\n";
    // Send a header from an untrusted address and to a listener without PROXY protocol, then malformed headers from the
    // load balancer.
    for (source, port) in [(ATTACKER_ADDRESS, target.proxy_port), (LOAD_BALANCER_ADDRESS, target.port)] {
        let stream = connect_from(source, port).unwrap();
        send_until_closed(&stream, header);
        send_until_closed(&stream, &connect);
        wait_until("the connection is closed", secs(10), || is_closed(&stream));
    }
    let signature = b"\r\n\r\n\0\r\nQUIT\n";
    let long = [&signature[..], &[0x21, 0x11, 0xff, 0xff], &[0; 2_000]].concat();
    let endless = [&b"PROXY TCP4 "[..], &[b' '; 600]].concat();
    let short = [&signature[..], &[0x21, 0x11, 0, 4], &[10, 9, 9, 9]].concat();
    for header in
        [&long[..], &short, b"PROXY TCP4 \r\n", b"PROXY TCP4 10.9.9.9.9 1 2 3\r\n", &endless, b"PROXY", &connect]
    {
        let streams: Vec<_> =
            (0..50).map(|_| connect_from(LOAD_BALANCER_ADDRESS, target.proxy_port).unwrap()).collect();
        for stream in &streams {
            send_until_closed(stream, header);
        }
        wait_until("all are closed", secs(10), || streams.iter().all(is_closed));
    }
    // A valid header is still accepted.
    let mut client = Client::over(Stream::Tcp(connect_from(LOAD_BALANCER_ADDRESS, target.proxy_port).unwrap()), V311);
    client.send(header);
    client.send(&connect);
    assert!(matches!(client.read_packet(secs(10)), Read::Packet(Packet::Connack { code: 0, .. })));
    target.wait_log(&["127.0.0.2", "only trusted_proxies may connect here"]);
    target.wait_log(&["127.0.0.3", "PROXY protocol: the header is too long"]);
    target.wait_log(&["10.9.9.9", "proxied"]);
    target.finish(32);
}

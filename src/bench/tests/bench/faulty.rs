//! A fake broker that injects one fault. It serves one subscriber and one publisher of small QoS 0 or 1 messages.

use std::io::{BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

const CONNACK: [u8; 4] = [0x20, 2, 0, 0];
/// The number of topics in the `retained` benchmark at the scale of these tests.
pub(crate) const RETAINED_TOPIC_COUNT: usize = 2_000;

/// The fault that the broker applies to the third message.
#[derive(Clone, Copy)]
pub(crate) enum InjectedFault {
    None,
    Lose,
    Repeat,
    /// Drops the third message, and resends the fourth indefinitely.
    LoseAndResend,
    Reorder,
    Lengthen,
    FlipLastBit,
    ChangeTopic,
    LowerQos,
    /// Delays the third and every later message by 50 ms.
    SlowDown,
}

/// Starts the faulty broker, which runs until the publisher disconnects.
pub(crate) fn start(fault: InjectedFault) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || serve(&listener, fault));
    address
}

fn serve(listener: &TcpListener, fault: InjectedFault) -> Option<()> {
    let _probe = accept_subscriber(listener)?;
    let mut subscriber = accept_subscriber(listener)?;
    let mut publisher = accept_and_send_connack(listener)?;

    for number in 1.. {
        let mut message = read_packet(&mut publisher)?;
        if message[0] & 6 != 0 {
            send_puback(&mut publisher, &message)?;
        }
        let last_of_topic = end_of_topic(&message) - 1;
        match (fault, number) {
            (InjectedFault::Lose | InjectedFault::LoseAndResend, 3) => message.clear(),
            (InjectedFault::Repeat, 3) => message = message.repeat(2),
            (InjectedFault::LoseAndResend, 4) => resend_until_disconnected(&subscriber, &message),
            (InjectedFault::Reorder, 3) => message = [read_packet(&mut publisher)?, message].concat(),
            (InjectedFault::Lengthen, 3) => {
                message[1] += 1;
                message.push(0);
            }
            (InjectedFault::FlipLastBit, 3) => *message.last_mut()? ^= 1,
            (InjectedFault::ChangeTopic, 3) => message[last_of_topic] = b'x',
            (InjectedFault::LowerQos, 3) => downgrade_to_qos0(&mut message),
            (InjectedFault::SlowDown, 3..) => thread::sleep(Duration::from_millis(50)),
            _ => {}
        }
        subscriber.get_mut().write_all(&message).ok()?;
    }
    None
}

/// Resends `message` every second until the subscriber disconnects.
fn resend_until_disconnected(subscriber: &BufReader<TcpStream>, message: &[u8]) {
    let (mut socket, message) = (subscriber.get_ref().try_clone().unwrap(), message.to_vec());
    thread::spawn(move || {
        while socket.write_all(&message).is_ok() {
            thread::sleep(Duration::from_secs(1));
        }
    });
}

/// Starts a broker that stores retained messages. For each byte in `first_bytes`, it sends all stored messages to the
/// subscriber with that byte as their packet type and flags, then waits 30 ms.
pub(crate) fn start_retaining_broker(first_bytes: &'static [u8]) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        let _probe = accept_subscriber(&listener)?;
        let mut publisher = accept_and_send_connack(&listener)?;
        let mut stored = Vec::new();
        while stored.len() < RETAINED_TOPIC_COUNT {
            stored.push(receive_and_downgrade(&mut publisher)?);
        }
        let mut subscriber = accept_subscriber(&listener)?;
        for &first in first_bytes {
            stored.iter_mut().for_each(|message| message[0] = first);
            subscriber.get_mut().write_all(&stored.concat()).ok()?;
            thread::sleep(Duration::from_millis(30));
        }
        // Acknowledge the messages with which the benchmark deletes the retained topics.
        std::iter::from_fn(|| receive_and_downgrade(&mut publisher)).last()
    });
    address
}

/// Reads and acknowledges a QoS 1 message, and returns it downgraded to QoS 0.
fn receive_and_downgrade(publisher: &mut BufReader<TcpStream>) -> Option<Vec<u8>> {
    let mut message = read_packet(publisher)?;
    send_puback(publisher, &message)?;
    downgrade_to_qos0(&mut message);
    Some(message)
}

fn send_puback(publisher: &mut BufReader<TcpStream>, message: &[u8]) -> Option<()> {
    let id = &message[end_of_topic(message)..];
    publisher.get_mut().write_all(&[0x40, 2, id[0], id[1]]).ok()
}

fn downgrade_to_qos0(message: &mut Vec<u8>) {
    let id = end_of_topic(message);
    message.drain(id..id + 2);
    (message[0], message[1]) = (0x30, message[1] - 2);
}

fn end_of_topic(message: &[u8]) -> usize {
    4 + usize::from(message[3])
}

fn accept_subscriber(listener: &TcpListener) -> Option<BufReader<TcpStream>> {
    let mut client = accept_and_send_connack(listener)?;
    let subscribe = read_packet(&mut client)?;
    client.get_mut().write_all(&[0x90, 3, subscribe[2], subscribe[3], *subscribe.last()?]).ok()?;
    Some(client)
}

fn accept_and_send_connack(listener: &TcpListener) -> Option<BufReader<TcpStream>> {
    let mut client = BufReader::new(listener.accept().ok()?.0);
    read_packet(&mut client)?;
    client.get_mut().write_all(&CONNACK).ok()?;
    Some(client)
}

/// Reads one packet, which must be shorter than 128 bytes.
fn read_packet(client: &mut BufReader<TcpStream>) -> Option<Vec<u8>> {
    let mut packet = vec![0; 2];
    client.read_exact(&mut packet).ok()?;
    packet.resize(2 + usize::from(packet[1]), 0);
    client.read_exact(&mut packet[2..]).ok()?;
    Some(packet)
}

//! A publisher that retries until its message is acknowledged, also after refusals and disconnects.

use crate::support::client::ack_bytes;
use crate::support::wire::{PUBACK, PUBCOMP, PUBREC, PUBREL};
use crate::support::{Client, Connect, Packet, Publish, Read, ms, secs};
use std::time::{Duration, Instant};

/// A publisher with a persistent session that retries until its message is acknowledged.
#[derive(Debug)]
pub(crate) struct RetryingPublisher {
    connect: Connect,
    /// The ports of the nodes to try in turn.
    ports: Vec<u16>,
    client: Option<Client>,
    id: u16,
}

impl RetryingPublisher {
    pub(crate) fn for_port(port: u16, name: &str) -> Self {
        Self::for_ports(vec![port], name)
    }

    /// A publisher that starts at the first of these ports, and tries the next one when it cannot connect.
    pub(crate) fn for_ports(ports: Vec<u16>, name: &str) -> Self {
        Self { connect: Connect::v5(name).persistent().manual(), ports, client: None, id: 0 }
    }

    /// Disconnects. The next message is sent to the first of these ports that accepts the connection.
    pub(crate) fn switch_ports(&mut self, ports: Vec<u16>) {
        (self.ports, self.client) = (ports, None);
    }

    /// Publishes a message. Returns how long it took until it was acknowledged.
    #[track_caller]
    pub(crate) fn publish(&mut self, topic: &str, payload: &str, qos: u8) -> Duration {
        self.publish_message(&Publish::new(topic, payload).qos(qos))
    }

    /// Like [`Self::publish`], for a prepared message.
    #[track_caller]
    pub(crate) fn publish_message(&mut self, message: &Publish) -> Duration {
        let begin = Instant::now();
        let mut message = self.with_new_id(message);
        let mut received = false;
        while begin.elapsed() < secs(60) {
            let Some(client) = self.client_or_connect() else {
                std::thread::sleep(ms(20));
                continue;
            };
            if !received {
                let wanted = if message.qos == 1 { PUBACK } else { PUBREC };
                let answer = send_and_wait_for_ack(client, &message.encode(5), wanted, message.id);
                message.dup = true;
                match answer {
                    None => {
                        self.client = None;
                        continue;
                    }
                    Some(code) if code >= 0x80 => {
                        message = self.with_new_id(&message);
                        std::thread::sleep(ms(50));
                        continue;
                    }
                    Some(_) => received = true,
                }
            }
            if message.qos == 2 {
                let Some(client) = self.client_or_connect() else { continue };
                if send_and_wait_for_ack(client, &ack_bytes(PUBREL, message.id), PUBCOMP, message.id).is_none() {
                    self.client = None;
                    continue;
                }
            }
            return begin.elapsed();
        }
        panic!("not taken: {message:?}");
    }

    fn with_new_id(&mut self, message: &Publish) -> Publish {
        self.id = self.id % 65_535 + 1;
        Publish { id: self.id, dup: false, ..message.clone() }
    }

    fn client_or_connect(&mut self) -> Option<&mut Client> {
        if self.client.is_none() {
            self.client = self.connect.try_open(self.ports[0], secs(5));
            if self.client.is_none() {
                self.ports.rotate_left(1);
            }
        }
        self.client.as_mut()
    }
}

/// Sends the bytes. Returns the reason code of the acknowledgement, if one arrives.
fn send_and_wait_for_ack(client: &mut Client, bytes: &[u8], kind: u8, id: u16) -> Option<u8> {
    if !client.try_send(bytes) {
        return None;
    }
    let begin = Instant::now();
    while begin.elapsed() < secs(10) {
        match client.read_packet(secs(1)) {
            Read::Packet(Packet::Ack { kind: ack_kind, id: by, code, .. }) if (ack_kind, by) == (kind, id) => {
                return Some(code);
            }
            Read::Packet(Packet::Disconnect { .. }) | Read::Closed => return None,
            Read::Packet(_) | Read::Timeout => {}
        }
    }
    None
}

//! Programs that embed the broker. This file and `panics` test `node::run`, and the other modules test `Builder`.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod builder;
mod host;
mod manual;
mod panics;

use nightjar::config::Sources;
use nightjar::node;
use nightjar::platform::clock::Clock;
use nightjar_mqtt::{
    Ack, Connect, Disconnect, MAX_PACKET_SIZE, Packet, Publish, QoS, ReasonCode, Subscribe, SubscriptionOptions,
    Version, decode, encode, frame,
};
use nightjar_test_support::broker::free_port;
use nightjar_test_support::{WAIT_TIMEOUT, wait_until};
use rustix::process::{Signal, getpid, kill_process};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

struct Client {
    socket: TcpStream,
    received: Vec<u8>,
}

impl Client {
    fn connect(address: &str, id: &str) -> Self {
        let socket = TcpStream::connect(address).unwrap();
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let mut client = Self { socket, received: Vec::new() };
        client.send(&Packet::Connect(Box::new(Connect::new(Version::V5, id))));
        let Packet::ConnAck(answer) = client.receive() else { panic!("CONNACK expected") };
        assert_eq!(answer.reason, ReasonCode::Success);
        client
    }

    fn send(&mut self, packet: &Packet) {
        let mut bytes = Vec::new();
        encode(packet, Version::V5, &mut bytes);
        self.socket.write_all(&bytes).unwrap();
    }

    fn receive(&mut self) -> Packet {
        loop {
            if let Some(frame) = frame::peek(&self.received, MAX_PACKET_SIZE, Version::V5).unwrap() {
                let (packet, size) = (decode(&frame, Version::V5).unwrap(), frame.size);
                self.received.drain(..size);
                return packet;
            }
            let mut buffer = [0; 1024];
            let count = self.socket.read(&mut buffer).unwrap();
            assert_ne!(count, 0, "the node has closed the connection");
            self.received.extend_from_slice(&buffer[..count]);
        }
    }

    fn disconnect(mut self) {
        self.send(&Packet::Disconnect(Disconnect::new(ReasonCode::Success)));
    }
}

#[test]
fn a_node_starts_in_the_process_delivers_a_message_and_stops() {
    let directory = tempfile::tempdir().unwrap();
    let address = format!("127.0.0.1:{}", free_port());
    // List every field, because adding a field would break a user's program that does the same.
    let sources = Sources {
        file: None,
        environment: Vec::new(),
        set: ["store.segment_size=1MiB", "store.reserve=1MiB", "admin.address=off"].map(str::to_owned).into(),
        data: Some(directory.path().join("data")),
        listen: vec![address.clone()],
        anonymous: true,
        overrides: None,
    };
    let loaded = node::load(&sources, &Clock::machine()).unwrap();
    let running = std::thread::spawn(move || node::run(&sources, loaded));
    wait_until("the node listens", WAIT_TIMEOUT, || running.is_finished() || TcpStream::connect(&address).is_ok());
    assert!(!running.is_finished(), "the node has ended: {:?}", running.join());

    let mut subscriber = Client::connect(&address, "subscriber");
    let options = SubscriptionOptions { qos: QoS::AtLeastOnce, ..SubscriptionOptions::default() };
    let filters = vec![("plant/+".to_owned(), options)];
    subscriber.send(&Packet::Subscribe(Subscribe { packet_id: 1, properties: Default::default(), filters }));
    let Packet::SubAck(answer) = subscriber.receive() else { panic!("SUBACK expected") };
    assert_eq!(answer.codes, [ReasonCode::granted(QoS::AtLeastOnce)]);

    let mut publisher = Client::connect(&address, "publisher");
    let (topic, payload) = ("plant/temperature".to_owned(), b"21.5".to_vec());
    let sent = Publish { qos: QoS::AtLeastOnce, packet_id: 7, topic, payload, ..Publish::default() };
    publisher.send(&Packet::Publish(sent.clone()));
    let Packet::PubAck(answer) = publisher.receive() else { panic!("PUBACK expected") };
    assert_eq!((answer.packet_id, answer.reason), (7, ReasonCode::Success));

    let Packet::Publish(received) = subscriber.receive() else { panic!("PUBLISH expected") };
    subscriber.send(&Packet::PubAck(Ack::new(received.packet_id, ReasonCode::Success)));
    assert_eq!((received.topic, received.payload, received.qos), (sent.topic, sent.payload, sent.qos));
    subscriber.disconnect();
    publisher.disconnect();

    kill_process(getpid(), Signal::TERM).unwrap();
    wait_until("the node stops", WAIT_TIMEOUT, || running.is_finished());
    running.join().unwrap().unwrap();
}

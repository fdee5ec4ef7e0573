//! A broker for one subscriber and one publisher of small messages at QoS 0, which makes one mistake.

use std::io::{BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;

const CONNACK: [u8; 4] = [0x20, 2, 0, 0];

/// What it does to the third message.
#[derive(Clone, Copy)]
pub(crate) enum Mistake {
    None,
    Lose,
    Repeat,
    Reorder,
    Damage,
}

/// Serves until the publisher has left.
pub(crate) fn start(mistake: Mistake) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || serve(&listener, mistake));
    address
}

fn serve(listener: &TcpListener, mistake: Mistake) -> Option<()> {
    let mut subscriber = accept(listener)?;
    let subscribe = read(&mut subscriber)?;
    subscriber.get_mut().write_all(&[0x90, 3, subscribe[2], subscribe[3], 0]).ok()?;
    let mut publisher = accept(listener)?;

    for number in 1.. {
        let message = read(&mut publisher)?;
        let output = match mistake {
            Mistake::Lose if number == 3 => Vec::new(),
            Mistake::Repeat if number == 3 => message.repeat(2),
            Mistake::Reorder if number == 3 => [read(&mut publisher)?, message].concat(),
            Mistake::Damage if number == 3 => [&[message[0], message[1] + 1], &message[2..], &[0]].concat(),
            _ => message,
        };
        subscriber.get_mut().write_all(&output).ok()?;
    }
    None
}

fn accept(listener: &TcpListener) -> Option<BufReader<TcpStream>> {
    let mut client = BufReader::new(listener.accept().ok()?.0);
    read(&mut client)?;
    client.get_mut().write_all(&CONNACK).ok()?;
    Some(client)
}

/// A whole packet, of less than 128 bytes.
fn read(client: &mut BufReader<TcpStream>) -> Option<Vec<u8>> {
    let mut packet = vec![0; 2];
    client.read_exact(&mut packet).ok()?;
    packet.resize(2 + usize::from(packet[1]), 0);
    client.read_exact(&mut packet[2..]).ok()?;
    Some(packet)
}

//! Runs a broker inside this program: `cargo run --example embed`. See `docs/embedding.md`.

use nightjar::{Builder, Message};

/// Starts a broker on a free port, publishes a message and receives it.
pub fn main() -> Result<(), nightjar::Error> {
    let broker = Builder::new().in_memory().listen("127.0.0.1:0").start()?;
    if let Some(address) = broker.local_addr() {
        println!("MQTT clients can connect to {address}");
    }

    let mut readings = broker.blocking_subscribe("plant/+")?;
    broker.blocking_publish(Message::new("plant/temperature", "21.5"))?;
    let message = readings.blocking_recv()?;
    println!("{}: {}", message.topic, String::from_utf8_lossy(&message.payload));

    broker.shutdown()
}

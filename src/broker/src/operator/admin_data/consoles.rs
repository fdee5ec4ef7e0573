//! Reports the messages that the dashboard's MQTT consoles publish, so that the admin API can audit them.

use crate::Broker;
use crate::core::outbound::client::ClientHandle;
use crate::operator::OperatorHandle;
use nightjar_mqtt::ReasonCode;
use nightjar_transport::ClientAddress;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

/// A message from a console.
#[derive(Clone, Copy, Debug)]
pub struct ConsolePublish<'a> {
    /// The topic.
    pub topic: &'a str,
    /// Whether the message is a will, which the broker publishes if the connection is lost.
    pub is_will: bool,
    /// Whether the message deletes the topic's retained message.
    pub deletes_retained: bool,
    /// Whether the broker has accepted the message.
    pub code: ReasonCode,
}

type Observer = Arc<dyn Fn(ConsolePublish<'_>) + Send + Sync>;

/// The observer of each console, by the console's address.
#[derive(Default)]
pub(crate) struct ConsoleObservers(Mutex<HashMap<SocketAddr, Observer>>);

/// Removes a console's observer when it is dropped.
pub struct ConsoleObserverGuard {
    broker: Arc<Broker>,
    address: SocketAddr,
}

impl Drop for ConsoleObserverGuard {
    fn drop(&mut self) {
        self.broker.console_observers.0.lock().remove(&self.address);
    }
}

#[cold]
pub(crate) fn report_console_publish(broker: &Broker, client: &ClientHandle, publish: ConsolePublish<'_>) {
    let ClientAddress::Ip(address) = &client.info.ingress.client_address else { return };
    let observer = broker.console_observers.0.lock().get(address).cloned();
    observer.into_iter().for_each(|observer| observer(publish));
}

impl OperatorHandle {
    /// Calls `observer` for each message of the console with this address. It runs on an event loop, and must not block.
    #[must_use]
    pub fn observe_console(
        &self,
        address: SocketAddr,
        observer: impl Fn(ConsolePublish<'_>) + Send + Sync + 'static,
    ) -> ConsoleObserverGuard {
        self.broker.console_observers.0.lock().insert(address, Arc::new(observer));
        ConsoleObserverGuard { broker: Arc::clone(&self.broker), address }
    }
}

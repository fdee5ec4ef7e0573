//! One event-loop thread's part of the broker: its tasks, and its socket of each listener.

use crate::Broker;
use crate::core::connect::accept::admit_socket;
use crate::core::connect::consumer;
use crate::core::consumer::ConsumerRequest;
use crate::core::listener::Listener;
use crate::core::outbound::event_loop::EventLoop;
use crate::core::outbound::flush;
use crate::core::outbound::write_gate::WriteGate;
use crate::core::stats;
use nightjar_platform::net::{TcpStream, UnixStream};
use nightjar_platform::task;
use nightjar_transport::{Acceptor, NewSocket};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

/// How long to pause when the system has no file descriptors left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The broker's state on one event-loop thread.
pub struct Worker {
    broker: Arc<Broker>,
    event_loop: Arc<EventLoop>,
}

impl Worker {
    /// Starts the tasks of an event-loop thread, on the runtime of this thread. The first thread also handles expiry,
    /// `$SYS` and client events.
    pub(crate) fn start(broker: &Arc<Broker>, first: bool, sys_interval: Option<Duration>) -> Self {
        stats::set_thread_counters(broker.counters.register_thread());
        let write_gate = broker.cluster.is_resuming_closure().map(WriteGate::new);
        let event_loop = Arc::new(EventLoop { write_gate, ..EventLoop::default() });
        task::spawn({
            let event_loop = Arc::clone(&event_loop);
            async move {
                if let Some(gate) = &event_loop.write_gate {
                    gate.run().await;
                }
            }
        });
        task::spawn(flush::run_flusher(Arc::clone(&event_loop)));
        task::spawn({
            let event_loop = Arc::clone(&event_loop);
            let clock = broker.clock.clone();
            async move { event_loop.timers.run(clock).await }
        });
        if first {
            crate::core::spawn_tasks(broker);
            crate::history::spawn_tasks(broker);
            crate::access::spawn_tasks(broker);
            crate::bridging::spawn_tasks(broker);
            crate::observe::spawn_tasks(broker, sys_interval);
        }
        Self { broker: Arc::clone(broker), event_loop }
    }

    /// Accepts connections of `listener` on this thread until the listener is closed, the broker stops, or `moved`
    /// signals that the listener uses other sockets. Connections that are pending at the move are still accepted.
    pub fn accept_until(
        &self,
        acceptor: Acceptor,
        listener: Arc<Listener>,
        moved: impl Future<Output = ()> + Send + 'static,
    ) {
        let (broker, event_loop) = (Arc::clone(&self.broker), Arc::clone(&self.event_loop));
        broker.listeners.register(&listener);
        task::spawn(async move {
            let serve_socket = |socket| {
                stats::add(|s| &s.sockets_opened, 1);
                admit_socket(&broker, &event_loop, &listener, socket);
            };
            let (mut closed, mut moved) = (pin!(listener.wait_closed()), pin!(moved));
            while !broker.drain.is_stopping() {
                let accepted = tokio::select! {
                    biased;
                    () = &mut closed => return,
                    () = &mut moved => return acceptor.close().into_iter().for_each(serve_socket),
                    accepted = acceptor.accept() => accepted,
                };
                match accepted {
                    Ok(socket) => serve_socket(socket),
                    Err(error) => {
                        tracing::warn!(%error, listener = %listener.name, "cannot accept a connection");
                        task::sleep(ACCEPT_RETRY_DELAY).await;
                    }
                }
            }
        });
    }
}

/// A client that was accepted elsewhere, and belongs to no runtime.
pub enum AdoptedSocket {
    /// A socket on which a WebSocket connection has begun.
    WebSocket {
        /// The TCP socket.
        stream: std::net::TcpStream,
        /// The client's address.
        address: SocketAddr,
        /// The bytes that were already read from the socket.
        rest: Vec<u8>,
    },
    /// One end of a socket pair whose other end is in this process.
    Pair(std::os::unix::net::UnixStream),
    /// A consumer, which needs no socket.
    Consumer(ConsumerRequest),
}

impl Worker {
    /// Serves the client on this thread as a connection of `listener`.
    pub fn adopt(&self, adopted: AdoptedSocket, listener: &Arc<Listener>) {
        let socket = match adopted {
            AdoptedSocket::WebSocket { stream, address, rest } => {
                TcpStream::from_std(stream).map(|stream| NewSocket::WebSocket(stream, address, rest))
            }
            AdoptedSocket::Pair(stream) => UnixStream::from_std(stream).map(NewSocket::Unix),
            AdoptedSocket::Consumer(request) => {
                let (broker, event_loop) = (Arc::clone(&self.broker), Arc::clone(&self.event_loop));
                task::spawn_isolated(consumer::serve(broker, event_loop, Arc::clone(listener), request));
                return;
            }
        };
        match socket {
            Ok(socket) => admit_socket(&self.broker, &self.event_loop, listener, socket),
            Err(error) => tracing::warn!(%error, listener = %listener.name, "cannot register an internal connection"),
        }
    }
}

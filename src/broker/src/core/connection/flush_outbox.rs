//! Drains both directions of a socket before it is closed.

use crate::core::connection::read::READ_BUFFER;
use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::socket_state::SocketState;
use nightjar_platform::task;
use std::future::poll_fn;
use std::io;
use std::sync::Arc;

/// Reads and discards all input until the client closes its socket.
pub(super) async fn discard_input(client: Arc<ClientHandle>) {
    loop {
        match READ_BUFFER.with(|buffer| client.read(&mut buffer.borrow_mut())) {
            Ok(0) => return,
            Ok(_) => task::yield_now().await,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                if poll_fn(|context| client.stream.poll_read_ready(context)).await.is_err() {
                    return;
                }
            }
            Err(_) => return,
        }
    }
}

/// Waits until everything in the client's outbox is written to the socket, by any thread.
pub(super) async fn drain_outbox(client: Arc<ClientHandle>) {
    loop {
        client.flush();
        let (is_done, blocked) = {
            let state = client.lock();
            let written = state.outbox.is_empty() && !state.socket_state.is_writing() && !client.stream.holds_back();
            (state.socket_state == SocketState::Broken || written, state.socket_state.is_full())
        };
        if is_done {
            return;
        }
        if blocked {
            poll_fn(|context| client.poll_flush_when_writable(context)).await;
        } else {
            task::yield_now().await;
        }
    }
}

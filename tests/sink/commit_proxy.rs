//! A proxy for PostgreSQL that interferes with the COMMIT of a batch.

use crate::support::wait_until;
use crate::{CONDITION_TIMEOUT, servers};
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};
use std::thread;

/// What happens to the next COMMIT that follows a COPY.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CommitFault {
    /// The server commits. The proxy discards its response and closes the connection.
    LoseResponse,
    /// Like `LoseResponse`, but the connection stays open.
    WithholdResponse,
    /// The server never receives the COMMIT, so the transaction stays open with its locks.
    WithholdCommit,
}

#[derive(Default)]
struct ProxyState {
    pending_fault: Mutex<Option<CommitFault>>,
    fault_triggered: AtomicBool,
}

pub(crate) struct CommitProxy {
    pub(crate) url: String,
    state: Arc<ProxyState>,
}

impl CommitProxy {
    pub(crate) fn start_for_port(port: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = Self { url: servers::postgres_url(listener.local_addr().unwrap().port()), state: Arc::default() };
        let state = Arc::clone(&proxy.state);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let (server, state) = (TcpStream::connect(("127.0.0.1", port)).unwrap(), Arc::clone(&state));
                thread::spawn(move || relay_connection(&client, &server, &state));
            }
        });
        proxy
    }

    /// Runs `publish`, and waits until the fault has happened once.
    #[track_caller]
    pub(crate) fn inject_fault(&self, fault: CommitFault, publish: impl FnOnce()) {
        *self.state.pending_fault.lock().unwrap() = Some(fault);
        publish();
        wait_until("the sink commits", CONDITION_TIMEOUT, || self.state.fault_triggered.swap(false, SeqCst));
    }
}

fn relay_connection(client: &TcpStream, server: &TcpStream, state: &ProxyState) {
    let applied = Mutex::new(None);
    thread::scope(|scope| {
        scope.spawn(|| {
            // A response can arrive in several pieces. Signal only once, or the next `inject_fault` would return early.
            let mut is_first = true;
            forward_chunks(server, client, |_| {
                let Some(fault) = *applied.lock().unwrap() else { return true };
                if fault != CommitFault::WithholdCommit && std::mem::take(&mut is_first) {
                    state.fault_triggered.store(true, SeqCst);
                }
                if fault == CommitFault::LoseResponse {
                    let _ = client.shutdown(Shutdown::Both);
                }
                false
            });
            let _ = client.shutdown(Shutdown::Both);
        });
        let mut has_copied = false;
        forward_chunks(client, server, |bytes| {
            let contains = |part: &[u8]| bytes.windows(part.len()).any(|window| window == part);
            has_copied |= contains(b"PGCOPY");
            let mut applied = applied.lock().unwrap();
            if has_copied && applied.is_none() && contains(b"commit\0") {
                *applied = state.pending_fault.lock().unwrap().take();
                state.fault_triggered.fetch_or(*applied == Some(CommitFault::WithholdCommit), SeqCst);
            }
            *applied != Some(CommitFault::WithholdCommit)
        });
        let _ = server.shutdown(Shutdown::Both);
    });
}

/// Forwards the chunks for which `passes` returns true, until either side closes its connection.
fn forward_chunks(mut from: &TcpStream, mut to: &TcpStream, mut passes: impl FnMut(&[u8]) -> bool) {
    let (mut buffer, _) = (vec![0; 1 << 16], to.set_nodelay(true));
    while let Ok(count @ 1..) = from.read(&mut buffer) {
        if passes(&buffer[..count]) && to.write_all(&buffer[..count]).is_err() {
            return;
        }
    }
}

//! A loop thread, which accepts and serves client connections on its own runtime.

use super::listeners::LoopCommand;
use super::systemd::LoopHeartbeats;
use nightjar_broker::Broker;
use nightjar_platform::task;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc::Receiver;
use tokio::sync::watch;

/// Runs one event loop thread, which accepts and serves client connections on its own tokio runtime.
pub(super) fn run_event_loop(
    broker: &Arc<Broker>,
    number: usize,
    heartbeats: LoopHeartbeats,
    sys_interval: Option<Duration>,
    mut inbox: Receiver<LoopCommand>,
    prepared: SyncSender<std::io::Result<tokio::runtime::Handle>>,
    mut stopped: watch::Receiver<bool>,
) {
    let mut serve = |runtime: Runtime, prepared: SyncSender<_>| {
        runtime.block_on(async {
            let thread = broker.start_thread(number == 0, sys_interval);
            task::spawn(heartbeats.clone().run(number));
            let _ = prepared.send(Ok(runtime.handle().clone()));
            // `Node::start` detects a failed thread only after all senders are dropped.
            drop(prepared);
            let open = async {
                while let Some(command) = inbox.recv().await {
                    match command {
                        LoopCommand::Adopt(adopted, listener) => thread.adopt(adopted, &listener),
                        LoopCommand::Accept(socket, listener, in_use) => match socket.start() {
                            Ok(acceptor) => {
                                thread.accept_until(acceptor, listener, async move { in_use.closed().await })
                            }
                            Err(error) => tracing::error!(%error, name = %listener.name, "a worker thread cannot accept connections on this listener"),
                        },
                    }
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = open => {}
                _ = stopped.wait_for(|stopped| *stopped) => {}
            }
        });
        // Connections that did not end in time are dropped here.
        runtime.shutdown_background();
    };
    match Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => serve(runtime, prepared),
        Err(error) => drop(prepared.send(Err(error))),
    }
}

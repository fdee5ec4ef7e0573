//! Bridges to HTTP endpoints, databases and Kafka. A message leaves the queue only after the sink has committed it.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `reader` | Reads and acknowledges the local session, and skips what the sink has stored already |
//! | `batches` | Forms batches, and isolates rejected messages, without I/O |
//! | `batch_limit` | Shrinks batches after failures, and grows them again |
//! | `failures` | Decides when repeated errors may be the fault of one message |
//! | `memory` | Bounds the memory for large messages, across all sinks |
//! | `forward` | The event loop of one connection |

mod batch_limit;
mod batches;
mod failures;
mod forward;
mod memory;
mod reader;

pub(crate) use memory::{LargeMessagePool, max_message_bytes};
pub(crate) use reader::{find_stamp, sample_record};

use crate::destination::{ConnectionOutcome, RetryHint};
use crate::look_ahead::ControlMessageSearch;
use crate::queue::Queue;
use crate::task::CommandReceiver;
use crate::tls_settings;
use forward::Forwarder;
use nightjar_broker::LASTING;
use nightjar_config::{Bridge, SettingError};
use nightjar_platform::task;
use nightjar_sink::{Connection, Sink};
use nightjar_transport::DialTls;
use reader::Reader;

/// Checks the settings of a sink that need its files or its format. An MQTT bridge always passes.
///
/// # Errors
/// With the name of the first invalid setting, and the problem.
pub fn check_sink(bridge: &Bridge) -> Result<(), SettingError> {
    bridge.sink.as_ref().map_or(Ok(()), |settings| Sink::new(bridge, settings).check())
}

/// A sink, with the state that outlives a connection.
pub(crate) struct SinkRemote {
    sink: Sink,
    /// A write has failed, and none has succeeded since. An open connection then does not show that the sink works.
    is_failing: bool,
    /// The sink has rejected a message, and has accepted none since.
    is_rejecting: bool,
    failures: failures::RepeatedFailures,
    batch_limit: batch_limit::BatchLimit,
    look_ahead: ControlMessageSearch,
    retry_hint: RetryHint,
}

impl SinkRemote {
    pub(crate) fn new(bridge: &Bridge, settings: &nightjar_config::Sink) -> Self {
        let (sink, retry_hint) = (Sink::new(bridge, settings), RetryHint::default());
        Self {
            sink,
            is_failing: false,
            is_rejecting: false,
            failures: failures::RepeatedFailures::default(),
            batch_limit: batch_limit::BatchLimit::new(),
            look_ahead: ControlMessageSearch::default(),
            retry_hint,
        }
    }

    pub(crate) fn retry_hint(&self) -> RetryHint {
        self.retry_hint
    }

    /// Connects to the sink and forwards messages until the connection ends. The local session is opened last, so that
    /// an unreachable sink has no messages in flight, which the queue's limits would not count.
    pub(crate) async fn run(&mut self, queue: &mut Queue, mut commands: CommandReceiver) -> ConnectionOutcome {
        self.retry_hint = RetryHint::default();
        queue.status.update_activity(|status| status.address = Some(self.sink.settings().address.to_string()));
        let connected = tokio::select! {
            _ = commands.changed() => return ConnectionOutcome::default(),
            connected = self.connect(queue) => connected,
        };
        let opened = async {
            let connection = connected?;
            Ok((Reader::open(queue, connection.progress.clone()).await?, connection))
        };
        match opened.await {
            Ok((reader, connection)) => Forwarder::new(self, queue, reader, connection).run(commands).await,
            Err(why) => ConnectionOutcome { error: Some(why), ..ConnectionOutcome::default() },
        }
    }

    async fn connect(&mut self, queue: &Queue) -> Result<Connection, String> {
        let (bridge, node) = (&queue.config.bridge, &queue.node);
        let tls = load_tls(queue, &self.sink)?;
        let connecting = self.sink.connect(tls, stable_broker_id(queue), &node.clock);
        task::timeout(bridge.connect_timeout, connecting).await.map_err(|_| "connection timed out".to_owned())?
    }
}

pub(crate) fn load_tls(queue: &Queue, sink: &Sink) -> Result<Option<DialTls>, String> {
    let settings = tls_settings(&queue.config.bridge);
    let load = || DialTls::new(&settings).or_else(|problem| queue.node.host.last_valid_tls(&settings).ok_or(problem));
    sink.settings().address.tls.then(load).transpose().map_err(|problem| problem.to_string())
}

/// An ID of this broker or cluster that stays the same after a restore or a conversion to a cluster.
fn stable_broker_id(queue: &Queue) -> u64 {
    queue.node.handle.bridging().broker_id() & LASTING
}

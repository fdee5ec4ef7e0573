//! Interleaves the log lines of all nodes with the client events in a run's event log.

use super::world::World;
use std::io;
use std::sync::{Arc, Weak};
use tracing::Level;
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;

/// Records each written log line as an event.
struct EventWriter(Weak<World>);

impl io::Write for EventWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if let Some(world) = self.0.upgrade() {
            let node = world.current_node().map_or_else(|| "a node".to_owned(), |node| node.to_string());
            world.history.record_event(|| format!("{node}: {}", String::from_utf8_lossy(line).trim()));
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Adds this thread's log lines to the event log, until the guard is dropped. `NIGHTJAR_SIM_LOG` sets another filter,
/// such as `openraft=info`.
pub(super) fn capture_node_logs(world: &Arc<World>) -> DefaultGuard {
    let usual = || Targets::new().with_target("nightjar_cluster", Level::DEBUG).with_target("nightjar", Level::WARN);
    let targets = std::env::var("NIGHTJAR_SIM_LOG").map_or_else(|_| usual(), |targets| targets.parse().unwrap());
    let world = Arc::downgrade(world);
    let lines = tracing_subscriber::fmt::layer().without_time().with_target(false).with_ansi(false);
    let lines = lines.with_writer(move || EventWriter(Weak::clone(&world)));
    tracing::subscriber::set_default(tracing_subscriber::registry().with(lines).with(targets))
}

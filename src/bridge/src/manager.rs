//! Starts, changes and stops the bridges of a node, each on its own thread, so that a slow remote delays no other
//! bridge.

use super::status::{BridgeActivity, BridgeState, BridgeStatus};
use super::{BridgeConfig, BridgeHost, Counts};
use crate::mqtt::MqttRemote;
use crate::mqtt::selection::exclusion_reason;
use crate::queue::{self, NodeContext, Queue, local_client_id, session_settings};
use crate::task::{BridgeCommand, BridgeTask, StartupGuard};
use crate::trial::{self, Sample, Trial};
use nightjar_base::{Owner, Wall, millis};
use nightjar_broker::{BridgeQueue, CommitError, Handle, Listener, LoopDrops, ReasonCounts, Start, bridge_state_topic};
use nightjar_config::Mode;
use nightjar_mqtt::{Message, QoS};
use nightjar_platform::clock::Clock;
use nightjar_platform::task;
use nightjar_policy::Direction;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::runtime::Builder;
use tokio::sync::{mpsc, watch};

/// How long a starting node waits until the bridges have created their sessions. They take longer only if the store
/// accepts no writes.
const SESSION_CREATION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long bridges may take to stop. They have to publish their state, which needs a durable write.
const BRIDGE_STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How often [`Bridges::stop`] checks whether a thread has finished.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The number of queued messages on which a changed filter is tested.
const FILTER_SAMPLE_MESSAGES: usize = 100;

/// The bridges of a node.
pub struct Bridges {
    node: NodeContext,
    state: Mutex<BridgeSet>,
}

#[derive(Default)]
struct BridgeSet {
    bridges: BTreeMap<String, BridgeEntry>,
    /// Removed or reassigned bridges that are still running, by name. A new bridge with the same name waits until the
    /// old one has stopped.
    stopping_bridges: HashMap<String, mpsc::Sender<()>>,
    threads: Vec<JoinHandle<()>>,
    /// The bridges that this cluster node runs; `None` for a standalone node, which runs all.
    assigned_names: Option<BTreeSet<String>>,
}

impl BridgeSet {
    fn is_assigned(&self, name: &str) -> bool {
        self.assigned_names.as_ref().is_none_or(|owned| owned.contains(name))
    }
}

struct BridgeEntry {
    config: BridgeConfig,
    commands: watch::Sender<BridgeCommand>,
    /// A channel that closes when the bridge's task has finished.
    finished_signal: mpsc::Sender<()>,
    status: Arc<BridgeStatus>,
    listener: Arc<Listener>,
    /// Whether the bridge runs at this node.
    runs_here: bool,
}

impl BridgeEntry {
    /// Creates the entry for a bridge that another node runs.
    fn on_other_node(config: BridgeConfig, now: Wall) -> Self {
        let commands = watch::channel(BridgeCommand::Stop).0;
        let status = Arc::new(BridgeStatus::new(config.rules.rules().len()));
        status.set_state(BridgeState::Elsewhere, now);
        let listener = queue::new_bridge_listener(&config);
        Self { config, commands, finished_signal: mpsc::channel(1).0, status, listener, runs_here: false }
    }
}

/// A copy of a bridge's state, for the API.
#[derive(Clone)]
pub struct BridgeSnapshot {
    /// The bridge's configuration.
    pub config: BridgeConfig,
    /// The bridge's current activity.
    pub activity: BridgeActivity,
    /// The bridge's counters.
    pub counts: Arc<Counts>,
    /// The bridge's queue at this broker.
    pub queue: BridgeQueue,
    /// Age of the oldest queued message, in milliseconds.
    pub oldest_ms: Option<u64>,
    /// The remote's messages that were dropped because they had already arrived over another path.
    pub loop_drops: LoopDrops,
    /// The queue's durable counts of undelivered messages.
    pub undelivered: ReasonCounts,
    /// By how many messages per second the queue has recently shrunk.
    pub drain_rate: Option<f64>,
}

impl Bridges {
    /// Creates a manager without bridges.
    #[must_use]
    pub fn new(host: Arc<dyn BridgeHost>, handle: Handle, clock: Clock) -> Self {
        Self {
            node: NodeContext { host, handle, clock, parallel_bridges: Arc::default(), large_messages: Arc::default() },
            state: Mutex::default(),
        }
    }

    /// Replaces all bridges: starts new ones, reconfigures changed ones, and stops those that `configs` does not name.
    /// The stopped bridges keep their sessions, unless they are in `removed`.
    ///
    /// # Errors
    /// When a thread for a new bridge cannot be started.
    pub fn reconfigure(&self, configs: Vec<BridgeConfig>, removed: &[String]) -> io::Result<()> {
        let (startup_guard, _) = sync_channel(1);
        self.replace_bridges(configs, removed, &startup_guard)
    }

    /// Like [`Self::reconfigure`], for the start of the node: returns when every bridge has its session, so that no
    /// message published after that is missed.
    ///
    /// # Errors
    /// When a thread for a bridge cannot be started.
    pub fn start_all(&self, configs: Vec<BridgeConfig>) -> io::Result<()> {
        let (startup_guard, all_started) = sync_channel(1);
        self.replace_bridges(configs, &[], &startup_guard)?;
        drop(startup_guard);
        // Nothing is ever sent on this channel: the call returns when every bridge has dropped its startup guard.
        let _ = all_started.recv_timeout(SESSION_CREATION_TIMEOUT);
        Ok(())
    }

    fn replace_bridges(
        &self,
        configs: Vec<BridgeConfig>,
        removed: &[String],
        startup_guard: &StartupGuard,
    ) -> io::Result<()> {
        let to_brokers = || configs.iter().map(|config| &config.bridge).filter(|bridge| bridge.sink.is_none());
        let loop_window = to_brokers().filter_map(|bridge| bridge.loop_window).max();
        let max_hops = to_brokers().map(|bridge| bridge.max_hops).max().unwrap_or_default();
        self.node.handle.bridging().guard_loops(to_brokers().count(), loop_window.map_or(0, millis), max_hops);
        let mut remotes = BTreeSet::new();
        let mut addresses = to_brokers().filter_map(|bridge| bridge.address.first());
        self.node.handle.bridging().set_parallel_bridges(addresses.any(|address| !remotes.insert(address.authority())));
        for config in &configs {
            let session = session_settings(config, &config.limits, false, false);
            self.node.handle.bridging().expect_session(&session, config.bridge.sink.is_some());
        }
        let mut state = self.state.lock();
        let is_configured = |name: &String| configs.iter().any(|config| config.bridge.name == *name);
        let missing: Vec<String> = state.bridges.keys().filter(|name| !is_configured(name)).cloned().collect();
        for name in missing {
            if let Some(entry) = state.bridges.remove(&name) {
                let queued = self.node.handle.bridging().bridge_queue(&local_client_id(&name)).messages;
                // In a cluster another node may still run the bridge and need its session.
                let command = if state.assigned_names.is_none() && removed.contains(&name) {
                    match queued {
                        0 => tracing::info!(bridge = name, "bridge removed"),
                        _ => tracing::warn!(bridge = name, queued, "bridge removed before its queue was drained"),
                    }
                    BridgeCommand::Remove
                } else {
                    tracing::warn!(
                        bridge = name,
                        queued,
                        "the bridge is no longer configured: its queue is kept until it is removed"
                    );
                    BridgeCommand::Stop
                };
                state.stopping_bridges.retain(|_, finished| !finished.is_closed());
                state.stopping_bridges.insert(name, entry.finished_signal);
                // Sending fails only if the bridge's thread has already ended.
                let _ = entry.commands.send(command);
            }
        }
        for mut config in configs {
            let (is_assigned, is_standalone) = (state.is_assigned(&config.bridge.name), state.assigned_names.is_none());
            match state.bridges.get_mut(&config.bridge.name) {
                Some(entry) => {
                    let (is_same, has_same_limits) =
                        (entry.config.bridge == config.bridge, entry.config.limits == config.limits);
                    let (old, new) = (&entry.config.bridge, &config.bridge);
                    if (&old.filter, &old.exclude) == (&new.filter, &new.exclude) {
                        // Keep the existing selector, because it remembers which fields it has seen in messages.
                        config.selector.clone_from(&entry.config.selector);
                    } else if entry.runs_here {
                        self.test_filter_on_backlog(&config);
                        // A cluster node's copy of the queue may still lack acknowledged messages.
                        let queue_end = self.node.handle.bridging().bridge_queue(&local_client_id(&new.name)).next;
                        *entry.status.filter_edited_at.lock() = is_standalone.then_some(queue_end);
                    }
                    entry.config = config.clone();
                    if !is_same && entry.runs_here {
                        let _ = entry.commands.send(BridgeCommand::Run(Box::new(config)));
                    } else if !has_same_limits && entry.runs_here {
                        // Changed queue limits are applied directly, without a new connection.
                        self.node
                            .handle
                            .bridging()
                            .set_queue_limits(&local_client_id(&config.bridge.name), config.limits.queue());
                        entry.listener.replace(queue::listener_settings(&config));
                    }
                }
                None if is_assigned => self.start_bridge(&mut state, config, startup_guard.clone())?,
                None => {
                    let (name, entry) =
                        (config.bridge.name.clone(), BridgeEntry::on_other_node(config, self.node.clock.now()));
                    state.bridges.insert(name, entry);
                }
            }
        }
        Ok(())
    }

    /// Evaluates a new filter for the oldest queued messages, so that a misspelled field is reported before the backlog
    /// leaves the queue.
    fn test_filter_on_backlog(&self, config: &BridgeConfig) {
        let Some(selector) = config.selector.as_deref() else { return };
        let page =
            self.node.handle.browse(&local_client_id(&config.bridge.name), Start::Sequence(0), FILTER_SAMPLE_MESSAGES);
        for message in page.iter().flatten().map(|entry| &entry.message) {
            let _ = exclusion_reason(Some(selector), Direction::Out, message.topic(), message, self.node.clock.now());
        }
    }

    fn start_bridge(&self, state: &mut BridgeSet, config: BridgeConfig, startup_guard: StartupGuard) -> io::Result<()> {
        let (commands, receiver) = watch::channel(BridgeCommand::Run(Box::new(config.clone())));
        let (finished, alive) = mpsc::channel(1);
        let predecessor = state.stopping_bridges.remove(&config.bridge.name);
        let queue = Queue::new(self.node.clone(), config.clone());
        let (status, listener) = (Arc::clone(&queue.status), Arc::clone(&queue.listener));
        let (handle, name) = (self.node.handle.clone(), format!("bridge {}", config.bridge.name));
        let run = async move || {
            // A removed bridge of the same name may still be deleting its session.
            if let Some(predecessor) = predecessor {
                predecessor.closed().await;
            }
            let task = BridgeTask::start(queue, receiver).await;
            drop(startup_guard);
            task.run().await;
            drop(alive);
        };
        let runtime = Builder::new_current_thread().enable_all().build()?;
        state.threads.retain(|thread| !thread.is_finished());
        state.threads.push(task::thread(&name, move || {
            handle.enter_thread();
            runtime.block_on(run());
            // Do not wait for a DNS lookup that is still running.
            runtime.shutdown_background();
        })?);
        let name = config.bridge.name.clone();
        state.bridges.insert(
            name,
            BridgeEntry { config, commands, finished_signal: finished, status, listener, runs_here: true },
        );
        Ok(())
    }

    /// Runs exactly the bridges in `run` at this cluster node. The other bridges stop and keep their sessions. Returns
    /// a channel for each name in `release`, which closes when that bridge has stopped.
    ///
    /// # Errors
    /// When a thread for a bridge cannot be started.
    pub fn set_assignment(
        &self,
        run: BTreeSet<String>,
        release: BTreeSet<String>,
    ) -> io::Result<Vec<(String, mpsc::Sender<()>)>> {
        let (startup_guard, _) = sync_channel(1);
        let mut state = self.state.lock();
        state.assigned_names = Some(run);
        let names: Vec<String> = state.bridges.keys().cloned().collect();
        for name in names {
            let is_assigned = state.is_assigned(&name);
            let Some(entry) = state.bridges.remove(&name) else { continue };
            if is_assigned && !entry.runs_here {
                self.start_bridge(&mut state, entry.config, startup_guard.clone())?;
            } else if !is_assigned && entry.runs_here {
                let _ = entry.commands.send(BridgeCommand::Stop);
                state.stopping_bridges.insert(name.clone(), entry.finished_signal);
                state.bridges.insert(name, BridgeEntry::on_other_node(entry.config, self.node.clock.now()));
            } else {
                state.bridges.insert(name, entry);
            }
        }
        // A bridge that is not in this map has stopped already, or never ran here.
        let finished = |name: &String| state.stopping_bridges.get(name).cloned().unwrap_or_else(|| mpsc::channel(1).0);
        Ok(release.into_iter().map(|name| (name.clone(), finished(&name))).collect())
    }

    /// The names and queue lengths of the bridges that have a session, but are not configured on this node.
    #[must_use]
    pub fn unconfigured(&self) -> BTreeMap<String, u64> {
        let handle = &self.node.handle;
        let describe = |id: &Arc<str>| {
            let name = Owner::bridge_name(id).filter(|name| !self.state.lock().bridges.contains_key(*name))?;
            Some((name.to_owned(), handle.bridging().bridge_queue(id).messages))
        };
        handle.bridging().bridge_sessions().iter().filter_map(describe).collect()
    }

    /// Whether this node queues messages for all outgoing rules of the bridge. Also true if the bridge needs no
    /// subscriptions.
    pub fn is_subscribed(&self, name: &str) -> bool {
        let Some(config) = self.state.lock().bridges.get(name).map(|entry| entry.config.clone()) else { return true };
        let id = local_client_id(name);
        config.bridge.mode == Mode::Draining
            || config.bridge.clean_local
            || config
                .subscriptions(Direction::Out)
                .iter()
                .all(|(filter, _)| self.node.handle.bridging().has_subscription(&id, filter))
    }

    /// Waits for a bridge that is stopping on this node.
    pub async fn stopped(&self, name: &str) {
        let stopping = self.state.lock().stopping_bridges.get(name).cloned();
        if let Some(stopping) = stopping {
            let _ = task::timeout(BRIDGE_STOP_TIMEOUT, stopping.closed()).await;
        }
    }

    /// Deletes the session and the saved state of a bridge that is not configured. Its messages become dead letters.
    ///
    /// # Errors
    /// When the commit fails.
    pub async fn purge(&self, name: &str) -> Result<(), CommitError> {
        self.stopped(name).await;
        if self.state.lock().bridges.contains_key(name) {
            return Ok(());
        }
        let handle = &self.node.handle;
        for topic in MqttRemote::state_record_topics(name).into_iter().chain([bridge_state_topic(name)]) {
            if handle.bridging().retained_payload(&topic).is_some() {
                let mut deletion = Message::new(&topic, &[], &[]);
                (deletion.qos, deletion.retain) = (QoS::AtLeastOnce, true);
                CommitError::from_reason_code(handle.publish(deletion).await).map_or(Ok(()), Err)?;
            }
        }
        handle.operator().end_session(&local_client_id(name)).await.map(drop)
    }

    /// The state of all bridges, by name.
    #[must_use]
    pub fn inspect_all(&self) -> Vec<BridgeSnapshot> {
        self.state.lock().bridges.values().map(|entry| self.take_snapshot(entry)).collect()
    }

    /// The state of the bridge `name`.
    #[must_use]
    pub fn inspect(&self, name: &str) -> Option<BridgeSnapshot> {
        self.state.lock().bridges.get(name).map(|entry| self.take_snapshot(entry))
    }

    /// How many messages each bridge has filtered on this node.
    #[must_use]
    pub fn filtered(&self) -> BTreeMap<String, u64> {
        self.state
            .lock()
            .bridges
            .iter()
            .map(|(name, entry)| (name.clone(), entry.status.filtered_count.get()))
            .collect()
    }

    /// The bridges on this node whose filter probably has a misspelled field, each with a description.
    #[must_use]
    pub fn filter_warnings(&self) -> BTreeMap<String, String> {
        let state = self.state.lock();
        let running = state.bridges.iter().filter(|(_, entry)| entry.runs_here);
        running.filter_map(|(name, entry)| Some((name.clone(), entry.config.selector.as_ref()?.warning()?))).collect()
    }

    /// Tests a configuration on its own thread, without affecting the bridge of that name.
    ///
    /// # Errors
    /// When the thread cannot be started.
    pub async fn test(&self, config: BridgeConfig, sample: Option<Sample>, sends: bool) -> io::Result<Trial> {
        let queue = Queue::new(self.node.clone(), config);
        let run = move || {
            let runtime = Builder::new_current_thread().enable_all().build()?;
            let trial = runtime.block_on(trial::run(&queue, sample, sends));
            // Do not wait for a DNS lookup that is still running.
            runtime.shutdown_background();
            Ok(trial)
        };
        task::blocking("bridge test", run).await?
    }

    fn take_snapshot(&self, entry: &BridgeEntry) -> BridgeSnapshot {
        let client_id = local_client_id(&entry.config.bridge.name);
        let queue = self.node.handle.bridging().bridge_queue(&client_id);
        let read_arrival =
            || Some(self.node.handle.browse(&client_id, Start::Sequence(0), 1).ok()?.pop()?.arrived?.wall());
        BridgeSnapshot {
            config: entry.config.clone(),
            activity: entry.status.activity(),
            counts: entry.status.counts(),
            oldest_ms: entry.status.oldest_message_age_ms(&queue, &self.node.clock, read_arrival),
            undelivered: self.node.handle.operator().account(&client_id).unwrap_or_default().undelivered,
            drain_rate: entry.status.drain_rate(&queue, self.node.clock.tick()),
            queue,
            loop_drops: self.node.handle.bridging().loop_drops(&client_id),
        }
    }

    /// Stops all bridges and keeps their sessions. Returns when they have disconnected, or after
    /// [`BRIDGE_STOP_TIMEOUT`].
    pub fn stop(&self) {
        let begin = self.node.clock.tick();
        let mut state = self.state.lock();
        for entry in std::mem::take(&mut state.bridges).into_values() {
            let _ = entry.commands.send(BridgeCommand::Stop);
        }
        let threads = std::mem::take(&mut state.threads);
        // Release the lock, so that status requests are not blocked while the threads finish.
        drop(state);
        for thread in threads {
            // A bridge may wait for a durable write that never completes, without a quorum or with a full disk.
            while !thread.is_finished() && self.node.clock.tick().since(begin) < millis(BRIDGE_STOP_TIMEOUT) {
                std::thread::sleep(STOP_POLL_INTERVAL);
            }
            if thread.is_finished() {
                let _ = thread.join();
            }
        }
    }
}

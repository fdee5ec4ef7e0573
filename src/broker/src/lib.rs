//! The broker: connections, sessions, and the path of every message.
//!
//! Start with [`Broker`], the state that all threads share; `connection::Connection`, the task of one client; and
//! `outbound::client::ClientHandle`, through which other threads send to that client.
//!
//! In `core`, a PUBLISH goes through `connection/publish.rs` (validation), `publish/mod.rs` (routing), `deliver/mod.rs`
//! (live or queued delivery), the store, `apply_effects.rs` (sends durable messages to connected clients), and
//! `outbound/flush.rs` (one write per client).
//!
//! The modules are in six directories. Each has its own part of the in-process API, and starts its own tasks. Their
//! layers interleave.
//!
//! The table lists the modules from the lowest layer up. A module may use only earlier modules, and the type [`Broker`]
//! to reach their state.
//!
//! | module | purpose |
//! | --- | --- |
//! | `core::time`, `core::names`, `core::message` | deadlines and timestamps; shortened names; a message during routing |
//! | `observe::trouble`, `core::drop_reason`, `core::stats` | kinds of client problems; reasons for dropping a message; counters |
//! | `observe::births`, `observe::topic_history`, `observe::topics`, `observe::sys_topics` | Sparkplug BIRTHs; a watched topic's messages; topic activity; `$SYS` topics |
//! | `core::cluster`, `core::ids` | access to other nodes; IDs of brokers, subscribers and connections |
//! | `core::handle`, `core::local_client` | the in-process API; a subscriber inside this process |
//! | `core::limits`, `core::listener`, `access::rules` | limits, quotas and overload; listeners; the current authentication and access rules |
//! | `access::tenant`, `core::delays`, `core::topic_policies` | mount points and client ID namespaces; due times; options by topic |
//! | `core::refusal`, `history::stream_refusal`, `observe::trace` | reasons for refusing a connection or a stream subscription; the live trace |
//! | `core::outbound` | send state: clients, subscribers, outboxes, send windows, group members |
//! | `core::commit`, `core::request_error`, `core::records` | commits operations; errors of operators' requests; typed key-value records |
//! | `core::disconnect`, `core::registry`, `core::drain` | disconnect causes; connected clients; moving clients to other nodes |
//! | `observe::events` | collects client events |
//! | `observe::incidents`, `access::users` | recent refusals, drops and disconnections; the shared state of dynamic security |
//! | `access::bans` | bans and limits of single devices |
//! | `access::nested_tenants` | refuses a tenant whose mount point contains another, or lies inside one |
//! | `observe::reporting` | passes each client event to the log, the trace, `incidents` and `events` |
//! | `observe::notices` | topics that are accepted, but probably do not do what their clients expect |
//! | `core::routes`, `core::retained` | subscriptions; retained messages in the store |
//! | `history::edits`, `access::rights` | remembers the settings before an edit; keeps the rights of sessions current |
//! | `access::rule_warnings` | mistakes that appear only when the sources of permissions are combined |
//! | `bridging::loops` | detects message loops between bridged brokers |
//! | `history::stream_catalog` | which streams exist, and which topics they record |
//! | `bridging::slow_subscribers` | decides which subscribers slow incoming bridges |
//! | `core::deliver` | delivers one message to one subscriber; sends a session's backlog |
//! | `core::groups` | shared subscriptions: which member gets a message |
//! | `core::publish` | admits a message and delivers it to all recipients |
//! | `core::backlog_reader` | the threads that read queues and retained messages for lagging clients |
//! | `bridging::catch_up` | sends a bridge's backlog at a limited rate |
//! | `core::consumer`, `history::dead_letters` | reads queues for code in this process; stores and replays dead letters |
//! | `operator::admin_data` | stores the admin API's accounts and the audit log |
//! | `history::streams` | manages, reads, replays and erases streams |
//! | `core::session` | takeover, wills, expiry, recovery |
//! | `bridging::bridge_sessions` | the sessions of this broker's bridges |
//! | `history::retention` | deletes old stream messages and dead letters |
//! | `observe::sys`, `observe::presence` | publish `$SYS`, and which clients are connected |
//! | `observe::event_topics` | publishes client events under `$events` |
//! | `access::former_users`, `access::replaced_users` | cleans up after removed users; notices a reused name in a database |
//! | `access::login_refresh` | checks logins from a database again |
//! | `access::dynsec` | changes users, groups and roles at run time |
//! | `core::connection` | reads and handles packets; timeouts; connection teardown |
//! | `core::connect` | from an accepted socket to a connection: handshake, authentication, CONNACK |
//! | `core::apply_effects` | passes durable changes on to connected clients |
//! | `core::worker`, `operator::inspect` | the tasks of one event-loop thread; queries and actions for operators |
//! | `broker` | the shared state, and the entry points for other crates |

mod access;
mod bridging;
mod broker;
mod core;
mod history;
mod observe;
mod operator;

pub use crate::access::AccessHandle;
pub use crate::access::bans::table::{Ban, BanTarget};
pub use crate::access::dynsec::enable::{Enabling, Impact};
pub use crate::access::dynsec::requests::Origin;
pub use crate::access::rules::{Access, DeniedPublish, ForeignSession};
pub use crate::bridging::BridgingHandle;
pub use crate::bridging::catch_up::CatchUpStatus;
pub use crate::broker::Broker;
#[cfg(feature = "simulation")]
pub use crate::core::backlog_reader::run_once as read_backlog_once;
pub use crate::core::cluster::api::{BoxFuture, ClusterCounts, ClusterHandle, ClusterRoutes, SubscriptionScope};
pub use crate::core::commit::CommitError;
pub use crate::core::consumer::{Consumer, ConsumerRequest, Start};
pub use crate::core::deliver::forward::count_dropped;
pub use crate::core::drop_reason::DropReason;
pub use crate::core::handle::Handle;
pub use crate::core::ids::LASTING;
pub use crate::core::limits::Limits;
pub use crate::core::limits::overload::Shortage;
pub use crate::core::limits::quotas::{RateLimit, Rates};
pub use crate::core::limits::storage::DeadLetterLimits;
pub use crate::core::listener::{Listener, ListenerSettings};
pub use crate::core::local_client::{LocalClient, LocalClientError};
pub use crate::core::records::StoredRecord;
pub use crate::core::request_error::RequestError;
pub use crate::core::time::GRACE_PERIOD_MS;
pub use crate::history::HistoryHandle;
pub use crate::history::dead_letters::replay::{Replay, ReplayOutcome};
pub use crate::history::dead_letters::scan::{Cursor, DeadLetterQueue, Selection};
pub use crate::history::edits::bridges::{EarlierFilter, FilterSettings};
pub use crate::history::edits::readers::{DeniedReader, DeniedReaderState};
pub use crate::history::edits::watch::{EditWatch, EditedSetting, StoppedDestination};
pub use crate::history::retention::budget::DeadLetterBudget;
pub use crate::history::retention::policy::SizeCause;
pub use crate::history::retention::status::{EarlyTrim, Evictions, RetentionStatus};
pub use crate::history::stream_catalog::definition::{Definition, StreamSettings, StreamState};
pub use crate::history::streams::erase::{Erased, ErasureCursor};
pub use crate::history::streams::manage::{StreamLosses, StreamStatus};
pub use crate::history::streams::query::QueryScan;
pub use crate::history::streams::replay::{ReplayCounts, ReplayDestination, ReplayEnd, StreamReplay};
pub use crate::history::streams::scan::Scan;
pub use crate::history::streams::topics::TopicCursor;
pub use crate::observe::ObserveHandle;
pub use crate::operator::admin_data::audit::{AuditEntry, AuditLog, AuditResult, UserChange, user_changes};
pub use crate::operator::admin_data::consoles::ConsolePublish;
pub use crate::operator::inspect::access::AccessTest;
pub use crate::operator::inspect::accounts::{DeadLetterSummary, FillingQueue};
pub use crate::operator::inspect::preview::Candidate;
pub use crate::operator::inspect::recorded_levels::RecordedLevel;
pub use crate::operator::inspect::retained::preview;
pub use crate::operator::{OperatorHandle, inspect};
pub use nightjar_shard::{
    Account, Expected, OLDEST_SERVED_PROTOCOL, ROLLBACK_RELEASE, Reason, ReasonCounts, Record, RecordChange,
    StoredEntry, WAITING_FEATURES,
};

pub use crate::bridging::bridge_sessions::{
    BridgeQueue, BridgeSession, BridgeSessionState, RETAINED_WITHIN_PROPERTY, RetainedValue,
};
pub use crate::bridging::loops::reverse_bridges::OtherWay;
pub use crate::bridging::loops::{BRIDGE_PROPERTY, CLOCK_PROPERTY, LoopDrops, STAMP_PROPERTY};
pub use crate::core::outbound::bridge_queue::{ORIGINAL_EXPIRY_PROPERTY, OVERLAPPING_IDENTIFIER, REPLAYED_IDENTIFIER};
pub use crate::core::outbound::flush::flush as flush_outboxes;
pub use crate::core::stats::Totals;
pub use crate::core::worker::{AdoptedSocket, Worker};
pub use crate::observe::trace::{Event, TraceFilter, TraceStream, subscribe};
pub use nightjar_policy::{
    bridge_of, bridge_session_topic, bridge_state_topic, bridge_subscriptions_topic, bridge_values_topic,
};
pub use nightjar_proposals::Forwarded;

#[cfg(test)]
mod tests {
    use std::path::Path;

    /// An idle connection may use 2 KiB in total, excluding its socket. The limits below include 8 bytes in the socket
    /// for tokio's multi-threaded scheduler, which openraft enables, and 8 bytes in each struct to distinguish the
    /// sessions of a cluster. They also include bytes for shared subscriptions (8), job ordering (8), partial packets
    /// (16), lag tracking (40), user changes (8), the mount point (16), the last topic (24), stream readers (16),
    /// the pace of bridges (16) and messages that end a connection (16).
    #[test]
    fn an_idle_connection_is_small() {
        assert!(
            size_of::<super::core::connection::Connection>() <= 328,
            "{}",
            size_of::<super::core::connection::Connection>()
        );
        assert!(
            size_of::<super::core::outbound::client::ClientHandle>() <= 696,
            "{}",
            size_of::<super::core::outbound::client::ClientHandle>()
        );
        assert!(
            super::core::connect::accept::connection_task_size() <= 104,
            "{}",
            super::core::connect::accept::connection_task_size()
        );
    }

    /// The code of a file or of all files in a directory, without comments and tests.
    fn read_product_code(path: &Path) -> String {
        if let Ok(directory) = path.read_dir() {
            return directory.map(|entry| read_product_code(&entry.expect("sources can be listed").path())).collect();
        }
        let text = std::fs::read_to_string(path).expect("each module has a file or a directory");
        let lines = text.lines().take_while(|line| !line.ends_with("mod tests {"));
        lines.filter(|line| !line.trim_start().starts_with("//")).collect()
    }

    #[test]
    fn modules_use_only_those_before_them() {
        let this = include_str!("lib.rs");
        let rows = this.lines().filter_map(|line| line.strip_prefix("//! | `")?.split("` |").next());
        let order: Vec<&str> = rows.flat_map(|row| row.split("`, `")).collect();
        let names: Vec<&str> = order.iter().filter_map(|path| path.rsplit("::").next()).collect();
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
        let mut modules = vec!["broker".to_owned()];
        for directory in this.lines().filter_map(|line| line.strip_circumfix("mod ", ';')) {
            let root = std::fs::read_to_string(source.join(directory).join("mod.rs")).unwrap_or_default();
            let declared = root.lines().filter_map(|line| line.split_once(" mod ")?.1.strip_suffix(';'));
            modules.extend(declared.map(|module| format!("{directory}::{module}")));
        }
        assert_eq!(modules.len(), order.len(), "the table lists each module once");
        for module in modules {
            let at =
                order.iter().position(|listed| *listed == module).unwrap_or_else(|| panic!("{module} is not listed"));
            let path = source.join(module.replace("::", "/"));
            let code = read_product_code(&if path.is_dir() { path } else { path.with_extension("rs") });
            let has_methods = module == "broker";
            assert_eq!(code.contains("impl Broker {"), has_methods, "the methods of Broker belong in broker.rs");
            for path in code.split("crate::").skip(1) {
                let is_other = |c: char| !c.is_alphanumeric() && c != '_';
                let rest = match path.split_once("::") {
                    Some((directory, rest)) if !directory.contains(is_other) && source.join(directory).is_dir() => rest,
                    _ => path,
                };
                let list =
                    rest.strip_prefix('{').map_or_else(|| rest.split(is_other).next(), |list| list.split('}').next());
                for used in list.unwrap_or_default().split(is_other) {
                    assert!(!names[at + 1..].contains(&used), "{module} uses {used}, which is listed after it");
                }
            }
        }
    }
}

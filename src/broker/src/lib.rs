//! The broker: connections, sessions, and the path of every message.
//!
//! Start with [`Broker`], the state that all threads share; `connection::Connection`, the task of one client; and
//! `outbound::client::ClientHandle`, through which other threads send to that client.
//!
//! A PUBLISH goes through `connection/publish.rs` (validation), `publish/mod.rs` (routing), `deliver/mod.rs` (live or
//! queued delivery), the store, `apply_effects.rs` (sends durable messages to connected clients), and
//! `outbound/flush.rs` (one write per client).
//!
//! The table lists the modules from the lowest layer up. A module may use only earlier modules, and the type [`Broker`]
//! to reach their state.
//!
//! | module | purpose |
//! | --- | --- |
//! | `time`, `names`, `message` | deadlines and timestamps; shortened names; a message during routing |
//! | `trouble`, `drop_reason`, `stats` | kinds of client problems; reasons for dropping a message; counters |
//! | `births`, `topic_history`, `topics`, `sys_topics` | Sparkplug BIRTHs; a watched topic's messages; topic activity; `$SYS` topics |
//! | `cluster`, `ids` | access to other nodes; IDs of brokers, subscribers and connections |
//! | `handle`, `local_client` | the in-process API; a subscriber inside this process |
//! | `limits`, `listener`, `access` | limits, quotas and overload; listeners; the current authentication and access rules |
//! | `tenant`, `delays`, `topic_policies` | mount points and client ID namespaces; due times; options by topic |
//! | `refusal`, `stream_refusal`, `trace` | reasons for refusing a connection or a stream subscription; the live trace |
//! | `outbound` | send state: clients, subscribers, outboxes, send windows, group members |
//! | `commit`, `request_error`, `records` | commits operations; errors of operators' requests; typed key-value records |
//! | `disconnect`, `registry`, `drain` | disconnect causes; connected clients; moving clients to other nodes |
//! | `events` | collects client events |
//! | `incidents`, `users` | recent refusals, drops and disconnections; the shared state of dynamic security |
//! | `bans` | bans and limits of single devices |
//! | `nested_tenants` | refuses a tenant whose mount point contains another, or lies inside one |
//! | `reporting` | passes each client event to the log, the trace, `incidents` and `events` |
//! | `notices` | topics that are accepted, but probably do not do what their clients expect |
//! | `routes`, `retained` | subscriptions; retained messages in the store |
//! | `edits`, `rights` | remembers the settings before an edit; keeps the rights of sessions current |
//! | `rule_warnings` | mistakes that appear only when the sources of permissions are combined |
//! | `loops` | detects message loops between bridged brokers |
//! | `stream_catalog` | which streams exist, and which topics they record |
//! | `slow_subscribers` | decides which subscribers slow incoming bridges |
//! | `deliver` | delivers one message to one subscriber; sends a session's backlog |
//! | `groups` | shared subscriptions: which member gets a message |
//! | `publish` | admits a message and delivers it to all recipients |
//! | `backlog_reader` | the threads that read queues and retained messages for lagging clients |
//! | `catch_up` | sends a bridge's backlog at a limited rate |
//! | `consumer`, `dead_letters` | reads queues for code in this process; stores and replays dead letters |
//! | `admin_data` | stores the admin API's accounts and the audit log |
//! | `streams` | manages, reads, replays and erases streams |
//! | `session` | takeover, wills, expiry, recovery, the sessions of bridges |
//! | `retention` | deletes old stream messages and dead letters |
//! | `sys`, `presence` | publish `$SYS`, and which clients are connected |
//! | `event_topics` | publishes client events under `$events` |
//! | `former_users`, `replaced_users` | cleans up after removed users; notices a reused name in a database |
//! | `login_refresh` | checks logins from a database again |
//! | `dynsec` | changes users, groups and roles at run time |
//! | `connection` | reads and handles packets; timeouts; connection teardown |
//! | `connect` | from an accepted socket to a connection: handshake, authentication, CONNACK |
//! | `apply_effects` | passes durable changes on to connected clients |
//! | `worker`, `inspect` | the tasks of one event-loop thread; queries and actions for operators |
//! | `broker` | the shared state, and the entry points for other crates |

mod access;
mod admin_data;
mod apply_effects;
mod backlog_reader;
mod bans;
mod births;
mod broker;
mod catch_up;
mod cluster;
mod commit;
mod connect;
mod connection;
mod consumer;
mod dead_letters;
mod delays;
mod deliver;
mod disconnect;
mod drain;
mod drop_reason;
mod dynsec;
mod edits;
mod event_topics;
mod events;
mod former_users;
mod groups;
mod handle;
mod ids;
mod incidents;
pub mod inspect;
mod limits;
mod listener;
mod local_client;
mod login_refresh;
mod loops;
mod message;
mod names;
mod nested_tenants;
mod notices;
mod outbound;
mod presence;
mod publish;
mod records;
mod refusal;
mod registry;
mod replaced_users;
mod reporting;
mod request_error;
mod retained;
mod retention;
mod rights;
mod routes;
mod rule_warnings;
mod session;
mod slow_subscribers;
mod stats;
mod stream_catalog;
mod stream_refusal;
mod streams;
mod sys;
mod sys_topics;
mod tenant;
mod time;
mod topic_history;
mod topic_policies;
mod topics;
mod trace;
mod trouble;
mod users;
mod worker;

pub use crate::access::{Access, DeniedPublish, ForeignSession};
pub use crate::admin_data::audit::{AuditEntry, AuditLog, AuditResult, UserChange, user_changes};
pub use crate::admin_data::consoles::ConsolePublish;
#[cfg(feature = "simulation")]
pub use crate::backlog_reader::run_once as read_backlog_once;
pub use crate::bans::table::{Ban, BanTarget};
pub use crate::broker::Broker;
pub use crate::catch_up::CatchUpStatus;
pub use crate::cluster::api::{BoxFuture, ClusterCounts, ClusterHandle, ClusterRoutes, SubscriptionScope};
pub use crate::commit::CommitError;
pub use crate::consumer::{Consumer, ConsumerRequest, Start};
pub use crate::dead_letters::replay::{Replay, ReplayOutcome};
pub use crate::dead_letters::scan::{Cursor, DeadLetterQueue, Selection};
pub use crate::deliver::forward::count_dropped;
pub use crate::drop_reason::DropReason;
pub use crate::dynsec::enable::{Enabling, Impact};
pub use crate::dynsec::requests::Origin;
pub use crate::edits::bridges::{EarlierFilter, FilterSettings};
pub use crate::edits::readers::{DeniedReader, DeniedReaderState};
pub use crate::edits::watch::{EditWatch, EditedSetting, StoppedDestination};
pub use crate::handle::Handle;
pub use crate::ids::LASTING;
pub use crate::inspect::access::AccessTest;
pub use crate::inspect::accounts::{DeadLetterSummary, FillingQueue};
pub use crate::inspect::preview::Candidate;
pub use crate::inspect::recorded_levels::RecordedLevel;
pub use crate::inspect::retained::preview;
pub use crate::limits::Limits;
pub use crate::limits::overload::Shortage;
pub use crate::limits::quotas::{RateLimit, Rates};
pub use crate::limits::storage::DeadLetterLimits;
pub use crate::listener::{Listener, ListenerSettings};
pub use crate::local_client::{LocalClient, LocalClientError};
pub use crate::records::StoredRecord;
pub use crate::request_error::RequestError;
pub use crate::retention::budget::DeadLetterBudget;
pub use crate::retention::policy::SizeCause;
pub use crate::retention::status::{EarlyTrim, Evictions, RetentionStatus};
pub use crate::stream_catalog::definition::{Definition, StreamSettings, StreamState};
pub use crate::streams::erase::{Erased, ErasureCursor};
pub use crate::streams::manage::{StreamLosses, StreamStatus};
pub use crate::streams::query::QueryScan;
pub use crate::streams::replay::{ReplayCounts, ReplayDestination, ReplayEnd, StreamReplay};
pub use crate::streams::scan::Scan;
pub use crate::streams::topics::TopicCursor;
pub use crate::time::GRACE_PERIOD_MS;
pub use nightjar_shard::{
    Account, Expected, OLDEST_SERVED_PROTOCOL, ROLLBACK_RELEASE, Reason, ReasonCounts, Record, RecordChange,
    StoredEntry, WAITING_FEATURES,
};

pub use crate::loops::reverse_bridges::OtherWay;
pub use crate::loops::{BRIDGE_PROPERTY, CLOCK_PROPERTY, LoopDrops, STAMP_PROPERTY};
pub use crate::outbound::bridge_queue::{ORIGINAL_EXPIRY_PROPERTY, OVERLAPPING_IDENTIFIER, REPLAYED_IDENTIFIER};
pub use crate::outbound::flush::flush as flush_outboxes;
pub use crate::session::bridge::{
    BridgeQueue, BridgeSession, BridgeSessionState, RETAINED_WITHIN_PROPERTY, RetainedValue,
};
pub use crate::stats::Totals;
pub use crate::trace::{Event, TraceFilter, TraceStream, subscribe};
pub use crate::worker::{AdoptedSocket, Worker};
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
        assert!(size_of::<super::connection::Connection>() <= 328, "{}", size_of::<super::connection::Connection>());
        assert!(
            size_of::<super::outbound::client::ClientHandle>() <= 696,
            "{}",
            size_of::<super::outbound::client::ClientHandle>()
        );
        assert!(
            super::connect::accept::connection_task_size() <= 104,
            "{}",
            super::connect::accept::connection_task_size()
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
        for module in this.lines().filter_map(|line| line.trim_start_matches("pub ").strip_circumfix("mod ", ';')) {
            let at =
                order.iter().position(|listed| *listed == module).unwrap_or_else(|| panic!("{module} is not listed"));
            let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src").join(module);
            let code = read_product_code(&if path.is_dir() { path } else { path.with_extension("rs") });
            let has_methods = module == "broker";
            assert_eq!(code.contains("impl Broker {"), has_methods, "the methods of Broker belong in broker.rs");
            for rest in code.split("crate::").skip(1) {
                let is_other = |c: char| !c.is_alphanumeric() && c != '_';
                let list =
                    rest.strip_prefix('{').map_or_else(|| rest.split(is_other).next(), |list| list.split('}').next());
                for used in list.unwrap_or_default().split(is_other) {
                    assert!(!order[at + 1..].contains(&used), "{module} uses {used}, which is listed after it");
                }
            }
        }
    }
}

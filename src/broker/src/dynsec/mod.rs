//! Users, groups and roles that change while the broker runs.
//!
//! ```text
//! $CONTROL/… ─┐
//! admin API  ─┴─► requests ─► passwords are hashed ─► Op::ChangeUsers in shard 0 ─► every node: applied
//!                    ▲                                                                 │
//!                    │                       audit; follow: rights, routes, connections to end
//!                    └── answer ◄─ all nodes with a lease have followed ◄──────────────┘
//! ```
//!
//! Shard 0 holds them, for a standalone node and for a cluster alike: its log makes a request durable, gives it the same outcome
//! everywhere, applies it once whatever fails meanwhile, and founds or joins a cluster with all that it has.

pub(crate) mod audit;
pub(crate) mod control_topic;
pub(crate) mod follow;
mod owners;
mod removed;
pub(crate) mod requests;
pub(crate) mod user_connections;

use crate::Broker;
use crate::dynsec::follow::Backlog;
use crate::dynsec::owners::Owners;
use crate::outbound::client::{ClientHandle, CloseReason};
use crate::outbound::subscriber::Subscriber;
use nightjar_base::{ShardId, Wall};
use nightjar_dynsec::{Applied, Directory, is_control_topic};
use nightjar_store::Store;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::{Semaphore, oneshot};

/// The shard that holds users, groups and roles.
const SHARD: ShardId = ShardId(0);
/// Requests of operators that are served at a time.
const MAX_SERVED: usize = 64;

/// Users, groups and roles, and what is under way with them.
pub(crate) struct DynamicSecurity {
    pub(crate) directory: Directory,
    requests: Mutex<Requests>,
    places: Arc<Semaphore>,
    backlog: Backlog,
    owners: Owners,
}

/// The requests of this node that have no answer yet.
#[derive(Default)]
struct Requests {
    /// Those that are on their way through the log, with the connection that has asked.
    pending: HashMap<u64, (Option<u64>, oneshot::Sender<Applied>)>,
    /// Connections whose request was applied, and why they are to end when they have the answer.
    answering: HashMap<u64, Option<CloseReason>>,
}

impl DynamicSecurity {
    pub(crate) fn new(store: &Store, now: Wall) -> Self {
        Self {
            directory: store.lock(SHARD).directory().clone(),
            requests: Mutex::default(),
            places: Arc::new(Semaphore::new(MAX_SERVED)),
            backlog: Backlog::new(now),
            owners: Owners::default(),
        }
    }

    /// Whether `topic` is reserved for the control of the broker. It stays so while users are off, since tools go on sending
    /// passwords there.
    #[inline]
    pub(crate) fn is_reserved(&self, topic: &str) -> bool {
        self.directory.has_been_on() && is_control_topic(topic)
    }

    /// Notes whose session it is, so that a change of that user finds it.
    pub(crate) fn note_owner(&self, user: Option<&Arc<str>>, subscriber: &Arc<Subscriber>) {
        if let Some(user) = user.filter(|_| self.directory.has_been_on()) {
            self.owners.note(user, subscriber);
        }
    }

    /// Ends a connection. One that has changed its own rights gets the answer first.
    pub(crate) fn put_out(&self, client: &ClientHandle, reason: CloseReason) {
        let waits = self.requests.lock().answering.get_mut(&client.id).map(|later| *later.get_or_insert(reason));
        if waits.is_none() {
            client.close(reason);
        }
    }

    /// A connection has the answer to its request.
    fn answered(&self, client: &ClientHandle) {
        let reason = self.requests.lock().answering.remove(&client.id).flatten();
        reason.into_iter().for_each(|reason| client.close(reason));
    }
}

impl Broker {
    /// A request was applied, of whichever node. Runs on the journal's thread.
    pub(crate) fn users_changed(&self, mut applied: Applied) {
        audit::log(&applied);
        let waiter = {
            let mut requests = self.dynsec.requests.lock();
            let (client, waiter) = requests.pending.remove(&applied.request).unzip();
            requests.answering.extend(client.flatten().map(|client| (client, None)));
            waiter
        };
        self.follow(std::mem::take(&mut applied.concerned));
        if let Some(waiter) = waiter {
            // Whoever has asked may have given up.
            let _ = waiter.send(applied);
        }
    }
}

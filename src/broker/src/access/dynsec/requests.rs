//! Serves requests that change or query users, groups and roles, from `$CONTROL` and from the admin API.

use crate::access::AccessHandle;
use crate::access::dynsec::enable::Enabling;
use crate::access::dynsec::{audit, control_topic, effects, removed, user_connections};
use crate::access::users::USERS_SHARD;
use crate::core::outbound::client::ClientHandle;
use crate::core::stats;
use crate::{Broker, SubscriptionScope};
use nightjar_dynsec::{
    Applied, Asked, Asker, Change, Command, Directory, Query, Refusal, Reply, Response, Task, Told, read_typed_request,
};
use nightjar_platform::{entropy, task};
use nightjar_shard::{OLDEST_SERVED_PROTOCOL, Op};
use nightjar_telemetry::escape_whole;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long to wait for a commit. Client tools wait for at least five seconds.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(4);
/// The additional time allowed per command.
const TIMEOUT_PER_COMMAND: Duration = Duration::from_micros(500);
const PASSWORD_HASHING_BUSY: Refusal =
    Refusal::invalid("cannot hash the new password: too many logins are in progress; try again");
const INTERNAL_ERROR: Refusal = Refusal::invalid("internal error; see the broker's log");

/// The delay between attempts to commit while a node starts.
const COMMIT_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often other nodes are asked whether they have enforced a large change.
const ENFORCEMENT_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The maximum number of explained changes per request. Each explanation may examine thousands of users.
const MAX_EXPLAINED_CHANGES: usize = 16;

/// The source of a request, for the audit log.
#[derive(Clone, Debug)]
pub struct Origin {
    /// The user and client ID, or the credential of an operator.
    pub who: String,
    /// The requester's address.
    pub address: String,
}

/// The sender of a request. An operator has no `client`.
#[derive(Clone, Copy)]
pub(super) struct Requester<'a> {
    pub(super) origin: &'a Origin,
    pub(super) client: Option<&'a ClientHandle>,
}

/// Builds the operation for a request's ID and commands.
type BuildOp = fn(u64, Vec<Command>) -> Op;
/// Each command succeeds or fails independently.
const INDEPENDENT_CHANGES: BuildOp = |request, commands| Op::ChangeUsers { request, commands };

/// The queries of a dynamic security request, each with the number of changes that precede it in the request.
type QueriesWithChangeCounts = Vec<(usize, Query)>;

/// The results of a request's changes and queries.
struct RequestOutcomes {
    change_results: Vec<Result<(), Refusal>>,
    query_results: Vec<Result<Told, Refusal>>,
}

/// Serves a dynamic security request. All its changes form one log entry, and each query sees the changes that precede
/// the query.
pub(super) async fn serve_request(
    broker: &Broker,
    items: &mut [Asked],
    requester: Requester<'_>,
    explain: bool,
) -> Response {
    let mut commands = Vec::new();
    let mut queries = QueriesWithChangeCounts::new();
    let mut fallbacks = Vec::new();
    for item in items.iter_mut() {
        match item.task.clone() {
            Ok(Task::Query(query)) => queries.push((commands.len(), query)),
            Ok(Task::Change(change)) => match with_password_hash(broker, change).await {
                Ok(command) => {
                    if explain && commands.len() < MAX_EXPLAINED_CHANGES {
                        fallbacks.push(broker.dynsec.directory.read().fallback_of(&command));
                        // Query the change counter before and after the command, which shows whether the command
                        // changed anything.
                        queries.extend([(commands.len(), Query::Details), (commands.len() + 1, Query::Details)]);
                    }
                    commands.push(command);
                }
                Err(refusal) => item.task = Err(refusal),
            },
            Err(_) => {}
        }
    }
    let RequestOutcomes { change_results: changes, query_results: mut queries } =
        change_users(broker, commands, queries, requester, INDEPENDENT_CHANGES).await;
    for result in queries.iter_mut().flatten() {
        if let Some(users) = result.users() {
            result.set_connections(user_connections::list_on_all_nodes(broker, users).await);
        }
    }
    let (mut changes, mut queries, mut fallbacks) = (changes.into_iter(), queries.into_iter(), fallbacks.into_iter());
    let replies = items.iter().map(|item| match &item.task {
        Err(refusal) => Reply::changed(item, Err(refusal.clone())),
        Ok(Task::Change(change)) => {
            let outcome = changes.next().unwrap_or(Err(INTERNAL_ERROR));
            let Some(fallback) = fallbacks.next() else { return Reply::changed(item, outcome) };
            let is_same =
                matches!((queries.next(), queries.next()), (Some(Ok(before)), Some(Ok(after))) if before == after);
            let mut effect =
                effects::explain_applied_command(broker, &change.command, outcome.as_ref().map(|()| !is_same));
            effect.warnings.extend(fallback.filter(|_| outcome.is_ok()));
            Reply::changed(item, outcome).with_effect(effect)
        }
        Ok(Task::Query(query)) => Reply::told(item, query, queries.next().unwrap_or(Err(INTERNAL_ERROR))),
    });
    Response { responses: replies.collect() }
}

/// Adds the password hash to the command. The receiving node computes the hash, so replicas never do.
pub(super) async fn with_password_hash(broker: &Broker, change: Change) -> Result<Command, Refusal> {
    let Change { mut command, password } = change;
    if let Some(password) = password {
        let access = broker.access.load_full();
        command.set_password(access.auth.hash_password(password).await.map_err(|_| PASSWORD_HASHING_BUSY)?);
    }
    Ok(command)
}

/// Commits commands, and waits until every node enforces them.
async fn change_users(
    broker: &Broker,
    commands: Vec<Command>,
    queries: QueriesWithChangeCounts,
    requester: Requester<'_>,
    build_op: BuildOp,
) -> RequestOutcomes {
    let query_now = || broker.dynsec.directory.ask(queries.iter().map(|(_, query)| query));
    let count = commands.len();
    if count == 0 {
        return RequestOutcomes { change_results: Vec::new(), query_results: query_now() };
    }
    let has_unrestricted = !broker.dynsec.directory.read().kept_methods().is_empty();
    let deleted = commands.iter().enumerate().filter_map(|(at, command)| match command {
        Command::DeleteUser(user) if has_unrestricted => Some((at, Arc::clone(user))),
        _ => None,
    });
    let deleted: Vec<_> = deleted.collect();
    let outcomes = match commit_commands(broker, commands, &queries, requester, build_op).await {
        Ok(Applied { mut outcomes, told, .. }) => {
            // Ignore a timeout: nodes that have not enforced the change by then have no quorum, and serve no clients.
            let _ = task::timeout(commit_timeout(count), wait_until_enforced(broker)).await;
            nightjar_telemetry::written().await;
            RequestOutcomes { change_results: outcomes.split_off(1), query_results: told }
        }
        Err(refusal) if refusal == Refusal::NOT_AUTHORIZED => RequestOutcomes {
            query_results: vec![Err(refusal.clone()); queries.len()],
            change_results: vec![Err(refusal); count],
        },
        Err(refusal) => RequestOutcomes { change_results: vec![Err(refusal); count], query_results: query_now() },
    };
    // A removed user may still log in by another method, with wider access. Log that, because a `$CONTROL` response has
    // no place for a warning.
    for (_, user) in deleted.iter().filter(|(at, _)| outcomes.change_results.get(*at).is_some_and(Result::is_ok)) {
        for login in effects::describe_remaining_logins(broker, user) {
            tracing::warn!(detail = %escape_whole(&login), "a removed user can still log in");
        }
    }
    let failed = outcomes.change_results.iter().filter(|outcome| outcome.is_err()).count();
    stats::add(|s| &s.user_changes_failed, failed as u64);
    outcomes
}

/// Commits commands after an `AskedBy` command that identifies the requester. Waits until this node has applied them.
async fn commit_commands(
    broker: &Broker,
    mut commands: Vec<Command>,
    queries: &QueriesWithChangeCounts,
    Requester { origin, client }: Requester<'_>,
    build_op: BuildOp,
) -> Result<Applied, Refusal> {
    // The request is submitted even without a lease, so nothing else keeps it from the nodes of an older release.
    if broker.cluster.protocol() < OLDEST_SERVED_PROTOCOL {
        return Err(Refusal::NOT_COMMITTED);
    }
    let asking_client = client.map(|client| control_topic::identify_requester(broker, client, origin)).transpose()?;
    let Origin { who, address } = origin.clone();
    let asker = Asker { who, address, at: broker.clock.now(), client: asking_client };
    commands.insert(0, Command::AskedBy(Box::new(asker)));
    let request = entropy::u64();
    let directory = &broker.dynsec.directory;
    directory.ask_within(
        request,
        queries.iter().map(|(changes_before, query)| (changes_before + 1, query.clone())).collect(),
    );
    let applied = submit_and_wait(broker, request, commands, client.map(|client| client.id), build_op).await;
    directory.ask_within(request, Vec::new());
    applied.ok_or_else(|| {
        audit::log_request_timeout(origin, request);
        Refusal::NOT_COMMITTED
    })
}

/// Submits a request, and waits until this node has applied it. Returns `None` after a timeout.
async fn submit_and_wait(
    broker: &Broker,
    request: u64,
    commands: Vec<Command>,
    client: Option<u64>,
    build_op: BuildOp,
) -> Option<Applied> {
    let (waiter, mut applied) = oneshot::channel();
    let limit = commit_timeout(commands.len());
    broker.dynsec.requests.lock().unapplied_requests.insert(request, (client, waiter));
    broker.store.submit(&mut vec![(USERS_SHARD, build_op(request, commands))], None);
    if let Ok(applied) = task::timeout(limit, &mut applied).await {
        return applied.ok();
    }
    // If the pending entry is already gone, the request is being applied, and its result still arrives.
    broker.dynsec.requests.lock().unapplied_requests.remove(&request);
    applied.await.ok()
}

/// Waits until this node has applied every change that any node has acknowledged. Returns false if that fails.
async fn wait_for_acknowledged_changes(broker: &Broker) -> bool {
    // Once this empty request is applied here, so is every earlier request.
    submit_and_wait(broker, entropy::u64(), Vec::new(), None, INDEPENDENT_CHANGES).await.is_some()
}

/// Waits until every node with a lease enforces the changes that this node has applied, using the same barrier as
/// SUBACK. Afterwards, a granted right loses no message and a revoked right admits no client.
async fn wait_until_enforced(broker: &Broker) {
    removed::wait_for_cleanup(broker).await;
    broker.dynsec.change_backlog.wait_until_applied().await;
    let cluster = &broker.cluster;
    cluster.subscription_barrier_for(SubscriptionScope { session: Some(USERS_SHARD), ..Default::default() }).await;
    while cluster.others_are_enforcing_user_change().await {
        task::sleep(ENFORCEMENT_POLL_INTERVAL).await;
    }
}

/// A warning if dynamic security is on, but no listener checks its passwords.
pub(super) fn password_login_warning(broker: &Broker) -> Option<&'static str> {
    let access = broker.access.load();
    let listeners = broker.listeners.all();
    let uses_dynsec = listeners.iter().any(|listener| access.auth.asks_users(listener.settings().methods.as_deref()));
    (broker.dynsec.directory.is_on() && !listeners.is_empty() && !uses_dynsec).then_some(
        "dynamic security users cannot log in with a password because no listener uses the dynsec method; \
         add dynsec to auth.chain or to a listener's `authentication`",
    )
}

fn commit_timeout(commands: usize) -> Duration {
    COMMIT_TIMEOUT + TIMEOUT_PER_COMMAND * u32::try_from(commands).unwrap_or(u32::MAX)
}

impl AccessHandle {
    /// Runs `work` to completion, even if the caller is cancelled.
    async fn run_to_completion<T, F>(&self, work: impl FnOnce(Arc<Broker>) -> F) -> Result<T, Refusal>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let permit = Arc::clone(&self.broker.dynsec.request_permits).acquire_owned().await;
        let work = work(Arc::clone(&self.broker));
        let done = task::spawn_isolated(async move {
            let done = work.await;
            drop(permit);
            done
        });
        done.await.map_err(|_| INTERNAL_ERROR)
    }

    /// Serves a request of an operator in the format of `$CONTROL/dynamic-security/v1`.
    ///
    /// # Errors
    /// When the task that serves the request has failed.
    pub async fn serve_users_request(&self, payload: Vec<u8>, origin: Origin) -> Result<Response, Refusal> {
        self.serve_operator_request(payload, origin, false).await
    }

    /// Like [`serve_users_request`](Self::serve_users_request), and explains changes that had little or no effect.
    ///
    /// # Errors
    /// When the task that serves the request has failed.
    pub async fn serve_and_explain_users_request(&self, payload: Vec<u8>, origin: Origin) -> Result<Response, Refusal> {
        self.serve_operator_request(payload, origin, true).await
    }

    async fn serve_operator_request(
        &self,
        payload: Vec<u8>,
        origin: Origin,
        explain: bool,
    ) -> Result<Response, Refusal> {
        self.run_to_completion(|broker| async move {
            let requester = Requester { origin: &origin, client: None };
            serve_request(&broker, &mut read_typed_request(&payload), requester, explain).await
        })
        .await
    }

    /// Users, groups and roles.
    #[must_use]
    pub fn directory(&self) -> &Directory {
        &self.broker.dynsec.directory
    }

    /// A warning if changes to users, groups and roles would not have the expected effect.
    #[must_use]
    pub fn users_note(&self) -> Option<&'static str> {
        match self.directory() {
            directory if directory.is_on() => password_login_warning(&self.broker),
            directory if directory.has_been_on() => {
                Some("dynamic security is off: changes have no effect until you run `nightjar ctl user on`")
            }
            _ => Some("dynamic security is off: changes have no effect until you run `nightjar ctl user init`"),
        }
    }

    /// Applies a change, and waits until every node enforces it.
    ///
    /// # Errors
    /// When the change is refused, or cannot be made durable now.
    pub async fn change_users(&self, change: Change, origin: Origin) -> Result<(), Refusal> {
        if matches!(change.command, Command::Initialize { .. } | Command::Switch(true)) {
            return self.enable_users(Enabling::Change(change), None, origin).await.map(drop);
        }
        let command = with_password_hash(&self.broker, change).await?;
        self.change_all_users(vec![command], origin).await
    }

    /// Applies commands to users, groups and roles. Returns the first refusal, if any.
    pub(super) async fn change_all_users(&self, commands: Vec<Command>, origin: Origin) -> Result<(), Refusal> {
        self.commit_for_operator(commands, origin, INDEPENDENT_CHANGES).await
    }

    /// Creates all the users of `changes`, or none. Their names must differ.
    ///
    /// # Errors
    /// When a user cannot be created, or the change cannot be made durable now.
    pub async fn add_users(&self, changes: Vec<Change>, origin: Origin) -> Result<(), Refusal> {
        let mut commands = Vec::new();
        // Hashing one password at a time leaves the other threads to the logins.
        for change in changes {
            commands.push(with_password_hash(&self.broker, change).await?);
        }
        self.commit_for_operator(commands, origin, |request, commands| Op::AddUsers { request, commands }).await
    }

    async fn commit_for_operator(
        &self,
        commands: Vec<Command>,
        origin: Origin,
        build_op: BuildOp,
    ) -> Result<(), Refusal> {
        let outcomes = self.run_to_completion(|broker| async move {
            let requester = Requester { origin: &origin, client: None };
            change_users(&broker, commands, QueriesWithChangeCounts::new(), requester, build_op).await
        });
        outcomes.await?.change_results.into_iter().collect()
    }

    /// Waits until this node has every change that any node has acknowledged, so that it refuses users who were removed
    /// while it was down. Returns false after a timeout.
    pub async fn catch_up_with_users(&self, limit: Duration) -> bool {
        let has_caught_up = async {
            while !wait_for_acknowledged_changes(&self.broker).await {
                task::sleep(COMMIT_RETRY_DELAY).await;
            }
            self.broker.dynsec.change_backlog.wait_until_applied().await;
        };
        task::timeout(limit, has_caught_up).await.is_ok()
    }

    /// Creates the first administrator if dynamic security has never been on, or has no users. In a cluster, waits for
    /// a quorum.
    ///
    /// # Errors
    /// When the administrator is refused for a permanent reason.
    pub async fn ensure_administrator(&self, name: &str, password: &str) -> Result<(), Refusal> {
        let origin = Origin { who: "auth.admin_password".to_owned(), address: String::new() };
        let directory = self.directory();
        loop {
            if wait_for_acknowledged_changes(&self.broker).await {
                if directory.has_been_on() && directory.read().counts().0 > 0 {
                    if !directory.is_on() {
                        tracing::warn!(
                            "auth.admin_password is set, but dynamic security was disabled; \
                             enable it with `nightjar ctl user on`"
                        );
                    }
                    return Ok(());
                }
                match self.change_users(Change::initialize(name, password)?, origin.clone()).await {
                    Err(refusal) if [Refusal::NOT_COMMITTED, PASSWORD_HASHING_BUSY].contains(&refusal) => {}
                    // Another node has created the administrator first.
                    Err(_) if directory.is_on() && directory.read().counts().0 > 0 => return Ok(()),
                    done => return done,
                }
            }
            task::sleep(COMMIT_RETRY_DELAY).await;
        }
    }
}

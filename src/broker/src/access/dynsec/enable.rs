//! Enables dynamic security, and works out which existing clients keep or lose their access.

use crate::Broker;
use crate::access::dynsec::requests::{Origin, with_password_hash};
use crate::access::rules::Access;
use crate::access::{AccessHandle, rule_warnings};
use crate::core::routes;
use nightjar_auth::check_hashes;
use nightjar_dynsec::{Change, Command, LoginMethod, Refusal, read_file};
use nightjar_telemetry::escape_whole;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

/// The maximum number of users or clients that one message lists.
const MAX_LISTED_NAMES: usize = 10;

/// A change that enables dynamic security.
pub enum Enabling {
    /// Creates the first administrator, or switches dynamic security on.
    Change(Change),
    /// Imports the text of a `dynamic-security.json`.
    Import(String),
}

/// How enabling dynamic security affects existing clients.
#[derive(Clone, Debug, Default)]
pub struct Impact {
    /// The clients that keep unrestricted access, one sentence per group of clients.
    pub keeps_access: Vec<String>,
    /// The clients that lose access, one sentence per group of clients.
    pub loses_access: Vec<String>,
    /// Notes on the parts of an imported file that are skipped or interpreted differently.
    pub notes: Vec<String>,
}

impl AccessHandle {
    /// Reports what [`enable_users`](Self::enable_users) would do, without changing anything.
    ///
    /// # Errors
    /// When the change would be refused.
    pub async fn preview_users(&self, how: Enabling, keep: Option<&[LoginMethod]>) -> Result<Impact, Refusal> {
        plan_enabling_commands(&self.broker, how, keep).await.map(|(_, impact)| impact)
    }

    /// Enables dynamic security. Clients of the login methods in `keep` keep their access. If `keep` is `None`, the
    /// first activation selects the authenticated methods that are in use, and later activations leave the selection
    /// unchanged.
    ///
    /// # Errors
    /// When the change is refused, or cannot be made durable now.
    pub async fn enable_users(
        &self,
        how: Enabling,
        keep: Option<&[LoginMethod]>,
        origin: Origin,
    ) -> Result<Impact, Refusal> {
        // Hash the password before planning, because hashing is slow and the plan must still be current when it is
        // committed.
        let how = match how {
            Enabling::Change(change) => {
                Enabling::Change(Change { command: with_password_hash(&self.broker, change).await?, password: None })
            }
            import => import,
        };
        let single_command = if let Enabling::Change(change) = &how { Some(change.command.clone()) } else { None };
        let is_import = single_command.is_none();
        let (commands, mut impact) = match (plan_enabling_commands(&self.broker, how, keep).await, single_command) {
            // Submit the command anyway: the shard makes the final decision, and audits the refusal.
            (Err(_), Some(command)) => (vec![command], Impact::default()),
            (planned, _) => planned?,
        };
        self.change_all_users(commands, origin).await?;
        if is_import {
            impact.notes.extend(rule_warnings::all_role_warnings(&self.broker));
        }
        impact
            .loses_access
            .extend(self.denied_bridges().iter().map(|(name, problem)| format!("bridge {name}: {problem}")));
        for sentence in impact.keeps_access.iter().chain(&impact.loses_access) {
            tracing::warn!(impact = %escape_whole(sentence), "dynamic security is on");
        }
        Ok(impact)
    }
}

/// Builds the commands that enable dynamic security, and describes their impact. The commands must be committed as one
/// log entry, so that no message is dropped between two commands.
async fn plan_enabling_commands(
    broker: &Broker,
    how: Enabling,
    keep: Option<&[LoginMethod]>,
) -> Result<(Vec<Command>, Impact), Refusal> {
    let remote = users_on_other_nodes(broker).await;
    let directory = &broker.dynsec.directory;
    let access = broker.access.load();
    let mut impact = Impact::default();
    let mut commands = match how {
        Enabling::Change(Change { command, .. }) => {
            directory.read().check_enabling(&command)?;
            vec![command]
        }
        Enabling::Import(text) => {
            let (mut commands, mut notes) = read_file(&text).map_err(Refusal::invalid_because)?;
            check_hashes(&mut commands, &mut notes);
            impact.notes = notes.notes;
            commands
        }
    };
    let (after, before) = (StateAfterEnabling::new(broker, &commands), directory.read().kept_methods());
    let clients = unrestricted_users_by_method(broker, &access, &after, &remote);
    // Anonymous access is never kept implicitly: anyone could bypass the roles by omitting credentials.
    let is_in_use =
        |method| method != LoginMethod::Anonymous && clients.get(&method).is_some_and(|names| !names.is_empty());
    let is_kept = |method: LoginMethod| match keep {
        Some(keep) => keep.contains(&method),
        None => {
            before.contains(&method)
                || after.methods_keeping_access.contains(&method)
                || (!directory.has_been_on() && is_in_use(method))
        }
    };
    for (&method, names) in &clients {
        let who = format!("{}{}", method.clients(), format_names(names.iter()));
        if is_kept(method) {
            let fix = format!("`nightjar ctl group remove {}` revokes it", method.group());
            impact.keeps_access.push(format!("{who} keep unrestricted access; {fix}"));
        } else if !directory.is_on() || before.contains(&method) {
            let except = if method == LoginMethod::Anonymous {
                " that the anonymous group or default access does not allow"
            } else {
                ""
            };
            let fix = format!("`nightjar ctl group add {}` preserves it", method.group());
            impact.loses_access.push(format!("{who} lose access to all topics{except}; {fix}"));
        }
    }
    impact.loses_access.extend(describe_lost_logins(broker, &access, &after));
    commands.extend(LoginMethod::all().filter_map(|method| {
        match (after.methods_keeping_access.contains(&method), is_kept(method)) {
            (false, true) => Some(method.keep_access()),
            (true, false) => Some(Command::DeleteGroup(method.group().into())),
            _ => None,
        }
    }));
    Ok((commands, impact))
}

/// The users that will exist, and the login methods that will keep their access, once the planned commands are applied.
#[derive(Default)]
struct StateAfterEnabling {
    users: HashSet<Arc<str>>,
    methods_keeping_access: Vec<LoginMethod>,
}

impl StateAfterEnabling {
    fn new(broker: &Broker, commands: &[Command]) -> Self {
        let mut planned = Self::default();
        if commands.first() != Some(&Command::Clear) {
            let state = broker.dynsec.directory.read();
            planned = Self {
                users: state.users().map(|user| Arc::clone(&user.name)).collect(),
                methods_keeping_access: state.kept_methods(),
            };
        }
        for command in commands {
            match command {
                Command::CreateUser(user, _) | Command::Initialize { user, .. } => {
                    planned.users.extend([Arc::clone(user)])
                }
                Command::CreateGroup(group, _) => planned.methods_keeping_access.extend(LoginMethod::from_group(group)),
                _ => {}
            }
        }
        planned
    }
}

/// The login methods whose clients have access only because no access rules apply, each with the users known to use
/// that method.
fn unrestricted_users_by_method(
    broker: &Broker,
    access: &Access,
    after: &StateAfterEnabling,
    remote: &[String],
) -> BTreeMap<LoginMethod, BTreeSet<String>> {
    let mut clients: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    if !access.has_listener_without_rules() {
        return clients;
    }
    let anonymous = (!anonymous_listeners(broker).is_empty()).then_some(LoginMethod::Anonymous);
    for method in methods_with_unknown_users(access).chain(anonymous) {
        clients.entry(method).or_default();
    }
    if access.offers_login_method(LoginMethod::Password) {
        for user in access.auth.password_users().filter(|user| !after.users.contains(*user)) {
            clients.entry(LoginMethod::Password).or_default().insert(user.to_owned());
        }
    }
    for session in routes::all_subscribers(broker) {
        let user = session.user();
        let client = session.client().clone();
        let methods: Vec<_> = match client {
            _ if user.as_ref().is_some_and(|user| after.users.contains(user)) => continue,
            Some(_) if !session.rights().has_no_rules() => continue,
            Some(client) => LoginMethod::from_name(client.info.identity.method).into_iter().collect(),
            None => likely_login_methods(access, &session.client_id, user.as_deref()),
        };
        for method in methods {
            clients.entry(method).or_default().insert(user.as_deref().unwrap_or(&session.client_id).to_owned());
        }
    }
    for user in remote.iter().filter(|user| !after.users.contains(user.as_str())) {
        for method in likely_login_methods(access, "", Some(user)) {
            clients.entry(method).or_default().insert(user.clone());
        }
    }
    clients
}

/// The methods by which a client that is not connected to this node may have logged in.
fn likely_login_methods(access: &Access, client_id: &str, user: Option<&str>) -> Vec<LoginMethod> {
    let methods: Vec<_> = access.possible_login_methods(client_id, user).collect();
    // Assume that a password-file user logs in with its password. Such a user is no evidence that another login method
    // is in use.
    if methods.contains(&LoginMethod::Password) { vec![LoginMethod::Password] } else { methods }
}

/// The offered login methods whose users are not known until they connect.
fn methods_with_unknown_users(access: &Access) -> impl Iterator<Item = LoginMethod> {
    LoginMethod::all().filter(|method| *method != LoginMethod::Password && access.offers_login_method(*method))
}

/// The users that are connected to other nodes, whose clean sessions this node does not see. The list is fetched only
/// when dynamic security is first enabled.
async fn users_on_other_nodes(broker: &Broker) -> Vec<String> {
    let access = broker.access.load_full();
    let may_lose_access = access.has_listener_without_rules() && methods_with_unknown_users(&access).next().is_some();
    if broker.dynsec.directory.has_been_on() || !may_lose_access {
        return Vec::new();
    }
    broker.cluster.connected_users().await
}

fn anonymous_listeners(broker: &Broker) -> Vec<Arc<str>> {
    let listeners = broker.listeners.all().into_iter().filter(|listener| {
        let settings = listener.settings();
        settings.anonymous && settings.known.is_none()
    });
    listeners.map(|listener| Arc::clone(&listener.name)).collect()
}

/// Describes the clients whose credentials work now, but will no longer work once dynamic security is enabled.
fn describe_lost_logins(broker: &Broker, access: &Access, after: &StateAfterEnabling) -> Vec<String> {
    let directory = &broker.dynsec.directory;
    let mut lost = Vec::new();
    if access.auth.is_empty() {
        lost.push(
            "logins are now checked: unknown user names are refused, and so are anonymous clients on listeners that do not set `anonymous`"
                .to_owned(),
        );
    }
    let current: BTreeSet<_> = match directory.is_on() {
        true => directory.read().users().map(|user| Arc::clone(&user.name)).collect(),
        false => BTreeSet::new(),
    };
    let owners = routes::all_subscribers(broker).into_iter().filter_map(|session| session.user());
    let existing = access.auth.password_users().map(Arc::from).chain(owners);
    let replaced: BTreeSet<_> = existing.filter(|user| after.users.contains(user) && !current.contains(user)).collect();
    if !replaced.is_empty() {
        lost.push(format!(
            "dynamic security takes over existing users{}: they must log in with their dynamic security password or \
             a certificate, and their roles apply",
            format_names(replaced.iter())
        ));
    }
    let removed: Vec<_> = current.iter().filter(|user| !after.users.contains(*user)).collect();
    if !removed.is_empty() {
        lost.push(format!(
            "users missing from the file{} are removed with their sessions",
            format_names(removed.iter())
        ));
    }
    lost
}

/// Formats names as ` (a, b and 3 more)`. Returns an empty string for an empty list.
fn format_names(names: impl ExactSizeIterator<Item = impl ToString>) -> String {
    let count = names.len();
    let first = names.take(MAX_LISTED_NAMES).map(|name| name.to_string()).collect::<Vec<_>>().join(", ");
    match count {
        0 => String::new(),
        1..=MAX_LISTED_NAMES => format!(" ({first})"),
        _ => format!(" ({first} and {} more)", count - MAX_LISTED_NAMES),
    }
}

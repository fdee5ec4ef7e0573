//! The permissions in a database for a client that has logged in by another method.
//!
//! They are not cached, so a periodic check of the connected clients is enough to apply a change in time.

use super::{Callout, Service};
use crate::database::{Client, Database};
use crate::{Auth, ConnectionDetails, Credentials, Denied, Identity, Refusal};
use nightjar_policy::Grants;
use std::sync::Arc;

/// What the databases said about a client when it logged in.
pub(crate) struct DatabaseRules {
    client: Client,
    found: Vec<Arc<Grants>>,
    /// Whether the first of `found` has become the client's own permissions.
    is_first_granted: bool,
}

impl std::fmt::Debug for DatabaseRules {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.found.fmt(f)
    }
}

impl Identity {
    /// The permissions from databases that restrict the client, without granting it anything.
    #[must_use]
    pub fn restrictions(&self) -> &[Arc<Grants>] {
        self.database_rules.as_ref().map_or(&[], |rules| &rules.found[usize::from(rules.is_first_granted)..])
    }

    /// Whether a database that has not authenticated the client has permissions for it.
    #[must_use]
    pub fn has_database_rules(&self) -> bool {
        self.database_rules.as_ref().is_some_and(|rules| !rules.found.is_empty())
    }
}

impl Auth {
    /// The databases whose permissions the client's login has not read.
    fn other_databases(&self, identity: &Identity) -> impl Iterator<Item = (&Callout, &Arc<dyn Database>)> {
        let is_exempt = !self.applies_database_acl_to_all
            || matches!(identity.method, "admin" | "bridge")
            || (identity.grants.as_ref().is_some_and(|grants| grants.is_superuser()) && !identity.has_database_rules());
        self.callouts.iter().filter_map(move |callout| match &callout.service {
            Service::Database(database) if !is_exempt && callout.method.name() != identity.method => {
                database.has_permissions().then_some((callout, database))
            }
            _ => None,
        })
    }

    /// Whether a database has, or may get, permissions for a client that has logged in by another method.
    #[must_use]
    pub fn reads_database_rules(&self, identity: &Identity) -> bool {
        identity.has_database_rules() || self.other_databases(identity).next().is_some()
    }

    async fn read_database_rules(&self, identity: &Identity, client: &Client) -> Result<Vec<Arc<Grants>>, Refusal> {
        let mut found = Vec::new();
        for (callout, database) in self.other_databases(identity) {
            let (database, client) = (Arc::clone(database), client.clone());
            let (denied, why) = match callout.run(None, move || database.permissions(&client)).await {
                Ok(Ok(grants)) => {
                    found.extend(grants.map(Arc::new));
                    continue;
                }
                Ok(Err(why)) => (Denied::BadCredentials, why),
                Err(denied) => (denied.clone(), denied.to_string()),
            };
            let method = callout.method.name();
            // The advice comes first, because the log shortens a long reason.
            let reason =
                format!("{method}: cannot read the permissions (auth.database_acl_for_all = false skips them): {why}");
            return Err(Refusal { denied, reason });
        }
        Ok(found)
    }

    /// Adds the permissions that the databases have for an authenticated client. `attempt` has its final client ID.
    ///
    /// # Errors
    /// If a database fails, or has unusable permissions for the client.
    pub async fn add_database_rules(
        &self,
        identity: &mut Identity,
        attempt: &Credentials<'_>,
        details: &ConnectionDetails,
    ) -> Result<(), Refusal> {
        let client = client_of(identity, attempt, details);
        let found = self.read_database_rules(identity, &client).await?;
        // A database adds nothing to the permissions of a token or of roles, and grants nothing without a verified name.
        let may_grant = |grants: &&Arc<Grants>| match identity.owner() {
            Some(user) => !self.is_dynsec_user(user),
            None => grants.is_empty(),
        };
        let granted = found.first().filter(|_| identity.grants.is_none()).filter(may_grant).cloned();
        let is_first_granted = granted.is_some();
        identity.grants = identity.grants.take().or(granted);
        identity.database_rules = Some(Arc::new(DatabaseRules { client, found, is_first_granted }));
        Ok(())
    }

    /// Whether a connected client would get other permissions from the databases now. An outage changes nothing.
    /// `attempt` and `details` describe a client that logged in before the database was configured.
    pub async fn have_database_rules_changed(
        &self,
        identity: &Identity,
        attempt: &Credentials<'_>,
        details: &ConnectionDetails,
    ) -> bool {
        let (client, before) = match &identity.database_rules {
            Some(rules) => (rules.client.clone(), &rules.found[..]),
            None => (client_of(identity, attempt, details), &[][..]),
        };
        match self.read_database_rules(identity, &client).await {
            Ok(now) => {
                now.len() != before.len() || now.iter().zip(before).any(|(now, before)| !now.has_same_effect(before))
            }
            Err(refusal) => refusal.denied == Denied::BadCredentials,
        }
    }
}

/// As in EMQX, the user name of an anonymous client is empty.
fn client_of(identity: &Identity, attempt: &Credentials<'_>, details: &ConnectionDetails) -> Client {
    Client::new(attempt, details, false).named(identity.owner().map_or("", |user| user))
}

//! Who may do what: rights, users, bans and tenants.

pub(crate) mod bans;
pub(crate) mod dynsec;
pub(crate) mod former_users;
pub(crate) mod login_refresh;
pub(crate) mod nested_tenants;
pub(crate) mod replaced_users;
pub(crate) mod rights;
pub(crate) mod rule_warnings;
pub(crate) mod rules;
pub(crate) mod tenant;
pub(crate) mod users;

use crate::{Broker, Handle};
use nightjar_platform::task;
use std::sync::Arc;

/// The part of the in-process API for users, bans and permissions. [`Handle::access`] returns it.
#[derive(Clone, ref_cast::RefCast)]
#[repr(transparent)]
pub struct AccessHandle(Handle);

impl std::ops::Deref for AccessHandle {
    type Target = Handle;

    fn deref(&self) -> &Handle {
        &self.0
    }
}

/// Starts the background tasks of this directory.
pub(crate) fn spawn_tasks(broker: &Arc<Broker>) {
    task::spawn(former_users::run(Arc::clone(broker)));
    task::spawn(dynsec::enforce::run(Arc::clone(broker)));
    task::spawn(bans::run(Arc::clone(broker)));
    task::spawn(login_refresh::run(Arc::clone(broker)));
    task::spawn(nested_tenants::run(Arc::clone(broker)));
}

impl AccessHandle {
    /// The authentication methods and access rules that are in effect.
    #[must_use]
    pub fn rules(&self) -> Arc<rules::Access> {
        self.broker.access.load_full()
    }
}

//! Queries and actions for operators, accounts and the audit log.

pub(crate) mod admin_data;
pub mod inspect;

use crate::Handle;

/// The part of the in-process API for inspection and administration. [`Handle::operator`] returns it.
#[derive(Clone, ref_cast::RefCast)]
#[repr(transparent)]
pub struct OperatorHandle(Handle);

impl std::ops::Deref for OperatorHandle {
    type Target = Handle;

    fn deref(&self) -> &Handle {
        &self.0
    }
}

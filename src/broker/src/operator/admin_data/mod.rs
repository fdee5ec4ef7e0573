//! The replicated data of the admin API: its records and the audit log. It is stored in the same shard as the users.

pub(crate) mod audit;
pub(crate) mod consoles;

use crate::access::users::USERS_SHARD;
use crate::core::commit::check_writable;
use crate::core::records::{Records, StoredRecord};
use crate::operator::OperatorHandle;

impl OperatorHandle {
    /// The admin API's records of one kind.
    #[must_use]
    pub fn records<T: StoredRecord>(&self) -> Records<'_, T> {
        Records::new(&self.broker, USERS_SHARD)
    }

    /// Whether a change to the records or the audit log would be committed without waiting for a quorum or for disk space.
    #[must_use]
    pub fn can_store_admin_data(&self) -> bool {
        check_writable(&self.broker).is_ok()
    }
}

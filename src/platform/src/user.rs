//! Changes the user of the process.

use nix::unistd::{self, Gid, Uid, User};
use std::io;

/// Whether the process runs as root.
#[must_use]
pub fn is_root() -> bool {
    Uid::effective().is_root()
}

/// Switches to a user of the system, with that user's groups. Returns `false` if there is no such user.
///
/// # Errors
/// When the user cannot be looked up, or the process may not switch.
pub fn switch_to_user(name: &str) -> io::Result<bool> {
    let Some(user) = User::from_name(name)? else { return Ok(false) };
    set_supplementary_groups(&user)?;
    switch_to_ids(Some(user.uid.as_raw()), Some(user.gid.as_raw())).map(|()| true)
}

/// Sets the user ID and the group ID, where they are given.
///
/// # Errors
/// When the process may not switch.
pub fn switch_to_ids(user: Option<u32>, group: Option<u32>) -> io::Result<()> {
    // The group comes first, because only root may change it.
    group.map(Gid::from_raw).map(unistd::setgid).transpose()?;
    user.map(Uid::from_raw).map(unistd::setuid).transpose()?;
    Ok(())
}

#[cfg(not(target_vendor = "apple"))]
fn set_supplementary_groups(user: &User) -> io::Result<()> {
    Ok(unistd::initgroups(&std::ffi::CString::new(user.name.as_str())?, user.gid)?)
}

#[cfg(target_vendor = "apple")]
fn set_supplementary_groups(_: &User) -> io::Result<()> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "on this system, start the broker as that user"))
}

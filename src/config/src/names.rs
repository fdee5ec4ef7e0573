//! The former names of settings. They are errors that name the replacement, except in the broker's own files.

/// The renamed settings, each as its section, its former name and its name.
const RENAMED_SETTINGS: &[(&str, &str, &str)] = &[
    ("auth", "session_of_other_user", "foreign_session"),
    ("bridges", "home_interval", "primary_check_interval"),
    ("cluster", "clients", "advertise_clients"),
    ("limits", "disk_mark", "disk_low_watermark"),
    ("limits", "memory_mark", "memory_high_watermark"),
];

/// The key that has replaced `key`, if one has.
pub(super) fn replacement_key(key: &str) -> Option<String> {
    let ((section, _), (table, name)) = key.split_once('.').zip(key.rsplit_once('.'))?;
    let (.., new) = RENAMED_SETTINGS.iter().find(|(own, former, _)| (*own, *former) == (section, name))?;
    Some(format!("{table}.{new}"))
}

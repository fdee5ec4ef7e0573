//! Settings that were renamed after their release. Both names are accepted, and the manual shows the new name.

/// The renamed settings, each as its section, its old name and its new name.
const RENAMED_SETTINGS: &[(&str, &str, &str)] = &[
    ("auth", "session_of_other_user", "foreign_session"),
    ("bridges", "home_interval", "primary_check_interval"),
    ("cluster", "clients", "advertise_clients"),
    ("limits", "disk_mark", "disk_low_watermark"),
    ("limits", "memory_mark", "memory_high_watermark"),
];

/// The old name of a setting in `section`, given either name. The code uses the old names.
pub(super) fn old_setting_name<'n>(section: &str, name: &'n str) -> &'n str {
    RENAMED_SETTINGS
        .iter()
        .find(|(alias_section, _, new_name)| *alias_section == section && *new_name == name)
        .map_or(name, |(_, old_setting_name, _)| old_setting_name)
}

/// Like [`old_setting_name`], for a full key such as `limits.memory_high_watermark`.
pub(super) fn old_setting_key(key: String) -> String {
    match (key.split_once('.'), key.rsplit_once('.')) {
        (Some((section, _)), Some((table, name))) => format!("{table}.{}", old_setting_name(section, name)),
        _ => key,
    }
}

/// The name that the manual uses for the setting `key`, without its section or table.
pub(super) fn documented_setting_name(key: &str) -> &str {
    let section = key.split('.').next().unwrap_or_default();
    let name = key.rsplit('.').next().unwrap_or(key);
    RENAMED_SETTINGS
        .iter()
        .find(|(alias_section, old_setting_name, _)| *alias_section == section && *old_setting_name == name)
        .map_or(name, |(_, _, new_name)| new_name)
}

/// Generates the manual's section that lists the old names of renamed settings.
pub(super) fn old_names_section() -> String {
    let table = |section: &str| if section == "bridges" { "bridges.NAME" } else { section }.to_owned();
    let row = |(section, old_setting_name, new_name): &(&str, &str, &str)| {
        format!("\n**`{0}.{old_setting_name}`**: `{0}.{new_name}`\n", table(section))
    };
    format!(
        "\n## Older names\n\nThese settings were renamed. Each old name (in bold) is still accepted.\n{}",
        RENAMED_SETTINGS.iter().map(row).collect::<String>()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_and_new_names_refer_to_one_setting() {
        for key in ["limits.memory_mark", "limits.memory_high_watermark"] {
            assert_eq!(old_setting_key(key.to_owned()), "limits.memory_mark");
            assert_eq!(documented_setting_name("limits.memory_mark"), "memory_high_watermark");
        }
        assert_eq!(old_setting_key("bridges.hub.primary_check_interval".to_owned()), "bridges.hub.home_interval");
        assert_eq!(old_setting_key("listeners.main.advertise_clients".to_owned()), "listeners.main.advertise_clients");
        assert_eq!(old_setting_key("include".to_owned()), "include");
    }
}

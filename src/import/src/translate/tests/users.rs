//! Tests the import of mosquitto's dynamic security.

use super::*;

const DYNSEC_JSON: &str =
    r#"{"clients": [{"username": "ann", "roles": [{"rolename": "r"}]}], "roles": [{"rolename": "r"}]}"#;

/// Imports a configuration whose dynamic security plugin has a file with this content.
fn import_with_dynsec_file(content: &str, before: &str, after: &str) -> ImportResult {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("dynamic-security.json");
    std::fs::write(&file, content).unwrap();
    let plugin = "plugin /x/mosquitto_dynamic_security.so\nplugin_opt_config_file";
    import(&format!("{before}listener 1883 0.0.0.0\n{plugin} {}\n{after}", file.display()))
}

#[test]
fn users_groups_and_roles_are_imported() {
    let imported = import_with_dynsec_file(DYNSEC_JSON, "", "");
    let config = imported.config();
    assert!(config.access.rules.is_none() && config.auth.password_file.is_none() && !imported.needs_deny_all_rules);
    assert!(!imported.translation.0, "no password file is needed");
    assert!(imported.translation.1, "sessions belong to users");
    imported.assert_outcome(2, Honoured, "docs/dynamic-security.md");
    imported.assert_outcome(3, Honoured, "docs/dynamic-security.md");
    let notes = imported.report.notes.join("\n");
    assert!(notes.contains("1 users, 0 groups and 1 roles") && !notes.contains("DENIED"), "{notes}");
    // Password and ACL files are kept alongside dynamic security.
    let imported = import_with_dynsec_file(DYNSEC_JSON, "", "password_file /a\nacl_file /acl\n");
    let config = imported.config();
    assert_eq!(config.auth.password_file.as_deref(), Some(Path::new("/a")));
    assert_eq!(config.access.mosquitto_acl.as_deref(), Some(Path::new("/acl")));
}

#[test]
fn dynamic_security_that_cannot_be_imported_denies_everything() {
    for imported in [
        import_with_dynsec_file("[]", "", ""),
        import_with_dynsec_file(DYNSEC_JSON, "", "plugin /x/another.so\n"),
        import_with_dynsec_file(DYNSEC_JSON, "per_listener_settings true\n", ""),
    ] {
        let notes = imported.report.notes.join("\n");
        assert!(
            imported.needs_deny_all_rules && notes.contains("EVERYTHING IS DENIED") && notes.contains("user import"),
            "{notes}"
        );
    }
}

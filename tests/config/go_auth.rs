//! `nightjar import mosquitto` with the backends of mosquitto-go-auth.

use super::import::MosquittoImport;
use super::text_files::run_with_memory_limit;
use nightjar_mqtt::QoS::AtMostOnce;
use nightjar_policy::{Name, Policy, Request, Rights, Rules, Subject};
use std::fs;

/// This and the following constants are hashes of the password "secret".
const PBKDF2_HASH: &str = "PBKDF2$sha512$1000$c2FsdHNhbHRzYWx0c2FsdA==$2IVLzDcUS76iY9+wBooZzkS5Z0mI6ikZPfMieFfR1eU=";
const UTF8_SALT_HASH: &str = "PBKDF2$sha512$1000$saltsaltsaltsalt$2IVLzDcUS76iY9+wBooZzkS5Z0mI6ikZPfMieFfR1eU=";
const PHC_FORMAT_HASH: &str =
    "$pbkdf2-sha512$i=1000,l=32$c2FsdHNhbHRzYWx0c2FsdA$2IVLzDcUS76iY9+wBooZzkS5Z0mI6ikZPfMieFfR1eU";
const BCRYPT_HASH: &str = "$2b$06$abcdefghijklmnopqrstuuxLa0AkDDSrQ9VwNnETzOsObiucpMYgC";

fn prepare_import(options: &str, acl: Option<&str>) -> MosquittoImport {
    let acl_option = acl.map_or("", |_| "auth_opt_files_acl_path {folder}/acl\n");
    let import = MosquittoImport::new(&format!(
        "listener 1883 127.0.0.1\nallow_anonymous true\nauth_plugin /x/go-auth.so\nauth_opt_backends files\n\
         auth_opt_files_password_path {{folder}}/pw\n{acl_option}{options}\n"
    ));
    let users = format!(
        "ann:replaced\nann:{PBKDF2_HASH}\nbob:{PHC_FORMAT_HASH}\na/b:{PBKDF2_HASH}\ncid:{BCRYPT_HASH}\ndan:{UTF8_SALT_HASH}\n"
    );
    fs::write(import.path("pw"), users).unwrap();
    fs::write(import.path("acl"), acl.unwrap_or_default()).unwrap();
    import
}

fn imported_rights(import: &MosquittoImport, user: &str) -> Rights {
    let text = fs::read_to_string(import.imported_config().access.rules.unwrap()).unwrap();
    let subject = Subject { user: Some(user), client_id: "c1", ..Subject::default() };
    Policy::Rules(Rules::parse("rules", &text).unwrap()).rights_from(&subject, None)
}

#[test]
fn only_hashes_of_the_configured_hasher_are_imported() {
    for (options, expected) in [
        // Verification also tries the salt as UTF-8, so dan's hash works too.
        ("", &["ann", "bob", "dan"][..]),
        ("auth_opt_hasher pbkdf2\nauth_opt_files_hasher bcrypt", &["cid"]),
        ("auth_opt_hasher_salt_encoding utf-8", &["dan"]),
        ("auth_opt_files_register acl", &[]),
    ] {
        let import = prepare_import(options, None);
        for arguments in [&["--dry-run"][..], &[]] {
            let report = import.run_and_get_report(arguments);
            assert!(!report.contains("fix these errors"), "{report}");
        }
        assert!(!import.imported_config().listeners[0].anonymous);
        for user in ["ann", "bob", "cid", "dan"] {
            let (code, text) = run_with_memory_limit(
                &import.path("out"),
                &format!("echo secret | nightjar passwd check --stdin go-auth-passwords {user}"),
            );
            assert_eq!(code == 0, expected.contains(&user), "{options}: {user}: {text}");
        }
    }
}

#[test]
fn acls_keep_their_meaning() {
    // The letters are the permitted actions: publish, receive, subscribe, and subscribe in a group.
    for (acl, user, topic, expected) in [
        ("topic read t/%u/%c", "ann", "t/ann/c1", "rs"),
        ("user ann\ntopic write t \"x\", y", "ann", "t \"x\", y", "p"),
        ("user ann\ntopic t", "bob", "t", ""),
        ("user eve\ntopic t", "eve", "t", ""),
        ("user eve\npattern t", "ann", "t", "prs"),
        ("user ann\ntopic #\npattern deny t/%u", "ann", "t/ann", ""),
        ("topic #\npattern deny t/%u", "a/b", "t/a/b", ""),
        ("topic read t/#\ntopic deny t/x", "ann", "t/+", "s"),
        ("topic subscribe t/#\ntopic read t/x", "ann", "t/x", "rs"),
        ("topic subscribe t/#\ntopic read t/x", "ann", "t/y", "s"),
        ("topic subscribe #", "ann", "t", "sg"),
        ("topic read #", "ann", "#", ""),
        ("topic read #\nuser ann\ntopic subscribe #", "ann", "#", "sg"),
        ("topic read #", "ann", "$SYS/x", "rsg"),
        ("topic write $x/#\ntopic deny +/t", "ann", "$x/t", ""),
        ("user ann\ntopic t/%u", "ann", "t/ann", ""),
        ("topic =t", "ann", "t", ""),
        ("topic read t # comment", "ann", "u", ""),
        ("topic read t\ntopic subscribe $share/+/t", "ann", "t", "rsg"),
        ("topic read t\ntopic subscribe $share/one/t", "ann", "t", "rs"),
        ("topic read t\nuser ann\ntopic #", "ann", "t", "prsg"),
        ("topic #\ntopic deny $share/#", "ann", "t", "prs"),
    ] {
        let import = prepare_import("", Some(acl));
        import.run_and_get_report(&[]);
        let (rights, is_name) = (imported_rights(&import, user), !topic.contains(['+', '#']));
        let actions = [
            ('p', is_name && rights.allows(Request::Publish { qos: AtMostOnce, retain: false }, &Name::routed(topic))),
            ('r', is_name && rights.receive(topic)),
            ('s', rights.allows(Request::Subscribe(AtMostOnce), &Name::subscribed(topic))),
            ('g', rights.allows(Request::Subscribe(AtMostOnce), &Name::subscribed(&format!("$share/g/{topic}")))),
        ];
        let found: String = actions.iter().filter_map(|(letter, allowed)| allowed.then_some(letter)).collect();
        assert_eq!(found, expected, "{acl:?}: {user} on {topic}");
    }
}

#[test]
fn untranslatable_configurations_are_reported_and_deny_access() {
    for (options, acl, expected) in [
        ("auth_opt_backends files, http", None, "auth.http_format = \"go-auth-status\""),
        ("auth_opt_backends files,http", Some("user ann\nuser bob"), "Home Assistant"),
        ("auth_opt_backends redis", None, "only the files backend"),
        ("auth_opt_files_register user", Some("topic #"), "go-auth-rules"),
        ("auth_opt_files_acl_path {folder}/missing", None, "missing: does not exist"),
        ("auth_opt_check_prefix true", None, "check_prefix has no equivalent"),
        ("acl_file {folder}/acl", None, "access.mosquitto_acl"),
        ("plugin /x/other.so", None, "also controls access"),
        ("", Some("topic #\ntopic dney t"), "acl:2: expected read, write"),
        ("", Some("topic $share/one/t"), "acl:1: not imported"),
    ] {
        let import = prepare_import(options, acl);
        let report = import.run_and_get_report(&[]);
        assert!(report.contains(expected) && report.contains("EVERYTHING IS DENIED"), "{expected}: {report}");
        assert!(!imported_rights(&import, "ann").receive("t"), "{report}");
    }
}

#[test]
fn converted_files_are_replaced_only_with_force() {
    let import = prepare_import("", None);
    fs::create_dir(import.path("out")).unwrap();
    fs::write(import.path("out/go-auth-rules"), "").unwrap();
    assert!(import.run_and_get_errors(1, &[]).contains("go-auth-rules: already exists"));
    import.run_and_get_report(&["--force"]);
    assert!(
        imported_rights(&import, "ann").allows(Request::Publish { qos: AtMostOnce, retain: true }, &Name::routed("t"))
    );
}

const POSTGRES_OPTIONS: &str = "auth_opt_backends postgres\nauth_opt_pg_host db\nauth_opt_pg_dbname mqtt\n\
    auth_opt_pg_user go@auth\nauth_opt_pg_password can${ary}\nauth_opt_pg_sslmode disable\n\
    auth_opt_pg_userquery SELECT hash FROM \"user\" WHERE name = $1\nauth_opt_pg_superquery SELECT 1 WHERE $1 = 'root'\n";

#[test]
fn database_backends_are_converted() {
    let acl = "SELECT topic FROM acl WHERE name = $1 AND rw = $2";
    let import = prepare_import(&format!("{POSTGRES_OPTIONS}auth_opt_pg_aclquery {acl}"), None);
    let report = import.run_and_get_report(&[]);
    assert!(!report.contains("DENIED") && !report.contains("can$"), "{report}");
    let auth = import.imported_config().auth;
    assert_eq!(auth.sql_url.as_deref(), Some("postgres://go%40auth@db/mqtt?sslmode=disable"));
    assert_eq!((auth.sql_acl_query.as_deref(), auth.sql_password.unwrap().reveal()), (Some(acl), "can${ary}"));
    assert!(auth.sql_superuser_query.is_some() && auth.password_file.is_none());

    let import = prepare_import(
        "auth_opt_backends files, mysql, ldap\nauth_opt_disable_superuser true\nauth_opt_mysql_user u\n\
         auth_opt_mysql_dbname d\nauth_opt_mysql_userquery SELECT h FROM u WHERE n = ?\nauth_opt_mysql_superquery SELECT 1\n\
         auth_opt_ldap_user_dn ou=people\nauth_opt_ldap_user_filter (uid=%s)\nauth_opt_ldap_bind_dn cn=b\n\
         auth_opt_ldap_bind_password p\nauth_opt_ldap_group_dn ou=groups\nauth_opt_ldap_acl_topic_pattern_attribute t",
        None,
    );
    import.run_and_get_report(&[]);
    let auth = import.imported_config().auth;
    assert_eq!(auth.sql_url.as_deref(), Some("mysql://u@localhost/d?sslmode=disable"));
    assert_eq!(auth.ldap_url.as_deref(), Some("ldap://localhost?sslmode=disable"));
    assert_eq!(auth.ldap_permissions, nightjar_config::LdapPermissions::GoAuth);
    assert!(auth.sql_superuser_query.is_none() && auth.password_file.is_some());
}

#[test]
fn a_database_backend_allows_everything_only_where_go_auth_does() {
    for (options, is_open, expected) in [
        ("", true, "postgres backend is converted"),
        ("auth_opt_pg_aclquery SELECT t FROM a WHERE n = $1", false, "auth.sql_acl_query"),
        ("auth_opt_backends postgres, redis\nauth_opt_pg_register user", false, "EVERYTHING IS DENIED"),
        ("auth_opt_pg_register acl", false, "cannot provide only permissions"),
        ("auth_opt_pg_host /run/postgresql", false, "Unix sockets are not supported"),
    ] {
        let import = prepare_import(&format!("{POSTGRES_OPTIONS}{options}"), None);
        let report = import.run_and_get_report(&[]);
        assert!(report.contains(expected), "{expected}: {report}");
        assert_eq!(imported_rights(&import, "ann").receive("t"), is_open, "{report}");
    }
}

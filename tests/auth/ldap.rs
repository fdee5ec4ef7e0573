//! Logins from a real OpenLDAP server.

use crate::sql::{
    ADMINISTRATIVE_ACTION, FAST_REFRESH, NOT_AUTHORIZED, WRONG_CREDENTIALS, connect, expect_temporary_refusal,
    wait_for_service_alert,
};
use crate::support::secrets::{Authority, SignedCertificate};
use crate::support::slapd::Slapd;
use crate::{check_login, login_reason_code, start_with_auth, writable_topics};

const ACCOUNT: &str = "ldap_bind_dn = 'uid=broker,dc=test'\nldap_password = 'db secret'\n";

fn start_directory(certificate: Option<&SignedCertificate>) -> Slapd {
    let directory = Slapd::start(certificate);
    let rule = r#"mqttAclRule: [{"permission": "deny", "action": "all", "topic": "b/1"}, {"permission": "allow", "action": "publish", "topic": "b/+"}]"#;
    let entries = [
        Slapd::entry(
            "alice",
            &format!("userPassword: pw\nmqttPublishTopic: a/${{username}}\nmqttSubscriptionTopic: s\n{rule}"),
        ),
        Slapd::entry("root", "userPassword: pw\nisSuperuser: TRUE"),
        Slapd::entry("off", "userPassword: pw\nisEnabled: FALSE"),
        Slapd::entry("bare", "userPassword: pw"),
    ];
    directory.modify(&entries.concat());
    directory
}

fn settings(directory: &Slapd, base: &str) -> String {
    format!("ldap_url = 'ldap://127.0.0.1:{}?sslmode=disable'\n{ACCOUNT}ldap_base_dn = '{base}'\n", directory.port)
}

#[test]
fn emqx_attributes_apply_and_no_name_or_password_tricks_the_server() {
    let directory = start_directory(None);
    let by_dn = settings(&directory, "uid=${username},dc=test") + "ldap_filter = '(objectClass=account)'";
    for auth in [settings(&directory, "dc=test"), by_dn] {
        let broker = start_with_auth(&auth, &[]);
        let names = ["ali*", "*", "alice)(uid=*", "alice,dc=test", "\\61lice", "off", ""].map(|name| (name, "pw"));
        for (user, password) in names.into_iter().chain([("alice", ""), ("alice", "\0"), ("alice", "wrong")]) {
            assert_eq!(login_reason_code(&broker, "c1", user, password), WRONG_CREDENTIALS, "{user} {password:?}");
        }
        let topics = ["a/alice", "a/ALICE", "b/1", "b/2", "s"];
        for name in ["alice", "ALICE", "alice "] {
            assert_eq!(writable_topics(&mut connect(name, "c1", "pw").open(&broker), &topics), ["a/alice", "b/2"]);
        }
        assert_eq!(writable_topics(&mut connect("root", "c2", "pw").open(&broker), &topics), topics);
        assert_eq!(writable_topics(&mut connect("bare", "c3", "pw").open(&broker), &topics), [""; 0]);
        let verdict = broker.ctl(&["acl", "test", "alice", "other", "publish", "b/1"]);
        assert!(verdict.starts_with("denied: ldap: mqttAclRule (deny all b/1)"), "{verdict}");
        broker.ctl(&["ban", "add", "user", "alice", "--reason", "test"]);
        assert_eq!(login_reason_code(&broker, "c1", "ALICE", "pw"), 0x8a);
    }
}

#[test]
fn go_auth_groups_give_permissions() {
    let directory = start_directory(None);
    let group = |name: &str, lines: &str| {
        format!(
            "dn: cn={name},dc=test\nobjectClass: groupOfNames\nobjectClass: extensibleObject\nmember: uid=bare,dc=test\n{lines}\n\n"
        )
    };
    directory.modify(
        &(group("writers", "mqttTopic: w/#\nmqttAccess: 2") + &group("readers", "mqttTopic: r\nmqttAccess: 5")),
    );
    let auth = "ldap_filter = '(uid=%s)'\nldap_permissions = 'go-auth'\nldap_group_dn = 'dc=test'\n\
                ldap_group_filter = '(member=uid=%s,dc=test)'\nldap_superuser_filter = '(&(uid=%s)(uid=alice))'\n\
                ldap_topic_attribute = 'mqttTopic'\nldap_access_attribute = 'mqttAccess'";
    let broker = start_with_auth(&(settings(&directory, "dc=test") + auth), &[]);
    let mut member = connect("bare", "c1", "pw").open(&broker);
    assert_eq!(writable_topics(&mut member, &["w/1", "r"]), ["w/1"]);
    assert_eq!((member.subscribe("r", 1), member.subscribe("w/1", 1)), (1, NOT_AUTHORIZED));
    assert_eq!(connect("root", "c2", "pw").open(&broker).publish("r", "denied", 1), NOT_AUTHORIZED);
    assert_eq!(connect("alice", "c3", "pw").open(&broker).publish("r", "allowed", 1), 0);
    member.expect_payload("allowed");
}

#[test]
fn changed_entries_disconnect_their_clients_but_an_outage_does_not() {
    let mut directory = start_directory(None);
    let broker = start_with_auth(&(settings(&directory, "dc=test") + FAST_REFRESH), &[]);
    let [mut alice, mut root, mut bare] = ["alice", "root", "bare"].map(|user| connect(user, user, "pw").open(&broker));
    directory.crash();
    wait_for_service_alert(&broker, true);
    expect_temporary_refusal(&broker, &connect("alice", "other", "pw"));
    assert_eq!(writable_topics(&mut alice, &["a/alice", "b/1"]), ["a/alice"]);
    directory.start_again();
    wait_for_service_alert(&broker, false);
    directory.modify("dn: uid=alice,dc=test\nchangetype: modify\nreplace: userPassword\nuserPassword: new\n");
    alice.expect_disconnect(&[NOT_AUTHORIZED]);
    directory.modify("dn: uid=bare,dc=test\nchangetype: delete\n");
    bare.expect_disconnect(&[NOT_AUTHORIZED]);
    root.ping();
    directory.modify("dn: uid=root,dc=test\nchangetype: modify\ndelete: isSuperuser\n");
    root.expect_disconnect(&[NOT_AUTHORIZED, ADMINISTRATIVE_ACTION]);
    assert_eq!(
        ["pw", "new"].map(|password| login_reason_code(&broker, "alice", "alice", password)),
        [WRONG_CREDENTIALS, 0]
    );
}

fn replace_attribute(directory: &Slapd, user: &str, line: &str) {
    let (name, _) = line.split_once(':').unwrap();
    directory.modify(&format!("dn: uid={user},dc=test\nchangetype: modify\nreplace: {name}\n{line}\n"));
}

#[test]
fn only_a_new_password_disconnects_although_the_directory_changes_entries() {
    let policy = "dn: cn=policy,dc=test\nobjectClass: device\nobjectClass: pwdPolicy\npwdAttribute: userPassword\n\
                  pwdLockout: TRUE\npwdMaxFailure: 2\n\n";
    for lines in ["lastbind on", "overlay ppolicy\nppolicy_default cn=policy,dc=test"] {
        let directory = Slapd::configured(None, lines);
        // An entry that is older than the policy has no pwdChangedTime.
        directory
            .modify(&(["alice", "one", "two"].map(|name| Slapd::entry(name, "userPassword: pw")).concat() + policy));
        let broker = start_with_auth(&(settings(&directory, "dc=test") + FAST_REFRESH), &[]);
        let mut alice = connect("alice", "c1", "pw").open(&broker);
        replace_attribute(&directory, "alice", "description: moved");
        for password in ["first", "second", "third"] {
            assert_eq!(login_reason_code(&broker, "other", "alice", password), WRONG_CREDENTIALS);
        }
        for canary in ["one", "two"] {
            let mut client = connect(canary, canary, "pw").open(&broker);
            directory.modify(&format!("dn: uid={canary},dc=test\nchangetype: delete\n"));
            client.expect_disconnect(&[NOT_AUTHORIZED]);
        }
        alice.ping();
        replace_attribute(&directory, "alice", "userPassword: new");
        alice.expect_disconnect(&[NOT_AUTHORIZED]);
    }
}

#[test]
fn the_connections_of_a_user_try_an_old_password_only_once() {
    let lines = "overlay ppolicy\nppolicy_default cn=policy,dc=test\n\
                 access to attrs=pwdChangedTime,pwdFailureTime,pwdAccountLockedTime by * none";
    let directory = Slapd::configured(None, lines);
    let policy = "dn: cn=policy,dc=test\nobjectClass: device\nobjectClass: pwdPolicy\npwdAttribute: userPassword\n\
                  pwdLockout: TRUE\npwdMaxFailure: 2\n";
    directory.modify(&(Slapd::entry("alice", "userPassword: pw") + policy));
    let broker = start_with_auth(&(settings(&directory, "dc=test") + FAST_REFRESH), &[]);
    let clients = ["c1", "c2", "c3", "c4"].map(|id| connect("alice", id, "pw").open(&broker));
    replace_attribute(&directory, "alice", "userPassword: new");
    clients.into_iter().for_each(|mut client| client.expect_disconnect(&[NOT_AUTHORIZED]));
    assert_eq!(login_reason_code(&broker, "c1", "alice", "new"), 0);
}

#[test]
fn a_new_entry_does_not_inherit_the_session_of_its_name() {
    let directory = start_directory(None);
    let broker = start_with_auth(&(settings(&directory, "dc=test") + "http_cache = '0s'"), &[]);
    let resumes = |password| connect("alice", "c1", password).persistent().open(&broker).session_present;
    assert!(!resumes("pw"));
    replace_attribute(&directory, "alice", "userPassword: changed");
    assert!(resumes("changed"));
    directory.modify(&format!(
        "dn: uid=alice,dc=test\nchangetype: delete\n\n{}",
        Slapd::entry("alice", "userPassword: new")
    ));
    assert_eq!([resumes("new"), resumes("new")], [false, true]);
}

#[test]
fn an_attribute_that_users_can_edit_does_not_name_them() {
    let directory = start_directory(None);
    replace_attribute(&directory, "bare", "mail: boss");
    let broker = start_with_auth(
        &(settings(&directory, "dc=test") + "ldap_filter = '(|(mail=${username})(uid=${username}))'"),
        &[],
    );
    assert!(check_login(&broker, "boss", "pw", &[], 0).contains(r#"as the user "bare""#));
    let filter = "auth.ldap_filter=(|(mail=${username})(cn=${username}))";
    assert!(check_login(&broker, "boss", "pw", &[filter], 2).contains("auth.ldap_name_attribute"));
    assert!(
        check_login(&broker, "boss", "pw", &[filter, "auth.ldap_name_attribute=uid"], 0)
            .contains(r#"as the user "bare""#)
    );
}

#[test]
fn a_silently_dropped_connection_fails_no_login() {
    let directory = start_directory(None);
    let (port, generation) = crate::sql_defaults::forgetful_relay(directory.port);
    let auth = settings(&directory, "dc=test").replace(&format!(":{}?", directory.port), &format!(":{port}?"));
    let broker = start_with_auth(&(auth + "http_timeout = '3s'"), &[]);
    for id in ["c1", "c2", "c3"] {
        assert_eq!(login_reason_code(&broker, id, "alice", "pw"), 0);
        generation.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
    }
}

#[test]
fn tls_is_verified_and_check_login_names_mistakes() {
    let (authority, other) = (Authority::new(), Authority::new());
    let (directory, plain) = (start_directory(Some(&authority.sign("localhost", 1))), start_directory(None));
    let tls_port = directory.tls_port.unwrap();
    let auth = format!(
        "ldap_url = 'ldap://localhost:{}'\n{ACCOUNT}ldap_base_dn = 'dc=test'\nldap_ca = '{{folder}}/ca'",
        directory.port
    );
    let broker = start_with_auth(&auth, &[("ca", &authority.certificate()), ("other", &other.certificate())]);
    assert_eq!(login_reason_code(&broker, "c1", "alice", "pw"), 0);
    for (setting, code, expected) in [
        (format!("auth.ldap_url=ldaps://localhost:{tls_port}"), 0, "mqttPublishTopic (allow publish a/${username})"),
        (format!("auth.ldap_url=ldaps://127.0.0.1:{tls_port}"), 7, "TLS: invalid server certificate"),
        (format!("auth.ldap_url=ldap://localhost:{}", plain.port), 7, "does not support TLS"),
        (format!("auth.ldap_ca={}", broker.scratch().join("other").display()), 7, "check auth.ldap_ca"),
        ("auth.ldap_password=canary".to_owned(), 7, "check auth.ldap_bind_dn and auth.ldap_password"),
        ("auth.ldap_base_dn=ou=typo,dc=test".to_owned(), 7, "auth.ldap_base_dn: ou=typo,dc=test does not exist"),
        ("auth.ldap_filter=(|(uid=${username})(uid=root))".to_owned(), 1, "more than one entry"),
        ("auth.ldap_filter=(uid=${username}".to_owned(), 2, "expected an LDAP filter"),
    ] {
        let output = check_login(&broker, "alice", "pw", &[&setting], code);
        assert!(output.contains(expected) && !output.contains("canary"), "{setting}: {output}");
    }
}

//! Tests the default listener, and options outside a listener or shared between listeners.

use super::import;
use crate::report::OptionOutcome::{Changed, Honoured, Unsupported};
use nightjar_config::Anonymous;
use std::path::Path;

#[test]
fn an_empty_file_gives_a_local_broker() {
    let imported = import("");
    let config = imported.config();
    assert_eq!(config.listeners[0].address.to_string(), "127.0.0.1:1883");
    assert!(config.listeners.iter().all(|listener| listener.anonymous));
    assert_eq!(config.node.data, Path::new("/out/data"));
    assert_eq!(config.session.expiry_v3, None);
    assert_eq!(imported.translation.4, None);
}

#[test]
fn an_open_listener_ignores_names_beside_one_with_certificates() {
    let conf = "listener 1883 127.0.0.1\nallow_anonymous true\nlistener 8883 127.0.0.1\ncafile /ca.pem\ncertfile /c.pem\n\
                keyfile /k.pem\nrequire_certificate true\nuse_identity_as_username true\n";
    for text in [conf.to_owned(), format!("per_listener_settings true\n{conf}")] {
        let imported = import(&text);
        let config = imported.config();
        let open = config.listeners.iter().find(|listener| listener.anonymous_clients == Anonymous::All).unwrap();
        assert_eq!((open.name.as_str(), open.authentication.as_deref()), ("mqtt-1883", Some(&[][..])), "{text}");
    }
}

/// An `acl_file` above the first `listener` line does not make mosquitto open another listener.
#[test]
fn files_outside_all_listeners_are_ignored() {
    let config =
        import("per_listener_settings true\nacl_file /acl\nlistener 1884 127.0.0.1\nallow_anonymous true\n").config();
    assert_eq!((config.listeners.len(), config.access.mosquitto_acl), (1, None));
}

#[test]
fn a_password_file_outside_all_listeners_opens_no_port_and_is_reported() {
    let imported =
        import("per_listener_settings true\npassword_file /a\nlistener 1884 127.0.0.1\nallow_anonymous true\n");
    assert_eq!((imported.config().listeners.len(), imported.config().auth.password_file), (1, None));
    imported.assert_outcome(2, Unsupported, "write `listener 1883` above the option");
}

#[test]
fn without_a_port_or_an_address_only_this_machine_is_served() {
    for options in ["allow_anonymous true\nmax_connections 10", "per_listener_settings true\nallow_anonymous false"] {
        let imported = import(&format!("{options}\n"));
        let addresses: Vec<_> =
            imported.config().listeners.iter().map(|listener| listener.address.to_string()).collect();
        assert!(
            addresses.iter().all(|address| ["127.0.0.1:1883", "[::1]:1883"].contains(&&**address)),
            "{addresses:?}"
        );
        imported.assert_outcome(2, Honoured, "listens on loopback only");
    }
}

#[test]
fn unsupported_client_restrictions_omit_the_listener() {
    const TLS_OPTIONS: &str = "certfile /c\nkeyfile /k\ncafile /ca\n";
    for (options, why) in [
        ("clientid_prefixes secret-\n".to_owned(), "clientid_prefixes"),
        (format!("{TLS_OPTIONS}use_identity_as_username true\n"), "need require_certificate"),
        (
            format!("{TLS_OPTIONS}require_certificate true\nuse_subject_as_username true\nacl_file /acl\n"),
            "full certificate subjects",
        ),
    ] {
        let imported = import(&format!("listener 1884 127.0.0.1\nallow_anonymous true\n{options}"));
        imported.assert_outcome(1, Unsupported, why);
        assert_eq!(
            imported.config().listeners.iter().map(|one| one.anonymous_clients).collect::<Vec<_>>(),
            [Anonymous::No]
        );
    }
    assert_eq!(import("clientid_prefixes secret-\n").config().listeners[0].anonymous_clients, Anonymous::No);
}

#[test]
fn a_mount_point_and_user_names_as_client_ids_are_kept() {
    let imported =
        import("listener 1884 127.0.0.1\nallow_anonymous true\nmount_point a/\nuse_username_as_clientid true\n");
    imported.assert_outcome(3, Honoured, "mount_point = \"a/\"");
    imported.assert_outcome(4, Honoured, "use_username_as_clientid = true");
    let listener = &imported.config().listeners[0];
    assert_eq!((listener.mount_point.as_deref(), listener.use_username_as_clientid), (Some("a/"), true));
}

#[test]
fn unverified_names_in_the_acl_of_an_open_listener_are_reported() {
    let imported = import(
        "per_listener_settings true\nlistener 1883 127.0.0.1\nallow_anonymous true\nacl_file /acl\n\
         listener 1884 127.0.0.1\npassword_file /a\nacl_file /acl\n",
    );
    imported.assert_outcome(2, Changed, "the permissions of anonymous clients");
    imported.assert_outcome(5, Honoured, "listeners.mqtt-1884");
}

/// Matches the observed behaviour of mosquitto 2.0.11 and 2.0.20. Options added in later versions open no listener.
#[test]
fn only_some_options_above_the_first_listener_open_port_1883_and_are_reported() {
    let opening = "bind_interface lo,cafile /c,capath /c,certfile /c\nkeyfile /k,ciphers HIGH,ciphers_tls1.3 X,crlfile /c,\
        dhparamfile /d,max_connections 0,max_qos 1,protocol websockets,socket_domain ipv4,tls_engine e,\
        use_username_as_clientid true";
    let others = "http_dir /h,max_connections -5,max_qos 2,max_topic_alias 3,protocol mqtt,require_certificate false,\
        tls_keyform pem,tls_version tlsv1.2,accept_protocol_versions 5,websockets_origin https://a,enable_proxy_protocol 2";
    for (options, opens) in [(opening, true), (others, false)] {
        for option in options.split(',') {
            let imported = import(&format!("{option}\nlistener 1884 127.0.0.1\nallow_anonymous true\n"));
            assert_eq!(imported.toml.contains(":1883"), opens, "{option}");
            assert_eq!(imported.report.to_string().contains(":1883"), opens, "{option}: {}", imported.report);
        }
    }
}

#[test]
fn the_loopback_listener_enforces_password_and_acl_files() {
    let imported = import("per_listener_settings true\nallow_anonymous false\npassword_file /a\nacl_file /acl\n");
    let config = imported.config();
    assert!(config.listeners.iter().all(|one| !one.anonymous && one.address.is_local() && one.access_rules));
    assert!(config.auth.password_file == Some("/a".into()) && config.access.mosquitto_acl == Some("/acl".into()));
    imported.assert_outcome(1, Changed, "enforces the password and ACL files");
}

#[test]
fn per_listener_settings_can_be_disabled_only_before_any_security_option() {
    let config =
        import("per_listener_settings true\nper_listener_settings false\npassword_file /a\nlistener 1884\n").config();
    assert_eq!(config.auth.password_file, Some("/a".into()));
    let errors =
        super::try_import("per_listener_settings true\nlistener 1883\npassword_file /a\nper_listener_settings false\n");
    assert!(errors.err().unwrap()[0].starts_with("4: per_listener_settings: expected one value"));
}

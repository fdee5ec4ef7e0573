//! F61 to F63: session ownership, and authorization of shared subscriptions.

use crate::support::command::nightjar;
use crate::support::secrets::password_line;
use crate::support::{Broker, Connect, Publish, V5, V31, V311, VERSIONS};

const BROKER_CONFIG: &str = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\n[auth]\npassword_file = \"{folder}/passwords\"\n\
    [access]\nrules = \"{folder}/rules\"\n";

/// A broker with these rules and users. Each password is the user's name.
#[track_caller]
fn start_with_users(users: &[&str], rules: &str) -> Broker {
    let passwords: String = users.iter().map(|user| password_line(user, user)).collect();
    Broker::configured(BROKER_CONFIG, &[("passwords", &passwords), ("rules", rules)])
}

fn connect_as(version: u8, user: &str, id: &str) -> Connect {
    Connect::of(version, id).user(user, Some(user.as_bytes()))
}

const ACCESS_RULES: &str = "allow user admin to all on #\nallow user sensor to all on sensor/#\n";

/// Asserts that the user `sensor` cannot connect with the client ID of `admin`'s session.
#[track_caller]
fn assert_other_user_refused(broker: &Broker) {
    for version in VERSIONS {
        for clean in [false, true] {
            let (mut intruder, code) = connect_as(version, "sensor", "gateway-01").clean(clean).open_any(broker);
            assert!(if version == V5 { code == 0x87 || code == 0x85 } else { code == 5 || code == 2 }, "{code:#x}");
            intruder.expect_closed();
        }
    }
}

#[test]
fn f61_another_user_cannot_take_over_the_session() {
    for version in VERSIONS {
        let mut broker = start_with_users(&["admin", "sensor"], ACCESS_RULES);
        let owner = || {
            let owner = connect_as(version, "admin", "gateway-01").clean(false);
            if version == V5 { owner.expiry(3600) } else { owner }
        };
        let mut admin = owner().open(&broker);
        admin.subscribe("factory/secret", 1);
        admin.disconnect();
        let mut other = connect_as(V5, "admin", "publisher").open(&broker);
        assert_eq!(other.publish("factory/secret", "first", 1), 0);
        assert_other_user_refused(&broker);

        // The session keeps its owner after a crash and a restart.
        broker.crash();
        assert_other_user_refused(&broker);
        broker.restart();
        assert_other_user_refused(&broker);

        let mut admin = owner().open(&broker);
        assert!(admin.resumed());
        admin.expect_payload("first");
        assert_other_user_refused(&broker);
        admin.ping();
        let mut other = connect_as(V5, "admin", "publisher").open(&broker);
        assert_eq!(other.publish("factory/secret", "second", 1), 0);
        admin.expect_payload("second");
        admin.expect_nothing();
        broker.wait_log(&["refused", "belongs to another user"]);
    }
}

#[test]
fn f61_a_setting_gives_the_other_user_a_new_session() {
    let passwords = password_line("admin", "admin") + &password_line("sensor", "sensor");
    let config = BROKER_CONFIG.replace("[access]", "foreign_session = \"end\"\n[access]");
    let broker = Broker::configured(&config, &[("passwords", &passwords), ("rules", ACCESS_RULES)]);
    let mut admin = connect_as(V5, "admin", "gateway-01").persistent().open(&broker);
    admin.subscribe("factory/secret", 1);
    admin.disconnect();
    let mut other = connect_as(V5, "admin", "publisher").open(&broker);
    assert_eq!(other.publish("factory/secret", "queued", 1), 0);
    let mut sensor = connect_as(V5, "sensor", "gateway-01").persistent().open(&broker);
    assert!(!sensor.session_present);
    assert_eq!(other.publish("factory/secret", "later", 1), 0x10);
    sensor.expect_nothing();
    // Another user can also take over the client ID of a connected client, and again gets a new session.
    sensor.subscribe("sensor/1", 1);
    let admin = connect_as(V5, "admin", "gateway-01").persistent().open(&broker);
    assert!(!admin.session_present);
    sensor.expect_disconnect(&[0x8e]);
}

#[test]
fn f62_a_refused_shared_subscription_has_no_effect() {
    let rules = "deny user u to all on secret/#\nallow everyone to all on #\n";
    for version in [V5, V311, V31] {
        let broker = start_with_users(&["u", "v"], rules);
        let u = || {
            let u = connect_as(version, "u", "u").clean(false);
            if version == V5 { u.expiry(60) } else { u }
        };
        let mut client = u().open(&broker);
        let refused = if version == V5 { 0x87 } else { 0x80 };
        let filters = [("$share/g/secret/a", 1), ("secret/a", 1), ("ok/a", 1)];
        assert_eq!(client.subscribe_many(&filters, &[]), [refused, refused, 1]);
        let mut member = connect_as(V5, "v", "member").open(&broker);
        assert_eq!(member.subscribe("$share/g/secret/a", 1), 1);
        let mut publisher = connect_as(V5, "v", "publisher").open(&broker);
        for round in 0..2 {
            if round == 1 {
                client.fin();
                client = u().open(&broker);
                assert!(client.resumed());
            }
            for n in 0..10 {
                assert_eq!(publisher.publish("secret/a", format!("secret {n}"), 1), 0);
                assert_eq!(publisher.publish("ok/a", format!("ok {n}"), 1), 0);
            }
            for n in 0..10 {
                member.expect_payload(format!("secret {n}"));
                client.expect_payload(format!("ok {n}"));
            }
            member.expect_nothing();
            client.expect_nothing();
        }
    }
}

#[test]
fn f63_rules_apply_to_the_filter_of_a_shared_subscription() {
    let rules = "allow user u to subscribe on ibm/c7/msg\nallow user v to all on #\n";
    for version in [V5, V311] {
        let broker = start_with_users(&["u", "v"], rules);
        let mut client = connect_as(version, "u", "u").open(&broker);
        let refused = if version == V5 { 0x87 } else { 0x80 };
        let filters = [("$share/g1/ibm/c7/msg", 1), ("$share/g1/ibm/#", 1), ("$share/ibm/c7/msg", 1), ("ibm/#", 1)];
        assert_eq!(client.subscribe_many(&filters, &[]), [1, refused, refused, refused]);
        let mut publisher = connect_as(V5, "v", "v").open(&broker);
        assert_eq!(publisher.publish("ibm/c7/msg", "to the group", 1), 0);
        assert_eq!(client.expect_payload("to the group").topic, "ibm/c7/msg");
        // The permission to subscribe does not allow publishing.
        let code = client.publish_as(Publish::new("ibm/c7/msg", "mine").qos(1));
        assert_eq!(code, if version == V5 { 0x87 } else { 0 });
        client.expect_nothing();
    }
    let literal = "allow user u to subscribe on ibm/c7/msg\nallow user u to subscribe on $share/g1/ibm/c7/msg\n";
    let broker = start_with_users(&["u"], rules);
    broker.write("rules", literal);
    let output = nightjar().args(["check-config", "--config"]).arg(broker.config_path()).output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{text}");
    assert!(text.contains("rules:2") && text.contains("$share"), "{text}");
}

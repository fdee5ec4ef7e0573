//! What 100,000 users and 1,000 roles cost:
//! `cargo test --release --test dynsec measure -- --ignored --nocapture`.

use crate::fixture::{Admin, Bench};
use crate::support::{Broker, Connect, Read, processor_time, secs};
use serde_json::{Value, json};
use std::process::Command;
use std::time::{Duration, Instant};

const USERS: usize = 100_000;
const ROLES: usize = 1_000;
const CHANGES: u32 = 500;
const LOGINS: u32 = 500;
const NEW_USERS: usize = 1_000;

/// A file of mosquitto's with all of them. Every user has one role; each role has ten ACLs.
fn file(start: &Value) -> Value {
    let mut file = start.clone();
    let acl = |number| json!({"acltype": "publishClientSend", "topic": format!("plant/{number}/#"), "allow": true});
    let role = |number| json!({"rolename": format!("role-{number}"), "acls": (0..10).map(acl).collect::<Value>()});
    let admin = file["clients"][0].clone();
    let user = |number| {
        let mut user = admin.clone();
        user["username"] = format!("user-{number}").into();
        user["roles"] = json!([{"rolename": format!("role-{}", number % ROLES)}]);
        user
    };
    file["roles"].as_array_mut().unwrap().extend((0..ROLES).map(role));
    file["clients"].as_array_mut().unwrap().extend((0..USERS).map(user));
    file
}

fn imported() -> Broker {
    let shards = format!("store.shards={}", nightjar::config::internal::Config::default().store.shards);
    let mut broker = Broker::prepare(&[&shards]);
    let folder = broker.scratch().to_owned();
    broker.write("dynamic-security.json", &file(&crate::fixture::cases("about")[0]["start_file"]).to_string());
    let plugin = "plugin /usr/lib/mosquitto_dynamic_security.so\nplugin_opt_config_file";
    let conf = format!("listener {} 127.0.0.1\n{plugin} {}/dynamic-security.json\n", broker.port(), folder.display());
    broker.write("mosquitto.conf", &conf);
    let begin = Instant::now();
    let mut import = Command::new(env!("CARGO_BIN_EXE_nightjar"));
    import.args(["import", "mosquitto", "--conf"]).arg(folder.join("mosquitto.conf"));
    let output = import.arg("--out").arg(folder.join("new")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    println!("import of {USERS} users: {:?}", begin.elapsed());
    std::fs::rename(folder.join("new/nightjar.toml"), broker.config_path()).unwrap();
    std::fs::rename(folder.join("new/data"), broker.data()).unwrap();
    let begin = Instant::now();
    broker.start_with_existing_config();
    println!("start: {:?}, {} MiB resident", begin.elapsed(), broker.resident_kib() / 1024);
    broker
}

/// Processor time of the broker for each login.
fn logins(broker: &Broker, user: &str, password: &[u8]) -> Duration {
    let login = |_| Connect::v5("c").user(user, Some(password)).open(broker).disconnect();
    login(0);
    let before = processor_time(broker.pid());
    (0..LOGINS).for_each(login);
    (processor_time(broker.pid()) - before) / LOGINS
}

#[test]
#[ignore = "a measurement"]
fn many_users() {
    let broker = imported();
    let admin = Admin::connect(&broker);
    let mut bench = Bench { broker, admin };
    let before = processor_time(bench.broker.pid());
    let begin = Instant::now();
    for number in 0..CHANGES {
        let name = format!("user-{number}");
        bench.admin.change(&json!([{"command": "addClientRole", "username": name, "rolename": "role-999"}]));
    }
    let spent = (processor_time(bench.broker.pid()) - before) / CHANGES;
    println!("a change: {spent:?} of processor time, answered after {:?}", begin.elapsed() / CHANGES);
    println!("a login by dynsec: {:?} of processor time", logins(&bench.broker, "admin", b"admin"));
    let file = Broker::prepare(&[]);
    file.write("password", "admin\n");
    let mut passwd = Command::new(env!("CARGO_BIN_EXE_nightjar"));
    passwd.args(["passwd", "add"]).arg(file.scratch().join("passwords")).arg("admin");
    assert!(passwd.arg("--password-file").arg(file.scratch().join("password")).status().unwrap().success());
    let passwords = std::fs::read_to_string(file.scratch().join("passwords")).unwrap();
    let config = "[listeners.mqtt]\naddress = \"127.0.0.1:{port}\"\n[auth]\npassword_file = \"{folder}/passwords\"\n";
    let file = Broker::configured(config, &[("passwords", &passwords)]);
    println!("a login by password file: {:?} of processor time", logins(&file, "admin", b"admin"));
    many_new_users(&mut bench);
}

/// First logins, whose passwords are in no cache, while one request makes many users.
fn many_new_users(bench: &mut Bench) {
    let made = |name: &str, number| json!({"command": "createClient", "username": format!("{name}-{number}"), "password": "p"});
    bench.admin.change(&(0..100).map(|number| made("probe", number)).collect());
    let commands: Value = (0..NEW_USERS).map(|number| made("new", number)).collect();
    let first_logins = |broker: &Broker, users: std::ops::Range<usize>| {
        let mut waits: Vec<Duration> = users
            .map(|number| {
                let begin = Instant::now();
                Connect::v5("c").user(&format!("probe-{number}"), Some(b"p")).open(broker).disconnect();
                begin.elapsed()
            })
            .collect();
        waits.sort_unstable();
        (waits[waits.len() / 2], waits[waits.len() - 1])
    };
    println!("first logins: middle and longest {:?}", first_logins(&bench.broker, 0..50));
    let begin = Instant::now();
    bench.admin.0.publish(crate::fixture::REQUEST, json!({"commands": commands}).to_string(), 1);
    println!("the same while {NEW_USERS} users are made: {:?}", first_logins(&bench.broker, 50..100));
    assert!(matches!(bench.admin.0.read_packet(secs(300)), Read::Packet(_)));
    println!("{NEW_USERS} users with passwords in one request: {:?}", begin.elapsed());
}

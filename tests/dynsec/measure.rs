//! Measures the cost of 100,000 users and 1,000 roles:
//! `cargo test --release --test dynsec measure -- --ignored --nocapture`.

use crate::fixture::{Admin, Fixture};
use crate::support::command::nightjar;
use crate::support::{Broker, Connect, Read, processor_time, secs};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

const USER_COUNT: usize = 100_000;
const ROLE_COUNT: usize = 1_000;
const CHANGE_COUNT: u32 = 500;
const LOGIN_COUNT: u32 = 500;
const NEW_USER_COUNT: usize = 1_000;

/// A mosquitto dynamic security file with all users and roles. Each user has one role, and each role has ten ACLs.
fn dynsec_file(start: &Value) -> Value {
    let mut file = start.clone();
    let acl = |number| json!({"acltype": "publishClientSend", "topic": format!("plant/{number}/#"), "allow": true});
    let role = |number| json!({"rolename": format!("role-{number}"), "acls": (0..10).map(acl).collect::<Value>()});
    let admin = file["clients"][0].clone();
    let user = |number| {
        let mut user = admin.clone();
        user["username"] = format!("user-{number}").into();
        user["roles"] = json!([{"rolename": format!("role-{}", number % ROLE_COUNT)}]);
        user
    };
    file["roles"].as_array_mut().unwrap().extend((0..ROLE_COUNT).map(role));
    file["clients"].as_array_mut().unwrap().extend((0..USER_COUNT).map(user));
    file
}

fn start_with_imported_users() -> Broker {
    let shards = format!("store.shards={}", nightjar_config::Config::default().store.shards);
    let mut broker = Broker::prepare(&[&shards]);
    let directory = broker.scratch().to_owned();
    broker.write(
        "dynamic-security.json",
        &dynsec_file(&crate::fixture::recorded_cases("about")[0]["start_file"]).to_string(),
    );
    let plugin = "plugin /usr/lib/mosquitto_dynamic_security.so\nplugin_opt_config_file";
    let conf =
        format!("listener {} 127.0.0.1\n{plugin} {}/dynamic-security.json\n", broker.port(), directory.display());
    broker.write("mosquitto.conf", &conf);
    let begin = Instant::now();
    let mut import = nightjar();
    import.args(["import", "mosquitto", "--conf"]).arg(directory.join("mosquitto.conf"));
    let output = import.arg("--out").arg(directory.join("new")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    println!("import of {USER_COUNT} users: {:?}", begin.elapsed());
    std::fs::rename(directory.join("new/nightjar.toml"), broker.config_path()).unwrap();
    std::fs::rename(directory.join("new/data"), broker.data()).unwrap();
    let begin = Instant::now();
    broker.start_with_existing_config();
    println!("start: {:?}, {} MiB resident", begin.elapsed(), broker.resident_kib() / 1024);
    broker
}

/// Processor time of the broker for each login.
fn cpu_time_per_login(broker: &Broker, user: &str, password: &[u8]) -> Duration {
    let login = |_| Connect::v5("c").user(user, Some(password)).open(broker).disconnect();
    login(0);
    let before = processor_time(broker.pid());
    (0..LOGIN_COUNT).for_each(login);
    (processor_time(broker.pid()) - before) / LOGIN_COUNT
}

#[test]
#[ignore = "a measurement"]
fn measure_cost_of_many_users() {
    let broker = start_with_imported_users();
    let admin = Admin::connect(&broker);
    let mut fixture = Fixture { broker, admin };
    let before = processor_time(fixture.broker.pid());
    let begin = Instant::now();
    for number in 0..CHANGE_COUNT {
        let name = format!("user-{number}");
        fixture.admin.apply_commands(&json!([{"command": "addClientRole", "username": name, "rolename": "role-999"}]));
    }
    let spent = (processor_time(fixture.broker.pid()) - before) / CHANGE_COUNT;
    println!("a change: {spent:?} of processor time, answered after {:?}", begin.elapsed() / CHANGE_COUNT);
    println!("a login by dynsec: {:?} of processor time", cpu_time_per_login(&fixture.broker, "admin", b"admin"));
    let file = Broker::prepare(&[]);
    file.write("password", "admin\n");
    let mut passwd = nightjar();
    passwd.args(["passwd", "add"]).arg(file.scratch().join("passwords")).arg("admin");
    assert!(passwd.arg("--password-file").arg(file.scratch().join("password")).status().unwrap().success());
    let passwords = std::fs::read_to_string(file.scratch().join("passwords")).unwrap();
    let config = "[listeners.mqtt]\naddress = \"127.0.0.1:{port}\"\n[auth]\npassword_file = \"{folder}/passwords\"\n";
    let file = Broker::configured(config, &[("passwords", &passwords)]);
    println!("a login by password file: {:?} of processor time", cpu_time_per_login(&file, "admin", b"admin"));
    measure_uncached_logins(&mut fixture);
}

/// Measures logins with uncached passwords while one request creates many users.
fn measure_uncached_logins(fixture: &mut Fixture) {
    let create_user = |name: &str, number| json!({"command": "createClient", "username": format!("{name}-{number}"), "password": "p"});
    fixture.admin.apply_commands(&(0..100).map(|number| create_user("probe", number)).collect());
    let commands: Value = (0..NEW_USER_COUNT).map(|number| create_user("new", number)).collect();
    let first_logins = |broker: &Broker, users: std::ops::Range<usize>| {
        let mut latencies: Vec<Duration> = users
            .map(|number| {
                let begin = Instant::now();
                Connect::v5("c").user(&format!("probe-{number}"), Some(b"p")).open(broker).disconnect();
                begin.elapsed()
            })
            .collect();
        latencies.sort_unstable();
        (latencies[latencies.len() / 2], latencies[latencies.len() - 1])
    };
    println!("first logins: middle and longest {:?}", first_logins(&fixture.broker, 0..50));
    let begin = Instant::now();
    fixture.admin.0.publish(crate::fixture::REQUEST_TOPIC, json!({"commands": commands}).to_string(), 1);
    println!("the same while {NEW_USER_COUNT} users are made: {:?}", first_logins(&fixture.broker, 50..100));
    assert!(matches!(fixture.admin.0.read_packet(secs(300)), Read::Packet(_)));
    println!("{NEW_USER_COUNT} users with passwords in one request: {:?}", begin.elapsed());
}

//! The expiry times of users, API keys and bans. The clock of the host that runs `ctl` does not affect them.

use crate::support::command::run_with_code;
use crate::support::{Broker, FAKETIME_LIBRARY, need};
use nightjar_base::Wall;
use serde_json::Value;
use std::path::Path;

fn millis(time: &Value) -> u64 {
    Wall::from_zoned_date_time(time.as_str().unwrap()).unwrap().0
}

#[test]
fn expiry_times_follow_the_clock_of_the_broker() {
    need("libfaketime", Path::new(FAKETIME_LIBRARY).exists());
    let broker = Broker::start();
    let ctl_a_year_ahead = |line: &str, code| {
        let mut command = broker.ctl_command(&line.split(' ').collect::<Vec<_>>());
        command.envs([("LD_PRELOAD", FAKETIME_LIBRARY), ("FAKETIME", "+365d"), ("FAKETIME_DONT_FAKE_MONOTONIC", "1")]);
        run_with_code(&mut command, code);
    };
    let in_an_hour = || millis(&broker.ctl_json(&["status"])["time"]) + 3_600_000;
    let earliest = in_an_hour();
    ctl_a_year_ahead("user add ann --no-password --for 1h", 0);
    ctl_a_year_ahead(&format!("api-key add ci --role viewer --until {}", Wall(earliest).to_date_time()), 0);
    ctl_a_year_ahead("api-key add old --role viewer --until 2001-01-01", 2);
    // A key's lifetime is rounded up to whole seconds.
    let expected = earliest..=in_an_hour() + 1_000;
    let (user, keys) = (broker.ctl_json(&["user", "show", "ann"]), broker.ctl_json(&["api-key", "list"]));
    assert!(expected.contains(&millis(&user["expires"])), "{user}");
    assert!(expected.contains(&millis(&keys[0]["expires_at"])), "{keys}");
}

#[test]
fn every_expiry_time_can_be_a_unix_time_or_have_a_zone() {
    for until in ["4000000000", "2096-10-02T08:06:40+0100"] {
        let broker = Broker::start();
        for command in ["user add ann --no-password", "api-key add ci --role viewer", "ban add client pump --reason r"]
        {
            let arguments: Vec<_> = command.split(' ').chain(["--until", until]).collect();
            broker.ctl_text(&arguments);
        }
        let (user, keys) = (broker.ctl_json(&["user", "show", "ann"]), broker.ctl_json(&["api-key", "list"]));
        let bans = broker.ctl_json(&["ban", "list"]);
        for time in [&user["expires"], &keys[0]["expires_at"], &bans[0]["until"]] {
            assert!((4_000_000_000_000..4_000_000_060_000).contains(&millis(time)), "{until}: {time}");
        }
    }
}

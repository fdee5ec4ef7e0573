//! F40 to F43: restarts, SIGKILL and damaged store files.

use crate::support::command::nightjar;
use crate::support::persist::{Publisher, Subscriber};
use crate::support::{Broker, Connect, Packet, Random, Read, V5, V311, VERSIONS, copy_directory, list_files, ms, secs};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

#[test]
fn f40_offline_sessions_are_routed_immediately_after_a_restart() {
    let mut broker = Broker::start();
    for (version, filter, crashed) in VERSIONS
        .into_iter()
        .flat_map(|v| ["T", "$share/g/T", "+", "#"].map(|f| (v, f)))
        .flat_map(|(v, f)| [(v, f, false), (v, f, true)])
    {
        let connect = Connect::of(version, "a").persistent();
        let mut a = connect.open(&broker);
        assert_eq!(a.subscribe(filter, 1), 1);
        a.disconnect();
        if crashed {
            broker.crash()
        } else {
            broker.restart()
        }
        let mut b = broker.v5("b");
        for n in 0..12 {
            assert_eq!(b.publish("T", n.to_string(), 1), 0, "PUBACK code; {filter}, hard {crashed}");
        }
        let mut a = connect.open(&broker);
        assert!(a.resumed());
        for n in 0..12 {
            a.expect_payload(n.to_string());
        }
        a.expect_nothing_for(ms(20));
        a.disconnect();
        Connect::of(version, "a").open(&broker).disconnect();
    }
}

#[test]
fn f40_a_thousand_queues_survive_a_crash_and_a_restart() {
    const SESSION_COUNT: usize = 1000;
    const MESSAGE_COUNT: usize = 100;
    let mut broker = Broker::start();
    let connect = |n: usize| Connect::of([V311, V5][n % 2], &format!("s{n}")).persistent();
    for n in 0..SESSION_COUNT {
        let mut s = connect(n).open(&broker);
        s.subscribe("T", 1);
        s.disconnect();
    }
    let mut p = broker.v5("p");
    for n in 0..MESSAGE_COUNT / 2 {
        assert_eq!(p.publish("T", n.to_string(), 1), 0);
    }
    broker.crash();
    let mut p = broker.v5("p");
    for n in MESSAGE_COUNT / 2..MESSAGE_COUNT {
        assert_eq!(p.publish("T", n.to_string(), 1), 0);
    }
    broker.restart();
    for n in 0..SESSION_COUNT {
        let mut s = connect(n).open(&broker);
        assert!(s.session_present, "session {n}");
        for m in 0..MESSAGE_COUNT {
            s.expect_payload(m.to_string());
        }
        s.disconnect();
    }
}

#[test]
fn f41_a_damaged_file_is_reported_or_repaired() {
    let mut broker = Broker::start();
    let mut s = Connect::v311("s").persistent().open(&broker);
    s.subscribe("q", 1);
    s.disconnect();
    let mut p = broker.v311("p");
    for n in 0..50 {
        p.publish("q", n.to_string(), 1);
        p.retain(&format!("r/{n}"), "kept", 1);
    }
    broker.terminate();
    let intact = broker.scratch().join("whole");
    copy_directory(&broker.data(), &intact);
    let files = list_files(&intact);
    assert!(!files.is_empty());
    for file in files {
        for damage in ["zeros", "half", "empty"] {
            let length = fs::metadata(intact.join(&file)).unwrap().len();
            if length == 0 {
                continue;
            }
            fs::remove_dir_all(broker.data()).unwrap();
            copy_directory(&intact, &broker.data());
            damage_file(&broker.data().join(&file), damage, length);
            let case = format!("{damage} {}", file.display());
            assert_recovers_or_reports_damage(&mut broker, &file, &case);
        }
    }
}

/// Starts the broker on a damaged store. Either all data is intact, or the broker exits with an error that names the
/// file and a remedy, which must work.
fn assert_recovers_or_reports_damage(broker: &mut Broker, file: &Path, case: &str) {
    let before = broker.log().len();
    let data = broker.data().to_owned();
    let run = |verb: &str| {
        let mut command = nightjar();
        command.args(["store", verb, "--data"]).arg(&data).output().unwrap()
    };
    broker.launch();
    let mut ended = None;
    crate::support::wait_until(&format!("start or end with {case}"), secs(60), || {
        if !broker.is_running() {
            ended = Some(broker.wait_exit(secs(1)));
            return true;
        }
        Connect::v311("probe").try_open(broker.port(), secs(2)).is_some()
    });
    let Some(status) = ended else {
        let mut s = Connect::v311("s").persistent().open(broker);
        assert!(s.session_present, "{case}: a silent empty start");
        for n in 0..50 {
            s.expect_payload(n.to_string());
        }
        let mut r = broker.v311("r");
        r.subscribe("r/#", 0);
        for _ in 0..50 {
            r.expect_payload("kept");
        }
        broker.kill();
        let refused = run("set-aside");
        assert!(refused.status.code() == Some(1) && data.exists(), "{case}: an intact store is not moved: {refused:?}");
        return;
    };
    assert_eq!(status.code(), Some(3), "{case}: exit code");
    let log = broker.log()[before..].to_owned();
    let name = file.file_name().unwrap().to_string_lossy().into_owned();
    assert!(log.contains(&name), "{case}: the error must name {name}: {log}");
    assert!(log.contains("store export") && log.contains("store set-aside"), "{case}: no remedy is named: {log}");
    let export = run("export");
    assert!(export.status.code().is_some_and(|c| c == 0 || c == 3), "{case}: export: {export:?}");
    let aside = run("set-aside");
    assert_eq!(aside.status.code(), Some(0), "{case}: set-aside: {aside:?}");
    let kept =
        list_files(broker.scratch()).into_iter().any(|f| f.file_name() == file.file_name() && !f.starts_with("whole"));
    assert!(kept, "{case}: the damaged copy must be kept");
    broker.start_again();
    broker.kill();
}

fn damage_file(path: &Path, damage: &str, length: u64) {
    let file = fs::File::options().write(true).open(path).unwrap();
    match damage {
        "half" => file.set_len(length / 2).unwrap(),
        "empty" => file.set_len(0).unwrap(),
        _ => {
            file.set_len(0).unwrap();
            file.set_len(length).unwrap();
        }
    }
}

#[test]
fn f42_acknowledged_messages_survive_kills_and_consumed_ones_do_not_return() {
    let mut random = Random(42);
    for qos in [1, 2] {
        let mut broker = Broker::start();
        let mut s = Subscriber::new(Connect::v311("s").persistent(), "s", &["t"], 2);
        s.open(broker.port(), secs(5)).expect("subscribe").disconnect();
        let mut p = Publisher::new(Connect::v5("p").persistent(), "p", "t", qos);
        for round in 0..16 {
            let kill_after = ms(random.below(60));
            let port = broker.port();
            std::thread::scope(|scope| {
                scope.spawn(|| p.run(port, &|_| false));
                std::thread::sleep(kill_after);
                broker.kill();
            });
            broker.start_again();
            if round % 2 == 1 {
                let half = p.acked.len() as u64 / 2;
                let target = s.delivered.len() as u64 + half.saturating_sub(s.delivered.len() as u64 / 2);
                std::thread::scope(|scope| {
                    scope.spawn(|| s.run(port, &|s| s.delivered.len() as u64 >= target));
                    std::thread::sleep(ms(random.below(60)));
                    broker.kill();
                });
                broker.start_again();
            }
        }
        p.finish(broker.port());
        s.drain(broker.port(), ms(500));
        let seen: Vec<u64> = s.delivered.iter().map(|d| d.seq).collect();
        let unique: BTreeSet<u64> = seen.iter().copied().collect();
        assert!(p.session_losses == 0 && s.session_losses == 0, "a session was lost");
        let lost: Vec<_> = p.acked.iter().filter(|n| !unique.contains(n)).collect();
        assert!(lost.is_empty(), "QoS {qos}: lost {lost:?} of {}", p.acked.len());
        let mut highest = 0;
        for n in &seen {
            assert!(*n <= highest + 1, "QoS {qos}: {n} after {highest}");
            highest = highest.max(*n);
        }
        if qos == 2 {
            assert_eq!(seen.len(), unique.len(), "QoS 2 duplicates");
        }
        println!("QoS {qos}: {} acknowledged, {} delivered", p.acked.len(), seen.len());
        assert!(p.acked.len() > 30, "too little load to say anything");
        let mut end = Connect::v311("s").persistent().open(&broker);
        end.expect_nothing();
    }
}

#[test]
fn f43_both_subscriptions_work_after_every_restart() {
    let mut broker = Broker::start();
    for crashed in [false, true] {
        let restart = |broker: &mut Broker| if crashed { broker.crash() } else { broker.restart() };
        let publish = |broker: &Broker| {
            let mut p = broker.v311("p");
            for topic in ["a", "b"] {
                for qos in [2, 1] {
                    p.publish(topic, format!("{topic}{qos}"), qos);
                }
            }
        };
        let mut s = Connect::v311("s").persistent().open(&broker);
        s.subscribe("a", 2);
        s.subscribe("b", 1);
        s.disconnect();
        publish(&broker);
        restart(&mut broker);
        for _ in 0..3 {
            let mut s = Connect::v311("s").persistent().open(&broker);
            assert!(s.session_present);
            expect_four_messages(&mut s);
            publish(&broker);
            expect_four_messages(&mut s);
            assert_eq!(s.read_packet(ms(50)), Read::Timeout);
            s.disconnect();
            publish(&broker);
            restart(&mut broker);
        }
        Connect::v311("s").open(&broker).disconnect();
    }
}

/// Expects each of the four messages once: topic `a` at the published QoS, and `b` at QoS 1. Order is only guaranteed
/// within a topic and a QoS.
fn expect_four_messages(s: &mut crate::support::Client) {
    let mut seen = BTreeSet::new();
    for _ in 0..4 {
        let Packet::Publish(m) = s.recv() else { panic!("expected PUBLISH") };
        assert!(seen.insert((m.text(), m.qos)), "{m:?} twice");
    }
    let expected = [("a1", 1), ("a2", 2), ("b1", 1), ("b2", 1)].map(|(t, q)| (t.to_owned(), q));
    assert_eq!(seen, BTreeSet::from(expected));
}

//! Repeated SIGKILLs during startup and recovery. The store must open every time, with all its data.

use crate::load::Load;
use crate::support::{Broker, ms, wait_until};
use crate::{number_from_env, seeded_random};
use std::time::Instant;

#[test]
fn repeated_kills_during_startup_lose_nothing() {
    let test = "startup killed";
    let mut random = seeded_random(test);
    // These settings give frequent checkpoints and a long journal, which takes time to read.
    let mut broker = Broker::with(&["store.segment_size=1MiB", "store.checkpoint_interval=50ms", "store.shards=8"]);
    let mut load = Load::start(broker.port(), &mut random);
    std::thread::sleep(ms(1000));
    let kill_target = number_from_env("NIGHTJAR_CRASH_STARTUP_KILLS").unwrap_or(30);
    let (mut kills, mut opened) = (0, 0);
    let mut typical = ms(100);
    while kills < kill_target {
        broker.kill();
        for _ in 0..1 + random.below(8) {
            broker.launch();
            std::thread::sleep(typical.mul_f64(random.below(1000) as f64 / 900.0));
            broker.kill();
            kills += 1;
        }
        let start = Instant::now();
        broker.start_again();
        typical = (typical * 3 + start.elapsed()) / 4;
        opened += 1;
        load.record_retained_reads();
        let before = load.acknowledged_count();
        wait_until("acknowledgements go on after the start", crate::support::WAIT_TIMEOUT, || {
            load.acknowledged_count() > before + 50
        });
    }
    println!("{test}: {kills} kills during a start, {opened} whole starts, the typical one took {typical:?}");
    load.finish(test);
}

//! How much sled has loaded for an access, which it does not tell: it reads the file in the thread that asks.

use std::cell::Cell;
use std::fs::File;
use std::os::unix::fs::FileExt;

thread_local! {
    static COUNTS: Option<File> = File::open("/proc/thread-self/io").ok();
    static BEFORE: Cell<usize> = const { Cell::new(0) };
}

/// The bytes that this thread has read from any file since it last asked, if the system tells.
pub(super) fn since_last_call() -> Option<usize> {
    let all = COUNTS.with(|counts| {
        let mut text = [0; 32];
        let length = counts.as_ref()?.read_at(&mut text, 0).ok()?;
        str::from_utf8(&text[..length]).ok()?.lines().next()?.strip_prefix("rchar: ")?.parse().ok()
    });
    all.map(|all: usize| all.saturating_sub(BEFORE.replace(all)))
}

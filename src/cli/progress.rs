//! A progress bar that is shown only on a terminal.

use indicatif::{ProgressBar, ProgressStyle};

/// A progress bar, which is erased when it is dropped.
pub(super) struct Progress(ProgressBar);

impl Progress {
    /// Creates a bar that counts bytes.
    pub(super) fn bytes(label: &'static str) -> Self {
        Self::new(label, "{msg} {wide_bar} {bytes} of {total_bytes}, {eta} left")
    }

    /// Creates a bar that counts items.
    pub(super) fn count(label: &'static str) -> Self {
        Self::new(label, "{msg} {wide_bar} {pos} of {len}, {eta} left")
    }

    fn new(label: &'static str, template: &str) -> Self {
        // indicatif draws on standard error, and only if that is a terminal.
        let bar = ProgressBar::new(0).with_message(label);
        bar.set_style(ProgressStyle::with_template(template).expect("its fields are known"));
        Self(bar)
    }

    /// Sets the position and the total.
    pub(super) fn set(&self, done: u64, total: u64) {
        if self.0.length() != Some(total) {
            self.0.set_length(total);
        }
        self.0.set_position(done);
    }

    /// Erases the bar.
    pub(super) fn clear(&self) {
        self.0.finish_and_clear();
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.clear();
    }
}

//! The signals that stop the process or reload its configuration.

use std::io;
use tokio::signal::unix::{self, SignalKind, signal};

/// What a signal requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// SIGTERM or SIGINT, with the signal's name.
    Stop(&'static str),
    /// SIGHUP.
    Reload,
}

/// The signals that the process handles.
#[derive(Debug)]
pub struct Signals {
    terminate: unix::Signal,
    interrupt: unix::Signal,
    hang_up: unix::Signal,
}

impl Signals {
    /// Installs the handlers. Must be called within a runtime.
    ///
    /// # Errors
    /// When a handler cannot be installed.
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hang_up: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) -> Signal {
        tokio::select! {
            _ = self.terminate.recv() => Signal::Stop("SIGTERM"),
            _ = self.interrupt.recv() => Signal::Stop("SIGINT"),
            _ = self.hang_up.recv() => Signal::Reload,
        }
    }
}

/// Keeps SIGHUP, SIGUSR1 and SIGUSR2 from ending the process. They have no effect until it handles them.
///
/// # Errors
/// When a handler cannot be installed.
pub fn ignore_control_signals() -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let _context = runtime.enter();
    // tokio never removes a handler.
    let kinds = [SignalKind::hangup(), SignalKind::user_defined1(), SignalKind::user_defined2()];
    kinds.into_iter().try_for_each(|kind| signal(kind).map(drop))
}

/// Handles SIGUSR1.
#[derive(Debug)]
pub struct UserSignal(unix::Signal);

impl UserSignal {
    /// Installs the handler. Must be called within a runtime.
    ///
    /// # Errors
    /// When the handler cannot be installed.
    pub fn new() -> io::Result<Self> {
        signal(SignalKind::user_defined1()).map(Self)
    }

    /// Waits for SIGUSR1.
    pub async fn next(&mut self) {
        self.0.recv().await;
    }
}

/// Sends SIGHUP to a process.
///
/// # Errors
/// When the process does not exist or belongs to another user.
pub fn request_reload(process: i32) -> io::Result<()> {
    use rustix::process::{self, Pid};
    let process = Pid::from_raw(process.max(0)).ok_or(io::ErrorKind::InvalidInput)?;
    Ok(process::kill_process(process, process::Signal::HUP)?)
}

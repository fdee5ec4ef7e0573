//! The errors that invalidate a run.

use std::io;

/// An error that invalidates a run. For example, the speed of a broker that loses messages is meaningless.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Fault {
    #[error("of {expected} messages, {lost} lost, {repeated} repeated, {reordered} out of order")]
    Delivery { expected: u64, lost: u64, repeated: u64, reordered: u64 },
    #[error("a message arrived damaged, or at a client that it was not for")]
    UnexpectedMessage,
    #[error("the broker changed {0} of a message")]
    MessageAltered(&'static str),
    #[error("the broker acknowledged a message that was not in flight")]
    UnexpectedAcknowledgement,
    #[error("a retained message is not of this run: repeat an interrupted `retained` at its size, which removes them")]
    LeftoverRetained,
    #[error("a session was lost")]
    SessionLost,
    #[error("the broker refused {0}")]
    Refused(&'static str),
    #[error("the broker closed a connection")]
    Closed,
    #[error("the broker sent a malformed packet")]
    Malformed,
    #[error("the broker stopped answering")]
    ResponseTimeout,
    #[error("the broker does not keep up with the rate")]
    RateNotMet,
    #[error("Callgrind reported no instruction count; the recipe must `exec` $PROGRAM")]
    NoInstructionCount,
    #[error("a TLS session was not resumed")]
    NotResumed,
    #[error("the broker {what}{}{output_tail}", if .output_tail.is_empty() { "" } else { ": " })]
    Process { what: &'static str, output_tail: String },
    #[error("TLS: {0}")]
    Tls(#[from] rustls::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<rustix::io::Errno> for Fault {
    fn from(error: rustix::io::Errno) -> Self {
        Self::Io(error.into())
    }
}

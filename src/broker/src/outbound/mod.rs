//! Sending to clients: outboxes, windows, queues and retained messages.

pub(crate) mod bridge_queue;
pub(crate) mod client;
pub(crate) mod drops;
pub(crate) mod flush;
pub(crate) mod lanes;
pub(crate) mod local_group;
pub(crate) mod outbox;
pub(crate) mod replays;
pub(crate) mod retained_replay;
pub(crate) mod send_state;
pub(crate) mod socket_state;
pub(crate) mod subscriber;
pub(crate) mod transient_queue;
pub(crate) mod waiting;

//! Tests the settings of a bridge without enabling them, and without changing its queue.

use crate::mqtt::selection::exclusion_reason;
use crate::mqtt::test_connection;
use crate::queue::Queue;
use crate::sink::{load_tls, max_message_bytes, sample_record};
use nightjar_broker::StoredEntry;
use nightjar_mqtt::Message;
use nightjar_platform::task;
use nightjar_policy::Direction;
use nightjar_sink::{NotWritten, Record, Sink, readable};
use std::time::Duration;

/// The time limit for testing a bridge. It is shorter than the timeout of an API request.
const BRIDGE_TEST_TIMEOUT: Duration = Duration::from_secs(25);

/// The message with which a bridge is tested.
pub enum Sample {
    /// A message that the operator has supplied.
    Given(Message),
    /// A message from the queue or the dead letters.
    Stored(StoredEntry),
}

/// What the bridge would do with a message.
pub struct Preview {
    /// `written` if the message would be written. Otherwise, the reason why it would be removed from the queue.
    pub outcome: &'static str,
    /// The output that would be written, or why there would be none.
    pub text: String,
}

/// The result of testing a bridge's settings.
pub struct Trial {
    /// `Ok(true)` if the remote has accepted the credentials. `Ok(false)` if an HTTP endpoint is reachable, but was
    /// sent no request that would check them. Otherwise, why the connection or the write has failed.
    pub connection: Result<bool, String>,
    /// What the bridge would do with the sample message. `None` without a sample.
    pub preview: Option<Preview>,
    /// Whether the remote has accepted the sample.
    pub is_sent: bool,
}

pub(crate) async fn run(queue: &Queue, sample: Option<Sample>, sends: bool) -> Trial {
    let bridge = &queue.config.bridge;
    let sink = bridge.sink.as_ref().map(|settings| Sink::new(bridge, settings));
    let explained = |sample| {
        prepare_sample(queue, sink.as_ref(), &sample).map_err(|preview| add_preview_details(preview, queue, &sample))
    };
    let (record, preview) = match sample.map(explained) {
        Some(Ok((record, text))) => (sends.then_some(record), Some(Preview { outcome: "written", text })),
        other => (None, other.and_then(Result::err)),
    };
    let connect = async {
        match &sink {
            Some(sink) => sink.test(load_tls(queue, sink)?, record.as_ref(), &queue.node.clock).await,
            None => test_connection::run(queue, record.as_ref()).await.map(|()| true),
        }
    };
    let connection = task::timeout(BRIDGE_TEST_TIMEOUT, connect)
        .await
        .unwrap_or_else(|_| Err("the remote did not respond".to_owned()));
    Trial { is_sent: record.is_some() && connection.is_ok(), connection, preview }
}

/// Converts a sample into a record and its preview text, or returns why the bridge would not write the message.
fn prepare_sample(queue: &Queue, sink: Option<&Sink>, sample: &Sample) -> Result<(Record, String), Preview> {
    let record = match sample {
        Sample::Given(message) => sample_record(queue, message, None),
        Sample::Stored(entry) => sample_record(queue, &entry.message, Some(entry)),
    };
    let mut record =
        record.ok_or(Preview { outcome: "unmatched", text: "no outgoing rule matches the topic".to_owned() })?;
    let (config, now) = (&queue.config, queue.node.clock.now());
    if let Some(sink) = sink {
        sink.prepare(&mut record, config.selector.as_deref(), max_message_bytes(&queue.node))?;
        let text = sink.preview(&record, now).unwrap_or_else(|why| why);
        return Ok((record, text));
    }
    let message = &mut record.message;
    if let Some(why) = exclusion_reason(config.selector.as_deref(), Direction::Out, message.topic(), message, now)
        .map_err(NotWritten::Expression)?
    {
        return Err(NotWritten::Filtered(why).into());
    }
    message.retain &= config.bridge.outgoing_retain && config.bridge.retain_available;
    let text = format!("topic: {}\nretain: {}\npayload: {}", record.topic, message.retain, readable(message.payload()));
    Ok((record, text))
}

/// Extends the preview of a message that is not written with details that help the operator correct the settings.
fn add_preview_details(mut preview: Preview, queue: &Queue, sample: &Sample) -> Preview {
    if let Some(field) = queue.config.selector.as_ref().and_then(|selector| selector.absent_field(1)) {
        preview.text += &format!(" (no {field})");
    }
    if let Sample::Stored(entry) = sample {
        preview.text += &format!("\ntopic: {}\npayload: {}", entry.message.topic(), readable(entry.message.payload()));
    }
    preview
}

impl From<NotWritten> for Preview {
    fn from(cause: NotWritten) -> Self {
        let (outcome, text) = match cause {
            NotWritten::Filtered(why) => ("filtered", why.to_owned()),
            NotWritten::NoValues => ("no_values", "the message has no values to write".to_owned()),
            NotWritten::Expression(why) => ("expression", why),
            NotWritten::TooLarge(why) => ("rejected", why),
            NotWritten::Format(why) => ("rejected", why.to_owned()),
        };
        Self { outcome, text }
    }
}

//! Encodes messages for request bodies.

pub(crate) mod influx;
pub(crate) mod json;

use crate::Record;
use nightjar_config::{Sink, SinkFormat, SinkKind};

/// The encoding of one sink.
pub(crate) enum Encoder {
    /// The payload is sent as it is.
    None,
    Json,
    /// With the template `influx_topic`.
    Influx(Option<String>),
}

impl Encoder {
    pub(crate) fn new(settings: &Sink) -> Self {
        match (settings.address.kind, settings.format) {
            (SinkKind::Http, SinkFormat::Json) => Self::Json,
            (SinkKind::Http, SinkFormat::Influx) => Self::Influx(settings.influx_topic.clone()),
            _ => Self::None,
        }
    }

    pub(crate) fn encode(&self, record: &Record) -> Result<Option<Vec<u8>>, &'static str> {
        Ok(match self {
            Self::None => None,
            Self::Json => Some(json::object(record)),
            Self::Influx(template) => Some(influx::line(template.as_deref(), record)?.into_bytes()),
        })
    }
}

//! Previews and tests a sink without affecting its bridge.

use crate::{Record, Sink, http, kafka, postgres};
use nightjar_base::{Wall, hex};
use nightjar_config::SinkKind;
use nightjar_platform::clock::Clock;
use nightjar_transport::DialTls;
use std::borrow::Cow;

/// Limits a preview, whose text is copied and escaped on its way to the operator.
const MAX_SHOWN_BYTES: usize = 1 << 20;

impl Sink {
    /// The request, rows or Kafka records for a [prepared](Self::prepare) record, as text without credentials.
    ///
    /// # Errors
    /// When a file with a secret cannot be read.
    pub fn preview(&self, record: &Record, now: Wall) -> Result<String, String> {
        let text = match self.settings.address.kind {
            SinkKind::Postgres => postgres::preview(record),
            SinkKind::Kafka => kafka::preview(record, self.settings.kafka_timestamp, now),
            SinkKind::Http => self.new_http_endpoint()?.preview(record, now),
        };
        let masked = self.bridge.substitutions.mask(&text);
        // A message can have thousands of rows or records.
        Ok(if record.readings().len() > 1 { readable(masked.as_bytes()).into_owned() } else { masked })
    }

    /// Connects, and writes the record if there is one. Returns `true` if the server has accepted the credentials.
    ///
    /// `false` means that the server is reachable, but the credentials are untested. That is the result for an HTTP
    /// sink without a record, unless its format is InfluxDB line protocol, which allows an empty write.
    ///
    /// # Errors
    /// Returns a description that contains no secrets.
    pub async fn test(&self, tls: Option<DialTls>, record: Option<&Record>, clock: &Clock) -> Result<bool, String> {
        let (dialer, batch) = (self.new_dialer(tls), record.as_slice());
        match self.settings.address.kind {
            SinkKind::Postgres => postgres::test_connection(self, &dialer, batch).await?,
            SinkKind::Kafka => {
                let mut client = kafka::Client::connect(self, dialer, record.is_some(), clock).await?;
                client.check_leaders_reachable()?;
                client.write(batch).await.map_err(|error| error.why)?;
            }
            SinkKind::Http => {
                let client = http::connect(self, &dialer, clock).await?;
                if batch.is_empty() {
                    return client.check_credentials().await.map_err(|error| error.why);
                }
                client.write(batch).await.map_err(|error| error.why)?;
            }
        }
        Ok(true)
    }
}

/// Formats UTF-8 text unchanged, and binary data in hexadecimal. Omits what exceeds 1 MiB.
#[must_use]
pub fn readable(bytes: &[u8]) -> Cow<'_, str> {
    let text = str::from_utf8(bytes);
    let length = text.map_or(bytes.len().min(MAX_SHOWN_BYTES), |text| text.floor_char_boundary(MAX_SHOWN_BYTES));
    let shown =
        text.map_or_else(|_| format!("(binary) {}", hex(&bytes[..length])).into(), |text| text[..length].into());
    if length == bytes.len() { shown } else { format!("{shown}… ({} more bytes)", bytes.len() - length).into() }
}

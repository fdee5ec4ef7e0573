//! Writes the results of `each` for one message in several requests, if they are too large for one.

use crate::record::MappedOutput;
use crate::{Record, Rejection, WriteError, WriterKind};
use std::ops::Range;

impl WriterKind {
    /// Writes a record in parts of up to `max_bytes`, and halves a part that may be too large for the server.
    pub(crate) async fn write_in_parts(&mut self, record: &Record, mut max_bytes: usize) -> Result<(), WriteError> {
        let sizes = record.item_sizes();
        let (mut start, mut result) = (0, Ok(()));
        while start < sizes.len() {
            let mut bytes = 0;
            let fits = |size: &&usize| {
                bytes += **size;
                bytes <= max_bytes
            };
            let count = sizes[start..].iter().take_while(fits).count().max(1);
            let part = (count < sizes.len()).then(|| record.part(start..start + count));
            let part = part.as_ref().unwrap_or(record);
            match self.write(&[part]).await {
                Ok(()) => {}
                Err(error) if count > 1 && error.suggests_smaller_batch() && error.retry_after.is_none() => {
                    max_bytes = part.size() / 2;
                    continue;
                }
                // InfluxDB stores the valid points of a request, so it also gets those of the remaining parts.
                Err(error) if error.rejection == Some(Rejection::Invalid) => result = Err(error),
                Err(error) => return Err(error),
            }
            start += count;
        }
        result
    }
}

fn lines(body: &[u8]) -> impl Iterator<Item = &[u8]> {
    body.split_inclusive(|byte| *byte == b'\n')
}

impl Record {
    /// The size of each InfluxDB point or Kafka record.
    fn item_sizes(&self) -> Vec<usize> {
        match &self.encoded_body {
            Some(body) => lines(body).map(<[u8]>::len).collect(),
            None => self.reading_sizes().collect(),
        }
    }

    /// A record with only these points or Kafka records.
    fn part(&self, items: Range<usize>) -> Self {
        let (message, topic) = (self.message.clone(), self.topic.clone());
        let mut part = Self { message, topic, encoded_body: None, mapped_output: None, ..*self };
        if let Some(body) = &self.encoded_body {
            part.encoded_body = Some(lines(body).take(items.end).skip(items.start).flatten().copied().collect());
            // Each request needs its own idempotency key.
            part.origin.nonce ^= (items.start as u64) << 32 | items.end as u64;
        } else if let Some(mapped) = &self.mapped_output {
            let (first_index, readings) = (Some(items.start), mapped.readings[items].to_vec());
            part.mapped_output =
                Some(Box::new(MappedOutput { readings, first_index, key: mapped.key.clone(), ..**mapped }));
        }
        part
    }
}

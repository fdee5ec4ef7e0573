//! Reads a database chunk by chunk. Lengths are checked against the remaining file size, so that a damaged length
//! cannot cause an allocation larger than the file.

use super::fields::{FieldReader, FormatError};
use super::{Client, ClientMessage, Database, DeliveryState};
use nightjar_base::Wall;
use nightjar_mqtt::{QoS, RetainHandling, SubscriptionOptions};
use std::collections::HashMap;
use std::io::{ErrorKind, Read};
use std::sync::Arc;

pub(super) const FILE_MAGIC: &[u8; 15] = b"\0\xb5\0mosquitto db";
pub(super) const CONFIGURATION_CHUNK: u32 = 1;
pub(super) const MESSAGE_CHUNK: u32 = 2;
pub(super) const CLIENT_MESSAGE_CHUNK: u32 = 3;
pub(super) const RETAINED_CHUNK: u32 = 4;
pub(super) const SUBSCRIPTION_CHUNK: u32 = 5;
pub(super) const CLIENT_CHUNK: u32 = 6;
/// mosquitto's size limit for payloads.
const MAX_PAYLOAD_BYTES: usize = 268_435_455;
/// The size limit for a chunk: the largest packet, plus room for the client ID and user name that are stored with it.
const MAX_CHUNK_BYTES: usize = 257 << 20;

/// Why a database cannot be read.
#[derive(Debug)]
pub(crate) enum ReadError {
    /// The file is malformed.
    Damaged(FormatError),
    /// The file cannot be read.
    Io(std::io::Error),
}

impl From<FormatError> for ReadError {
    fn from(damage: FormatError) -> Self {
        Self::Damaged(damage)
    }
}

/// Reads the database in `source`, which has `size` bytes.
pub(crate) fn read(source: &mut dyn Read, size: u64) -> Result<Database, ReadError> {
    let mut reader = ChunkReader { source, file_bytes: size, offset: 0, buffer: Vec::new() };
    let version = reader.read_header()?;
    let database = Database { format_version: version, ..Database::default() };
    let mut building = DatabaseBuilder {
        database,
        client_indexes: HashMap::new(),
        next_garbage_name_length: None,
        has_configuration_chunk: false,
    };
    while let Some((kind, offset)) = reader.read_chunk()? {
        let mut fields = FieldReader::new(&reader.buffer, offset);
        building.add_chunk(kind, &mut fields)?;
    }
    if !building.has_configuration_chunk {
        let what = "expected a configuration chunk, found the end of the file".to_owned();
        return Err(FormatError { offset: size, problem: what }.into());
    }
    Ok(building.database)
}

struct ChunkReader<'s> {
    source: &'s mut dyn Read,
    file_bytes: u64,
    offset: u64,
    buffer: Vec<u8>,
}

impl ChunkReader<'_> {
    /// Reads `length` bytes into the buffer.
    fn fill_buffer(&mut self, length: usize, what: &str) -> Result<(), ReadError> {
        let left = self.file_bytes.saturating_sub(self.offset);
        let damage = |found: u64| {
            let what = format!("{what}: expected {length} bytes, found {found} up to the end of the file");
            ReadError::Damaged(FormatError { offset: self.offset, problem: what })
        };
        if length as u64 > left {
            return Err(damage(left));
        }
        if length > MAX_CHUNK_BYTES {
            let what = format!("{what}: expected at most {MAX_CHUNK_BYTES} bytes, found {length}");
            return Err(FormatError { offset: self.offset, problem: what }.into());
        }
        self.buffer.clear();
        self.buffer.resize(length, 0);
        self.source.read_exact(&mut self.buffer).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => damage(0),
            _ => ReadError::Io(error),
        })?;
        self.offset += length as u64;
        Ok(())
    }

    /// Reads the file header, and returns the format version.
    fn read_header(&mut self) -> Result<u32, ReadError> {
        self.fill_buffer(23, "header")?;
        let mut fields = FieldReader::new(&self.buffer, 0);
        if fields.read_bytes(15, "header")? != FILE_MAGIC {
            let what = "expected mosquitto's database signature".to_owned();
            return Err(FormatError { offset: 0, problem: what }.into());
        }
        // Skip the checksum field, which mosquitto never uses.
        fields.read_u32("checksum")?;
        let location = fields.error_here("");
        match fields.read_u32("format")? {
            version @ (5 | 6) => Ok(version),
            older @ 2..=4 => {
                let what = format!(
                    "expected format 5 or 6, found {older}: start and stop mosquitto 2 with this database to upgrade \
                     it to format 6"
                );
                Err(FormatError { problem: what, ..location }.into())
            }
            other => Err(FormatError { problem: format!("expected format 5 or 6, found {other}"), ..location }.into()),
        }
    }

    /// Reads the next chunk into the buffer. Returns its kind and the offset of its content.
    fn read_chunk(&mut self) -> Result<Option<(u32, u64)>, ReadError> {
        if self.offset >= self.file_bytes {
            return Ok(None);
        }
        self.fill_buffer(8, "chunk header")?;
        let mut fields = FieldReader::new(&self.buffer, self.offset - 8);
        let (kind, length) = (fields.read_u32("kind")?, fields.read_u32("length")?);
        let start = self.offset;
        self.fill_buffer(usize::try_from(length).unwrap_or(usize::MAX), chunk_name(kind))?;
        Ok(Some((kind, start)))
    }
}

fn chunk_name(kind: u32) -> &'static str {
    match kind {
        CONFIGURATION_CHUNK => "configuration",
        MESSAGE_CHUNK => "message",
        CLIENT_MESSAGE_CHUNK => "client message",
        RETAINED_CHUNK => "retained message",
        SUBSCRIPTION_CHUNK => "subscription",
        CLIENT_CHUNK => "client",
        _ => "chunk of unknown kind",
    }
}

struct DatabaseBuilder {
    database: Database,
    /// The index of each client in `database.clients`, by client ID.
    client_indexes: HashMap<String, usize>,
    /// The garbage user name length that old mosquitto versions would write for the next client if it has no user name.
    /// See [`Self::decode_user_name`].
    next_garbage_name_length: Option<u16>,
    /// Whether there was a configuration chunk, which mosquitto always writes.
    has_configuration_chunk: bool,
}

impl DatabaseBuilder {
    fn add_chunk(&mut self, kind: u32, fields: &mut FieldReader<'_>) -> Result<(), FormatError> {
        match kind {
            CONFIGURATION_CHUNK => self.add_configuration(fields),
            MESSAGE_CHUNK => self.add_message(fields),
            CLIENT_MESSAGE_CHUNK => self.add_client_message(fields),
            RETAINED_CHUNK => {
                self.database.retained_message_ids.push(fields.read_u64("message number")?);
                fields.expect_end(chunk_name(kind))
            }
            SUBSCRIPTION_CHUNK => self.add_subscription(fields),
            CLIENT_CHUNK => self.add_client(fields),
            // mosquitto ignores unknown kinds, but no version writes any, so the file must be damaged.
            other => Err(fields.error_here(format!("expected a chunk of kind 1 to 6, found {other}"))),
        }
    }

    fn add_configuration(&mut self, fields: &mut FieldReader<'_>) -> Result<(), FormatError> {
        self.has_configuration_chunk = true;
        fields.read_u64("last message number")?;
        self.database.is_complete = fields.read_u8("shutdown")? != 0;
        let size = fields.read_u8("size of numbers")?;
        if size != 8 {
            return Err(fields.error_here(format!("expected numbers of 8 bytes, found {size}")));
        }
        skip_padding(fields, &[6, 2], CONFIGURATION_CHUNK)
    }

    fn add_message(&mut self, fields: &mut FieldReader<'_>) -> Result<(), FormatError> {
        let number = fields.read_u64("message number")?;
        let expires = fields.read_u64("expiry time")?.cast_signed();
        let payload = fields.read_u32("payload length")? as usize;
        fields.read_u16("packet identifier")?;
        let (source, user, topic) =
            (fields.read_u16("source length")?, fields.read_u16("user length")?, fields.read_u16("topic length")?);
        fields.read_u16("port")?;
        let qos = read_qos(fields)?;
        let retain = fields.read_u8("retain")? != 0;
        fields.read_text(source, "source")?;
        fields.read_text(user, "user name")?;
        let topic = fields.read_bytes(topic.into(), "topic")?;
        if payload > MAX_PAYLOAD_BYTES {
            return Err(
                fields.error_here(format!("expected a payload of at most {MAX_PAYLOAD_BYTES} bytes, found {payload}"))
            );
        }
        let payload = fields.read_bytes(payload, "payload")?;
        let location = fields.error_here("");
        let Some(mut message) = self.database.build_message(topic, fields.read_forwarded_properties()?, payload) else {
            return Ok(());
        };
        message.qos = qos;
        message.retain = retain;
        message.expires = expiry_time(expires);
        match self.database.messages.insert(number, Arc::new(message)) {
            None => Ok(()),
            Some(_) => Err(FormatError { problem: format!("duplicate message number {number}"), ..location }),
        }
    }

    /// Decodes the user name in a client chunk. For a client without a name, mosquitto 2.0.0 to 2.0.15 write leftovers
    /// of the previous client: its name length, byte-swapped each time, and that many bytes of memory.
    fn decode_user_name(&mut self, bytes: &[u8]) -> Option<String> {
        let length = u16::try_from(bytes.len()).unwrap_or(u16::MAX);
        let name = std::str::from_utf8(bytes).ok().filter(|name| !name.contains(char::is_control));
        if name.is_none() || self.next_garbage_name_length == Some(length) {
            self.next_garbage_name_length = Some(length.swap_bytes());
            return None;
        }
        self.next_garbage_name_length = None;
        name.filter(|name| !name.is_empty()).map(str::to_owned)
    }

    fn add_client(&mut self, fields: &mut FieldReader<'_>) -> Result<(), FormatError> {
        let expiry_time = fields.read_u64("expiry time")?.cast_signed();
        let expiry = fields.read_u32("expiry interval")?;
        fields.read_u16("last packet identifier")?;
        let id = fields.read_u16("client identifier length")?;
        let mut client = Client { expiry_time, expiry_seconds: expiry, ..Client::default() };
        let mut user = 0;
        if self.database.format_version == 6 {
            client.port = fields.read_u16("port")?;
            user = fields.read_u16("user name length")?;
            // Skip the padding of mosquitto's C struct: 4 bytes, or none on machines that do not align 8-byte numbers.
            let tail = fields.len().saturating_sub(usize::from(id) + usize::from(user));
            if tail != 0 && tail != 4 {
                return Err(fields.error_here(format!(
                    "client: expected its chunk to end after the client ID and user name, found {tail} more bytes"
                )));
            }
            fields.read_bytes(tail, "padding")?;
        }
        let location = fields.error_here("");
        client.id = fields.read_text(id, "client identifier")?.to_owned();
        client.user = self.decode_user_name(fields.read_bytes(user.into(), "user name")?);
        fields.expect_end(chunk_name(CLIENT_CHUNK))?;
        if client.id.is_empty() {
            self.database.orphan_record_count += 1;
            return Ok(());
        }
        if self.client_indexes.insert(client.id.clone(), self.database.clients.len()).is_some() {
            return Err(FormatError { problem: format!("duplicate client {:?}", client.id), ..location });
        }
        self.database.clients.push(client);
        Ok(())
    }

    fn add_client_message(&mut self, fields: &mut FieldReader<'_>) -> Result<(), FormatError> {
        let message = fields.read_u64("message number")?;
        let packet_id = fields.read_u16("packet identifier")?;
        let id = fields.read_u16("client identifier length")?;
        let qos = read_qos(fields)?;
        let location = fields.error_here("");
        let state = fields.read_u8("state")?;
        let flags = fields.read_u8("flags")?;
        let outgoing = match fields.read_u8("direction")? {
            0 => false,
            1 => true,
            other => {
                return Err(FormatError { problem: format!("expected direction 0 or 1, found {other}"), ..location });
            }
        };
        let Some(state) = self::parse_delivery_state(state, outgoing) else {
            return Err(FormatError { problem: format!("expected a state from 1 to 11, found {state}"), ..location });
        };
        let client = fields.read_text(id, "client identifier")?;
        let mut scratch = Vec::new();
        let identifier = fields.read_properties(&mut scratch)?.identifiers().last();
        let Some(&at) = self.client_indexes.get(client) else {
            self.database.orphan_record_count += 1;
            return Ok(());
        };
        let (retain, dup) = (flags >> 4 != 0, flags & 0x0f != 0);
        let found =
            ClientMessage { message_id: message, packet_id, qos, state, retain, dup, subscription_id: identifier };
        let client = &mut self.database.clients[at];
        if outgoing {
            client.outgoing_messages.push(found)
        } else {
            client.incoming_messages.push(found)
        }
        Ok(())
    }

    fn add_subscription(&mut self, fields: &mut FieldReader<'_>) -> Result<(), FormatError> {
        let identifier = fields.read_u32("subscription identifier")?;
        let (id, filter) = (fields.read_u16("client identifier length")?, fields.read_u16("topic filter length")?);
        let qos = read_qos(fields)?;
        let bits = fields.read_u8("options")?;
        let location = fields.error_here("");
        let fixed = fields.len().saturating_sub(usize::from(id) + usize::from(filter));
        skip_padding_bytes(fields, fixed, &[2])?;
        let client = fields.read_text(id, "client identifier")?;
        let filter = fields.read_text(filter, "topic filter")?.to_owned();
        fields.expect_end(chunk_name(SUBSCRIPTION_CHUNK))?;
        if identifier > 268_435_455 {
            return Err(FormatError {
                problem: format!("expected a subscription identifier up to 268435455, found {identifier}"),
                ..location
            });
        }
        if !self.database.check_filter(client, &filter) {
            return Ok(());
        }
        let options = subscription_options(qos, bits, identifier);
        match self.client_indexes.get(client) {
            Some(&at) => self.database.clients[at].subscriptions.push((filter, options)),
            None => self.database.orphan_record_count += 1,
        }
        Ok(())
    }
}

fn read_qos(fields: &mut FieldReader<'_>) -> Result<QoS, FormatError> {
    let location = fields.error_here("");
    match fields.read_u8("QoS")? {
        bits @ 0..=2 => Ok(QoS::from_bits(bits).unwrap_or_default()),
        other => Err(FormatError { problem: format!("expected QoS 0, 1 or 2, found {other}"), ..location }),
    }
}

/// Converts a message's expiry time from seconds since 1970; 0 means never.
pub(super) fn expiry_time(seconds: i64) -> Option<Wall> {
    u64::try_from(seconds).ok().filter(|&at| at > 0).map(|at| Wall(at.saturating_mul(1000)))
}

/// Decodes the options of a subscription. `bits` has the layout of SUBSCRIBE, and an `identifier` of 0 means none.
pub(super) fn subscription_options(qos: QoS, bits: u8, identifier: u32) -> SubscriptionOptions {
    SubscriptionOptions {
        qos,
        no_local: bits & 0x04 != 0,
        retain_as_published: bits & 0x08 != 0,
        retain_handling: match bits & 0x30 {
            0x10 => RetainHandling::IfNew,
            0x20 => RetainHandling::Never,
            _ => RetainHandling::Always,
        },
        identifier: Some(identifier).filter(|&identifier| identifier != 0),
    }
}

pub(super) fn parse_delivery_state(number: u8, outgoing: bool) -> Option<DeliveryState> {
    Some(match (number, outgoing) {
        (1 | 2 | 4, true) => DeliveryState::Publish,
        (3 | 5, true) => DeliveryState::Sent,
        (6 | 9, true) => DeliveryState::Released,
        (10 | 11, true) => DeliveryState::Queued,
        (7 | 8, false) => DeliveryState::AwaitsRelease,
        (1..=11, false) => DeliveryState::Queued,
        _ => return None,
    })
}

/// Skips the padding of mosquitto's C struct at the end of a chunk. Its length must be one of `sizes`.
fn skip_padding(fields: &mut FieldReader<'_>, sizes: &[usize], kind: u32) -> Result<(), FormatError> {
    let left = fields.len();
    skip_padding_bytes(fields, left, sizes)?;
    fields.expect_end(chunk_name(kind))
}

fn skip_padding_bytes(fields: &mut FieldReader<'_>, left: usize, sizes: &[usize]) -> Result<(), FormatError> {
    if sizes.contains(&left) {
        return fields.read_bytes(left, "padding").map(drop);
    }
    Err(fields.error_here(format!("found {left} unexpected bytes before the strings at the end of the chunk")))
}

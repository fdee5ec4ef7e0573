//! Parses the fields of a chunk. Every length is checked before it is used.

use nightjar_mqtt::{Frame, PacketType, PublishProperties, Version, decode_publish_from_server};

/// A format error in the database, and its offset in the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FormatError {
    pub(crate) offset: u64,
    pub(crate) problem: String,
}

/// The properties of a message that are passed on to subscribers.
#[derive(Default)]
pub(super) struct ForwardedProperties {
    /// The encoded valid properties, without the length prefix.
    pub(super) block: Vec<u8>,
    /// The error for each invalid property.
    pub(super) invalid_property_errors: Vec<String>,
}

/// Prefixes encoded properties with their length, as in a packet.
pub(super) fn with_length_prefix(block: &[u8]) -> Vec<u8> {
    let mut whole = Vec::new();
    push_variable_integer(&mut whole, block.len());
    whole.extend(block);
    whole
}

/// Appends MQTT's Variable Byte Integer.
pub(super) fn push_variable_integer(out: &mut Vec<u8>, mut number: usize) {
    while number >= 0x80 {
        out.push((number & 0x7f) as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// The unread bytes of a chunk.
#[derive(Clone, Copy)]
pub(super) struct FieldReader<'b> {
    bytes: &'b [u8],
    offset: u64,
}

impl<'b> FieldReader<'b> {
    /// Creates a reader for the fields in `bytes`, which start at `offset` in the file.
    pub(super) fn new(bytes: &'b [u8], offset: u64) -> Self {
        Self { bytes, offset }
    }

    /// Creates an error located at the next unread field.
    pub(super) fn error_here(&self, what: impl Into<String>) -> FormatError {
        FormatError { offset: self.offset, problem: what.into() }
    }

    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    pub(super) fn read_bytes(&mut self, length: usize, what: &str) -> Result<&'b [u8], FormatError> {
        let Some((field, rest)) = self.bytes.split_at_checked(length) else {
            return Err(
                self.error_here(format!("{what}: expected {length} bytes, found {} in its chunk", self.bytes.len()))
            );
        };
        self.bytes = rest;
        self.offset += length as u64;
        Ok(field)
    }

    fn read_array<const N: usize>(&mut self, what: &str) -> Result<[u8; N], FormatError> {
        let field = self.read_bytes(N, what)?;
        Ok(std::array::from_fn(|at| field[at]))
    }

    pub(super) fn read_u8(&mut self, what: &str) -> Result<u8, FormatError> {
        self.read_array::<1>(what).map(|[byte]| byte)
    }

    pub(super) fn read_u16(&mut self, what: &str) -> Result<u16, FormatError> {
        self.read_array(what).map(u16::from_be_bytes)
    }

    pub(super) fn read_u32(&mut self, what: &str) -> Result<u32, FormatError> {
        self.read_array(what).map(u32::from_be_bytes)
    }

    /// Reads a little-endian integer. mosquitto writes 64-bit numbers in the host's byte order, unlike shorter ones.
    pub(super) fn read_u64(&mut self, what: &str) -> Result<u64, FormatError> {
        self.read_array(what).map(u64::from_le_bytes)
    }

    pub(super) fn read_text(&mut self, length: u16, what: &str) -> Result<&'b str, FormatError> {
        let location = self.offset;
        let bytes = self.read_bytes(length.into(), what)?;
        let text = std::str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
        text.ok_or(FormatError { offset: location, problem: format!("{what}: expected text in UTF-8") })
    }

    /// Reads the remaining bytes as a message's properties, and keeps those that are forwarded to subscribers.
    /// Properties that MQTT forbids but mosquitto stores are dropped and reported.
    pub(super) fn read_forwarded_properties(&mut self) -> Result<ForwardedProperties, FormatError> {
        let decode = |fields: &mut FieldReader<'_>| {
            let (mut whole, mut scratch) = (Vec::new(), Vec::new());
            fields.read_properties(&mut whole).map(|properties| properties.forwarded(&mut scratch).to_vec())
        };
        let mut rest = *self;
        let damage = match decode(self) {
            Ok(block) => return Ok(ForwardedProperties { block, invalid_property_errors: Vec::new() }),
            Err(damage) => damage,
        };
        while rest.read_u8("length of properties")? & 0x80 != 0 {}
        let mut found = ForwardedProperties::default();
        while rest.len() > 0 {
            let one = rest.read_next_property().ok_or_else(|| damage.clone())?;
            match decode(&mut FieldReader::new(&with_length_prefix(one), 0)) {
                Ok(valid) => found.block.extend(valid),
                Err(why) => {
                    found.invalid_property_errors.push(why.problem.trim_start_matches("properties: ").to_owned())
                }
            }
        }
        // If every property is valid by itself, the error must be a duplicate property or a wrong length.
        if found.invalid_property_errors.is_empty() { Err(damage) } else { Ok(found) }
    }

    /// The bytes of the next property of a message (v5 section 3.3.2.3), without validating its value.
    fn read_next_property(&mut self) -> Option<&'b [u8]> {
        let all = self.bytes;
        let (fixed, with_lengths) = match self.read_u8("property").ok()? {
            0x01 => (1, 0),
            0x02 => (4, 0),
            0x03 | 0x08 | 0x09 => (0, 1),
            0x26 => (0, 2),
            _ => return None,
        };
        self.read_bytes(fixed, "property").ok()?;
        for _ in 0..with_lengths {
            self.read_u16("property").and_then(|length| self.read_bytes(length.into(), "property")).ok()?;
        }
        Some(&all[..all.len() - self.len()])
    }

    /// Reads the remaining bytes as the properties of a PUBLISH. To reuse the MQTT decoder, this wraps them in a
    /// PUBLISH packet in `scratch`.
    pub(super) fn read_properties<'s>(
        &mut self,
        scratch: &'s mut Vec<u8>,
    ) -> Result<PublishProperties<'s>, FormatError> {
        let location = self.offset;
        let block = self.read_bytes(self.bytes.len(), "properties")?;
        if block.is_empty() {
            return Ok(PublishProperties::default());
        }
        scratch.clear();
        scratch.extend_from_slice(b"\0\x01t");
        scratch.extend_from_slice(block);
        let frame = Frame { kind: PacketType::Publish, flags: 0, body: scratch, size: scratch.len() };
        let publish = decode_publish_from_server(&frame, Version::V5);
        let publish =
            publish.map_err(|error| FormatError { offset: location, problem: format!("properties: {error}") })?;
        if !publish.payload.is_empty() {
            return Err(FormatError { offset: location, problem: "properties: unexpected trailing data".to_owned() });
        }
        Ok(publish.properties)
    }

    /// Checks that there are no more bytes.
    pub(super) fn expect_end(&self, what: &str) -> Result<(), FormatError> {
        if self.bytes.is_empty() {
            return Ok(());
        }
        Err(self.error_here(format!("{what}: expected its chunk to end, found {} more bytes", self.bytes.len())))
    }
}

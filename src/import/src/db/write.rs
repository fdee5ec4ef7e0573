//! Writes a database in format 6, in the layout of a 64-bit little-endian host.

use super::fields::{push_variable_integer, with_length_prefix};
use super::read::{
    CLIENT_CHUNK, CLIENT_MESSAGE_CHUNK, CONFIGURATION_CHUNK, FILE_MAGIC, MESSAGE_CHUNK, RETAINED_CHUNK,
    SUBSCRIPTION_CHUNK,
};
use super::{Client, ClientMessage, DeliveryState};
use nightjar_mqtt::{Message, QoS, RetainHandling, SubscriptionOptions};
use ring::digest::{Context, SHA256};
use std::collections::HashMap;
use std::io::{self, Write};

const FORMAT_VERSION: u32 = 6;
/// mosquitto numbers new messages from here. The header comes first, so it cannot hold the real count.
const LAST_MESSAGE_ID: u64 = 1 << 40;
/// How many messages are remembered, so that a message in several queues is written once.
const MAX_REMEMBERED_MESSAGES: usize = 400_000;
const SUBSCRIPTION_ID_PROPERTY: u8 = 0x0b;

/// The client that mosquitto takes for the publisher of a message.
#[derive(Clone, Debug, Default)]
pub(crate) struct Publisher {
    pub(crate) client_id: String,
    pub(crate) user: String,
    pub(crate) port: u16,
}

/// Writes chunks. A message must precede the chunks that refer to it, and so must a client.
pub(crate) struct DatabaseWriter<'a> {
    out: &'a mut dyn Write,
    last_message_id: u64,
    message_ids_by_digest: HashMap<[u8; 16], u64>,
}

fn length_of(text: &str) -> io::Result<[u8; 2]> {
    let too_long = |_| io::Error::other("a name or topic is longer than 65,535 bytes");
    u16::try_from(text.len()).map(u16::to_be_bytes).map_err(too_long)
}

impl<'a> DatabaseWriter<'a> {
    /// Writes the header. `is_final` says that the broker has stopped.
    pub(crate) fn begin(out: &'a mut dyn Write, is_final: bool) -> io::Result<Self> {
        out.write_all(&[&FILE_MAGIC[..], &[0; 4], &FORMAT_VERSION.to_be_bytes()].concat())?;
        let mut writer = Self { out, last_message_id: 0, message_ids_by_digest: HashMap::new() };
        writer.write_chunk(CONFIGURATION_CHUNK, &[&LAST_MESSAGE_ID.to_le_bytes(), &[is_final.into(), 8], &[0; 6]])?;
        Ok(writer)
    }

    fn write_chunk(&mut self, kind: u32, fields: &[&[u8]]) -> io::Result<()> {
        let length = u32::try_from(fields.iter().map(|field| field.len()).sum::<usize>()).map_err(io::Error::other)?;
        self.out.write_all(&kind.to_be_bytes())?;
        self.out.write_all(&length.to_be_bytes())?;
        fields.iter().try_for_each(|field| self.out.write_all(field))
    }

    /// Writes a message, unless an equal one was written recently. Returns its ID in the database.
    pub(crate) fn write_message(&mut self, message: &Message, publisher: &Publisher) -> io::Result<u64> {
        let has_properties = !message.properties().is_empty();
        let properties = if has_properties { with_length_prefix(message.properties()) } else { Vec::new() };
        let id = self.last_message_id + 1;
        let fields: [&[u8]; 14] = [
            &id.to_le_bytes(),
            &message.expires.map_or(0, |at| at.0.div_ceil(1000)).to_le_bytes(),
            &u32::try_from(message.payload().len()).map_err(io::Error::other)?.to_be_bytes(),
            // The publisher's packet identifier.
            &[0; 2],
            &length_of(&publisher.client_id)?,
            &length_of(&publisher.user)?,
            &length_of(message.topic())?,
            &publisher.port.to_be_bytes(),
            &[message.qos as u8, message.retain.into()],
            publisher.client_id.as_bytes(),
            publisher.user.as_bytes(),
            message.topic_bytes(),
            message.payload(),
            &properties,
        ];
        let mut context = Context::new(&SHA256);
        fields[1..].iter().for_each(|field| context.update(field));
        let digest = context.finish();
        if self.message_ids_by_digest.len() >= MAX_REMEMBERED_MESSAGES {
            self.message_ids_by_digest.clear();
        }
        let found = *self.message_ids_by_digest.entry(std::array::from_fn(|at| digest.as_ref()[at])).or_insert(id);
        if found == id {
            self.last_message_id = id;
            self.write_chunk(MESSAGE_CHUNK, &fields)?;
        }
        Ok(found)
    }

    pub(crate) fn write_retained(&mut self, message_id: u64) -> io::Result<()> {
        self.write_chunk(RETAINED_CHUNK, &[&message_id.to_le_bytes()])
    }

    /// Writes a client with its subscriptions, but without its messages.
    pub(crate) fn write_client(&mut self, client: &Client, last_packet_id: u16) -> io::Result<()> {
        let user = client.user.as_deref().unwrap_or_default();
        let fields: [&[u8]; 9] = [
            &client.expiry_time.to_le_bytes(),
            &client.expiry_seconds.to_be_bytes(),
            &last_packet_id.to_be_bytes(),
            &length_of(&client.id)?,
            &client.port.to_be_bytes(),
            &length_of(user)?,
            &[0; 4],
            client.id.as_bytes(),
            user.as_bytes(),
        ];
        self.write_chunk(CLIENT_CHUNK, &fields)?;
        client
            .subscriptions
            .iter()
            .try_for_each(|(filter, options)| self.write_subscription(&client.id, filter, options))
    }

    fn write_subscription(&mut self, client_id: &str, filter: &str, options: &SubscriptionOptions) -> io::Result<()> {
        let retain_handling = match options.retain_handling {
            RetainHandling::Always => 0,
            RetainHandling::IfNew => 0x10,
            RetainHandling::Never => 0x20,
        };
        let bits = u8::from(options.no_local) << 2 | u8::from(options.retain_as_published) << 3 | retain_handling;
        let fields: [&[u8]; 6] = [
            &options.identifier.unwrap_or(0).to_be_bytes(),
            &length_of(client_id)?,
            &length_of(filter)?,
            &[options.qos as u8, bits, 0, 0],
            client_id.as_bytes(),
            filter.as_bytes(),
        ];
        self.write_chunk(SUBSCRIPTION_CHUNK, &fields)
    }

    /// Appends a message to the queue of a client.
    pub(crate) fn write_outgoing(&mut self, client_id: &str, delivery: &ClientMessage) -> io::Result<()> {
        const OUTGOING: u8 = 1;
        let state = match (delivery.state, delivery.qos) {
            (DeliveryState::Released, _) => 9,
            (DeliveryState::Sent, QoS::AtLeastOnce) => 3,
            (DeliveryState::Sent, QoS::ExactlyOnce) => 5,
            _ => 11,
        };
        let properties = delivery.subscription_id.map_or_else(Vec::new, |id| {
            let mut property = vec![SUBSCRIPTION_ID_PROPERTY];
            push_variable_integer(&mut property, id as usize);
            with_length_prefix(&property)
        });
        let fields: [&[u8]; 6] = [
            &delivery.message_id.to_le_bytes(),
            &delivery.packet_id.to_be_bytes(),
            &length_of(client_id)?,
            &[delivery.qos as u8, state, u8::from(delivery.retain) << 4 | u8::from(delivery.dup), OUTGOING],
            client_id.as_bytes(),
            &properties,
        ];
        self.write_chunk(CLIENT_MESSAGE_CHUNK, &fields)
    }
}

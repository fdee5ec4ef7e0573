//! The public functions of `nightjar` and `nightjar-mqtt` at 5e8adba, with their arguments. The compiler checks them.

use nightjar::broker;
use nightjar::cli::{self, Failure};
use nightjar::config::{self, Config, ConfigErrors, Loaded, Sources};
use nightjar::import::{ImportError, ImportPlan, Request};
use nightjar::node;
use nightjar::platform::clock::Clock;
use nightjar::transport::{self, AcceptError, Accepted, NewSocket, Options};
use nightjar_base::Wall;
use nightjar_mqtt::property::{self, Forwarded};
use nightjar_mqtt::topic::{self, Filter};
use nightjar_mqtt::{
    self as mqtt, Ack, ConnAck, Connect, DecodeError, Delivery, Disconnect, Frame, Message, Packet, PacketType,
    PublishParts, PublishProperties, PublishRef, QoS, ReasonCode, Version, frame,
};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

#[expect(unused_imports, reason = "that the names exist is the check")]
use nightjar::{admin, auth, bridge, cluster, env, node::ReloadError, store, telemetry};

type Decoded<T> = Result<T, DecodeError>;

// The program and the node.
const _: fn() -> ExitCode = cli::main;
const _: fn(&Failure) -> u8 = Failure::code;
const _: fn(&Sources, &Clock) -> Result<Loaded, ConfigErrors> = node::load;
const _: fn(&Sources, Loaded) -> Result<(), node::Error> = node::run;
const _: fn(&Loaded, &Clock) -> bool = |loaded, clock| node::build_parts(loaded, clock, None).is_ok();
const _: fn(&Loaded, &Clock) -> bool = |loaded, clock| node::parts(loaded, clock, None).is_ok();

// The configuration, and items that have moved between crates since that release.
const _: fn(&Sources) -> Result<Loaded, ConfigErrors> = Config::load;
const _: fn(&Sources) -> Option<PathBuf> = Sources::file;
const _: fn(&Path) -> Result<String, String> = config::access::read_text;
const _: fn(&Path) -> Result<(), String> = config::access::check_folder;
const _: fn(&Path, &str, &std::io::Error) -> String = config::access::explain;
const _: fn(Vec<u8>) -> Result<String, String> = config::access::decode_text;
const _: u32 = config::LARGEST_CLUSTER_PACKET;
const _: fn(&Request, Wall) -> Result<ImportPlan, ImportError> = ImportPlan::new;
const _: fn(&ImportPlan) -> &str = ImportPlan::config;
const _: &str = broker::BRIDGE_PREFIX;
const _: fn(&str) -> Option<&str> = broker::bridge_of;
const _: [fn(&str) -> String; 2] = [broker::bridge_state_topic, broker::bridge_subscriptions_topic];

async fn _accept(socket: NewSocket, options: &Options) -> Result<Accepted, AcceptError> {
    transport::accept(socket, options).await
}

// Frames.
const _: fn(&[u8], usize, Version) -> Decoded<Option<Frame<'_>>> = frame::peek;
const _: fn(&[u8]) -> Option<usize> = frame::needed;
const _: fn(u8) -> Option<PacketType> = PacketType::from_u8;
const _: fn(PacketType) -> &'static str = PacketType::name;

// Packets.
const _: fn(&Frame<'_>, Version) -> Decoded<Packet> = mqtt::decode;
const _: fn(&Frame<'_>) -> Decoded<Connect> = mqtt::decode_connect;
const _: fn(&Frame<'_>) -> Option<Version> = mqtt::connect_version;
const _: fn(&Packet, Version, &mut Vec<u8>) = mqtt::encode;
const _: fn(PacketType, Version, u16, ReasonCode, &mut Vec<u8>) = mqtt::encode_ack;
const _: fn(&Packet) -> PacketType = Packet::kind;
const _: fn(Version, String) -> Connect = Connect::new;
const _: fn(bool, ReasonCode) -> ConnAck = ConnAck::new;
const _: fn(u16, ReasonCode) -> Ack = Ack::new;
const _: fn(ReasonCode) -> Disconnect = Disconnect::new;
const _: fn(u8) -> Option<QoS> = QoS::from_bits;

// PUBLISH without allocations.
const _: for<'a> fn(&Frame<'a>, Version) -> Decoded<PublishRef<'a>> = mqtt::decode_publish;
const _: for<'a> fn(&Frame<'a>, Version) -> Decoded<PublishRef<'a>> = mqtt::decode_publish_from_server;
const _: fn(Version, &PublishParts<'_>, &Delivery<'_>) -> usize = mqtt::publish_size;
const _: fn(Version, &PublishParts<'_>, &Delivery<'_>, &mut Vec<u8>) = mqtt::encode_publish;
const _: fn(Version, &PublishParts<'_>, &Delivery<'_>, &mut Vec<u8>) = mqtt::encode_publish_head;

// Properties.
const _: fn(&[u8], &str, &mut Vec<u8>) = mqtt::without_user;
const _: fn(&str, &str, &mut Vec<u8>) = property::append_user;
const _: fn(&[u8]) -> Option<Forwarded<'_>> = |block| property::forwarded_in(block).next();
const _: fn(&Forwarded<'static>, &mut Vec<u8>) = Forwarded::encode;
type Properties = PublishProperties<'static>;
const _: for<'a> fn(&Properties, &'a mut Vec<u8>) -> &'a [u8] = |properties, scratch| properties.forwarded(scratch);
const _: for<'a> fn(&Properties, &str, &'a mut Vec<u8>) -> &'a [u8] = Properties::forwarded_answering_to;
const _: for<'a> fn(&Properties, &str, &str, &'a mut Vec<u8>) -> &'a [u8] = Properties::forwarded_with;
const _: fn(&Properties, &str) -> Option<&'static str> = Properties::user;
const _: fn(&Properties) -> Option<u32> = |properties| properties.identifiers().next();

// Messages.
const _: fn(&str, &[u8], &[u8]) -> Message = Message::new;
const _: fn(&Message) -> &str = Message::topic;
const _: fn(&Message) -> &[u8] = Message::topic_bytes;
const _: fn(&Message) -> &[u8] = Message::properties;
const _: fn(&Message) -> &[u8] = Message::payload;
const _: fn(&Message, Wall) -> PublishParts<'_> = Message::parts;
const _: fn(&Message) -> usize = Message::size;
const _: fn(&Message, Wall) -> bool = Message::is_expired;

// Reason codes.
const _: fn(ReasonCode) -> u8 = ReasonCode::as_u8;
const _: fn(u8) -> Option<ReasonCode> = ReasonCode::from_u8;
const _: fn(ReasonCode) -> &'static str = ReasonCode::text;
const _: fn(ReasonCode) -> bool = ReasonCode::is_error;
const _: fn(QoS) -> ReasonCode = ReasonCode::granted;
const _: fn(ReasonCode, PacketType) -> bool = ReasonCode::is_allowed_in;
const _: fn(ReasonCode) -> u8 = ReasonCode::to_connack_v3;
const _: fn(u8) -> Option<ReasonCode> = ReasonCode::from_connack_v3;

// Topics.
const _: fn(&[u8]) -> Decoded<&str> = topic::validate_name;
const _: fn(&str) -> Decoded<()> = topic::validate_filter;
const _: fn(&str) -> Decoded<Filter<'_>> = topic::parse_filter;
const _: fn(&str) -> bool = topic::is_shared;
const _: fn(&str) -> bool = topic::has_wildcard;
const _: fn(&str, &str) -> bool = topic::matches;
const _: fn(&str) -> std::str::Split<'_, char> = topic::levels;

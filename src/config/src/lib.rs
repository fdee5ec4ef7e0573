//! The configuration: one validated struct, built from a TOML file, the environment and flags.
//!
//! ```text
//! file    ─┐
//! overlay ─┤
//! env     ─┤ layers ──> one value per key, with where it came from ──> reader ──> Config, or every mistake at once
//! flags   ─┘
//! ```
//!
//! The precedence is, highest first: flags, `--set`, the environment, run-time changes (bridges only), the file and the
//! defaults.
//!
//! An unknown key, a wrong type, an invalid value or an unreadable file is an error, and any error prevents startup.

mod access_sections;
mod admin_roles;
mod auth_method;
mod bridge;
mod changes;
mod cluster;
mod comparison;
mod database;
mod effective;
mod error;
mod files;
mod layers;
mod limits;
mod listener;
mod manual;
mod masking;
mod mosquitto;
mod names;
mod overlay;
mod preset;
mod reader;
mod referenced_files;
mod remote;
mod root;
mod sections;
mod setting;
mod sink;
mod sink_address;
mod stream;
mod topics;
mod url_parts;
mod value;
mod variables;

pub use crate::access_sections::{
    Access, Admin, Audiences, Auth, DeniedPublish, ForeignSession, HttpBody, HttpFormat, TokenIn,
};
pub use crate::admin_roles::AdminRole;
pub use crate::auth_method::AuthMethod;
pub use crate::bridge::{Bridge, BridgeOverflow, ShownSetting};
pub use crate::cluster::Cluster;
pub use crate::comparison::SharedValue;
pub use crate::database::{
    DatabaseKind, DatabaseUrl, LdapPermissions, SaltPosition, SqlFormat, SqlHash, mask_sql_strings,
};
pub use crate::error::{ConfigError, ConfigErrors, SettingError};
pub use crate::layers::BaseLayer;
pub use crate::limits::Limits;
pub use crate::listener::Listener;
pub use crate::masking::{Substitutions, mask_http_paths};
pub use crate::preset::MOSQUITTO_CATCH_UP_RATE;
pub use crate::referenced_files::{Credential, ReferencedFile};
pub use crate::root::{Config, Loaded};
pub use crate::sections::{Backup, Log, Mqtt, Node, Session, Store, Sys, Upgrade};
pub use crate::sink::{Compression, KafkaTimestamp, SaslMechanism};
pub use crate::sink_address::{ChannelBinding, is_sink_url};
pub use crate::stream::{MAX_STREAMS, Stream};
pub use crate::topics::{ClientIdNamespace, EscapeProperties};
pub use crate::value::network::{ListenAddress, Secret, shown_address};
pub use crate::value::quote;
pub use bridge::{Mode, Start, Version};
pub use changes::Changes;
pub use cluster::{NodeRole, is_host};
pub use layers::Sources;
pub use limits::RatePolicy;
pub use listener::{Anonymous, Identity};
pub use nightjar_base::LARGEST_CLUSTER_PACKET;
pub use nightjar_platform::access;
pub use overlay::{BridgeOverrides, OverridesFile, parse_argument};
pub use preset::Preset;
pub use reader::Origin;
pub use remote::{Remote, Scheme};
pub use sections::{Durability, Format, Level, Overflow, TemporaryRefusal};
pub use sink::{Sink, SinkFormat};
pub use sink_address::{SinkAddress, SinkKind};
pub use topics::{ClientEventFormat, ControlCharacters, SharedStrategy, TopicPolicy, is_mount_point};

//! Imports mosquitto's persisted data: opens the database, reports what its conversion loses, and raises the limits that
//! the imported sessions would exceed.

use crate::convert::{Conversion, Counts, SessionRules};
use crate::db::{self, Database};
use crate::error::ImportError;
use crate::translate::Translation;
use nightjar_base::{Owner, Wall};
use nightjar_config::{Config, access};
use nightjar_shard::{NEVER, QueueLimits};
use std::fs;
use std::io::{BufReader, ErrorKind, Read as _, Seek as _};
use std::path::{Path, PathBuf};

/// Reads the database at `named`, or else at the path in mosquitto's configuration. `running` is the process ID of
/// mosquitto, if it is running.
pub(crate) fn read_database(
    named: Option<&Path>,
    running: Option<u32>,
    translation: &mut Translation,
) -> Result<Option<(PathBuf, Database)>, ImportError> {
    let Some(path) = named.map(Path::to_owned).or_else(|| translation.database_path.clone()) else {
        translation.add_note(
            "mosquitto's persistence is disabled (no `persistence true`): there are no sessions or messages to \
                 import",
        );
        return Ok(None);
    };
    let unreadable = |error: std::io::Error| ImportError::Unreadable {
        why: access::explain(&path, "read", &error),
        path: path.clone(),
    };
    let mut file = match fs::File::open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound && named.is_none() => {
            let path = path.display();
            match running {
                Some(process) => translation.add_note(format!(
                    "NO DATA WAS FOUND: mosquitto is running (process {process}) and has not saved yet, so {path} \
                     does not exist. Stop mosquitto and import again"
                )),
                None => translation.add_loss_note(format!(
                    "NO DATA WAS FOUND: {path} does not exist; use --db FILE to specify another database"
                )),
            }
            return Ok(None);
        }
        opened => opened.map_err(unreadable)?,
    };
    if let Some(process) = running {
        translation.add_note(format!(
            "mosquitto is running (process {process}): {} lacks any data received since the last save. Stop mosquitto \
             and import again",
            path.display()
        ));
    }
    let found = file.metadata().map_err(unreadable)?;
    if !found.is_file() {
        return Err(ImportError::Unreadable { why: "expected a file".to_owned(), path });
    }
    let mut header = [0; db::sqlite::SQLITE_MAGIC.len()];
    if file.read(&mut header).map_err(unreadable)? == header.len() && header == *db::sqlite::SQLITE_MAGIC {
        let database = db::sqlite::read(&path).map_err(|why| ImportError::Unreadable { path: path.clone(), why })?;
        return Ok(Some((path, database)));
    }
    file.rewind().map_err(unreadable)?;
    let database = db::read(&mut BufReader::with_capacity(1 << 20, file), found.len());
    let database = database.map_err(|failure| match failure {
        db::ReadError::Damaged(db::FormatError { offset, problem: what }) => {
            ImportError::Database { path: path.clone(), offset, what }
        }
        db::ReadError::Io(error) => unreadable(error),
    })?;
    Ok(Some((path, database)))
}

/// Converts the database and notes what is lost.
pub(crate) fn convert_database(
    mut database: Database,
    translation: &mut Translation,
    now: Wall,
) -> Result<Conversion, String> {
    if !database.is_complete {
        translation.add_note(
            "mosquitto was running when it wrote the database, so any data received later is missing. Stop mosquitto \
             and import again",
        );
    }
    convert_bridge_sessions(&mut database, translation);
    std::mem::take(&mut database.invalid_record_notes).into_iter().for_each(|what| translation.add_loss_note(what));
    if database.undescribed_invalid_count > 0 {
        translation.add_loss_note(format!("{} more records are not valid in MQTT", database.undescribed_invalid_count));
    }
    // Drop the user names that may come from a listener that did not verify them. Newer mosquitto versions store port 0
    // for an offline client, which could be any listener.
    let ports = &translation.ports_without_user_names;
    let nameless = |client: &&mut db::Client| ports.contains(&client.port) || (client.port == 0 && !ports.is_empty());
    database.clients.iter_mut().filter(nameless).for_each(|client| client.user = None);
    let rules = SessionRules {
        now,
        default_expiry_seconds: translation.default_expiry_seconds,
        authenticates_users: translation.authenticates_users,
    };
    let conversion = Conversion::new(database, &rules)?;
    let counts = conversion.counts;
    let mut add_loss_note = |number: u64, text: &str| {
        if number > 0 {
            translation.add_note(format!("{number} {text}"));
        }
    };
    add_loss_note(
        counts.expired_sessions,
        "sessions are skipped: they have expired or belong to bridges that are not imported",
    );
    add_loss_note(counts.expired_with_session, "messages queued in those sessions are skipped");
    add_loss_note(counts.expired_messages, "messages are skipped: they have expired or are missing from the database");
    add_loss_note(
        counts.unacknowledged,
        "incoming messages are skipped: mosquitto had not acknowledged them, so their publishers will resend them",
    );
    add_loss_note(counts.orphans, "records are skipped: the database has no session for their clients");
    add_loss_note(
        counts.renumbered,
        "in-flight messages get new packet identifiers; at QoS 1, clients will treat them as new messages",
    );
    add_loss_note(
        counts.renumbered_qos2,
        "renumbered messages have QoS 2: clients that received but did not acknowledge them will get duplicates",
    );
    translation.add_note(
        "mosquitto's database does not store shared subscriptions: clients that use them must subscribe again",
    );
    Ok(conversion)
}

/// Converts the sessions of mosquitto's bridges to those of Nightjar's, which have other client identifiers.
fn convert_bridge_sessions(database: &mut Database, translation: &mut Translation) {
    let reserved = |client: &db::Client| Owner::bridge_name(&client.id).is_some();
    let before = database.clients.len();
    database.clients.retain(|client| !reserved(client));
    if database.clients.len() < before {
        translation.add_note(
            "sessions are skipped because their client IDs begin with $bridge/, which is reserved for bridges"
                .to_owned(),
        );
    }
    for bridge in translation.bridges.clone() {
        let Some(client) = database.clients.iter_mut().find(|client| bridge.owns_session(&client.id)) else { continue };
        if let Some(id) = bridge.default_remote_client_id(&client.id) {
            bridge.write_client_id(&mut translation.toml, id);
        }
        (client.id, client.user) = (Owner::Bridge(&bridge.name).client_id(), None);
        // mosquitto stores no expiry interval for bridges, since their sessions never end.
        (client.expiry_seconds, client.expiry_time) = (NEVER, 0);
        translation.add_note(format!(
            "bridge {} keeps its queue of {} messages",
            bridge.name,
            client.outgoing_messages.len()
        ));
    }
}

/// Sets the queue limits from the configuration, raised if an imported queue is larger.
pub(crate) fn set_queue_limits(translation: &mut Translation, counts: Counts) {
    let default = Config::default().session;
    let queues = translation.queue_bounds;
    for (key, configured, default, needed, what) in [
        ("queue_messages", queues.messages, default.queue_messages, counts.longest_queue, "messages"),
        ("queue_bytes", queues.bytes, default.queue_bytes, counts.largest_queue, "bytes"),
    ] {
        let limit = configured.unwrap_or(default);
        let raised = if needed > limit { needed.saturating_mul(2) } else { limit };
        if raised > limit {
            translation.add_note(format!(
                "session.{key} = {raised}, not {limit}: a session has {needed} {what} queued, so the limit is raised \
                 to avoid data loss"
            ));
        }
        if configured.is_some() || raised > limit {
            let value = if raised == u64::MAX { "\"unlimited\"".to_owned() } else { raised.to_string() };
            translation.toml.set("session", key, value);
        }
    }
}

/// Raises the subscription limit if an imported session reaches it. Mosquitto has no such limit.
pub(crate) fn set_subscription_limit(translation: &mut Translation, counts: Counts) {
    let (limit, needed) = (Config::default().mqtt.max_subscriptions as u64, counts.most_subscriptions);
    if needed >= limit {
        let raised = needed * 2;
        translation.toml.set("mqtt", "max_subscriptions", raised.to_string());
        translation
            .add_note(format!("mqtt.max_subscriptions = {raised}, not {limit}: a session has {needed} subscriptions"));
    }
}

pub(crate) fn queue_limits(config: &Config) -> QueueLimits {
    let session = &config.session;
    QueueLimits { messages: session.queue_messages, bytes: session.queue_bytes, policy: session.queue_overflow.into() }
}

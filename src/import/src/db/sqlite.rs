//! Reads the database of mosquitto 2.1's SQLite plugin. It runs the `sqlite3` program, because compiling the library
//! would take a third of a clean build.

use super::fields::{FieldReader, with_length_prefix};
use super::read::{expiry_time, parse_delivery_state, subscription_options};
use super::{Client, ClientMessage, Database};
use nightjar_mqtt::QoS;
use serde_json::Value;
use std::collections::HashMap;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

/// The first bytes of a SQLite file.
pub(crate) const SQLITE_MAGIC: &[u8; 16] = b"SQLite format 3\0";

/// Reads the sessions and messages from the SQLite database at `path`.
///
/// # Errors
/// Returns a one-line description of the problem.
pub(crate) fn read(path: &Path) -> Result<Database, String> {
    let mut database = Database { is_complete: true, ..Database::default() };
    let messages =
        "SELECT store_id, expiry_time, qos, retain, hex(topic), hex(payload), hex(properties) FROM base_msgs";
    for_each_row(path, messages, |row| {
        let (number, expires) = (row.parse_number::<i64>(0)?.cast_unsigned(), row.parse_number::<i64>(1)?);
        let (name, payload, properties) = (row.decode_bytes(4)?, row.decode_bytes(5)?, row.decode_bytes(6)?);
        let properties = FieldReader::new(&encode_json_properties(&properties), 0)
            .read_forwarded_properties()
            .map_err(|damage| damage.problem)?;
        let Some(mut message) = database.build_message(&name, properties, &payload) else { return Ok(()) };
        (message.qos, message.retain) = (row.parse_qos(2)?, row.parse_number::<u8>(3)? != 0);
        message.expires = expiry_time(expires);
        database.messages.insert(number, Arc::new(message));
        Ok(())
    })?;
    let mut indexes = HashMap::new();
    let clients = "SELECT session_expiry_time, session_expiry_interval, listener_port, hex(client_id), hex(username) FROM clients";
    for_each_row(path, clients, |row| {
        let id = row.decode_text(3)?;
        let user = Some(row.decode_text(4)?).filter(|user| !user.is_empty());
        // The session expiry interval is unsigned, but the plugin stores it as a signed number.
        let expiry = row.parse_number::<i64>(1)? as u32;
        indexes.insert(id.clone(), database.clients.len());
        let (expiry_time, port) = (row.parse_number(0)?, row.parse_number(2)?);
        database.clients.push(Client { id, user, expiry_time, expiry_seconds: expiry, port, ..Client::default() });
        Ok(())
    })?;
    let subscriptions =
        "SELECT subscription_options, subscription_identifier, hex(client_id), hex(topic) FROM subscriptions";
    for_each_row(path, subscriptions, |row| {
        let (bits, identifier, filter) = (row.parse_number::<u8>(0)?, row.parse_number::<u32>(1)?, row.decode_text(3)?);
        if !database.check_filter(&row.decode_text(2)?, &filter) {
            return Ok(());
        }
        let qos = QoS::from_bits(bits & 3).unwrap_or_default();
        let options = subscription_options(qos, bits, identifier);
        match indexes.get(&row.decode_text(2)?) {
            Some(&at) => database.clients[at].subscriptions.push((filter, options)),
            None => database.orphan_record_count += 1,
        }
        Ok(())
    })?;
    let deliveries = "SELECT store_id, mid, qos, state, retain, dup, subscription_identifier, direction, \
        hex(client_id) FROM client_msgs ORDER BY rowid";
    for_each_row(path, deliveries, |row| {
        let outgoing = row.parse_number::<u8>(7)? != 0;
        let state = row.parse_number(3)?;
        let state = parse_delivery_state(state, outgoing)
            .ok_or_else(|| format!("expected a state from 1 to 11, found {state}"))?;
        let message = ClientMessage {
            message_id: row.parse_number::<i64>(0)?.cast_unsigned(),
            packet_id: row.parse_number(1)?,
            qos: row.parse_qos(2)?,
            state,
            retain: row.parse_number::<u8>(4)? != 0,
            dup: row.parse_number::<u8>(5)? != 0,
            subscription_id: Some(row.parse_number(6)?).filter(|&identifier| identifier != 0),
        };
        match indexes.get(&row.decode_text(8)?).map(|&at| &mut database.clients[at]) {
            Some(client) if outgoing => client.outgoing_messages.push(message),
            Some(client) => client.incoming_messages.push(message),
            None => database.orphan_record_count += 1,
        }
        Ok(())
    })?;
    for_each_row(path, "SELECT store_id FROM retains", |row| {
        database.retained_message_ids.push(row.parse_number::<i64>(0)?.cast_unsigned());
        Ok(())
    })?;
    Ok(database)
}

/// One output row of `sqlite3`. Each column is a number or hex-encoded bytes.
struct Row<'l>(Vec<&'l str>);

impl Row<'_> {
    fn field(&self, column: usize) -> Result<&str, String> {
        self.0.get(column).copied().ok_or_else(|| format!("expected more than {column} columns"))
    }

    /// Parses a numeric column. NULL gives 0.
    fn parse_number<T: std::str::FromStr + Default>(&self, column: usize) -> Result<T, String> {
        let text = self.field(column)?;
        if text.is_empty() { Ok(T::default()) } else { text.parse().map_err(|_| format!("invalid number: {text}")) }
    }

    fn parse_qos(&self, column: usize) -> Result<QoS, String> {
        let bits = self.parse_number(column)?;
        QoS::from_bits(bits).ok_or_else(|| format!("expected QoS 0, 1 or 2, found {bits}"))
    }

    fn decode_bytes(&self, column: usize) -> Result<Vec<u8>, String> {
        from_hex(self.field(column)?).ok_or_else(|| "expected hexadecimal digits".to_owned())
    }

    fn decode_text(&self, column: usize) -> Result<String, String> {
        String::from_utf8(self.decode_bytes(column)?).map_err(|_| "expected text in UTF-8".to_owned())
    }
}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    data_encoding::HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()
}

/// Calls `each` with every row of the result.
fn for_each_row(path: &Path, sql: &str, mut each: impl FnMut(&Row<'_>) -> Result<(), String>) -> Result<(), String> {
    // Without a WAL file, mosquitto has closed the database. Open it as immutable, so that SQLite creates no files
    // beside it.
    let mut wal = path.as_os_str().to_owned();
    wal.push("-wal");
    let mode = if Path::new(&wal).exists() { "mode=ro" } else { "immutable=1" };
    let escaped = path.to_string_lossy().replace('%', "%25").replace('?', "%3f").replace('#', "%23");
    let mut command = Command::new("sqlite3");
    command.args(["-batch", "-noheader", "-list", "-separator", "|", &format!("file:{escaped}?{mode}"), sql]);
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child =
        child.map_err(|error| format!("cannot run sqlite3, which is required to read a SQLite database: {error}"))?;
    let rows = BufReader::new(child.stdout.take().expect("stdout is piped"));
    let mut result = Ok(());
    for line in rows.lines() {
        let line = line.map_err(|error| error.to_string())?;
        result = each(&Row(line.split('|').collect()));
        if result.is_err() {
            let _ = child.kill();
            break;
        }
    }
    let output = child.wait_with_output().map_err(|error| error.to_string())?;
    result?;
    if output.status.success() {
        return Ok(());
    }
    Err(format!("sqlite3: {}", String::from_utf8_lossy(&output.stderr).trim()))
}

/// Converts mosquitto's JSON properties to the PUBLISH encoding. Keeps only the properties that are forwarded to
/// subscribers.
fn encode_json_properties(json: &[u8]) -> Vec<u8> {
    let list: Vec<Value> = serde_json::from_slice(json).unwrap_or_default();
    let mut block = Vec::new();
    for property in &list {
        let text = |key: &str| property.get(key).and_then(Value::as_str).unwrap_or_default();
        let mut push = |id: u8, parts: &[&[u8]]| {
            block.push(id);
            for part in parts {
                block.extend(u16::try_from(part.len()).unwrap_or(0).to_be_bytes());
                block.extend(&part[..part.len().min(usize::from(u16::MAX))]);
            }
        };
        match text("identifier") {
            "payload-format-indicator" if property.get("value").and_then(Value::as_u64) == Some(1) => {
                block.extend([0x01, 1]);
            }
            "content-type" => push(0x03, &[text("value").as_bytes()]),
            "response-topic" => push(0x08, &[text("value").as_bytes()]),
            "correlation-data" => push(0x09, &[&from_hex(text("value")).unwrap_or_default()]),
            "user-property" => push(0x26, &[text("name").as_bytes(), text("value").as_bytes()]),
            _ => {}
        }
    }
    with_length_prefix(&block)
}

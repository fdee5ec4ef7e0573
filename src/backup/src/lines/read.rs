//! Reads exports. The whole file is validated before any line is used.

use crate::format::BACKUP_FILE_MAGIC;
use crate::lines::Selector;
use crate::lines::line::{DeliveryState, EXPORT_FORMAT_VERSION, Line, MessageLine, SessionLine};
use crate::lines::long_line::{SHORT_LINE_BYTES, read_line};
use crate::{Counts, Selection, Source};
use nightjar_broker::Limits;
use nightjar_mqtt::property::check_string;
use nightjar_mqtt::topic;
use nightjar_platform::access;
use nightjar_shard::Reason;
use serde_json::error::Category;
use serde_json::{Map, Value, json};
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;

const WRONG_ENCODING: &str = "expected UTF-8, found UTF-16 or another encoding: save the file as UTF-8";

/// An error in an export, with its location.
#[derive(Debug, thiserror::Error)]
#[error("{}{}: {what}", path.display(), line.map(|line| format!(":{line}")).unwrap_or_default())]
pub struct LineError {
    /// The file.
    pub path: PathBuf,
    /// The line number, starting at 1, if the error concerns a single line.
    pub line: Option<u64>,
    /// What was found, and what was expected.
    pub what: String,
}

/// Validates every line of an export, and counts the selected items. Calls `retained` with the topic of each selected
/// retained message.
///
/// # Errors
/// The first invalid line. The error text also lists the errors of later lines.
pub(crate) fn validate_export(
    source: &mut Source,
    selection: &Selection,
    limits: Option<&Limits>,
    retained: &mut dyn FnMut(&str),
) -> Result<Counts, LineError> {
    let (mut lines, mut selector) = (ExportReader::open(source)?, Selector::new(selection));
    let path = source.name();
    let (mut counts, mut is_open, mut is_empty) = (Counts::default(), false, true);
    let truncated = |found: &str| format!("expected the line of type \"end\", found {found}: the export is truncated");
    let mut errors = Vec::new();
    while errors.len() < access::MAX_COUNTED_ERRORS
        && let Some(text) = lines.next_line_text()?
    {
        let checked = parse(text).and_then(|line| {
            check_line(&line)?;
            let limits = limits.filter(|_| is_selected(&line, &mut selector));
            limits.map_or(Ok(()), |limits| check_topic_limits(&line, limits)).map(|()| line)
        });
        let Ok(line) = checked.map_err(|what| errors.push(lines.error_at_current_line(what))) else { continue };
        is_empty = false;
        match &line {
            Line::Export(_) if is_open => errors.push(lines.error_at_current_line(truncated("another export"))),
            Line::Export(_) => is_open = true,
            Line::End(_) => is_open = false,
            Line::Damage(_) => counts.damaged += 1,
            line if !is_selected(line, &mut selector) => {}
            Line::Session(_) => counts.sessions += 1,
            Line::Subscription(_) => counts.subscriptions += 1,
            Line::Group(_) => {}
            Line::Queued(_) | Line::Delayed(_) | Line::DeadLetter(_) => counts.queued += 1,
            Line::Retained(message) => {
                counts.retained += 1;
                retained(&message.topic);
            }
        }
    }
    if let Some(first) = errors.first() {
        let name = path.to_string_lossy();
        let mut shown = access::error_lines(errors.iter().map(|error| (&name, error)));
        // `Display` adds the location of the first error.
        shown[0].clone_from(&first.what);
        return Err(LineError { path: path.to_owned(), line: first.line, what: shown.join("\n") });
    }
    if is_open {
        return Err(lines.error_at_current_line(truncated("the end of the file")));
    }
    let empty_error = is_empty.then(|| "expected lines of JSON, found an empty file".to_owned());
    match empty_error.or_else(|| selector.describe_first_unmatched()) {
        Some(what) => Err(LineError { path: path.to_owned(), line: None, what }),
        None => Ok(counts),
    }
}

/// Whether the selection includes a line.
pub(crate) fn is_selected(line: &Line, selector: &mut Selector<'_>) -> bool {
    match line {
        Line::Retained(message) => selector.selects_topic(&message.topic),
        Line::Session(session) => selector.selects_client(&session.client_id),
        Line::Subscription(subscription) => selector.selects_client(&subscription.client_id),
        Line::Queued(MessageLine { client_id: Some(client_id), .. })
        | Line::DeadLetter(MessageLine { client_id: Some(client_id), .. }) => selector.selects_client(client_id),
        Line::Queued(_) | Line::Group(_) | Line::Delayed(_) | Line::DeadLetter(_) => selector.selects_all(),
        Line::Export(_) | Line::Damage(_) | Line::End(_) => false,
    }
}

fn check_line(line: &Line) -> Result<(), String> {
    match line {
        Line::Export(head) if head.format > EXPORT_FORMAT_VERSION => {
            let (format, version) = (head.format, &head.version);
            Err(format!("format {format} was written by Nightjar {version}: use that version or a later one"))
        }
        Line::Export(_) | Line::Damage(_) | Line::End(_) => Ok(()),
        Line::Retained(message) | Line::Queued(message) if message.publish_at.is_some() => {
            Err("publish_at applies only to lines of type \"delayed\"".to_owned())
        }
        Line::Delayed(message) if message.publish_at.is_none() => {
            Err("publish_at: expected the time at which the message is due".to_owned())
        }
        Line::Retained(message) | Line::Queued(message) | Line::Delayed(message)
            if message.delay_seconds.or(message.expiry_seconds).is_some() =>
        {
            Err("delay_seconds and expiry_seconds apply only to wills: use expires_at for a message".to_owned())
        }
        Line::Retained(message) if message.client_id.is_some() || message.share.is_some() => {
            Err("a retained message does not belong to a queue: remove client_id and share".to_owned())
        }
        Line::Retained(message) => match message.to_message()?.payload().is_empty() {
            true => Err("expected a payload: an empty payload deletes a retained message".to_owned()),
            false => Ok(()),
        },
        Line::Session(session) => check_session(session),
        Line::Subscription(subscription) => subscription.to_subscription_options().map(drop),
        Line::Group(group) => check_shared_subscription(&group.share),
        Line::Queued(message) => check_queued_message(message),
        Line::Delayed(message) => message.to_message().map(drop),
        Line::DeadLetter(message) => {
            check_string("client_id", message.client_id.as_deref().ok_or("client_id: expected the destination")?)?;
            Reason::of_dead_letter(message.reason.as_deref().unwrap_or_default())?;
            message.to_message().map(drop)
        }
    }
}

/// Rejects the topics and filters that the broker would reject from an MQTT client.
fn check_topic_limits(line: &Line, limits: &Limits) -> Result<(), String> {
    let (topic, filter) = match line {
        Line::Retained(message) | Line::Queued(message) | Line::Delayed(message) | Line::DeadLetter(message) => {
            (Some(&message.topic), message.share.as_ref())
        }
        Line::Session(session) => (session.will.as_ref().map(|will| &will.topic), None),
        Line::Subscription(subscription) => (None, Some(&subscription.filter)),
        Line::Group(group) => (None, Some(&group.share)),
        Line::Export(_) | Line::Damage(_) | Line::End(_) => (None, None),
    };
    let exceeded = |field, why| format!("{field}: {why}; --max-topic-levels and --max-topic-length set the limits");
    topic.map_or(Ok(()), |topic| limits.check_topic(topic)).map_err(|why| exceeded("topic", why))?;
    filter.map_or(Ok(()), |filter| limits.check_filter(filter)).map_err(|why| exceeded("filter", why))
}

fn check_session(session: &SessionLine) -> Result<(), String> {
    if session.client_id.is_empty() {
        return Err("client_id: expected a non-empty client ID".to_owned());
    }
    check_string("client_id", &session.client_id)?;
    session.user.iter().try_for_each(|user| check_string("user", user))?;
    if session.expiry_seconds == Some(0) && session.will.is_none() {
        return Err("expiry_seconds: 0 expires the session immediately; use a positive number, or null for no expiry"
            .to_owned());
    }
    if session.next_packet_id == Some(0) {
        return Err("next_packet_id: expected 1 to 65535".to_owned());
    }
    for unreleased in &session.unreleased {
        let is_digest = |digest: &String| u64::from_str_radix(digest, 16).is_ok();
        if unreleased.packet_id == 0 || !unreleased.digest.as_ref().is_none_or(is_digest) {
            return Err("unreleased: expected a packet_id, and a digest of 16 hexadecimal digits".to_owned());
        }
    }
    session.will.as_ref().map_or(Ok(()), |will| will.to_will().map(drop))
}

fn check_shared_subscription(share: &str) -> Result<(), String> {
    let parsed = topic::parse_filter(share).map_err(|error| format!("share {share:?}: {error}"))?;
    parsed.share.map(drop).ok_or_else(|| format!("share: expected $share/group/filter, found {share:?}"))
}

fn check_queued_message(message: &MessageLine) -> Result<(), String> {
    let MessageLine { client_id, share, state, packet_id, .. } = message;
    share.iter().try_for_each(|share| check_shared_subscription(share))?;
    let is_in_flight = matches!(state, Some(DeliveryState::Sent | DeliveryState::Received));
    let is_received = *state == Some(DeliveryState::Received);
    let what = if client_id.is_none() && share.is_none() {
        "the message's session could not be read: set client_id to the recipient, or remove the line"
    } else if *packet_id == Some(0) {
        "packet_id: expected 1 to 65535"
    } else if share.is_some() && client_id.is_some() != is_in_flight {
        "a shared-subscription message must have a client_id if and only if its state is sent or received"
    } else if is_in_flight && packet_id.is_none() {
        "packet_id: required when the state is sent or received"
    } else if is_received && message.qos != 2 {
        "qos: expected 2 when the state is received"
    } else if is_in_flight && share.is_some() && message.qos == 0 {
        "qos: expected 1 or 2 for a message in flight to a member of a shared subscription"
    } else {
        // A message in the `Received` state needs only its packet identifier.
        return if is_received { Ok(()) } else { message.to_message().map(drop) };
    };
    Err(what.to_owned())
}

/// Reads and parses the lines of an export.
pub(crate) struct ExportReader {
    path: PathBuf,
    input: BufReader<File>,
    line_buffer: Vec<u8>,
    line_number: u64,
}

impl ExportReader {
    pub(crate) fn open(source: &mut Source) -> Result<Self, LineError> {
        let (file, path) = (source.open(), source.name());
        let failed = |what: &dyn ToString| LineError { path: path.to_owned(), line: None, what: what.to_string() };
        let file = file.map_err(|error| failed(&error))?;
        if !file.metadata().is_ok_and(|metadata| metadata.is_file()) {
            return Err(failed(&"expected a regular file, because the input is read twice"));
        }
        let mut input = BufReader::new(file);
        if input.fill_buf().map_err(|error| failed(&error))?.starts_with(BACKUP_FILE_MAGIC) {
            return Err(failed(
                &"this is a backup: restore it with `nightjar store restore`, or convert it to JSON Lines with \
                     `store export --backup`",
            ));
        }
        Ok(Self { path: path.to_owned(), input, line_buffer: Vec::new(), line_number: 0 })
    }

    /// Reads and parses the next non-empty line. Returns `None` at the end of the file.
    pub(crate) fn next(&mut self) -> Result<Option<Line>, LineError> {
        self.next_line_text()?.map(parse).transpose().map_err(|what| self.error_at_current_line(what))
    }

    fn next_line_text(&mut self) -> Result<Option<&str>, LineError> {
        loop {
            self.line_number += 1;
            read_line(&mut self.input, &mut self.line_buffer)
                .map_err(|error| self.error_at_current_line(error.to_string()))?;
            if self.line_buffer.is_empty() {
                return Ok(None);
            }
            if !self.line_text()?.is_empty() {
                return self.line_text().map(Some);
            }
        }
    }

    /// The line read last, without byte-order marks and trailing whitespace.
    fn line_text(&self) -> Result<&str, LineError> {
        let text = str::from_utf8(&self.line_buffer).map_err(|error| {
            self.error_at_current_line(format!("column {}: {WRONG_ENCODING}", error.valid_up_to() + 1))
        })?;
        Ok(text.trim_start_matches('\u{feff}').trim_ascii_end())
    }

    /// The number of the line read last.
    pub(crate) fn line_number(&self) -> u64 {
        self.line_number
    }

    pub(crate) fn error_at_current_line(&self, what: String) -> LineError {
        LineError { path: self.path.clone(), line: Some(self.line_number), what: access::shorten(what) }
    }
}

fn parse(text: &str) -> Result<Line, String> {
    serde_json::from_str(text).map_err(|error| {
        let what = error.to_string();
        let what = what.strip_suffix(&format!(" at line 1 column {}", error.column())).unwrap_or(&what);
        match error.classify() {
            Category::Eof => {
                "incomplete JSON object: expected one complete object per line, as written by `jq -c`".to_owned()
            }
            Category::Data => {
                find_invalid_field(text, what).map_or_else(|| what.to_owned(), |name| format!("{name}: {what}"))
            }
            Category::Syntax if text.contains("{\0") => WRONG_ENCODING.to_owned(),
            Category::Syntax if text.contains("}\r") => "expected lines that end in LF or CRLF, found CR".to_owned(),
            Category::Syntax | Category::Io => format!("column {}: {what}", error.column()),
        }
    })
}

/// Finds the field that causes the error `what`, by parsing each field on its own. serde does not name the field.
fn find_invalid_field(text: &str, what: &str) -> Option<String> {
    // Skip long lines, because searching for the field makes several copies of the line.
    if text.len() as u64 > SHORT_LINE_BYTES {
        return None;
    }
    let mut fields: Map<String, Value> = serde_json::from_str(text).ok()?;
    let kind = fields.remove("type")?;
    let causes_error = |line: Value| serde_json::from_value::<Line>(line).is_err_and(|error| error.to_string() == what);
    if causes_error(json!({ "type": kind })) {
        return None;
    }
    fields.into_iter().find(|(name, value)| causes_error(json!({ "type": kind, name: value }))).map(|(name, _)| name)
}

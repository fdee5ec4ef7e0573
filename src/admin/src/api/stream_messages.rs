//! Queries the messages of a stream, as a list or as a plot.

use crate::api::dead_letters::{decode_cursor, encode_cursor};
use crate::api::topic_history::last_sparkplug_birth;
use crate::http::response::{ApiError, ApiResult, Json, Name, PageQuery, Query};
use crate::http::streamed;
use crate::model::columns::Fields;
use crate::model::numbers::numeric_fields;
use crate::model::sparkplug::{self, Birth};
use crate::state::AdminState;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderName, header};
use axum::response::{AppendHeaders, IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use nightjar_base::{EXPECTED_TIME, Wall, parse_time};
use nightjar_broker::inspect::Time;
use nightjar_broker::{QueryScan, STAMP_PROPERTY, Scan, StoredEntry};
use nightjar_mqtt::property::{Forwarded, forwarded_in};
use nightjar_mqtt::topic;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::ops::Range;
use std::sync::Arc;

/// The time limit of a request. After it, the response has a `next` cursor with which the caller continues.
pub(super) const TIME_LIMIT_MS: u64 = 2_000;
/// A page ends when the total `Message::size` of its messages has reached this limit.
const MAX_PAGE_PAYLOAD_BYTES: usize = 1 << 20;
const NEXT_CURSOR_HEADER: HeaderName = HeaderName::from_static("x-next-cursor");
const INCOMPLETE_HEADER: HeaderName = HeaderName::from_static("x-incomplete");
const DEFAULT_PLOT_BUCKETS: u64 = 500;
const MAX_PLOT_BUCKETS: u64 = 2_000;
const MAX_PLOT_SERIES: usize = 64;

/// A stream and a period.
#[derive(Default, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct Period {
    /// The stream. It is needed only if several streams record the topics.
    pub(crate) stream: Option<String>,
    /// The earliest arrival time, such as `-12h` or `2027-01-31T08:00:00Z`. The default is the oldest message.
    pub(crate) from: Option<String>,
    /// The first arrival time that is excluded. The default is now.
    pub(crate) to: Option<String>,
}

impl Period {
    fn parse_time_range(&self, now: Wall) -> Result<Range<Wall>, ApiError> {
        let parse = |key: &str, text: &Option<String>, default| {
            let Some(text) = text.as_deref().filter(|text| !text.is_empty()) else { return Ok(default) };
            parse_time(text, now).ok_or_else(|| ApiError::invalid(format!("{key}: expected {EXPECTED_TIME}")))
        };
        Ok(parse("from", &self.from, Wall(0))?..parse("to", &self.to, Wall(u64::MAX))?)
    }

    pub(crate) async fn begin_scan(&self, state: &AdminState, filter: &str) -> Result<QueryScan, ApiError> {
        let times = self.parse_time_range(state.handle.now().0)?;
        let scan = state.handle.history().begin_scan(self.stream.as_deref(), filter, times).await?;
        Ok(state.handle.history().check_period(scan).await?)
    }
}

/// Whether the stream has the whole period.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct Completeness {
    /// Whether the stream may have trimmed messages of the period, before they were requested or since then.
    is_incomplete: bool,
    /// The time before which the stream had trimmed its messages, if the period begins earlier. Otherwise `null`.
    trimmed_before: Option<Time>,
}

impl Completeness {
    pub(crate) fn of(query: &QueryScan) -> Self {
        Self { is_incomplete: query.is_incomplete(), trimmed_before: query.trimmed_before.map(Time) }
    }
}

/// The format of a page of messages.
#[derive(Clone, Copy, Default, PartialEq, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(inline))]
#[serde(rename_all = "lowercase")]
pub(crate) enum Format {
    #[default]
    Json,
    Jsonl,
    Csv,
}

/// The order of messages.
#[derive(Clone, Copy, Default, PartialEq, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(inline))]
#[serde(rename_all = "snake_case")]
pub(crate) enum Order {
    #[default]
    OldestFirst,
    NewestFirst,
}

/// Selects messages by topic.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct MessagesQuery {
    /// A topic filter, including any mount point. The default is `#`.
    filter: Option<String>,
    /// With `jsonl` and `csv`, the header `X-Next-Cursor` has the next page's `cursor`. `X-Incomplete: true`
    /// replaces `is_incomplete`. Only the first page of CSV has column names.
    #[serde(default)]
    format: Format,
    /// Whether the oldest or the newest message comes first.
    #[serde(default)]
    order: Order,
    /// Up to 64 fields of JSON payloads, separated by commas, such as `temperature,battery.level`. `value` selects a
    /// payload that is a single value. CSV then has the columns `arrived_at`, `topic` and these fields. In the other
    /// formats, each message also has the object `fields`.
    fields: Option<String>,
    /// Returns all pages in one response. It needs the format `jsonl` or `csv`. The response is aborted if the stream
    /// trims messages before the caller has read them.
    #[serde(default)]
    all: bool,
}

/// A recorded message.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct StreamMessage {
    /// The message's position in the stream, which is the same on every node.
    offset: u64,
    /// When the message reached the broker.
    arrived_at: Time,
    /// The topic, including any mount point.
    topic: String,
    /// The QoS level at which it was published.
    qos: u8,
    /// Whether it was published with the retain flag.
    retain: bool,
    /// The payload. `null` if it is not UTF-8 text.
    payload: Option<String>,
    /// The payload in Base64, if it is not text. Otherwise `null`.
    payload_base64: Option<String>,
    /// The MQTT 5 content type. `null` if there is none.
    content_type: Option<String>,
    /// The MQTT 5 user properties, each as a name and a value.
    user_properties: Vec<[String; 2]>,
    /// The selected fields of the payload by their names, with `null` for a missing field. Omitted without `fields`.
    #[serde(skip_serializing_if = "Option::is_none")]
    fields: Option<Value>,
}

fn arrival_time(entry: &StoredEntry) -> Wall {
    entry.arrived.map_or(Wall(0), |arrived| arrived.wall())
}

impl StreamMessage {
    pub(super) fn new(entry: &StoredEntry) -> Self {
        let (message, mut content_type, mut user_properties) = (&entry.message, None, Vec::new());
        for property in forwarded_in(message.properties()) {
            match property {
                Forwarded::ContentType(text) => content_type = Some(text.to_owned()),
                Forwarded::User(name, value) if name != STAMP_PROPERTY => {
                    user_properties.push([name, value].map(str::to_owned))
                }
                _ => {}
            }
        }
        let text = str::from_utf8(message.payload()).ok();
        Self {
            offset: entry.sequence,
            arrived_at: Time(arrival_time(entry)),
            topic: message.topic().to_owned(),
            qos: message.qos as u8,
            retain: message.retain,
            payload: text.map(str::to_owned),
            payload_base64: text.is_none().then(|| STANDARD.encode(message.payload())),
            content_type,
            user_properties,
            fields: None,
        }
    }
}

/// A page of recorded messages.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct StreamMessages {
    /// The stream that was read.
    stream: String,
    /// The messages, in the requested order of their offsets.
    items: Vec<StreamMessage>,
    /// The `cursor` of the next page, which remembers the selection. `null` on the last page.
    next: Option<String>,
    /// The messages that were trimmed between the pages so far, whatever their topics.
    skipped: u64,
    #[serde(flatten)]
    completeness: Completeness,
}

fn next_cursor(query: &QueryScan) -> Option<String> {
    (!query.scan.is_finished()).then(|| encode_cursor(query)).flatten()
}

/// Messages, and their size in total.
type SizedPage = (Vec<StreamMessage>, usize);

/// Reads the next page of a scan, which is short or empty if the time limit ends first.
async fn read_page(state: &AdminState, scan: &mut Scan, fields: &Fields, limit: usize) -> Result<SizedPage, ApiError> {
    let (began, mut items, mut bytes) = (state.handle.tick(), Vec::new(), 0);
    while !scan.is_finished() && state.handle.tick().since(began) < TIME_LIMIT_MS {
        for entry in state.handle.history().scan_page(scan).await? {
            if items.len() == limit || bytes >= MAX_PAGE_PAYLOAD_BYTES {
                scan.resume_at(entry.sequence);
                return Ok((items, bytes));
            }
            bytes += entry.message.size();
            let message = StreamMessage::new(&entry);
            items.push(StreamMessage { fields: fields.select(message.payload.as_deref()), ..message });
        }
    }
    Ok((items, bytes))
}

fn write_lines(out: &mut dyn Write, format: Format, fields: &Fields, items: Vec<StreamMessage>) -> io::Result<()> {
    items.into_iter().map(|item| json!(item)).try_for_each(|item| match format {
        Format::Csv => fields.write_csv_row(&mut *out, &item),
        Format::Json | Format::Jsonl => writeln!(out, "{item}"),
    })
}

fn page_lines(format: Format, fields: Fields, (items, bytes): SizedPage) -> BoxStream<'static, io::Result<Bytes>> {
    if bytes > streamed::MAX_BUFFERED_BYTES {
        return streamed::chunks(move |out| write_lines(out, format, &fields, items));
    }
    let mut lines = Vec::new();
    stream::iter([write_lines(&mut lines, format, &fields, items).map(|()| lines.into())]).boxed()
}

/// The lines of all further pages. An error aborts the response, so that a part is not mistaken for the whole.
fn further_lines(
    state: Arc<AdminState>,
    scan: Scan,
    format: Format,
    fields: Fields,
) -> BoxStream<'static, io::Result<Bytes>> {
    let pages = stream::try_unfold((state, scan, fields), move |(state, mut scan, fields)| async move {
        if scan.skipped > 0 {
            return Err(io::Error::other("the stream has trimmed messages before they were read"));
        }
        if scan.is_finished() {
            return Ok(None);
        }
        let page = read_page(&state, &mut scan, &fields, usize::MAX).await;
        let page = page.map_err(|error| io::Error::other(error.text().to_owned()))?;
        Ok(Some((page_lines(format, fields.clone(), page), (state, scan, fields))))
    });
    pages.try_flatten().boxed()
}

/// Returns a page of a stream's messages.
pub(crate) async fn list_messages(
    State(state): State<Arc<AdminState>>,
    Query(query): Query<MessagesQuery>,
    Query(period): Query<Period>,
    Query(page): Query<PageQuery>,
) -> Result<Response, ApiError> {
    let fields = query.fields.as_deref().map_or(Ok(Fields::default()), str::parse);
    let fields = fields.map_err(|problem| ApiError::invalid(format!("fields: {problem}")))?;
    if query.all && (query.format == Format::Json || page.limit.is_some()) {
        return Err(ApiError::invalid("all: expected format=csv or format=jsonl, and no limit"));
    }
    let mut progress = match decode_cursor(&page)? {
        Some(progress) => progress,
        None => {
            let mut progress = period.begin_scan(&state, query.filter.as_deref().unwrap_or("#")).await?;
            progress.scan.is_newest_first = query.order == Order::NewestFirst;
            progress
        }
    };
    let (items, bytes) = read_page(&state, &mut progress.scan, &fields, page.limit()).await?;
    let (next, completeness) = (next_cursor(&progress).filter(|_| !query.all), Completeness::of(&progress));
    let (kind, heading) = match query.format {
        Format::Json => {
            let (stream, skipped) = (progress.scan.stream, progress.scan.skipped);
            return Ok(streamed::json_page(StreamMessages { stream, items, next, skipped, completeness }, bytes));
        }
        Format::Jsonl => ("application/jsonl", None),
        Format::Csv => ("text/csv; charset=utf-8", page.cursor.is_none().then(|| fields.csv_heading())),
    };
    let body = if query.all || bytes > streamed::MAX_BUFFERED_BYTES {
        let heading = stream::iter(heading.map(|heading| Ok(heading.into())));
        let rest = query.all.then(|| further_lines(state, progress.scan, query.format, fields.clone()));
        let first = page_lines(query.format, fields, (items, bytes));
        Body::from_stream(heading.chain(first).chain(stream::iter(rest).flatten()))
    } else {
        let mut text = heading.unwrap_or_default().into_bytes();
        write_lines(&mut text, query.format, &fields, items).map_err(|error| ApiError::internal(&error))?;
        text.into()
    };
    let incomplete = completeness.is_incomplete.then(|| (INCOMPLETE_HEADER, "true".to_owned()));
    let headers = next.map(|next| (NEXT_CURSOR_HEADER, next)).into_iter().chain(incomplete);
    Ok(([(header::CONTENT_TYPE, kind)], AppendHeaders(headers), body).into_response())
}

/// The resolution of a plot.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct PlotQuery {
    /// The number of equal intervals into which the period is divided; 500 by default, at most 2,000.
    buckets: Option<u64>,
    /// The `next` of the previous response.
    cursor: Option<String>,
}

/// The values of one numeric field.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct PlotSeries {
    /// The field's JSON path or Sparkplug metric, or `value` for a plain number.
    field: String,
    /// The lowest and the highest value of each interval, ordered by time. Each is a Unix time in milliseconds and a value.
    points: Vec<[f64; 2]>,
}

/// The numbers that a topic has had in a period.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct StreamPlot {
    /// The stream that was read.
    stream: String,
    /// The beginning of the period.
    from: Time,
    /// Its end.
    to: Time,
    /// The length of an interval, in milliseconds.
    bucket_ms: u64,
    /// The topic's messages in this response, including those without numbers.
    messages: u64,
    /// Up to 64 fields.
    series: Vec<PlotSeries>,
    /// The `cursor` for the rest of the period, whose points follow these. `null` at the end.
    next: Option<String>,
    #[serde(flatten)]
    completeness: Completeness,
}

/// The lowest and the highest point of each field in each interval of a plot. Unlike an average, they preserve peaks.
#[derive(Default)]
struct BucketExtremes(BTreeMap<String, BTreeMap<u64, [[f64; 2]; 2]>>);

impl BucketExtremes {
    fn add(&mut self, field: String, bucket: u64, point: [f64; 2]) {
        if self.0.len() < MAX_PLOT_SERIES || self.0.contains_key(&field) {
            let [lowest, highest] = self.0.entry(field).or_default().entry(bucket).or_insert([point; 2]);
            if point[1] < lowest[1] {
                *lowest = point;
            } else if point[1] >= highest[1] {
                *highest = point;
            }
        }
    }

    fn into_series(self) -> Vec<PlotSeries> {
        let series = |(field, buckets): (String, BTreeMap<u64, [[f64; 2]; 2]>)| {
            let mut points: Vec<[f64; 2]> = buckets.into_values().flatten().collect();
            points.sort_by(|one, other| one[0].total_cmp(&other[0]));
            points.dedup();
            PlotSeries { field, points }
        };
        self.0.into_iter().map(series).collect()
    }
}

/// Reduces a topic's recorded numbers to the points of a plot.
pub(crate) async fn plot_topic_values(
    State(state): State<Arc<AdminState>>,
    Name(name): Name,
    Query(period): Query<Period>,
    Query(PlotQuery { buckets, cursor }): Query<PlotQuery>,
) -> ApiResult<StreamPlot> {
    topic::validate_name(name.as_bytes()).map_err(|error| ApiError::invalid(format!("topic: {error}")))?;
    let began = state.handle.tick();
    let mut progress = match decode_cursor(&PageQuery { limit: None, cursor })? {
        Some(progress) => progress,
        None => resolve_open_period(&state, period.begin_scan(&state, &name).await?).await,
    };
    let scan = &mut progress.scan;
    let bucket_ms = scan
        .to
        .0
        .saturating_sub(scan.from.0)
        .div_ceil(buckets.unwrap_or(DEFAULT_PLOT_BUCKETS).clamp(1, MAX_PLOT_BUCKETS))
        .max(1);
    let (born, definitions) = last_sparkplug_birth(&state, &name).await.unwrap_or((Time(Wall(0)), Vec::new()));
    // Apply the last Sparkplug BIRTH only to messages that follow it. Earlier messages may use other metric aliases.
    let births = sparkplug::is_sparkplug(&name).then(|| [Birth::default(), Birth::new(&definitions)]);
    let (mut extremes, mut messages) = (BucketExtremes::default(), 0);
    while !scan.is_finished() && state.handle.tick().since(began) < TIME_LIMIT_MS {
        for entry in state.handle.history().scan_page(scan).await? {
            let (payload, at) = (entry.message.payload(), arrival_time(&entry).0);
            let decoded =
                births.as_ref().and_then(|births| sparkplug::decode(payload, &births[usize::from(at >= born.0.0)]));
            let text = decoded.as_deref().or_else(|| str::from_utf8(payload).ok()).unwrap_or_default();
            for (field, value) in numeric_fields(text, decoded.is_some()) {
                extremes.add(field, (at - scan.from.0) / bucket_ms, [at as f64, value]);
            }
            messages += 1;
        }
    }
    let (next, completeness) = (next_cursor(&progress), Completeness::of(&progress));
    let (scan, series) = (progress.scan, extremes.into_series());
    Ok(Json(StreamPlot {
        from: Time(scan.from),
        to: Time(scan.to),
        stream: scan.stream,
        bucket_ms,
        messages,
        series,
        next,
        completeness,
    }))
}

/// Gives a scan's period a concrete start and end where it has none, so that the period can be displayed, divided into
/// intervals and requested again.
pub(crate) async fn resolve_open_period(state: &AdminState, mut query: QueryScan) -> QueryScan {
    let scan = &mut query.scan;
    let times = match state.handle.history().streams().iter().find(|stream| stream.name == scan.stream) {
        Some(stream) => state.handle.history().stream_times(stream).await,
        None => None,
    };
    let now = state.handle.now().0;
    let (oldest, newest) = times.unwrap_or((now, now));
    if scan.to == Wall(u64::MAX) {
        scan.to = Wall(now.max(newest).0 + 1);
    }
    if scan.from == Wall(0) {
        // Start a little earlier, because in a cluster the first message need not have the earliest arrival time.
        scan.from = Wall(oldest.min(scan.to).0.saturating_sub(2_000));
    }
    query
}

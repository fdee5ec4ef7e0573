//! Serves `/metrics` as OpenMetrics 1.0, or in the Prometheus text format 0.0.4 if the client prefers that.

use crate::api::health::check_readiness;
use crate::api::metrics::{METRICS, Metric, MetricKind, MetricSources, MetricValues};
use crate::api::users::DynsecSummary;
use crate::http::response::ApiError;
use crate::model::catch_up::CatchUpReport;
use crate::state::AdminState;
use axum::extract::State;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use nightjar_store::{BUCKET_BOUNDS_MICROS, Latency};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// How long a metrics request waits for the other nodes' alert reports.
const PEER_ALERTS_TIMEOUT: Duration = Duration::from_secs(1);
const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const PROMETHEUS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Returns all metrics.
pub(crate) async fn serve_metrics(
    State(state): State<Arc<AdminState>>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let mut alerts = state.collect_active_alerts(PEER_ALERTS_TIMEOUT).await.alerts;
    let listeners = state.node.listeners();
    let (snapshot, cluster) = (state.handle.operator().snapshot(), state.node.cluster());
    // Other nodes report their own alerts in their metrics.
    alerts.retain(|alert| alert.node.is_none() || alert.node.as_ref() == cluster.as_ref().map(|cluster| &cluster.name));
    let sources = MetricSources {
        ready: check_readiness(&state.handle, &listeners, cluster.as_ref()).ok,
        is_witness: cluster.as_ref().is_some_and(|cluster| state.node.witnesses().contains(&cluster.node)),
        uptime_seconds: snapshot.tick.since(state.started_tick) / 1000,
        node_id: state.handle.operator().broker_id_hex(),
        durability: state.handle.operator().durability(),
        disk: state.handle.operator().disk_usage(),
        alerts,
        snapshot,
        listeners,
        bridges: state.node.bridges(),
        catch_ups: CatchUpReport::by_bridge(&state.handle, &*state.node),
        bridge_accounts: state.handle.operator().bridge_accounts(),
        filtered_by_bridge: state.node.filtered_by_bridge(),
        cluster,
        backup: state.node.backups().status(),
        users: DynsecSummary::of(&state.handle),
        delayed_messages: state.handle.operator().delayed_count(),
        dead_letters: state.handle.operator().dead_letter_summary(),
        streams: state.handle.history().streams(),
        stream_losses: state.handle.history().stream_losses(),
    };
    let mut registry = Registry::default();
    registry.register_collector(Box::new(sources));
    let mut text = String::new();
    encode(&mut text, &registry).map_err(|error| ApiError::internal(&error))?;
    let accept = headers.get(header::ACCEPT).and_then(|accept| accept.to_str().ok()).unwrap_or_default();
    if prefers_prometheus_text(accept) {
        return Ok(([(header::CONTENT_TYPE, PROMETHEUS_CONTENT_TYPE)], to_prometheus_text(&text)).into_response());
    }
    Ok(([(header::CONTENT_TYPE, CONTENT_TYPE)], text).into_response())
}

/// Whether an `Accept` header prefers the Prometheus text format to OpenMetrics.
fn prefers_prometheus_text(accept: &str) -> bool {
    let weight = |kind: &str| {
        let mut found = accept.split(',').map(|media_range| media_range.split(';').map(str::trim));
        let mut parameters =
            found.find_map(|mut media_range| media_range.next()?.eq_ignore_ascii_case(kind).then_some(media_range))?;
        Some(parameters.find_map(|parameter| parameter.strip_prefix("q=")?.parse::<f32>().ok()).unwrap_or(1.0))
    };
    let plain = weight("text/plain").unwrap_or(0.0);
    plain > weight("application/openmetrics-text").unwrap_or(0.0)
}

/// Converts OpenMetrics text to the Prometheus text format 0.0.4. In that format, `HELP` and `TYPE` lines include the
/// name's suffix, there are no units, and `info` metrics are gauges.
fn to_prometheus_text(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    for line in text.lines() {
        let comment = line.strip_prefix("# ").and_then(|comment| comment.split_once(' '));
        let Some((kind @ ("HELP" | "TYPE"), rest)) = comment else {
            if comment.is_none() && line != "# EOF" {
                plain.extend([line, "\n"]);
            }
            continue;
        };
        let (name, rest) = rest.split_once(' ').unwrap_or((rest, ""));
        let metric = METRICS.iter().find(|metric| name_without_suffix(metric) == name);
        let rest = if kind == "TYPE" && rest == "info" { "gauge" } else { rest };
        plain.extend(["# ", kind, " ", metric.map_or(name, |metric| metric.name), " ", rest, "\n"]);
    }
    plain
}

/// Returns a metric's name without its type suffix, such as `_total`. The encoder appends that suffix itself.
fn name_without_suffix(metric: &Metric) -> &'static str {
    metric.name.trim_end_matches("_total").trim_end_matches("_info")
}

impl Collector for MetricSources {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        METRICS.iter().try_for_each(|metric| encode_metric(metric, (metric.read)(self), &mut encoder))
    }
}

fn encode_metric(metric: &Metric, values: MetricValues, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    let name = name_without_suffix(metric);
    let kind = match metric.kind {
        MetricKind::Counter => MetricType::Counter,
        MetricKind::Gauge => MetricType::Gauge,
        MetricKind::Histogram => MetricType::Histogram,
        MetricKind::Info => MetricType::Info,
    };
    let help = metric.help.trim_end_matches('.');
    let mut encoder = encoder.encode_descriptor(name, help, None, kind)?;
    match values {
        MetricValues::Single(value) if metric.kind == MetricKind::Counter => {
            encoder.encode_counter::<NoLabelSet, _, f64>(&value, None)
        }
        MetricValues::Single(value) => encoder.encode_gauge(&value),
        MetricValues::ByLabel(values) => values
            .into_iter()
            .try_for_each(|(label, value)| encode_series(metric.kind, &[(metric.label, label)], value, &mut encoder)),
        MetricValues::Series(values) => {
            values.iter().try_for_each(|(labels, value)| encode_series(metric.kind, labels, *value, &mut encoder))
        }
        MetricValues::Histogram(latency) => {
            let (sum, count, buckets) = histogram_in_seconds(&latency);
            encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
        }
        MetricValues::Labels(labels) => encoder.encode_info(&labels),
    }
}

/// Encodes one series of a metric.
fn encode_series(
    kind: MetricKind,
    labels: &[(&str, String)],
    value: f64,
    encoder: &mut MetricEncoder<'_>,
) -> fmt::Result {
    let mut series = encoder.encode_family(&labels)?;
    match kind {
        MetricKind::Counter => series.encode_counter::<NoLabelSet, _, f64>(&value, None),
        _ => series.encode_gauge(&value),
    }
}

/// Converts a latency histogram to seconds. Returns the sum, the count, and each bucket's upper bound and count.
#[allow(clippy::cast_precision_loss, reason = "metrics are floating point, to 2^53")]
fn histogram_in_seconds(latency: &Latency) -> (f64, u64, Vec<(f64, u64)>) {
    let bounds = BUCKET_BOUNDS_MICROS.iter().map(|micros| *micros as f64 / 1e6).chain([f64::INFINITY]);
    (latency.sum_micros as f64 / 1e6, latency.count(), bounds.zip(latency.counts).collect())
}

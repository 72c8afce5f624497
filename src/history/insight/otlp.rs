//! Turns an OTLP request into items, by session. The routes' bodies are the messages `TracesData`, `LogsData` and
//! `MetricsData` on the wire.

use std::collections::{BTreeMap, HashMap};

use opentelemetry_proto::tonic::common::v1::any_value::Value as Any;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue};
use opentelemetry_proto::tonic::logs::v1::{LogRecord, LogsData};
use opentelemetry_proto::tonic::metrics::v1::metric::Data;
use opentelemetry_proto::tonic::metrics::v1::number_data_point::Value as Number;
use opentelemetry_proto::tonic::metrics::v1::{Metric, MetricsData, NumberDataPoint};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::{Span, TracesData};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use serde_json::{Map, Value, json};

use super::batch::Batch;
use super::{Item, chat, compact, fingerprint, hex, micros};
use crate::row::{Kind, storable};
use crate::time::format_micros;

/// Maximum size of a request after unpacking. The largest one of an hour's call has about a tenth of it.
pub const REQUEST_BYTES_MAX: usize = 16 << 20;
/// Maximum size of a request's items, each of which repeats the attributes of its resource.
pub(super) const ITEMS_BYTES_MAX: usize = 2 * REQUEST_BYTES_MAX;
/// Maximum number of messages and texts in a request. Two bytes on the wire can take 300 in memory.
const PARTS_MAX: usize = 250_000;
/// Maximum number of jobs in a request.
const JOBS_MAX: usize = 256;
/// The values of `level`, for the severities from 1 in steps of four.
pub const LEVELS: [&str; 6] = ["TRACE", "DEBUG", "INFO", "WARN", "ERROR", "FATAL"];

/// What a request carries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Signal {
    /// Spans.
    Traces,
    /// Log records, with the chat items among them.
    Logs,
    /// Metric points.
    Metrics,
}

/// Why a request cannot be stored.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum OtlpError {
    /// It is no OTLP.
    #[error("the body is not valid OTLP: {0}")]
    Malformed(String),
    /// It is past a limit.
    #[error("the body has more than {0} {1}")]
    TooLarge(usize, &'static str),
}

/// A request's items of one session.
#[derive(Debug, Default)]
pub struct Upload {
    pub(super) batches: BTreeMap<Kind, Batch>,
    /// The jobs that have finished a turn, each with its agent's name.
    pub(super) speakers: BTreeMap<String, String>,
    /// Number of items.
    pub count: u64,
    /// Whether the agent expects the server to remove personal data.
    pub wants_redaction: bool,
}

impl Upload {
    /// Returns the memory of its items.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.batches.values().map(|batch| batch.plain.len()).sum()
    }
}

type Attributes = Map<String, Value>;

/// Returns the uploads of a request by the room's sid. The items that name no room have an empty one.
///
/// # Errors
/// See [`OtlpError`].
pub fn parse(
    signal: Signal,
    body: &[u8],
    is_json: bool,
) -> Result<BTreeMap<String, Upload>, OtlpError> {
    let parts = if is_json {
        body.iter().filter(|byte| **byte == b'{').count()
    } else {
        count_parts(body, 0)
    };
    if parts > PARTS_MAX {
        return Err(OtlpError::TooLarge(PARTS_MAX, "values"));
    }
    let mut all = Sorter::default();
    match signal {
        Signal::Traces => {
            for of_resource in decode::<TracesData>(body, is_json)?.resource_spans {
                for of_scope in of_resource.scope_spans {
                    let shared = all.shared(&of_resource.resource, &of_scope.scope)?;
                    (of_scope.spans.iter()).try_for_each(|span| all.span(&shared, span))?;
                }
            }
        }
        Signal::Logs => {
            for of_resource in decode::<LogsData>(body, is_json)?.resource_logs {
                for of_scope in of_resource.scope_logs {
                    let shared = all.shared(&of_resource.resource, &of_scope.scope)?;
                    let logger = of_scope.scope.unwrap_or_default().name;
                    (of_scope.log_records.iter())
                        .try_for_each(|record| all.log(&shared, &logger, record))?;
                }
            }
        }
        Signal::Metrics => {
            for of_resource in decode::<MetricsData>(body, is_json)?.resource_metrics {
                for of_scope in of_resource.scope_metrics {
                    let shared = all.shared(&of_resource.resource, &of_scope.scope)?;
                    (of_scope.metrics.iter()).try_for_each(|metric| all.metric(&shared, metric))?;
                }
            }
        }
    }
    Ok(all.uploads)
}

fn decode<T: prost::Message + Default + serde::de::DeserializeOwned>(
    body: &[u8],
    is_json: bool,
) -> Result<T, OtlpError> {
    // Protobuf's JSON leaves out an empty list, which these types require.
    let is_empty = body
        .iter()
        .filter(|byte| !byte.is_ascii_whitespace())
        .eq(b"{}");
    let decoded = if is_json && is_empty {
        Ok(T::default())
    } else if is_json {
        serde_json::from_slice(body).map_err(|error| error.to_string())
    } else {
        T::decode(body).map_err(|error| error.to_string())
    };
    decoded.map_err(|text| OtlpError::Malformed(text.chars().take(300).collect()))
}

/// Returns at least the number of messages that decoding would allocate. Without the schema, it tries each text as one.
fn count_parts(mut bytes: &[u8], depth: u32) -> usize {
    // prost refuses anything deeper.
    const DEPTH_MAX: u32 = 100;
    let mut count = 0;
    while count <= PARTS_MAX
        && depth <= DEPTH_MAX
        && let Ok((tag, wire_type)) = decode_key(&mut bytes)
    {
        if wire_type == WireType::LengthDelimited {
            let length = decode_varint(&mut bytes).unwrap_or(u64::MAX);
            let Some(inner) = bytes.split_off(..usize::try_from(length).unwrap_or(usize::MAX))
            else {
                break;
            };
            count += 1 + count_parts(inner, depth + 1);
        } else if skip_field(wire_type, tag, &mut bytes, DecodeContext::default()).is_err() {
            break;
        }
    }
    count
}

fn value(any: Option<&AnyValue>) -> Value {
    match any.and_then(|any| any.value.as_ref()) {
        Some(Any::StringValue(text)) => text.as_str().into(),
        Some(Any::BoolValue(is)) => (*is).into(),
        Some(Any::IntValue(number)) => (*number).into(),
        Some(Any::DoubleValue(number)) => (*number).into(),
        Some(Any::ArrayValue(all)) => all.values.iter().map(|one| value(Some(one))).collect(),
        Some(Any::KvlistValue(all)) => with(&Map::new(), &all.values).into(),
        Some(Any::BytesValue(bytes)) => hex(bytes).into(),
        Some(Any::StringValueStrindex(_)) | None => Value::Null,
    }
}

fn with(shared: &Attributes, own: &[KeyValue]) -> Attributes {
    let mut all = shared.clone();
    all.extend((own.iter()).map(|one| (one.key.clone(), value(one.value.as_ref()))));
    all
}

fn given(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

#[derive(Default)]
struct Sorter {
    uploads: BTreeMap<String, Upload>,
    jobs: std::collections::HashSet<(String, String)>,
    /// How often each item without an id has occurred. A loop can log one line twice in a millisecond.
    repeats: HashMap<String, u64>,
    bytes: usize,
}

impl Sorter {
    fn spend(&mut self, bytes: usize) -> Result<(), OtlpError> {
        self.bytes += bytes;
        (self.bytes <= ITEMS_BYTES_MAX)
            .then_some(())
            .ok_or(OtlpError::TooLarge(
                ITEMS_BYTES_MAX,
                "bytes, with the resource's attributes in each item",
            ))
    }

    fn shared(
        &mut self,
        resource: &Option<Resource>,
        scope: &Option<InstrumentationScope>,
    ) -> Result<Attributes, OtlpError> {
        self.spend(resource.as_ref().map_or(0, prost::Message::encoded_len))?;
        let of_resource = resource.as_ref().map_or(&[][..], |one| &one.attributes);
        let of_scope = scope.as_ref().map_or(&[][..], |one| &one.attributes);
        Ok(with(&with(&Map::new(), of_resource), of_scope))
    }

    /// Adds an item whose other `fields` include its attributes.
    fn add(&mut self, kind: Kind, mut item: Item<'_>, fields: Value) -> Result<(), OtlpError> {
        let attributes = &fields["attributes"];
        let text = |name: &str| storable(attributes[name].as_str().unwrap_or_default());
        let session = text("room_id");
        let job = text("job_id");
        self.jobs.insert((session.clone(), job.clone()));
        if self.jobs.len() > JOBS_MAX {
            return Err(OtlpError::TooLarge(JOBS_MAX, "jobs"));
        }
        let upload = self.uploads.entry(session).or_default();
        upload.wants_redaction |= attributes["lk.redaction.enabled"] == true;
        if kind == Kind::SPANS && item.name == "agent_turn" {
            upload.speakers.insert(job.clone(), text("lk.agent_name"));
        }
        let mut json = compact(fields);
        let whole = json.to_string();
        let mut bytes = whole.len() + job.len() + item.name.len() + item.id.len();
        bytes += item.parent.len() + size_of::<Item<'_>>();
        let said =
            (kind == Kind::CHAT).then(|| chat::item(&json["attributes"]["chat.item"].take()));
        item.json = match said.flatten() {
            Some((id, said)) => {
                item.id = id.into();
                said.to_string().into()
            }
            None => {
                item.name = if kind == Kind::CHAT {
                    chat::REPORT.into()
                } else {
                    item.name
                };
                whole.into()
            }
        };
        if item.id.is_empty() {
            let content = format!("{}{}{}{}", item.at_us, item.name, item.parent, item.json);
            let hash = fingerprint(content.as_bytes());
            let count = self.repeats.entry(hash.clone()).or_default();
            item.id = match std::mem::replace(count, *count + 1) {
                0 => hash,
                count => format!("{hash}-{count}"),
            }
            .into();
        }
        item.job = job.into();
        upload.count += 1;
        upload.batches.entry(kind).or_default().push(&item);
        self.spend(bytes)
    }

    fn span(&mut self, shared: &Attributes, span: &Span) -> Result<(), OtlpError> {
        let attributes = with(shared, &span.attributes);
        let item = Item {
            id: hex(&span.span_id).into(),
            parent: hex(&span.parent_span_id).into(),
            name: span.name.as_str().into(),
            at_us: span.start_time_unix_nano / 1000,
            length_us: (span.end_time_unix_nano / 1000)
                .saturating_sub(span.start_time_unix_nano / 1000),
            first_us: attributes.get("lk.response.ttfb").and_then(micros),
            ..Item::default()
        };
        let events = span.events.iter().map(|event| {
            json!({
                "name": event.name,
                "timestamp": format_micros(event.time_unix_nano / 1000),
                "attributes": with(&Map::new(), &event.attributes),
            })
        });
        let status = span.status.clone().unwrap_or_default();
        let mut fields = json!({
            "traceId": hex(&span.trace_id),
            "kind": span.kind().as_str_name(),
            "status": match status.code { 1 => Some("SPAN_STATUS_OK"), 2 => Some("SPAN_STATUS_ERROR"), _ => None },
            "statusMessage": given(&status.message),
            "events": Value::from_iter(events),
        });
        fields["attributes"] = attributes.into();
        self.add(Kind::SPANS, item, fields)
    }

    fn log(
        &mut self,
        shared: &Attributes,
        logger: &str,
        record: &LogRecord,
    ) -> Result<(), OtlpError> {
        let level = usize::try_from(record.severity_number.saturating_sub(1)).ok();
        let level = level.and_then(|number| LEVELS.get(number / 4));
        let at = [record.time_unix_nano, record.observed_time_unix_nano];
        let item = Item {
            parent: hex(&record.span_id).into(),
            name: (*level.unwrap_or(&"UNSPECIFIED")).into(),
            at_us: at.into_iter().find(|at| *at > 0).unwrap_or(0) / 1000,
            ..Item::default()
        };
        let mut fields = json!({
            "severityText": given(&record.severity_text),
            "logger": logger,
            "traceId": given(&hex(&record.trace_id)),
        });
        match value(record.body.as_ref()) {
            body @ Value::Object(_) => fields["bodyFields"] = body,
            body @ (Value::String(_) | Value::Null) => fields["message"] = body,
            body => fields["message"] = body.to_string().into(),
        }
        fields["attributes"] = with(shared, &record.attributes).into();
        let is_chat = logger == "chat_history";
        self.add(if is_chat { Kind::CHAT } else { Kind::LOGS }, item, fields)
    }

    fn metric(&mut self, shared: &Attributes, metric: &Metric) -> Result<(), OtlpError> {
        let mut add = |kind: &str, own: &[KeyValue], [start, end]: [u64; 2], mut fields: Value| {
            fields["kind"] = format!("METRIC_KIND_{kind}").into();
            fields["unit"] = given(&metric.unit).into();
            fields["startTime"] = (start > 0).then(|| format_micros(start / 1000)).into();
            fields["attributes"] = with(shared, own).into();
            let item = Item {
                name: metric.name.as_str().into(),
                at_us: end / 1000,
                ..Item::default()
            };
            self.add(Kind::METRICS, item, fields)
        };
        let mut numbers = |kind: &str, points: &[NumberDataPoint]| {
            points.iter().try_for_each(|one| {
                let value = one.value.map(|value| match value {
                    Number::AsDouble(number) => Value::from(number),
                    Number::AsInt(number) => number.into(),
                });
                let times = [one.start_time_unix_nano, one.time_unix_nano];
                add(kind, &one.attributes, times, json!({ "value": value }))
            })
        };
        let histogram =
            |count: u64, [sum, min, max]: [Option<f64>; 3], bounds: &[f64], counts: &[u64]| {
                json!({ "histogram": compact(json!({
                "count": count.to_string(),
                "sum": sum,
                "min": min,
                "max": max,
                "bucketBounds": bounds,
                "bucketCounts": Value::from_iter(counts.iter().map(u64::to_string)),
            })) })
            };
        match &metric.data {
            Some(Data::Gauge(all)) => numbers("GAUGE", &all.data_points),
            Some(Data::Sum(all)) => numbers("SUM", &all.data_points),
            Some(Data::Histogram(all)) => all.data_points.iter().try_for_each(|one| {
                let buckets = one.explicit_bounds.len().max(one.bucket_counts.len());
                if buckets > PARTS_MAX {
                    return Err(OtlpError::TooLarge(PARTS_MAX, "values"));
                }
                let figures = [one.sum, one.min, one.max];
                let fields =
                    histogram(one.count, figures, &one.explicit_bounds, &one.bucket_counts);
                let times = [one.start_time_unix_nano, one.time_unix_nano];
                add("HISTOGRAM", &one.attributes, times, fields)
            }),
            // The API has no form for the buckets of these two, and neither framework sends them.
            Some(Data::ExponentialHistogram(all)) => all.data_points.iter().try_for_each(|one| {
                let fields = histogram(one.count, [one.sum, one.min, one.max], &[], &[]);
                let times = [one.start_time_unix_nano, one.time_unix_nano];
                add("HISTOGRAM", &one.attributes, times, fields)
            }),
            Some(Data::Summary(all)) => all.data_points.iter().try_for_each(|one| {
                let fields = histogram(one.count, [Some(one.sum), None, None], &[], &[]);
                let times = [one.start_time_unix_nano, one.time_unix_nano];
                add("HISTOGRAM", &one.attributes, times, fields)
            }),
            None => Ok(()),
        }
    }
}

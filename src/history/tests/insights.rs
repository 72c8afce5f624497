//! From an agent's requests to transcripts, turns and files.

use opentelemetry_proto::tonic::common::v1::any_value::Value as Any;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue};
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Span, TracesData};
use proptest::prelude::*;
use prost::Message as _;
use serde_json::{Value, json};

use super::*;
use crate::insight::batch::Packer;
use crate::insight::file::{self, AUDIO, CHUNK_BYTES, File};
use crate::insight::otlp::{OtlpError, Signal, parse};
use crate::insight::read::Listing;
use crate::read::List;
use crate::row::Kind;
use crate::time::END;

const ROOM: &str = "desk";
const WORDS: &str = "order parcel Monday refund address please thanks invoice number arrives late the a your is of when can I";

/// Makes the spans of a voice agent, with the attributes that the frameworks send.
struct Agent {
    /// Milliseconds since 1970.
    now: u64,
    random: u64,
    said: Vec<(String, String)>,
}

impl Agent {
    fn new() -> Self {
        Self {
            now: NOON,
            random: 1,
            said: Vec::new(),
        }
    }

    fn draw(&mut self) -> u64 {
        self.random = flotilla_model::encoding::digest(&self.random);
        self.random
    }

    fn say(&mut self, count: usize) -> String {
        let words = Vec::from_iter(WORDS.split(' '));
        let text =
            Vec::from_iter((0..count).map(|_| words[self.draw() as usize % words.len()])).join(" ");
        let id = format!("item_{:012x}", self.draw() >> 16);
        self.said.push((id, text.clone()));
        text
    }

    fn span(&mut self, name: &str, parent: &[u8], [start, end]: [u64; 2], own: Value) -> Span {
        let shared = json!({ "room_id": session_of(ROOM), "job_id": "AJ_1", "lk.agent_name": "desk", "gen_ai.provider.name": "stand-in" });
        let all = [shared, own]
            .into_iter()
            .flat_map(|one| one.as_object().cloned().unwrap_or_default());
        let attribute = |(key, value): (String, Value)| KeyValue {
            key,
            value: Some(AnyValue {
                value: Some(match value {
                    Value::String(text) => Any::StringValue(text),
                    Value::Bool(is) => Any::BoolValue(is),
                    number => number.as_i64().map_or_else(
                        || Any::DoubleValue(number.as_f64().unwrap_or(0.0)),
                        Any::IntValue,
                    ),
                }),
            }),
            ..KeyValue::default()
        };
        Span {
            trace_id: vec![7; 16],
            span_id: self.draw().to_be_bytes().into(),
            parent_span_id: parent.into(),
            name: name.to_owned(),
            start_time_unix_nano: (self.now + start) * 1_000_000 + self.draw() % 100_000,
            end_time_unix_nano: (self.now + end) * 1_000_000 + self.draw() % 100_000,
            attributes: all.map(attribute).collect(),
            ..Span::default()
        }
    }

    fn request_to_model(&mut self, turn: &[u8], time: [u64; 2]) -> Vec<Span> {
        let context = self.said.iter().map(|(id, text)| {
            json!({ "id": id, "type": "message", "role": "user", "content": [text], "interrupted": false, "extra": {} })
        });
        let messages = self.said.iter().map(
            |(_, text)| json!({ "role": "user", "parts": [{ "type": "text", "content": text }] }),
        );
        let [context, messages] =
            [Value::from_iter(context), Value::from_iter(messages)].map(|all| all.to_string());
        let first = self.draw() as f64 / u64::MAX as f64;
        let metrics = json!({ "request_id": format!("{:x}", self.draw() >> 16), "ttft": first, "duration": first * 1.1 });
        let node = self.span(
            "llm_node",
            turn,
            time,
            json!({ "lk.pii.chat_ctx": context, "lk.response.ttft": first }),
        );
        let own =
            json!({ "gen_ai.input.messages": messages, "lk.llm_metrics": metrics.to_string() });
        let request = self.span("llm_request", &node.span_id, time, own);
        vec![
            self.span("llm_request_run", &request.span_id, time, json!({})),
            request,
            node,
        ]
    }

    /// Returns the spans of a question and its answer in the order of their ends. The caller stops after 1 s. The
    /// end of turn takes 500 ms with 200 for the transcription, and the voice 100 ms.
    fn turn(&mut self, model_ms: u64, tool_ms: u64) -> Vec<Span> {
        let delays = json!({ "lk.end_of_turn_delay": 0.5, "lk.transcription_delay": 0.2 });
        let with_delays = |mut own: Value| {
            own.as_object_mut()
                .expect("is an object")
                .extend(delays.as_object().cloned().unwrap_or_default());
            own
        };
        let question = self.say(12);
        let own = json!({ "lk.pii.user_transcript": question, "lk.participant_id": sid_of(ROOM, "anna") });
        let user = self.span("user_turn", &[], [0, 1_500], with_delays(own));
        let mut spans = vec![
            self.span("user_speaking", &user.span_id, [0, 1_000], json!({})),
            self.span("eou_wait", &user.span_id, [1_000, 1_500], json!({})),
            self.span(
                "on_user_turn_completed",
                &user.span_id,
                [1_500, 1_500],
                json!({}),
            ),
            user,
        ];
        let id = self.draw().to_be_bytes();
        let mut at = 1_500;
        if tool_ms > 0 {
            spans.extend(self.request_to_model(&id, [at, at + model_ms]));
            at += model_ms + tool_ms;
            let own = json!({ "lk.function_tool.name": "find_order", "lk.pii.function_tool.output": "shipped" });
            spans.push(self.span("function_tool", &id, [at - tool_ms, at], own));
        }
        spans.extend(self.request_to_model(&id, [at, at + model_ms]));
        at += model_ms + 100;
        let answer = self.say(20);
        let voice = self.span(
            "tts_node",
            &id,
            [at - 100, at + 200],
            json!({ "lk.response.ttfb": 0.1 }),
        );
        for name in ["tts_request_run", "tts_request", "tts_stream_adapter"] {
            spans.push(self.span(
                name,
                &voice.span_id,
                [at - 100, at + 200],
                json!({ "lk.pii.input_text": answer }),
            ));
        }
        spans.extend([
            voice,
            self.span("agent_speaking", &id, [at, at + 4_000], json!({})),
        ]);
        let own = json!({
            "lk.e2e_latency": (at - 1_000) as f64 / 1e3,
            "lk.pii.user_input": question,
            "lk.pii.response.text": answer,
            "lk.participant_id": sid_of(ROOM, "ben"),
        });
        spans.push(Span {
            span_id: id.into(),
            ..self.span("agent_turn", &[], [1_500, at + 4_000], with_delays(own))
        });
        self.now += 12_000;
        spans
    }
}

fn request(spans: &[Span]) -> Vec<u8> {
    let scope_spans = vec![ScopeSpans {
        spans: spans.into(),
        ..ScopeSpans::default()
    }];
    let resource_spans = vec![ResourceSpans {
        scope_spans,
        ..ResourceSpans::default()
    }];
    TracesData { resource_spans }.encode_to_vec()
}

/// Returns logs as Node's framework sends them, each with its scope, its time after noon, its body and a further attribute.
fn logs(records: &[(&str, u64, &str, Value)]) -> Vec<u8> {
    fn any(value: &Value) -> Value {
        match value {
            Value::Object(fields) => json!({ "kvlistValue": { "values": pairs(fields) } }),
            Value::Array(all) => {
                json!({ "arrayValue": { "values": Value::from_iter(all.iter().map(any)) } })
            }
            Value::Number(number) if number.is_f64() => json!({ "doubleValue": number }),
            Value::Number(number) => json!({ "intValue": number.to_string() }),
            text => json!({ "stringValue": text }),
        }
    }
    fn pairs(fields: &serde_json::Map<String, Value>) -> Value {
        (fields
            .iter()
            .map(|(key, value)| json!({ "key": key, "value": any(value) })))
        .collect()
    }
    let scope = |(name, at, body, item): &(&str, u64, &str, Value)| {
        let all = json!({ "room_id": session_of(ROOM), "job_id": "AJ_1", "chat.item": item });
        let record = json!({
            "timeUnixNano": ((NOON + at) * 1_000_000).to_string(),
            "severityNumber": if body.contains('!') { 17 } else { 9 },
            "body": { "stringValue": body },
            "traceId": "",
            "attributes": pairs(all.as_object().expect("is an object")),
        });
        json!({ "scope": { "name": name }, "logRecords": [record] })
    };
    let scopes = Value::from_iter(records.iter().map(scope));
    json!({ "resourceLogs": [{ "scopeLogs": scopes }] })
        .to_string()
        .into()
}

fn like(now: u64) -> Row {
    Row {
        session: session_of(ROOM),
        project: "default".to_owned(),
        region: "here".to_owned(),
        at: now,
        ..Row::default()
    }
}

async fn upload(store: &Store, packer: &mut Packer, now: u64, body: &[u8]) {
    let is_json = body.starts_with(b"{");
    let signal = if is_json {
        Signal::Logs
    } else {
        Signal::Traces
    };
    let mut all = parse(signal, body, is_json).expect("is valid");
    let upload = all.remove(&session_of(ROOM)).expect("names the room");
    let (rows, next) = packer.pack(upload, &like(now), 600_000);
    write(store, rows).await;
    packer.stored(next);
}

async fn begin(store: &Store) -> crate::call::Call {
    write(
        store,
        call_of_two(&mut Log::new(NOON), ROOM, ["anna", "ben"], (12, 0)),
    )
    .await;
    let call = reader(store, NOON + DAY_MS).call(&session_of(ROOM)).await;
    call.expect("is stored")
}

async fn listed(store: &Store, call: &crate::call::Call, mut listing: Listing) -> Vec<Value> {
    let mut all = Vec::new();
    loop {
        let page = reader(store, call.now)
            .records(call, &listing)
            .await
            .expect("answers");
        assert_eq!(page.gaps, []);
        all.extend(page.items);
        match page.next {
            Some(next) => listing.cursor = next,
            None => return all,
        }
    }
}

fn listing(list: List, size: usize) -> Listing {
    Listing {
        list,
        names: Vec::new(),
        time: 0..=END,
        cursor: String::new(),
        size,
        is_ascending: true,
    }
}

pub(super) async fn each_pause_is_split_into_its_causes(store: &Store) {
    let call = begin(store).await;
    let mut agent = Agent::new();
    let mut packer = Packer::default();
    for [model_ms, tool_ms] in [[300, 0], [2_300, 0], [300, 2_000]] {
        for spans in agent.turn(model_ms, tool_ms).chunks(5) {
            upload(store, &mut packer, agent.now, &request(spans)).await;
        }
    }
    let reader = reader(store, call.now);
    let all = reader.conversation(&call).await.expect("answers");
    let turns = Vec::from_iter(
        all.turns
            .iter()
            .map(|(_, turn)| (turn.parts, turn.sentence().unwrap_or_default())),
    );
    assert_eq!(
        turns,
        [
            ([300, 200, 300, 0, 100, 80, 0], String::new()),
            (
                [300, 200, 2_300, 0, 100, 80, 0],
                "The largest part of this pause of 3.0 s was the model, with 2.3 s.".into()
            ),
            (
                [300, 200, 600, 2_000, 100, 80, 0],
                "The largest part of this pause of 3.3 s was the tool find_order, with 2.0 s."
                    .into()
            ),
        ]
    );
    let words = all
        .transcript
        .iter()
        .filter_map(|one| one.json["message"]["text"].as_str());
    assert!(words.eq(agent.said.iter().map(|(_, text)| text)));
    assert_eq!(all.transcript[6].json["toolResult"]["output"], "shipped");

    let delays = async |agent: &str| {
        reader
            .delays(Some(agent.into()), DAY..DAY + DAY_MS)
            .await
            .expect("answers")
            .0
    };
    assert_eq!(delays("desk").await.all.turns, 0);
    let open = store.open_turns("here", END).await.expect("answers");
    write(
        store,
        reader.close_turns(&call.id, open).await.expect("answers"),
    )
    .await;
    assert_eq!(store.open_turns("here", END).await.expect("answers"), []);
    let found = delays("desk").await;
    assert_eq!(
        (found.all.median.0[2], found.all.p95.0[2], found.all.p95.1),
        (600, 2_300, 3_280)
    );
    assert_eq!(
        (found.periods.len(), found.slowest[0].turn.tool.as_str()),
        (1, "find_order")
    );
    assert_eq!(delays("other").await.all.turns, 0);

    let message = json!({ "message": { "id": "a", "role": "ASSISTANT", "content": [{ "text": "<b>\0" }], "metrics": { "e2e_latency": 2 } } });
    let body = logs(&[
        ("chat_history", 5, "chat item", message),
        ("chat_history", 0, "session report", 0.into()),
    ]);
    upload(store, &mut packer, agent.now, &body).await;
    let all = reader.conversation(&call).await.expect("answers");
    let expected = json!({ "role": "ROLE_AGENT", "text": "<b>\0", "e2eLatencyMs": 2_000 });
    assert_eq!(
        (all.transcript.len(), &all.transcript[0].json["message"]),
        (1, &expected)
    );
    assert_eq!((all.turns.len(), all.reports.len()), (3, 1));
    assert_eq!(
        listed(store, &call, listing(List::Logs, 9)).await,
        [Value::Null; 0]
    );
}

pub(super) async fn repeated_and_overlapping_requests_on_any_node_show_once(store: &Store) {
    let call = begin(store).await;
    let mut agent = Agent::new();
    let spans = [agent.turn(300, 0), agent.turn(300, 500), agent.turn(300, 0)].concat();
    let mut nodes = [Packer::default(), Packer::default()];
    for (index, start) in [0, 8, 8, 4, 16, 24, 0, 32, 40, 32].into_iter().enumerate() {
        let part = &spans[start..spans.len().min(start + 8)];
        upload(store, &mut nodes[index % 3 % 2], NOON, &request(part)).await;
    }
    let select = Select::Uploads(call.ids.clone(), vec![Kind::SPANS], None);
    assert_eq!(
        store
            .select("default", &select)
            .await
            .expect("answers")
            .len(),
        7
    );
    assert_eq!(store.select("other", &select).await.expect("answers"), []);
    let all = listed(store, &call, listing(List::Spans, 7)).await;
    assert_eq!(all.len(), spans.len());
    assert!(all.is_sorted_by_key(|one| one["startTime"].as_str().and_then(crate::time::parse)));
    let newest_first = Listing {
        is_ascending: false,
        ..listing(List::Spans, 4)
    };
    assert!(
        listed(store, &call, newest_first)
            .await
            .iter()
            .rev()
            .eq(&all)
    );
    let second = Listing {
        time: NOON + 12_000..=NOON + 23_000,
        ..listing(List::Spans, 99)
    };
    assert_eq!(listed(store, &call, second).await.len(), 17);

    let lines = [
        ("app", 1, "again", 0.into()),
        ("app", 1, "again", 0.into()),
        ("app", 2, "failed!", 0.into()),
    ];
    for end in [2, 3] {
        upload(store, &mut nodes[0], NOON, &logs(&lines[..end])).await;
    }
    assert_eq!(listed(store, &call, listing(List::Logs, 1)).await.len(), 3);
    let errors = Listing {
        names: vec!["ERROR".into()],
        ..listing(List::Logs, 9)
    };
    let errors = listed(store, &call, errors).await;
    assert_eq!(
        (errors.len(), &errors[0]["level"], &errors[0]["message"]),
        (1, &"LOG_LEVEL_ERROR".into(), &"failed!".into())
    );
}

fn recording(object: Option<&str>, bytes: &[u8]) -> (Row, Vec<Row>) {
    let file = File {
        job: "AJ_1".into(),
        duration_ms: 1,
        object: object.map(Into::into),
    };
    let mut row = file.row(AUDIO, NOON + u64::from(object.is_some()), &like(NOON));
    let mut rows = file::append(&mut row, bytes);
    rows.push(row.clone());
    (row, rows)
}

fn noise(length: usize) -> Vec<u8> {
    let mut agent = Agent::new();
    (0..length).map(|_| agent.draw() as u8).collect()
}

pub(super) async fn an_erasure_takes_the_uploads_of_her_sessions_and_bars_later_ones(
    store: &Store,
) {
    let call = begin(store).await;
    let (_folder, other_region) = sqlite();
    let bytes = noise(2 * CHUNK_BYTES + 9);
    let (audio, mut rows) = recording(None, &bytes);
    let (object, _) = recording(Some("a.ogg"), &[]);
    rows.extend([file::object_row(&object, true), object]);
    let spans = request(&Agent::new().turn(300, 0));
    let fill = async |store: &Store| {
        write(store, rows.clone()).await;
        upload(store, &mut Packer::default(), NOON, &spans).await;
    };
    let is_kept = async |store: &Store| {
        let objects = store
            .unused_objects("here", call.now)
            .await
            .expect("answers");
        let has_uploads = reader(store, call.now)
            .has_uploads(&call)
            .await
            .expect("answers");
        assert_eq!(objects.is_empty(), has_uploads);
        has_uploads
    };
    fill(store).await;
    fill(&other_region).await;
    assert!(is_kept(store).await && is_kept(&other_region).await);
    for range in [
        0..bytes.len(),
        7..CHUNK_BYTES,
        CHUNK_BYTES - 1..2 * CHUNK_BYTES + 1,
    ] {
        let read = reader(store, call.now)
            .bytes(&audio, range.start as u64..range.end as u64)
            .await;
        assert!(read.expect("is whole") == bytes[range]);
    }

    let subject = crate::erasure::hash(b"key", &Default::default(), "anna");
    erasures::erase(store, &erasures::erasures(subject, NOON + 99_000)).await;
    let bars = Select::Uploads(call.ids.clone(), vec![Kind::BARRED], None);
    write(
        &other_region,
        store.select("default", &bars).await.expect("answers"),
    )
    .await;
    for store in [store, &other_region] {
        assert!(!is_kept(store).await);
        fill(store).await;
        assert!(!is_kept(store).await);
    }
}

#[tokio::test]
async fn audio_is_evicted_before_any_session() {
    let (_folder, store) = sqlite();
    let call = begin(&store).await;
    upload(
        &store,
        &mut Packer::default(),
        NOON,
        &request(&Agent::new().turn(300, 0)),
    )
    .await;
    write(&store, recording(None, &noise(CHUNK_BYTES).repeat(48)).1).await;
    assert_eq!(store.evict(1 << 20).await.expect("answers"), 1);
    let reader = reader(&store, call.now);
    assert_eq!(reader.files(&call).await.expect("answers").0, []);
    assert_eq!(
        reader
            .conversation(&call)
            .await
            .expect("answers")
            .turns
            .len(),
        1
    );
}

#[tokio::test]
async fn uploads_without_an_ended_session_evict_no_other_project() {
    let (_folder, store) = sqlite();
    let call = begin(&store).await;
    let (_, mut arriving) = recording(None, &noise(CHUNK_BYTES).repeat(48));
    arriving.pop();
    for row in &mut arriving {
        row.project = "p_other".to_owned();
        row.session = "RM_open".to_owned();
    }
    write(&store, arriving).await;
    assert_eq!(store.evict(1 << 20).await.expect("answers"), 1);
    assert!(store.size().await.expect("answers") < 1 << 20);
    assert!(reader(&store, call.now).call(&call.id).await.is_ok());
}

#[tokio::test]
async fn an_hour_that_repeats_its_conversation_takes_under_a_megabyte() {
    let (_folder, store) = sqlite();
    let call = begin(&store).await;
    let before = store.size().await.expect("answers");
    let mut agent = Agent::new();
    let mut packer = Packer::default();
    let mut sent = 0;
    for turn in 0..300 {
        let spans = agent.turn(300, if turn % 5 == 0 { 800 } else { 0 });
        for part in [
            &spans[..4],
            &spans[4..spans.len() - 2],
            &spans[spans.len() - 2..],
        ] {
            sent += request(part).len();
            upload(&store, &mut packer, agent.now, &request(part)).await;
        }
    }
    let size = store.size().await.expect("answers") - before;
    assert!(
        sent > 30_000_000 && size < 1_000_000,
        "{sent} bytes take {size}"
    );
    let all = reader(&store, call.now)
        .conversation(&call)
        .await
        .expect("answers");
    assert_eq!((all.turns.len(), all.skipped), (300, 0));
}

#[test]
fn a_small_request_that_would_take_much_memory_is_refused() {
    let empty_spans = request(&vec![Span::default(); 300_000]);
    // A group is an unknown field that decoders skip.
    for body in [
        empty_spans.clone(),
        [&[0x7b, 0x7c][..], &empty_spans].concat(),
    ] {
        assert!(matches!(
            parse(Signal::Traces, &body, false),
            Err(OtlpError::TooLarge(_, "values"))
        ));
    }
    let mut repeated =
        TracesData::decode(&request(&vec![Span::default(); 40])[..]).expect("is ours");
    let attributes = Agent::new()
        .span("", &[], [0, 0], json!({ "a": "a".repeat(1 << 20) }))
        .attributes;
    repeated.resource_spans[0]
        .resource
        .get_or_insert_default()
        .attributes = attributes;
    assert!(matches!(
        parse(Signal::Traces, &repeated.encode_to_vec(), false),
        Err(OtlpError::TooLarge(..))
    ));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn damaged_spans_cause_no_panic(
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..6),
        times in prop::collection::vec((any::<prop::sample::Index>(), any::<[u64; 2]>()), 0..9),
    ) {
        let mut spans = Agent::new().turn(300, 500);
        for (index, [start, end]) in times {
            let span = index.get_mut(&mut spans);
            span.start_time_unix_nano = start;
            span.end_time_unix_nano = end;
        }
        let mut body = request(&spans);
        let is_intact = changes.is_empty();
        for (index, byte) in changes {
            *index.get_mut(&mut body) = byte;
        }
        let _ = [Signal::Logs, Signal::Metrics].map(|signal| parse(signal, &body, false));
        let is_valid = parse(Signal::Traces, &body, false).is_ok_and(|all| all.contains_key(&session_of(ROOM)));
        prop_assert!(is_valid || !is_intact);
        if is_valid {
            tokio::runtime::Runtime::new()?.block_on(async {
                let (_folder, store) = sqlite();
                let call = begin(&store).await;
                upload(&store, &mut Packer::default(), NOON, &body).await;
                assert_eq!(reader(&store, call.now).conversation(&call).await.expect("answers").skipped, 0);
            });
        }
    }
}

//! Makes the items of LiveKit Cloud's transcript: from chat items, or until those arrive from spans.

use serde_json::{Value, json};

use super::{Item, compact, millis};
use crate::time::format_micros;

/// The name of a record of the chat's logger that is no chat item, such as the session's report.
pub(super) const REPORT: &str = "report";

/// Converts the attribute `chat.item` of a log record. Returns the item's id with it.
pub(super) fn item(given: &Value) -> Option<(String, Value)> {
    let (kind, one) = given.as_object()?.iter().next()?;
    let (name, fields) = match kind.as_str() {
        "message" => ("message", message(one)),
        "function_call" => (
            "toolCall",
            json!({ "callId": one["call_id"], "name": one["name"], "arguments": one["arguments"] }),
        ),
        "function_call_output" => (
            "toolResult",
            json!({ "callId": one["call_id"], "name": one["name"], "output": one["output"], "isError": one["is_error"] }),
        ),
        "agent_handoff" => (
            "agentHandoff",
            json!({ "fromAgentId": one["old_agent_id"], "toAgentId": one["new_agent_id"] }),
        ),
        "agent_config_update" => (
            "configUpdate",
            json!({ "instructions": one["instructions"], "toolsAdded": one["tools_added"], "toolsRemoved": one["tools_removed"] }),
        ),
        _ => return None,
    };
    let id = one["id"].as_str().unwrap_or_default();
    Some((crate::row::storable(id), json!({ name: compact(fields) })))
}

fn message(one: &Value) -> Value {
    let metrics = &one["metrics"];
    let parts = one["content"].as_array().into_iter().flatten();
    json!({
        // Protobuf's JSON leaves out the first value of an enum.
        "role": match one["role"].as_str() {
            Some("USER") => "ROLE_USER",
            Some("ASSISTANT") => "ROLE_AGENT",
            Some("SYSTEM") => "ROLE_SYSTEM",
            _ => "ROLE_DEVELOPER",
        },
        "text": Vec::from_iter(parts.filter_map(|part| part["text"].as_str())).join("\n"),
        "interrupted": one["interrupted"],
        "transcriptConfidence": one["transcript_confidence"],
        "startedSpeakingAt": metrics["started_speaking_at"],
        "stoppedSpeakingAt": metrics["stopped_speaking_at"],
        "transcriptionDelayMs": millis(&metrics["transcription_delay"]),
        "endOfTurnDelayMs": millis(&metrics["end_of_turn_delay"]),
        "onUserTurnCompletedDelayMs": millis(&metrics["on_user_turn_completed_delay"]),
        "llmTtftMs": millis(&metrics["llm_node_ttft"]),
        "ttsTtfbMs": millis(&metrics["tts_node_ttfb"]),
        "e2eLatencyMs": millis(&metrics["e2e_latency"]),
    })
}

/// Returns what a span tells of the conversation, each part with its time and a suffix for its id. `speech` has
/// the start and the end of the speech among its children.
pub(super) fn of_span(
    span: &Item<'_>,
    attributes: &Value,
    speech: Option<[u64; 2]>,
) -> Vec<(u64, &'static str, Value)> {
    let said = |role: &str, text: &Value, at: u64, mut fields: Value| {
        fields["role"] = role.into();
        fields["text"] = text.clone();
        fields["startedSpeakingAt"] = speech.map(|[start, _]| format_micros(start)).into();
        fields["stoppedSpeakingAt"] = speech.map(|[_, end]| format_micros(end)).into();
        let has_text = text.as_str().is_some_and(|text| !text.is_empty());
        Vec::from_iter(has_text.then(|| (at, "", json!({ "message": compact(fields) }))))
    };
    match &*span.name {
        "user_turn" => said(
            "ROLE_USER",
            &attributes["lk.pii.user_transcript"],
            speech.map_or(span.at_us, |[start, _]| start),
            json!({
                "transcriptConfidence": attributes["lk.transcript_confidence"],
                "transcriptionDelayMs": millis(&attributes["lk.transcription_delay"]),
                "endOfTurnDelayMs": millis(&attributes["lk.end_of_turn_delay"]),
            }),
        ),
        "agent_turn" => said(
            "ROLE_AGENT",
            &attributes["lk.pii.response.text"],
            speech.map_or(span.end_us(), |[start, _]| start),
            json!({
                "interrupted": attributes["lk.interrupted"],
                "e2eLatencyMs": millis(&attributes["lk.e2e_latency"]),
            }),
        ),
        "function_tool" => {
            let id = &attributes["gen_ai.tool.call.id"];
            let name = &attributes["lk.function_tool.name"];
            let call = json!({ "callId": id, "name": name, "arguments": attributes["lk.pii.function_tool.arguments"] });
            let result = json!({
                "callId": id,
                "name": name,
                "output": attributes["lk.pii.function_tool.output"],
                "isError": attributes["lk.function_tool.is_error"],
            });
            vec![
                (span.at_us, "", json!({ "toolCall": compact(call) })),
                (
                    span.end_us(),
                    "-result",
                    json!({ "toolResult": compact(result) }),
                ),
            ]
        }
        _ => Vec::new(),
    }
}

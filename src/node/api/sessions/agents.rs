//! The routes of LiveKit Cloud's session API that read what agents have uploaded. See `docs/insights.md`.

use flotilla_history::call::Call;
use flotilla_history::insight::file::{AUDIO, CHAT_HISTORY, File};
use flotilla_history::insight::otlp::LEVELS;
use flotilla_history::insight::read::{DataState, Listing};
use flotilla_history::read::{List, ReadError};
use flotilla_history::time::{END, format};
use serde_json::{Value, json};

use super::json::list as page_of;
use super::{Answer, Query};
use crate::history::Reader;

/// The lifetime of a file's address in seconds, by default and at most.
const EXPIRY_S: [usize; 2] = [900, 3_600];

fn with_state(mut answer: Value, call: &Call) -> Value {
    answer["dataStatus"] = match DataState::of(call) {
        DataState::Active => json!({ "state": "DATA_STATE_SESSION_ACTIVE" }),
        DataState::Settling(left_ms) => {
            json!({ "state": "DATA_STATE_SETTLING", "retryAfterSeconds": left_ms.div_ceil(1000) })
        }
        DataState::Settled => json!({ "state": "DATA_STATE_SETTLED" }),
    };
    answer
}

async fn call(query: &Query, reader: &Reader) -> Result<Call, ReadError> {
    let call = query.call(reader).await?;
    let has_any = query.records_agents || reader.has_uploads(&call).await?;
    has_any.then_some(call).ok_or(ReadError::NoUploads)
}

pub(super) async fn transcript(query: Query, reader: Reader) -> Answer {
    let page = (query.cursor(), query.size("page.pageSize")?);
    let call = call(&query, &reader).await?;
    let all = reader.conversation(&call).await?;
    let (items, next) = List::Transcript.page(
        all.transcript,
        |one| (one.at_us, one.id.clone()),
        page,
        true,
    )?;
    let mut answer = page_of(items.into_iter().map(|one| one.json), next, &all.gaps);
    answer["skippedRecords"] = all.skipped.into();
    Ok(with_state(answer, &call))
}

async fn records(query: &Query, reader: &Reader, list: List, names: Vec<String>) -> Answer {
    let listing = Listing {
        list,
        names,
        time: 0..=END,
        cursor: query.cursor().to_owned(),
        size: query.size("page.pageSize")?,
        is_ascending: query.is_ascending(true)?,
    };
    let call = call(query, reader).await?;
    let page = reader.records(&call, &listing).await?;
    Ok(with_state(
        page_of(page.items.into_iter(), page.next, &page.gaps),
        &call,
    ))
}

pub(super) async fn traces(query: Query, reader: Reader) -> Answer {
    records(&query, &reader, List::Spans, Vec::new()).await
}

pub(super) async fn logs(query: Query, reader: Reader) -> Answer {
    let levels = query
        .choices("logLevels", "LOG_LEVEL_", &LEVELS)?
        .into_iter();
    let levels = levels.map(|index| LEVELS[index].to_owned()).collect();
    records(&query, &reader, List::Logs, levels).await
}

pub(super) async fn metrics(query: Query, reader: Reader) -> Answer {
    let names = query.all("names").map(str::to_owned).collect();
    records(&query, &reader, List::Metrics, names).await
}

pub(super) async fn recording_url(query: Query, reader: Reader) -> Answer {
    let chosen = query.choices(
        "fileType",
        "RECORDING_FILE_TYPE_",
        &["AUDIO", "CHAT_HISTORY"],
    )?;
    let name = [AUDIO, CHAT_HISTORY][chosen.first().copied().unwrap_or(0)];
    let seconds = query
        .number("expirySeconds")?
        .filter(|seconds| *seconds > 0);
    let expires_at = reader.now + seconds.unwrap_or(EXPIRY_S[0]).min(EXPIRY_S[1]) as u64 * 1000;
    let job = query.text("jobId");
    let call = call(&query, &reader).await?;
    let (files, gaps) = reader.files(&call).await?;
    let file = files.iter().find(|row| {
        row.name == name && (job.is_none() || job == row.body::<File>().map(|body| body.job))
    });
    let answer = match (file, gaps.first()) {
        (Some(file), _) => json!({
            "url": query.public_url + &query.history.path_of(file, expires_at),
            "expiresAt": format(expires_at),
            "recordingStartedAt": format(file.at),
        }),
        (None, _) if DataState::of(&call) != DataState::Settled => json!({ "url": "" }),
        (None, Some(gap)) => return Err(ReadError::Unavailable(gap.reason.clone())),
        (None, None) => return Err(ReadError::NoFile),
    };
    Ok(with_state(answer, &call))
}

//! Answers the questions about what agents have uploaded.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};

use serde_json::{Value, json};

use super::batch::unpack;
use super::delays::Delays;
use super::turn::{Brief, Part, RoundTrips, Trace, Turn};
use super::{Item, chat, compact, file};
use crate::call::Call;
use crate::gap::{self, Gap};
use crate::read::{List, ReadError, Reader, Source};
use crate::row::{Kind, Row, Rows, encode};
use crate::store::{JOBS_MAX, REPLY_BYTES_MAX, Select};
use crate::time::{END, format_micros};

/// An agent's last requests come this long after its room has closed, with their retries.
const SETTLING_MS: u64 = 30_000;
/// A page ends after the item that fills this.
const PAGE_BYTES_MAX: usize = 2 << 20;
/// The most of a conversation's spans and chat items that a query holds.
const CONVERSATION_BYTES_MAX: usize = 32 << 20;

/// Whether more may arrive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DataState {
    /// The session runs.
    Active,
    /// It has ended, and its last uploads may take these milliseconds.
    Settling(u64),
    /// Nothing more is expected.
    Settled,
}

impl DataState {
    /// Returns the state of a call's uploads.
    #[must_use]
    pub fn of(call: &Call) -> Self {
        match call
            .ended_at
            .map(|end| (end + SETTLING_MS).saturating_sub(call.now))
        {
            None => Self::Active,
            Some(0) => Self::Settled,
            Some(left) => Self::Settling(left),
        }
    }
}

/// Selects a page of spans, log records or metric points.
#[derive(Clone, Debug)]
pub struct Listing {
    /// Which of the three.
    pub list: List,
    /// Only those with one of these names or levels, unless it is empty.
    pub names: Vec<String>,
    /// Only those that reach into this period, in milliseconds.
    pub time: RangeInclusive<u64>,
    /// The end of the previous page.
    pub cursor: String,
    /// Maximum number of items.
    pub size: usize,
    /// Whether the oldest comes first.
    pub is_ascending: bool,
}

/// A page in the JSON of LiveKit Cloud's API.
#[derive(Debug, Default)]
pub struct Records {
    /// The items.
    pub items: Vec<Value>,
    /// The cursor of the next page.
    pub next: Option<String>,
    /// What may be missing.
    pub gaps: Vec<Gap>,
}

/// An item of the transcript.
#[derive(Clone, Debug)]
pub struct Said {
    /// The job whose conversation has it.
    pub job: String,
    /// Microseconds since 1970.
    pub at_us: u64,
    /// Unique among the call's.
    pub id: String,
    /// In the JSON of LiveKit Cloud's API.
    pub json: Value,
}

/// What the agents of one call have heard and said.
#[derive(Debug, Default)]
pub struct Conversation {
    /// In the order of time.
    pub transcript: Vec<Said>,
    /// Each job's report with its options, tags and the models' usage, as a log record.
    pub reports: Vec<Value>,
    /// In the order of time, each with its job.
    pub turns: Vec<(String, Turn)>,
    /// Number of batches that cannot be read.
    pub skipped: u64,
    /// What may be missing.
    pub gaps: Vec<Gap>,
}

fn whole_call(call: &Call, reason: String) -> Gap {
    Gap {
        start: call.started_at,
        end: call.ended_at.unwrap_or(call.now),
        reason,
    }
}

fn render(list: List, session: &str, item: &Item<'_>) -> Value {
    let at = format_micros(item.at_us);
    let parent = (!item.parent.is_empty()).then_some(&item.parent);
    let own = match list {
        List::Spans => {
            json!({ "spanId": item.id, "parentSpanId": parent, "name": item.name, "startTime": at, "endTime": format_micros(item.end_us()) })
        }
        List::Metrics => json!({ "name": item.name, "endTime": at }),
        _ => json!({
            "id": item.id,
            "timestamp": at,
            "level": (item.name != chat::REPORT).then(|| format!("LOG_LEVEL_{}", item.name)),
            "source": "LOG_SOURCE_AGENT",
            "sessionId": session,
            "spanId": parent,
        }),
    };
    let mut all = item.fields();
    if let (Value::Object(all), Value::Object(own)) = (&mut all, compact(own)) {
        all.extend(own);
    }
    all
}

impl<S: Source> Reader<S> {
    /// Returns a call's rows of some kinds in the order of their ids, and what may be missing.
    async fn uploads(
        &self,
        call: &Call,
        kinds: &[Kind],
    ) -> Result<(Vec<Row>, Vec<Gap>), ReadError> {
        let select = Select::Uploads(call.ids.clone(), kinds.to_vec(), None);
        let reply = self.source.select(&self.project, select).await?;
        // An upload may have reached any region.
        let mut gaps = Vec::from_iter(reply.gaps.into_iter().map(|(_, gap)| gap));
        if reply.rows.iter().map(Row::size).sum::<usize>() >= REPLY_BYTES_MAX {
            let reason = format!(
                "a response reads only {} MiB of a session's uploads",
                REPLY_BYTES_MAX >> 20
            );
            gaps.push(whole_call(call, reason));
        }
        let gaps = gap::within(gaps, &(call.started_at..call.ended_at.unwrap_or(call.now)));
        Ok((Rows::from_iter(reply.rows).into_vec(), gaps))
    }

    /// Passes on the items of some kinds within `time`. Returns the number of batches that are left out, and the gaps.
    async fn items(
        &self,
        call: &Call,
        kinds: &[Kind],
        time: &RangeInclusive<u64>,
        visit: impl FnMut(Kind, Item<'_>) + Send,
    ) -> Result<(u64, Vec<Gap>), ReadError> {
        let (rows, mut gaps) = self.uploads(call, kinds).await?;
        let skipped = unpack(&rows, time, visit).await;
        let reason = || format!("{skipped} of the agent's requests cannot be read");
        gaps.extend((skipped > 0).then(|| whole_call(call, reason())));
        Ok((skipped, gaps))
    }

    /// Whether an agent has uploaded anything for a call.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn has_uploads(&self, call: &Call) -> Result<bool, ReadError> {
        let select = Select::FirstUpload(call.ids.clone());
        Ok(!self
            .source
            .select(&self.project, select)
            .await?
            .rows
            .is_empty())
    }

    /// Returns a page of a call's spans, log records or metric points.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn records(&self, call: &Call, listing: &Listing) -> Result<Records, ReadError> {
        let Listing {
            list,
            size,
            is_ascending,
            ..
        } = *listing;
        let kind = match list {
            List::Spans => Kind::SPANS,
            List::Metrics => Kind::METRICS,
            _ => Kind::LOGS,
        };
        let after = list.parse(&listing.cursor)?;
        let (mut first, mut last) = listing.time.clone().into_inner();
        match &after {
            Some((at_us, _)) if is_ascending => first = first.max(at_us / 1000),
            Some((at_us, _)) => last = last.min(at_us / 1000),
            None => {}
        }
        let mut page = BTreeMap::<(u64, String), Vec<u8>>::new();
        let mut bytes = 0;
        // The nearest place that has not fitted. No later item may take the space of one before it.
        let mut end = None;
        let is_beyond = |place: &(u64, String), other: &(u64, String)| {
            place != other && (place > other) == is_ascending
        };
        let visit = |_, item: Item<'_>| {
            let place = (item.at_us, item.id.to_string());
            if (listing.names.is_empty() || listing.names.iter().any(|name| *name == item.name))
                && item.at_us / 1000 <= *listing.time.end()
                && item.end_us() / 1000 >= *listing.time.start()
                && after.as_ref().is_none_or(|after| is_beyond(&place, after))
                && end.as_ref().is_none_or(|end| is_beyond(end, &place))
            {
                let stored = encode(&item);
                bytes += stored.len();
                bytes -= page.insert(place, stored).map_or(0, |old| old.len());
            }
            while page.len() > size || page.len() > 1 && bytes > PAGE_BYTES_MAX {
                let farthest = if is_ascending {
                    page.pop_last()
                } else {
                    page.pop_first()
                };
                let (place, stored) = farthest.unwrap_or_default();
                bytes -= stored.len();
                end = Some(place);
            }
        };
        let (_, gaps) = self.items(call, &[kind], &(first..=last), visit).await?;
        let mut page = Vec::from_iter(page);
        if !is_ascending {
            page.reverse();
        }
        let items = page
            .iter()
            .filter_map(|(_, stored)| minicbor::decode(stored).ok());
        Ok(Records {
            items: items.map(|item| render(list, &call.id, &item)).collect(),
            next: end.and(page.last()).map(|(place, _)| list.cursor(place)),
            gaps,
        })
    }

    /// Returns a call's transcript and turns. A job's words come from its spans until its chat items have arrived.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn conversation(&self, call: &Call) -> Result<Conversation, ReadError> {
        let mut jobs = BTreeMap::<String, (BTreeMap<String, Brief>, BTreeMap<String, Said>)>::new();
        let mut reports = BTreeMap::new();
        let mut bytes = 0;
        let visit = |kind, item: Item<'_>| {
            if bytes > CONVERSATION_BYTES_MAX {
                return;
            }
            let (spans, chat) = jobs.entry(item.job.to_string()).or_default();
            let mut size = item.json.len();
            if kind == Kind::SPANS {
                let brief = Brief::of(&item);
                size = brief
                    .as_ref()
                    .map_or(0, |one| if one.attributes.is_null() { 0 } else { size });
                spans.extend(brief.map(|brief| (item.id.to_string(), brief)));
            } else if item.name == chat::REPORT {
                reports.insert(item.id.to_string(), render(List::Logs, &call.id, &item));
            } else {
                chat.insert(
                    item.id.to_string(),
                    said(&item, item.at_us, "", item.fields()),
                );
            }
            bytes += size + item.job.len() + item.id.len() + item.parent.len() + size_of::<Brief>();
        };
        let kinds = [Kind::SPANS, Kind::CHAT];
        let (skipped, gaps) = self.items(call, &kinds, &(0..=END), visit).await?;
        let mut all = Conversation {
            reports: reports.into_values().collect(),
            skipped,
            gaps,
            ..Conversation::default()
        };
        if bytes > CONVERSATION_BYTES_MAX {
            let reason = format!(
                "a response has only {} MiB of a conversation",
                CONVERSATION_BYTES_MAX >> 20
            );
            all.gaps.push(whole_call(call, reason));
        }
        let mut turns = Vec::new();
        for (job, (spans, chat)) in &jobs {
            let trace = Trace::new(spans.values());
            all.transcript.extend(chat.values().cloned());
            for span in trace.spans.iter().take_while(|_| chat.is_empty()) {
                let parts =
                    chat::of_span(&span.item, &span.attributes, trace.speech(span)).into_iter();
                all.transcript
                    .extend(parts.map(|(at, suffix, json)| said(&span.item, at, suffix, json)));
            }
            turns.extend(trace.turns().into_iter().map(|turn| (job, turn)));
        }
        all.transcript
            .sort_by(|one, other| (one.at_us, &one.id).cmp(&(other.at_us, &other.id)));
        let sids = BTreeSet::from_iter(turns.iter().flat_map(|(_, (_, sids))| *sids));
        let speakers = Vec::from_iter(
            call.participants
                .iter()
                .filter(|one| sids.contains(&*one.sid)),
        );
        let details = self.details(call, &speakers).await?;
        let trips = BTreeMap::from_iter(
            speakers
                .iter()
                .map(|one| (&*one.sid, RoundTrips::of(one, &details))),
        );
        for (job, (mut turn, sids)) in turns {
            let shares = sids.map(|sid| trips.get(sid).and_then(|trips| trips.at(turn.start)));
            turn.parts[Part::Network as usize] = shares.into_iter().flatten().sum();
            turn.has_network = shares.iter().all(Option::is_some);
            all.turns.push((job.clone(), turn));
        }
        all.turns.sort_by_key(|(_, turn)| turn.start);
        Ok(all)
    }

    /// Returns the rows with the turns of some jobs of one session, for their open rows.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn close_turns(&self, session: &str, open: Vec<Row>) -> Result<Vec<Row>, ReadError> {
        let all = match self.call(session).await {
            Err(ReadError::NotFound(_)) => Vec::new(),
            call => self.conversation(&call?).await?.turns,
        };
        let close = |open: Row| {
            let own = all.iter().filter(|(job, _)| *job == open.key);
            let turns = Vec::from_iter(own.map(|(_, turn)| turn));
            Row {
                version: open.version + 1,
                at: turns.first().map_or(open.at, |turn| turn.start),
                ended_at: Some(self.now),
                body: encode(&turns),
                ..open
            }
        };
        Ok(open.into_iter().map(close).collect())
    }

    /// Returns the delays of the jobs that have ended, of one agent or of all.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn delays(
        &self,
        agent: Option<String>,
        time: Range<u64>,
    ) -> Result<(Delays, Vec<Gap>), ReadError> {
        let select = Select::Turns(agent, time.start, time.end);
        let reply = self.source.select(&self.project, select).await?;
        let mut gaps = Vec::from_iter(reply.gaps.into_iter().map(|(_, gap)| gap));
        let rows = Rows::from_iter(reply.rows).into_vec();
        if rows.len() >= JOBS_MAX || rows.iter().map(Row::size).sum::<usize>() >= REPLY_BYTES_MAX {
            gaps.push(Gap {
                start: 0,
                end: rows
                    .iter()
                    .filter_map(|row| row.ended_at)
                    .min()
                    .unwrap_or(0),
                reason: format!("a response covers only the newest {} jobs", rows.len()),
            });
        }
        Ok((Delays::of(&rows, time.clone()), gap::within(gaps, &time)))
    }

    /// Returns the rows of a call's files, oldest first.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn files(&self, call: &Call) -> Result<(Vec<Row>, Vec<Gap>), ReadError> {
        let (mut rows, gaps) = self.uploads(call, &[Kind::FILE]).await?;
        rows.sort_by_key(|row| row.at);
        Ok((rows, gaps))
    }

    async fn between(
        &self,
        session: &str,
        kind: Kind,
        keys: [String; 2],
    ) -> Result<Vec<Row>, ReadError> {
        let select = Select::Uploads(vec![session.to_owned()], vec![kind], Some(keys));
        let reply = self.source.select(&self.project, select).await?;
        match reply.silent.first() {
            Some(region) if reply.rows.is_empty() => Err(ReadError::Unavailable(format!(
                "region {region} does not answer"
            ))),
            _ => Ok(Rows::from_iter(reply.rows).into_vec()),
        }
    }

    /// Returns the row of one file.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn file(&self, session: &str, key: &str) -> Result<Option<Row>, ReadError> {
        let keys = [key.to_owned(), format!("{key} ")];
        Ok(self.between(session, Kind::FILE, keys).await?.pop())
    }

    /// Returns some bytes of a file that is in chunks.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn bytes(&self, of: &Row, range: Range<u64>) -> Result<Vec<u8>, ReadError> {
        let chunks = self.between(&of.session, Kind::CHUNK, file::chunk_keys(of, &range));
        (file::join(&chunks.await?, &range))
            .ok_or_else(|| ReadError::Unavailable("a part of the file is missing".to_owned()))
    }
}

fn said(item: &Item<'_>, at_us: u64, suffix: &str, mut json: Value) -> Said {
    let id = format!("{}{suffix}", item.id);
    json["id"] = id.as_str().into();
    json["timestamp"] = format_micros(at_us).into();
    Said {
        job: item.job.to_string(),
        at_us,
        id,
        json,
    }
}

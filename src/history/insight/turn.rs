//! Splits each pause before an agent's speech into its causes.

use std::collections::BTreeMap;
use std::ops::Range;

use flotilla_control::stats::HopHistory;
use minicbor::{Decode, Encode};
use serde_json::Value;

use super::{Item, micros};
use crate::call::Participant;
use crate::row::Row;

/// A pause of at least this length is slow.
pub const SLOW_MS: u32 = 1_500;
/// A hop's sample further from a turn than this says nothing about it.
const SAMPLE_DISTANCE_MS: u64 = 15_000;
/// The name under which the application's hook counts among the tools.
const HOOK: &str = "on_user_turn_completed";

/// A cause of a pause. It is an index into [`Turn::parts`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Part {
    /// The wait until the caller's turn counts as over, without the transcription.
    EndOfTurn,
    /// The wait for the caller's words.
    Transcription,
    /// The requests to the model.
    Model,
    /// The tools, and the application's hook.
    Tools,
    /// The wait for the voice's first audio.
    Speech,
    /// The round trip between the caller and the agent.
    Network,
    /// The agent's time outside all these.
    Other,
}

impl Part {
    /// All of them, in order.
    pub const ALL: [Self; 7] = [
        Self::EndOfTurn,
        Self::Transcription,
        Self::Model,
        Self::Tools,
        Self::Speech,
        Self::Network,
        Self::Other,
    ];
}

/// A pause that an agent's speech has ended. This is a stored format.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct Turn {
    /// The id of its span `agent_turn`.
    #[n(0)]
    pub span: String,
    /// When the agent has heard the caller stop, or has itself stopped before a tool. In milliseconds since 1970.
    #[n(1)]
    pub start: u64,
    /// The milliseconds of each [`Part`].
    #[n(2)]
    pub parts: [u32; 7],
    /// The tool that has taken longest.
    #[n(3)]
    pub tool: String,
    /// Whether the round trips of both sides are known.
    #[n(4)]
    pub has_network: bool,
    /// The time from the start until the speech has ended.
    #[n(5)]
    pub length_ms: u32,
}

impl Turn {
    /// Returns the length of the pause for the caller.
    #[must_use]
    pub fn total_ms(&self) -> u32 {
        self.parts.into_iter().fold(0, u32::saturating_add)
    }

    /// Names the largest part of a slow turn.
    #[must_use]
    pub fn sentence(&self) -> Option<String> {
        let largest = (Part::ALL.into_iter()).max_by_key(|part| self.parts[*part as usize])?;
        let tool = format!("the tool {}", self.tool);
        let cause = match largest {
            Part::EndOfTurn => "the detection of the end of turn",
            Part::Transcription => "the transcription",
            Part::Model => "the model",
            Part::Tools if self.tool == HOOK => "the hook on_user_turn_completed",
            Part::Tools => &tool,
            Part::Speech => "the speech synthesis",
            Part::Network => "the network",
            Part::Other => "the agent's own code",
        };
        let [total, part] =
            [self.total_ms(), self.parts[largest as usize]].map(|ms| f64::from(ms) / 1e3);
        (self.total_ms() >= SLOW_MS).then(|| {
            format!("The largest part of this pause of {total:.1} s was {cause}, with {part:.1} s.")
        })
    }
}

/// A span that turns or the transcript need.
#[derive(Debug)]
pub(super) struct Brief {
    /// Without its JSON.
    pub(super) item: Item<'static>,
    pub(super) attributes: Value,
}

impl Brief {
    pub(super) fn of(item: &Item<'_>) -> Option<Self> {
        let attributes = match &*item.name {
            "user_turn" | "agent_turn" | "function_tool" => item.fields()["attributes"].take(),
            // The attributes of a model's span have the whole conversation.
            "llm_node" | "tts_node" | "user_speaking" | "agent_speaking" => Value::Null,
            _ => return None,
        };
        let own = |text: &str| text.to_owned().into();
        let item = Item {
            job: own(&item.job),
            id: own(&item.id),
            parent: own(&item.parent),
            name: own(&item.name),
            json: "".into(),
            ..*item
        };
        Some(Self { item, attributes })
    }

    fn text(&self, name: &str) -> &str {
        self.attributes[name].as_str().unwrap_or_default()
    }

    fn time(&self) -> Range<u64> {
        self.item.at_us..self.item.end_us()
    }
}

/// The spans of one job in the order of their starts, and the children of each.
pub(super) struct Trace<'a> {
    pub(super) spans: Vec<&'a Brief>,
    children: BTreeMap<&'a str, Vec<&'a Brief>>,
}

impl<'a> Trace<'a> {
    pub(super) fn new(spans: impl Iterator<Item = &'a Brief>) -> Self {
        // A real turn has a few. The bound keeps the time for a turn's pauses from growing with their square.
        const CHILDREN_MAX: usize = 200;
        let mut spans = Vec::from_iter(spans);
        spans.sort_by_key(|span| span.item.at_us);
        let mut children = BTreeMap::<_, Vec<_>>::new();
        for span in &spans {
            let all = children.entry(&*span.item.parent).or_default();
            all.extend((all.len() < CHILDREN_MAX).then_some(*span));
        }
        Self { spans, children }
    }

    fn under(&self, parent: &Brief, name: &str) -> impl Iterator<Item = &'a Brief> {
        let all = self.children.get(&*parent.item.id).into_iter().flatten();
        all.copied().filter(move |span| span.item.name == name)
    }

    /// Returns the start and the end of the speech within a turn.
    pub(super) fn speech(&self, turn: &Brief) -> Option<[u64; 2]> {
        let mut all = (self.under(turn, "user_speaking")).chain(self.under(turn, "agent_speaking"));
        let first = all.next()?;
        Some([first.item.at_us, all.last().unwrap_or(first).item.end_us()])
    }

    /// Returns the job's turns without the network, each with the sids of the caller and of the agent.
    pub(super) fn turns(&self) -> Vec<(Turn, [&'a str; 2])> {
        let mut turns = Vec::new();
        let mut caller = "";
        for span in &self.spans {
            if span.item.name == "user_turn" {
                caller = span.text("lk.participant_id");
            }
            let mut previous_end = None;
            for speech in self.under(span, "agent_speaking") {
                let waited = micros(&span.attributes["lk.e2e_latency"]);
                // A greeting answers no caller, and so has no latency.
                let start = previous_end.or(waited.map(|us| speech.item.at_us.saturating_sub(us)));
                let turn =
                    start.map(|start| self.turn(span, start, speech, previous_end.is_none()));
                turns.extend(turn.map(|turn| (turn, [caller, span.text("lk.participant_id")])));
                previous_end = Some(speech.item.end_us());
            }
        }
        turns
    }

    fn turn(&self, span: &Brief, start: u64, speech: &Brief, is_answer: bool) -> Turn {
        let end = speech.item.at_us.max(start);
        let delay = |name: &str| match micros(&span.attributes[name]) {
            Some(us) if is_answer => us,
            _ => 0,
        };
        let heard = start.saturating_add(delay("lk.end_of_turn_delay"));
        let transcribed = heard.min(start.saturating_add(delay("lk.transcription_delay")));
        let hook = heard..heard.saturating_add(delay("lk.on_user_turn_completed_delay"));
        let tools = self.under(span, "function_tool");
        let tools = tools.map(|tool| (tool.text("lk.function_tool.name"), tool.time()));
        let tools = Vec::from_iter([(HOOK, hook)].into_iter().chain(tools));
        let voices = self.under(span, "tts_node");
        let voice = voices.filter(|voice| voice.item.at_us <= end).last();
        let synthesis = voice.and_then(|voice| voice.item.first_us).unwrap_or(0);
        // Where two overlap, as a model that starts before the turn is over, the earlier one here gets the time.
        let mut causes = vec![
            (Part::Transcription, start..transcribed),
            (Part::EndOfTurn, start..heard),
            (Part::Speech, end.saturating_sub(synthesis)..end),
        ];
        causes.extend(tools.iter().map(|(_, time)| (Part::Tools, time.clone())));
        let requests = Vec::from_iter(self.under(span, "llm_node"));
        causes.extend(requests.iter().map(|one| (Part::Model, one.time())));
        // A realtime model has no span of its own.
        let rest = if requests.is_empty() {
            Part::Model
        } else {
            Part::Other
        };
        let clamp = |at: u64| at.clamp(start, end);
        let edges = causes.iter().flat_map(|(_, time)| [time.start, time.end]);
        let edges = std::collections::BTreeSet::from_iter(edges.map(clamp).chain([start, end]));
        let mut parts = [0; 7];
        for (from, to) in edges.iter().zip(edges.iter().skip(1)) {
            let cause = causes.iter().find(|(_, time)| time.contains(from));
            parts[cause.map_or(rest, |(part, _)| *part) as usize] += to - from;
        }
        let longest = (tools.iter()).max_by_key(|(_, time)| clamp(time.end) - clamp(time.start));
        let millis = |us: u64| u32::try_from(us.saturating_add(500) / 1000).unwrap_or(u32::MAX);
        Turn {
            span: span.item.id.chars().take(32).collect(),
            start: start / 1000,
            parts: parts.map(millis),
            tool: match longest {
                Some((name, _)) if millis(parts[Part::Tools as usize]) >= 50 => {
                    name.chars().take(128).collect()
                }
                _ => String::new(),
            },
            has_network: false,
            length_ms: millis(speech.item.end_us().saturating_sub(start)),
        }
    }
}

/// The round trips that the nodes have measured for one participant, each with its period in milliseconds.
#[derive(Debug, Default)]
pub(super) struct RoundTrips {
    own: Vec<(Range<u64>, u32)>,
    /// Those of the relays into its node.
    relays: Vec<(Range<u64>, u32)>,
}

impl RoundTrips {
    pub(super) fn of(participant: &Participant, details: &[Row]) -> Self {
        let samples = |hop: HopHistory| {
            let intervals = hop.series.into_iter();
            intervals.filter_map(|one| Some((one.start.0..one.end.0, u32::from(one.rtt_ms?))))
        };
        let mut all = Self::default();
        for (visit, relays) in participant.visits(details) {
            (all.own).extend(samples(visit.uplink).chain(samples(visit.downlink)));
            (all.relays).extend(relays.into_iter().flat_map(|(_, hop)| samples(hop)));
        }
        all
    }

    /// Returns its share of a turn's round trip: both directions to its node, and one of the relays.
    pub(super) fn at(&self, at: u64) -> Option<u32> {
        let nearest = |samples: &[(Range<u64>, u32)]| {
            let distance =
                |time: &Range<u64>| time.start.saturating_sub(at) + at.saturating_sub(time.end);
            let near = samples
                .iter()
                .filter(|(time, _)| distance(time) <= SAMPLE_DISTANCE_MS);
            let best = near.min_by_key(|(time, rtt)| (distance(time), std::cmp::Reverse(*rtt)));
            best.map(|(_, rtt)| *rtt)
        };
        Some(nearest(&self.own)? + nearest(&self.relays).unwrap_or(0) / 2)
    }
}

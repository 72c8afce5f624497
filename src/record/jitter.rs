//! Orders one RTP stream, and maps its timestamps to the recorder's clock.
//!
//! Timestamps place the packets, so network delay changes nothing. Arrivals only give the offset between the
//! clocks: the least transit time. Audio takes a new offset in its pauses, and otherwise very slowly.
//!
//! After a gap in the arrivals, either the network has stalled or the sender's clock has paused. Only after
//! a stall do the following packets catch up. So the first of them waits until that shows.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::container::Codec;

/// Maximum number of waiting packets.
const PACKETS_MAX: usize = 16_384;
/// Number of packets whose transit times are compared.
const LOOKAHEAD: usize = 512;
/// A packet that is further behind begins a new sequence.
const MISORDER_MAX: u16 = 3000;
const MISORDER_MS: i64 = 10_000;
/// The longest wait for a stream that is behind. Its packets then continue later in the file.
const WAIT_MS: i64 = 5000;
/// Audio that is further ahead of its arrival is discarded. That bounds the cost of a sender that races.
const LEAD_MS: i64 = 20_000;
/// A transit time that grows by more than this, from one packet to the next, is a stall or a paused clock.
/// During a pause in the timestamps, a queue can also grow by that pause's length.
const JUMP_MS: i64 = 150;
/// A longer gap between two packets' sound is a pause. A pause can shrink to this.
const PAUSE_MS: i64 = 100;
/// An error up to this is jitter.
const TOLERANCE_MS: i64 = 10;
/// The same for copied audio, in which a correction adds or removes a whole packet.
const COPY_TOLERANCE_MS: i64 = 100;
/// Time constant of the drift correction.
const SLEW_MS: i64 = 2000;
/// The least transit time grows by at most one tick in this many. A faster growth is a queue, and no drift.
const DRIFT_DIVISOR: i64 = 250;

/// An RTP packet. All times are in ticks of its codec's clock, which for all audio has 48 kHz.
#[derive(Clone, Debug)]
pub(crate) struct Packet {
    pub(crate) sequence: u16,
    pub(crate) timestamp: u32,
    pub(crate) marker: bool,
    pub(crate) payload: Bytes,
    /// The length of its sound. It is 0 for video.
    pub(crate) length: i64,
    /// The arrival. [`JitterBuffer::pop`] returns the time in the recording instead.
    pub(crate) time: i64,
}

impl Packet {
    fn ticks_since(&self, earlier: &Self) -> i64 {
        (self.timestamp.wrapping_sub(earlier.timestamp) as i32).into()
    }

    /// Returns the distance from the previous packet. Sound never overlaps, even if its clock stands still.
    fn step_from(&self, previous: &Self) -> i64 {
        self.ticks_since(previous).max(previous.length)
    }

    fn without_payload(&self) -> Self {
        Self {
            payload: Bytes::new(),
            ..*self
        }
    }
}

/// What a recording does with a stream, which decides how its times may change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Treatment {
    /// Audio that is decoded, and so can change its speed.
    Mixed,
    /// Frames that are written as they are.
    Copied(Codec),
}

impl Treatment {
    pub(crate) const fn codec(self) -> Codec {
        match self {
            Self::Mixed => Codec::Opus,
            Self::Copied(codec) => codec,
        }
    }
}

/// The last placed packet with a payload.
#[derive(Debug)]
struct Anchor {
    /// Its `time` is the arrival.
    packet: Packet,
    /// When it would have arrived with the least transit time.
    ideal: i64,
    /// Its time in the recording.
    time: i64,
}

/// When [`JitterBuffer::place`] runs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    pub(crate) now: i64,
    /// A packet that has arrived before this time waits no longer for its predecessors.
    pub(crate) reordered_until: i64,
    /// The file is written up to this time.
    pub(crate) written: i64,
    /// Whether no further packet will come.
    pub(crate) is_last: bool,
}

#[derive(Debug)]
pub(crate) struct JitterBuffer {
    treatment: Treatment,
    /// When the stream was added.
    since: i64,
    waiting: VecDeque<Packet>,
    /// Each with whether packets before it are lost.
    placed: VecDeque<(Packet, bool)>,
    /// The last packet that has left `waiting`.
    last: Option<Packet>,
    anchor: Option<Anchor>,
}

impl JitterBuffer {
    pub(crate) const fn new(treatment: Treatment, since: i64) -> Self {
        Self {
            treatment,
            since,
            waiting: VecDeque::new(),
            placed: VecDeque::new(),
            last: None,
            anchor: None,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.placed.is_empty()
    }

    pub(crate) const fn codec(&self) -> Codec {
        self.treatment.codec()
    }

    const fn ticks(&self, ms: i64) -> i64 {
        ms * self.treatment.codec().ticks_per_ms()
    }

    /// Returns false if the packet is a duplicate, is too late, or finds the buffer full.
    pub(crate) fn push(&mut self, packet: Packet) -> bool {
        let is_not_before = |other: &Packet| {
            other.sequence.wrapping_sub(packet.sequence) <= MISORDER_MAX
                && (0..self.ticks(MISORDER_MS)).contains(&other.ticks_since(&packet))
        };
        let index = self.waiting.len()
            - self
                .waiting
                .iter()
                .rev()
                .take_while(|one| is_not_before(one))
                .count();
        let is_new = !self.last.as_ref().is_some_and(is_not_before)
            && self
                .waiting
                .get(index)
                .is_none_or(|next| next.sequence != packet.sequence)
            && self.waiting.len() + self.placed.len() < PACKETS_MAX;
        if is_new {
            self.waiting.insert(index, packet);
        }
        is_new
    }

    /// Gives each packet its time in the recording, as far as that is certain. Returns the number of discards.
    pub(crate) fn place(&mut self, moment: Moment) -> u64 {
        let mut discards = 0;
        while let Some(next) = self.waiting.front() {
            let is_next = (self.last.as_ref())
                .is_some_and(|last| last.sequence.wrapping_add(1) == next.sequence);
            if !(is_next || moment.is_last || next.time < moment.reordered_until) {
                break;
            }
            let mut packet = next.clone();
            let mut is_kept = true;
            if packet.payload.is_empty() {
                // The timestamp of padding means nothing.
                packet.time = self.anchor.as_ref().map_or(packet.time, |last| last.time);
            } else {
                let Some(mut anchor) = self.next_anchor(next, moment) else {
                    break;
                };
                if let Some(last) = &self.anchor
                    && anchor.time > packet.time + self.ticks(LEAD_MS)
                {
                    // A discarded packet must not advance the recording's time, or the stream would stay ahead and
                    // lose all later packets.
                    anchor.time = last.time;
                    is_kept = false;
                }
                packet.time = self.anchor.insert(anchor).time;
            }
            let follows_loss = self.last.replace(packet.without_payload()).is_some() && !is_next;
            self.waiting.pop_front();
            if is_kept {
                self.placed.push_back((packet, follows_loss));
            } else {
                discards += 1;
            }
        }
        discards
    }

    /// Places the first waiting packet. Returns `None` while a stall and a paused clock would look alike.
    fn next_anchor(&self, next: &Packet, moment: Moment) -> Option<Anchor> {
        let at = |ideal, time| Anchor {
            packet: next.without_payload(),
            ideal,
            time,
        };
        let Some(last) = &self.anchor else {
            let ideal = self.earliest(next, i64::MIN);
            return Some(at(ideal, ideal.max(moment.written)));
        };
        let jump = self.ticks(JUMP_MS);
        let step = next.step_from(&last.packet);
        let expected = last.time + step;
        let end = last.time + last.packet.length;
        let gap = expected - end;
        let mut ideal = next.time.min(last.ideal + step + step / DRIFT_DIVISOR);
        // If the file is already written beyond the packet's time, the stream continues later in the file instead of
        // losing sound.
        let mut has_new_offset = expected + self.ticks(TOLERANCE_MS) < moment.written;
        if has_new_offset || ideal + self.ticks(WAIT_MS) < next.time {
            ideal = self.earliest(next, ideal - jump);
            has_new_offset = true;
        } else if next.time - last.packet.time - step > jump.max(gap) {
            let earliest = self.earliest(next, ideal - jump);
            // After a stall, the following packets have caught up, or are catching up. After a pause of the sender's
            // clock, they stay as late.
            let is_stall = earliest <= ideal + jump || earliest < next.time - jump;
            if !is_stall {
                if !moment.is_last && self.complete_until(moment.now).is_some() {
                    return None;
                }
                ideal = earliest;
                has_new_offset = true;
            }
        } else if gap > self.ticks(PAUSE_MS) {
            ideal = ideal.min(self.earliest(next, ideal - jump));
        }
        let error = ideal - expected;
        let is_video = self.treatment.codec() != Codec::Opus;
        let time = if has_new_offset || is_video && error.abs() > jump {
            ideal.max(end)
        } else if error.abs() <= self.ticks(TOLERANCE_MS) {
            expected
        } else if gap > self.ticks(PAUSE_MS) {
            ideal.max(end + self.ticks(PAUSE_MS))
        } else {
            expected + self.slew(error, step)
        };
        Some(at(ideal, time.max(moment.written)))
    }

    /// Returns the part of `error` that one `step` corrects: up to 1 %, or 0.1 % of copied audio.
    fn slew(&self, error: i64, step: i64) -> i64 {
        let (tolerance_ms, divisor) = match self.treatment {
            Treatment::Copied(Codec::Opus) => (COPY_TOLERANCE_MS, 960),
            _ => (TOLERANCE_MS, 100),
        };
        let excess = (error.abs() - self.ticks(tolerance_ms)).max(0);
        let slew = excess * step / self.ticks(SLEW_MS);
        error.signum() * slew.min(step / divisor).min(excess)
    }

    /// Returns when `next` would have arrived with the least transit time of the waiting packets.
    /// A time before `bound` comes from a jump of the sender's clock.
    fn earliest(&self, next: &Packet, bound: i64) -> i64 {
        let mut earliest = next.time;
        let mut previous = next;
        let mut distance = 0;
        let following = self.waiting.iter().skip(1).take(LOOKAHEAD);
        for later in following.filter(|later| !later.payload.is_empty()) {
            let step = later.step_from(previous);
            distance += step;
            if step > self.ticks(WAIT_MS) || later.time - distance < bound {
                break;
            }
            earliest = earliest.min(later.time - distance);
            previous = later;
        }
        earliest
    }

    /// Returns the time up to which the stream is complete, while it is worth waiting for the rest.
    pub(crate) fn complete_until(&self, now: i64) -> Option<i64> {
        let end = match &self.anchor {
            Some(last) => last.time + last.packet.length,
            None => self.since,
        };
        (now < end + self.ticks(WAIT_MS)).then_some(end)
    }

    /// Returns the times in the recording at which the placed packets begin and end.
    pub(crate) fn span(&self) -> Option<(i64, i64)> {
        let (last, _) = self.placed.back()?;
        Some((self.placed.front()?.0.time, last.time + last.length.max(1)))
    }

    /// Returns the next placed packet if it begins before `until`, and whether packets before it are lost.
    pub(crate) fn pop(&mut self, until: i64) -> Option<(Packet, bool)> {
        self.placed.pop_front_if(|(packet, _)| packet.time < until)
    }
}

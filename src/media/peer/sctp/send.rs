//! Passes the channels' queued messages to rtc-sctp, and follows the reliable ones.

use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_model::media::Channel;
use rtc_sctp::{Association, PayloadProtocolIdentifier as Ppi};

use super::slow_consumer::ConsumerState;
use super::{Sctp, SctpEvent, SentMessage};

/// How often to check whether this client reads too slowly, while its send queue blocks senders.
/// SACKs also trigger the check, but a stalled client may send none.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

impl Sctp {
    /// Moves queued messages into rtc-sctp, up to each stream's buffer limit.
    pub(super) fn flush_queues(&mut self, now: Instant, association: &mut Association) {
        for outgoing in &mut self.outgoing {
            let Some(id) = outgoing.stream() else {
                continue;
            };
            // A client that never opens the channel wants no messages, and may stay.
            if outgoing.take_overrun() {
                self.events.push_back(SctpEvent::Overrun);
            }
            let Ok(mut stream) = association.stream(id) else {
                outgoing.close();
                continue;
            };
            while let Ok(buffered) = stream.buffered_amount() {
                let next = if outgoing.is_reliable() {
                    let consumer = &mut self.slow_consumer;
                    let fits = |len: &usize| {
                        buffered < consumer.buffer_limit(now)
                            && consumer.has_room(now, buffered, *len)
                    };
                    outgoing
                        .next_len()
                        .filter(fits)
                        .and_then(|_| outgoing.pop())
                } else {
                    outgoing
                        .pop_lossy(now, buffered)
                        .map(|message| (message, None))
                };
                let Some((message, tracking)) = next else {
                    break;
                };
                if tracking
                    .as_ref()
                    .is_some_and(|one| self.delivered.is_repeat(&one.number))
                {
                    continue;
                }
                let written = if message.is_empty() {
                    stream.write_chunk_with_ppi(now, &Bytes::from_static(&[0]), Ppi::BinaryEmpty)
                } else {
                    stream.write_chunk_with_ppi(now, &message, Ppi::Binary)
                };
                if written.is_err() {
                    outgoing.close();
                    break;
                }
                if outgoing.is_reliable() {
                    self.delivered.note_written(tracking);
                }
            }
            if !outgoing.is_reliable() {
                continue;
            }
            let buffered = stream.buffered_amount().unwrap_or_default() as u64;
            let acked = outgoing.written().saturating_sub(buffered);
            self.slow_consumer
                .note(now, acked, outgoing.is_waiting(), buffered == 0);
            match self.slow_consumer.classify(now) {
                ConsumerState::Steady => {}
                ConsumerState::Unresponsive => outgoing.release_senders(),
                ConsumerState::Slow => outgoing.skip(),
            }
            let check_at = outgoing.has_senders_waiting().then(|| now + CHECK_INTERVAL);
            let probe_at = if outgoing.is_waiting() {
                self.slow_consumer.deadline()
            } else {
                None
            };
            self.check_at = check_at.into_iter().chain(probe_at).min();
        }
    }

    /// Notes the TSNs of the reliable messages in an outgoing packet, as the client sees them.
    pub(super) fn track_sent(&mut self, packet: &[u8]) {
        let Some(reliable) = self.outgoing[Channel::Reliable as usize].stream() else {
            return;
        };
        let tag = self.tracker.state().map(|state| state.our_tag);
        self.delivered.note_sent(packet, reliable, |tsn, number| {
            let sent = tag.map(|tag| SentMessage {
                tag,
                tsn,
                number: number.clone(),
            });
            self.events.extend(sent.map(SctpEvent::Sent));
        });
    }
}

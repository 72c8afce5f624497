//! Follows a recording's tracks, and turns their packets into one chunk each second.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_media::engine::RecordedStream;
use flotilla_model::State;
use flotilla_model::id::{TrackSid, UnixMillis};
use flotilla_model::operation::Stage;
use flotilla_model::participant::Participant;
use flotilla_model::room::Room;
use flotilla_record::{AudioCodec, Codec, Media, Recorder, Side, Source};
use flotilla_signal::api::egress::recording::{Action, Change, Content, Progress, next_action};
use flotilla_signal::api::{ApiError, Code};
use flotilla_signal::media::Target;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::sleep_until;

use super::output::{Output, Queued};
use super::{Egress, internal};
use crate::shard::recorders::Subscriptions;
use crate::shard::{ShardCommand, ShardHandle};

const CHUNK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node continues after its recorder has moved, so that the parts overlap. Relays last a second.
const OVERLAP: Duration = Duration::from_millis(800);
/// Capacity of the queue from the shard: a second at 75 Mbit/s.
const PACKETS_MAX: usize = 8192;
/// Size of the chunks that may wait in memory once the node's shared space is full: 35 minutes of audio.
const QUEUED_BYTES_MAX: usize = 32 << 20;
/// The first part begins this long before its node has learnt of it, at most. The engine stores no older audio.
const BACKDATING_MAX: Duration = Duration::from_secs(2);
/// Maximum number of reports about tracks that are left out. Each is a commit and a webhook.
const PROBLEMS_MAX: usize = 32;
const VIDEO_CLOCK_RATE: u32 = 90_000;

struct Capture<'a> {
    egress: &'a Egress,
    output: &'a Output,
    /// The recorder's time 0, by both clocks.
    origin: (Instant, UnixMillis),
    /// `None` while another thread has it, and after it has panicked.
    recorder: Option<Box<Recorder>>,
    shard: ShardHandle,
    subscriptions: Subscriptions,
    packets: mpsc::Receiver<(Instant, Bytes)>,
    chunks: mpsc::UnboundedSender<Queued>,
    queued_bytes: Arc<Semaphore>,
    channels: BTreeMap<TrackSid, bool>,
    /// The video track so far, and the file's video codec.
    video: Option<(Option<TrackSid>, String)>,
    /// The tracks of the last selection's room. Only a newer one is recorded from its beginning.
    announced: BTreeSet<TrackSid>,
    /// The reports about omitted tracks that this part has made.
    problems: BTreeSet<String>,
    progress: Progress,
    /// The time of the first packet, if an earlier part has it.
    started_at: Option<UnixMillis>,
}

/// Records one part. Returns the end reason, unless the recording has moved or has ended already.
pub(super) async fn run(
    egress: &Egress,
    output: &Output,
    chunks: mpsc::UnboundedSender<Queued>,
) -> Result<Option<&'static str>, ApiError> {
    let Some(mut capture) = Capture::new(egress, output, chunks) else {
        return Ok(None);
    };
    let end = capture.follow().await;
    capture.subscriptions.streams.clear();
    capture.subscribe().await;
    // The last chunk has the file's index, so it is written even after an error.
    let last = capture.advance(true).await;
    end.and_then(|reason| last.and(Ok(reason)))
}

impl<'a> Capture<'a> {
    fn new(
        egress: &'a Egress,
        output: &'a Output,
        chunks: mpsc::UnboundedSender<Queued>,
    ) -> Option<Self> {
        let operation = egress.active(&egress.node.runner.state())?.clone();
        let shards = egress.node.shards.upgrade()?;
        let (queue, packets) = mpsc::channel(PACKETS_MAX);
        let recorder = match output.plan.content {
            Content::Mix(_, bitrate_bps) => Recorder::mixing(output.format, bitrate_bps),
            _ => Recorder::copying(output.format),
        };
        let wall = egress.node.group().time();
        // A new recording counts its time from its request, so that it includes the audio that the engine has stored
        // since.
        let age = match operation.stage {
            Stage::Starting => wall
                .0
                .saturating_sub(operation.started_at_ns as u64 / 1_000_000),
            _ => 0,
        };
        let age = Duration::from_millis(age).min(BACKDATING_MAX);
        Some(Self {
            egress,
            output,
            origin: (
                Instant::now() - age,
                UnixMillis(wall.0 - age.as_millis() as u64),
            ),
            recorder: Some(Box::new(recorder)),
            shard: shards.of_room(&operation.room).clone(),
            subscriptions: Subscriptions {
                peer: shards.new_session_key().peer(Target::Subscriber),
                streams: Vec::new(),
                needs_key_frames: false,
                queue,
            },
            packets,
            chunks,
            queued_bytes: Arc::new(Semaphore::new(QUEUED_BYTES_MAX)),
            channels: operation.recording.as_ref()?.channels.clone(),
            video: (output.job.recording.track.as_ref())
                .filter(|track| Codec::of_video(&track.mime).is_some())
                .map(|track| (None, track.mime.clone())),
            announced: BTreeSet::new(),
            problems: BTreeSet::new(),
            progress: Progress {
                has_video: output.format.has_video,
                ..Progress::default()
            },
            started_at: (egress.info().file_results.first())
                .filter(|file| file.started_at != 0)
                .map(|file| UnixMillis(file.started_at as u64 / 1_000_000)),
        })
    }

    async fn follow(&mut self) -> Result<Option<&'static str>, ApiError> {
        let egress = self.egress;
        let version = |state: &State| {
            let active = egress
                .active(state)
                .filter(|active| !state.is_stopped(active));
            active.map(|active| state.recorded_room(active).map(|room| room.version))
        };
        let mut next_chunk = Instant::now() + CHUNK_INTERVAL;
        loop {
            let state = egress.node.runner.state();
            let recording = (&egress.id, &self.output.plan.content);
            let is_stopping = *egress.is_stopping.borrow();
            match next_action(
                &state,
                egress.node.runner.config.node,
                recording,
                is_stopping,
            ) {
                Action::Record(room, me) => self.select(room, me)?,
                Action::Moved => {
                    self.advance(false).await?;
                    tokio::time::sleep(OVERLAP).await;
                    return Ok(None);
                }
                Action::Ended => return Ok(None),
                Action::End(reason) => return Ok(Some(reason)),
            }
            self.subscribe().await;
            let seen = version(&state);
            drop(state);
            tokio::select! {
                biased;
                () = sleep_until(next_chunk.into()) => {
                    next_chunk = Instant::now() + CHUNK_INTERVAL;
                    self.advance(false).await?;
                    if let Some(reason) = self.check_limits()? {
                        return Ok(Some(reason));
                    }
                }
                () = egress.node.group().watch_until(|state| version(state) != seen) => {}
            }
        }
    }

    /// This needs no quorum, so a disk keeps its reserve without one.
    fn check_limits(&self) -> Result<Option<&'static str>, ApiError> {
        let node = &self.egress.node;
        let progress = Progress {
            age: self.started_at.map_or(self.progress.duration, |start| {
                Duration::from_millis(node.group().time().0.saturating_sub(start.0))
            }),
            spare_bytes: self.output.spare_bytes(),
            ..self.progress
        };
        progress.check(&node.runner.config.recording)
    }

    fn select(&mut self, room: &Room, me: &Participant) -> Result<(), ApiError> {
        let before = self.channels.clone();
        let selection = self
            .output
            .plan
            .select((room, me), &mut self.channels, &mut self.video);
        if self.channels != before {
            self.egress.report(Change::Channels(self.channels.clone()));
        }
        for problem in selection.problems {
            // A track egress has nothing else to record, so it fails. Other recordings continue without the track.
            if let Content::Track(_) = self.output.plan.content {
                return Err(ApiError::new(Code::InvalidArgument, problem));
            }
            if self.problems.len() < PROBLEMS_MAX && self.problems.insert(problem.clone()) {
                self.egress.report(Change::Omit(problem));
            }
        }
        let known = std::mem::take(&mut self.subscriptions.streams);
        let mut inputs = Vec::new();
        for (track, mime, is_right) in selection.tracks {
            // A file keeps its first video codec, although a publisher may add another.
            let first = self
                .video
                .as_ref()
                .filter(|(sid, _)| sid.as_ref() == Some(&track.sid));
            let mime = first.map_or(mime, |(_, mime)| mime);
            let codec = AudioCodec::from_mime(mime);
            let stream = known
                .iter()
                .find(|stream| stream.track == track.sid && stream.mime == mime)
                .cloned()
                .unwrap_or_else(|| RecordedStream {
                    track: track.sid.clone(),
                    kind: track.kind,
                    mime: mime.to_owned(),
                    clock_rate: codec.map_or(VIDEO_CLOCK_RATE, AudioCodec::clock_rate),
                    ssrc: rand::random(),
                    since: if self.announced.contains(&track.sid) {
                        Instant::now()
                    } else {
                        self.origin.0
                    },
                });
            let side = is_right.map_or(
                Side::Both,
                |is_right| if is_right { Side::Right } else { Side::Left },
            );
            inputs.push(Source {
                ssrc: stream.ssrc,
                media: match Codec::of_video(mime) {
                    Some(codec) => Media::Video(codec),
                    None => Media::Audio(codec.unwrap_or(AudioCodec::Opus), side),
                },
                is_muted: track.muted,
            });
            self.subscriptions.streams.push(stream);
        }
        let announced = room.tracks().filter(|(_, track)| track.announced);
        self.announced = announced.map(|(_, track)| track.sid.clone()).collect();
        if let Some(recorder) = &mut self.recorder {
            recorder.set_streams(&inputs);
        }
        Ok(())
    }

    async fn subscribe(&mut self) {
        self.shard
            .send(ShardCommand::Record(Box::new(self.subscriptions.clone())))
            .await;
        self.subscriptions.needs_key_frames = false;
    }

    /// Records the queued packets. Nothing waits on that queue, so a packet wakes no thread.
    async fn advance(&mut self, is_last: bool) -> Result<(), ApiError> {
        let Some(mut recorder) = self.recorder.take() else {
            return Ok(());
        };
        let (origin, wall) = self.origin;
        let now = origin.elapsed();
        // The shard keeps filling the queue, so the limit ensures that this loop ends.
        let packets =
            Vec::from_iter(std::iter::from_fn(|| self.packets.try_recv().ok()).take(PACKETS_MAX));
        let (chunk, mut recorder) = self
            .egress
            .node
            .compute(move || {
                for (arrived, packet) in packets {
                    recorder.handle_packet(arrived.saturating_duration_since(origin), &packet);
                }
                (recorder.advance(now, is_last), recorder)
            })
            .await?;
        let discards = recorder.take_discards();
        for (reason, count) in [("malformed", discards.malformed), ("late", discards.late)] {
            self.egress
                .node
                .metrics
                .services
                .recording_discards
                .with_label_values(&[reason])
                .inc_by(count);
        }
        self.subscriptions.needs_key_frames = recorder.take_key_frame_request();
        if let Some(chunk) = chunk.map_err(internal)? {
            self.progress.bytes += chunk.media.bytes.len() as u64;
            self.progress.duration = chunk.duration;
            let take = |space: &Arc<Semaphore>| {
                space
                    .clone()
                    .try_acquire_many_owned(chunk.media.bytes.len() as u32)
            };
            let space = take(&self.egress.node.queued_bytes).or_else(|_| take(&self.queued_bytes));
            let space = space.map_err(|_| ApiError::new(Code::ResourceExhausted, "the disk is full or too slow, and no store takes the media: over 32 MiB wait in memory"))?;
            self.output.has_media.store(true, Ordering::Relaxed);
            // A writer that has failed reports that itself.
            let _ = self.chunks.send(Queued {
                start: wall.after(chunk.start.as_millis() as u64),
                chunk,
                space,
            });
        }
        // After an error the recorder is gone, because no chunk may follow a missing one.
        self.recorder = Some(recorder);
        Ok(())
    }
}

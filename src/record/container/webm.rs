//! WebM (RFC 9559). Its segment has an unknown size while it grows, and ends with the cues.

use bytes::Bytes;
use mkv_element::ClusterBlock;
use mkv_element::io::blocking_impl::{ReadElement as _, ReadFrom as _, WriteTo as _};
use mkv_element::prelude::{self as mkv, Element as _};
use shiguredo_mp4::Encode as _;
use shiguredo_mp4::boxes::SampleEntry;

use super::video::{self, Description};
use super::{Codec, Demuxer, Edit, FormatError, Frame, OPUS_HEAD, PRE_SKIP, TICKS_PER_MS, invalid};

/// A `Void` element pads the header to this length, so that a video track and a duration fit in later.
const HEADER_BYTES: usize = 1280;
const VIDEO_TRACK: u8 = 1;
const AUDIO_TRACK: u8 = 2;
/// Marks a variable-size integer of one byte.
const ONE_BYTE: u8 = 0x80;
const KEY_FRAME: u8 = 0x80;
const SEGMENT_ID: [u8; 4] = [0x18, 0x53, 0x80, 0x67];
const CUES_ID: [u8; 4] = [0x1c, 0x53, 0xbb, 0x6b];
/// The unknown size, as a variable-size integer of eight bytes without its marker.
const UNKNOWN_SIZE: u64 = (1 << 56) - 1;
/// The longest cluster, in milliseconds. Audio has a cue for each, until video begins.
const CLUSTER_MS_MAX: u64 = 5000;
const CODEC_IDS: [(Codec, &str); 4] = [
    (Codec::Opus, "A_OPUS"),
    (Codec::Vp8, "V_VP8"),
    (Codec::Vp9, "V_VP9"),
    (Codec::H264, "V_MPEG4/ISO/AVC"),
];

/// A place to which a player can seek.
struct Cue {
    time_ms: u64,
    track: u8,
    /// The offset of its cluster in the file.
    offset: u64,
}

/// What only the header of a finished file has.
#[derive(Clone, Copy)]
struct Ending {
    duration_ms: f64,
    cues_offset: u64,
}

pub(super) struct Writer {
    has_audio: bool,
    video: Option<Description>,
    cluster: mkv::Cluster,
    cues: Vec<Cue>,
    size: u64,
}

fn track(number: u8, codec: Codec) -> mkv::TrackEntry {
    let id = CODEC_IDS.iter().find(|(one, _)| *one == codec);
    mkv::TrackEntry {
        track_number: mkv::TrackNumber(number.into()),
        track_uid: mkv::TrackUid(number.into()),
        // The types of video and audio are 1 and 2 as well.
        track_type: mkv::TrackType(number.into()),
        codec_id: mkv::CodecId(id.map_or("", |(_, id)| id).into()),
        ..Default::default()
    }
}

fn audio_track() -> mkv::TrackEntry {
    mkv::TrackEntry {
        codec_private: Some(mkv::CodecPrivate(OPUS_HEAD.into())),
        codec_delay: mkv::CodecDelay(u64::from(PRE_SKIP) * 1_000_000 / TICKS_PER_MS as u64),
        seek_pre_roll: mkv::SeekPreRoll(80_000_000),
        audio: Some(mkv::Audio {
            sampling_frequency: mkv::SamplingFrequency(48_000.0),
            channels: mkv::Channels(2),
            ..Default::default()
        }),
        ..track(AUDIO_TRACK, Codec::Opus)
    }
}

fn video_track(video: &Description) -> mkv::TrackEntry {
    let configuration = match &video.entry {
        Some(SampleEntry::Avc1(entry)) => entry.avcc_box.encode_to_vec().ok(),
        _ => None,
    };
    mkv::TrackEntry {
        // Matroska takes the content of MP4's box.
        codec_private: configuration.map(|whole| mkv::CodecPrivate(Bytes::from(whole).slice(8..))),
        video: Some(mkv::Video {
            pixel_width: mkv::PixelWidth(video.size.0.into()),
            pixel_height: mkv::PixelHeight(video.size.1.into()),
            ..Default::default()
        }),
        ..track(VIDEO_TRACK, video.codec)
    }
}

impl Writer {
    pub(super) fn new(has_audio: bool) -> Self {
        Self {
            has_audio,
            video: None,
            cluster: mkv::Cluster::default(),
            cues: Vec::new(),
            size: 0,
        }
    }

    /// Returns the bytes before the segment's content, to which all positions refer.
    fn preamble(&self, segment_size: u64) -> mkv_element::Result<Vec<u8>> {
        let is_webm = (self.video.as_ref()).is_none_or(|video| video.codec != Codec::H264);
        let mut bytes = Vec::new();
        mkv::Ebml {
            doc_type: Some(mkv::DocType(
                if is_webm { "webm" } else { "matroska" }.into(),
            )),
            doc_type_version: Some(mkv::DocTypeVersion(4)),
            doc_type_read_version: Some(mkv::DocTypeReadVersion(2)),
            ebml_max_id_length: mkv::EbmlMaxIdLength(4),
            ebml_max_size_length: mkv::EbmlMaxSizeLength(8),
            ..Default::default()
        }
        .write_to(&mut bytes)?;
        // The library would choose the length of the size, and so move the content.
        bytes.extend(SEGMENT_ID);
        bytes.extend((1 << 56 | segment_size).to_be_bytes());
        Ok(bytes)
    }

    fn header(&self, ending: Option<Ending>) -> mkv_element::Result<Vec<u8>> {
        let mut bytes = self.preamble(UNKNOWN_SIZE)?;
        if let Some(ending) = ending {
            let origin = bytes.len() as u64;
            bytes = self.preamble(self.size - origin)?;
            let seek = mkv::Seek {
                seek_id: mkv::SeekId(Bytes::from_static(&CUES_ID)),
                seek_position: mkv::SeekPosition(ending.cues_offset - origin),
                crc32: None,
                void: None,
            };
            mkv::SeekHead {
                seek: vec![seek],
                ..Default::default()
            }
            .write_to(&mut bytes)?;
        }
        mkv::Info {
            timestamp_scale: mkv::TimestampScale(1_000_000),
            duration: ending.map(|ending| mkv::Duration(ending.duration_ms)),
            muxing_app: mkv::MuxingApp("Flotilla".into()),
            writing_app: mkv::WritingApp("Flotilla".into()),
            ..Default::default()
        }
        .write_to(&mut bytes)?;
        let tracks = self.video.iter().map(video_track);
        mkv::Tracks {
            track_entry: tracks.chain(self.has_audio.then(audio_track)).collect(),
            ..Default::default()
        }
        .write_to(&mut bytes)?;
        // The id of `Void`, and a size of two bytes.
        let void = HEADER_BYTES - bytes.len() - 3;
        bytes.extend([0xec, 0x40 | (void >> 8) as u8, void as u8]);
        bytes.resize(HEADER_BYTES, 0);
        Ok(bytes)
    }

    fn end_cluster(&mut self, bytes: &mut Vec<u8>) -> Result<(), FormatError> {
        if !self.cluster.blocks.is_empty() {
            self.cluster.write_to(bytes).map_err(invalid)?;
            self.cluster.blocks.clear();
        }
        Ok(())
    }

    fn add(&mut self, frame: &Frame, bytes: &mut Vec<u8>) -> Result<(), FormatError> {
        let time_ms = (frame.time / TICKS_PER_MS) as u64;
        let track = if frame.codec == Codec::Opus {
            AUDIO_TRACK
        } else {
            VIDEO_TRACK
        };
        let is_video_key = track == VIDEO_TRACK && frame.is_key;
        let is_cue = match self.cues.last() {
            Some(last) if last.track == track && is_video_key => time_ms >= last.time_ms + 500,
            Some(last) if last.track == track => {
                track == AUDIO_TRACK && time_ms >= last.time_ms + CLUSTER_MS_MAX
            }
            Some(_) => is_video_key,
            None => true,
        };
        let start_ms = self.cluster.timestamp.0;
        if is_cue || self.cluster.blocks.is_empty() || time_ms > start_ms + CLUSTER_MS_MAX {
            self.end_cluster(bytes)?;
            // Video that a stall has delayed follows later audio.
            self.cluster.timestamp.0 = time_ms.max(start_ms);
        }
        if is_cue {
            let offset = self.size + bytes.len() as u64;
            self.cues.push(Cue {
                time_ms,
                track,
                offset,
            });
        }
        let distance = time_ms as i64 - self.cluster.timestamp.0 as i64;
        let [high, low] = (distance.max(i16::MIN.into()) as i16).to_be_bytes();
        let flags = if frame.is_key { KEY_FRAME } else { 0 };
        let block = [&[ONE_BYTE | track, high, low, flags], &frame.data[..]].concat();
        (self.cluster.blocks).push(ClusterBlock::Simple(mkv::SimpleBlock(block.into())));
        Ok(())
    }
}

impl super::Writer for Writer {
    fn write(&mut self, frames: Vec<Frame>, _: Option<i64>) -> Result<Edit, FormatError> {
        let had_video = self.video.is_some();
        if !had_video {
            self.video = frames
                .iter()
                .find_map(|frame| video::describe(frame.codec, &frame.data));
        }
        let mut bytes = Vec::new();
        let mut header = Vec::new();
        if self.size == 0 && !frames.is_empty() {
            bytes = self.header(None).map_err(invalid)?;
        } else if had_video != self.video.is_some() {
            header = self.header(None).map_err(invalid)?;
        }
        for frame in &frames {
            self.add(frame, &mut bytes)?;
        }
        self.end_cluster(&mut bytes)?;
        self.size += bytes.len() as u64;
        Ok(Edit {
            bytes: bytes.into(),
            header,
        })
    }

    fn finish(&mut self, end: i64) -> Result<Edit, FormatError> {
        if self.size == 0 {
            return Ok(Edit::default());
        }
        let origin = self.preamble(UNKNOWN_SIZE).map_err(invalid)?.len() as u64;
        self.cues.sort_by_key(|cue| cue.time_ms);
        let points = self.cues.iter().map(|cue| mkv::CuePoint {
            cue_time: mkv::CueTime(cue.time_ms),
            cue_track_positions: vec![mkv::CueTrackPositions {
                cue_track: mkv::CueTrack(cue.track.into()),
                cue_cluster_position: mkv::CueClusterPosition(cue.offset - origin),
                ..Default::default()
            }],
            ..Default::default()
        });
        let mut bytes = Vec::new();
        let cues = mkv::Cues {
            cue_point: points.collect(),
            ..Default::default()
        };
        cues.write_to(&mut bytes).map_err(invalid)?;
        let ending = Ending {
            duration_ms: (end / TICKS_PER_MS) as f64,
            cues_offset: self.size,
        };
        self.size += bytes.len() as u64;
        Ok(Edit {
            bytes: bytes.into(),
            header: self.header(Some(ending)).map_err(invalid)?,
        })
    }
}

#[derive(Default)]
pub(super) struct Reader {
    /// The number and the codec of each track.
    tracks: Vec<(u64, Codec)>,
}

impl Reader {
    fn frame(&self, cluster_ms: u64, block: ClusterBlock) -> Option<Frame> {
        let ClusterBlock::Simple(mkv::SimpleBlock(block)) = block else {
            return None;
        };
        let [track, high, low, flags] = *block.first_chunk()?;
        let number = u64::from(track & !ONE_BYTE);
        let time_ms = i64::from(cluster_ms as u32) + i64::from(i16::from_be_bytes([high, low]));
        Some(Frame {
            codec: self.tracks.iter().find(|(one, _)| *one == number)?.1,
            time: time_ms * TICKS_PER_MS,
            is_key: flags == KEY_FRAME,
            data: block.slice(4..),
        })
    }
}

impl Demuxer for Reader {
    fn read(&mut self, chunk: Bytes) -> Result<Vec<Frame>, FormatError> {
        let mut rest = &chunk[..];
        let mut frames = Vec::new();
        while !rest.is_empty() {
            let header = mkv::Header::read_from(&mut rest).map_err(invalid)?;
            // A growing segment has an unknown size. The reader skips only its header, and reads its children as top-
            // level elements.
            let size = if header.id == mkv::Segment::ID {
                0
            } else {
                *header.size as usize
            };
            let mut body = rest
                .split_off(..size)
                .ok_or_else(|| invalid("a truncated element"))?;
            if header.id == mkv::Tracks::ID {
                let tracks = mkv::Tracks::read_element(&header, &mut body).map_err(invalid)?;
                self.tracks
                    .extend(tracks.track_entry.iter().filter_map(|entry| {
                        let known = CODEC_IDS.iter().find(|(_, id)| *id == entry.codec_id.0)?;
                        Some((entry.track_number.0, known.0))
                    }));
            } else if header.id == mkv::Cluster::ID {
                let cluster = mkv::Cluster::read_element(&header, &mut body).map_err(invalid)?;
                let blocks = cluster.blocks.into_iter();
                frames.extend(blocks.filter_map(|block| self.frame(cluster.timestamp.0, block)));
            }
        }
        Ok(frames)
    }
}

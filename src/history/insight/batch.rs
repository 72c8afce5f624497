//! Packs the items of one request into one row for each kind.
//!
//! Each request to a model repeats the whole conversation. So a row is compressed against up to two earlier ones,
//! its *bases*: the previous one, and the last large one. A row's key has the hash of its items, so a repeated
//! request is the same row on every node. A base always has the lower key, so no row can depend on itself.

use std::collections::{BTreeMap, HashMap};
use std::io::Read as _;
use std::ops::RangeInclusive;
use std::sync::Arc;

use minicbor::{Decode, Encode};

use super::otlp::{ITEMS_BYTES_MAX, Upload};
use super::{Item, fingerprint};
use crate::row::{Kind, Row, encode};

/// The memory for the bases of all sessions.
const BASES_BYTES_MAX: usize = 16 << 20;
/// A larger batch is no base, because zstd's window does not reach further.
const BASE_BYTES_MAX: usize = 2 << 20;
/// A base up to this size costs little time.
const SMALL_BYTES: usize = 32 << 10;
/// A stream without a batch for this long has ended.
const IDLE_MS: u64 = 120_000;
/// The most that one query unpacks. An hour's call takes about a twentieth of it.
const UNPACKED_BYTES_MAX: u64 = 2 << 30;
/// The bases that one query holds at a time. Each node that has stored rows of the session needs two.
const HELD_BYTES_MAX: usize = 32 << 20;
/// zstd's default.
const LEVEL: i32 = 3;

/// Items in CBOR, one after the other.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub(super) plain: Vec<u8>,
    first_us: Option<u64>,
    last_us: u64,
}

impl Batch {
    pub(super) fn push(&mut self, item: &Item<'_>) {
        minicbor::encode(item, &mut self.plain).expect("writing to memory cannot fail");
        self.first_us = Some(self.first_us.unwrap_or(u64::MAX).min(item.at_us));
        self.last_us = self.last_us.max(item.end_us());
    }
}

/// The body of a row with items. Its detail has them, `bytes_in` their packed size, and `bytes_out` their plain one.
#[derive(Encode, Decode, Debug, Default)]
struct Packed {
    /// The keys of the rows whose items, one after the other, are the prefix of the compression.
    #[n(0)]
    bases: Vec<String>,
    /// The end of its last item, in milliseconds. The row's `at` has the start of the first one.
    #[n(1)]
    until: u64,
}

#[derive(Clone, Debug)]
struct Base {
    key: String,
    plain: Arc<[u8]>,
}

/// The bases for the next batch of one session and kind.
#[derive(Clone, Debug)]
struct Stream {
    /// The large one comes first.
    bases: Vec<Base>,
    /// Their `ended_at`. Only rows that expire together may depend on each other.
    ended_at: u64,
    used_at: u64,
}

impl Stream {
    fn bytes(&self) -> usize {
        256 + self.bases.iter().map(|one| one.plain.len()).sum::<usize>()
    }
}

/// The streams as they are once the rows of an upload are stored.
#[derive(Debug, Default)]
pub struct NextBases(Vec<((String, Kind), Stream)>);

/// Remembers the last batches that this node has stored.
#[derive(Debug, Default)]
pub struct Packer {
    streams: HashMap<(String, Kind), Stream>,
    bytes: usize,
}

impl Packer {
    /// Returns the rows of an upload. `like` has their session, project and region, and the present as `at`. All
    /// rows within one `period_ms` expire together. Call [`Self::stored`] once the store has them.
    #[must_use]
    pub fn pack(&self, upload: Upload, like: &Row, period_ms: u64) -> (Vec<Row>, NextBases) {
        let now = like.at;
        let ended_at = (now + 1).next_multiple_of(period_ms.max(1));
        let mut next = NextBases::default();
        let mut rows = Vec::new();
        for (kind, batch) in upload.batches {
            let until = batch.last_us / 1000;
            let key = format!("{until:011x}{}", fingerprint(&batch.plain));
            let id = (like.session.clone(), kind);
            let stream = self.streams.get(&id);
            let stream = stream.filter(|stream| stream.ended_at == ended_at);
            let mut bases = stream.map_or_default(|stream| stream.bases.clone());
            bases.retain(|base| base.key < key);
            let prefix = Vec::from_iter(bases.iter().map(|base| &base.plain[..])).concat();
            let detail = zstd::bulk::Compressor::new(LEVEL)
                .and_then(|mut zstd| zstd.compress_with_prefix(&batch.plain, &prefix))
                .expect("compressing in memory cannot fail");
            let body = Packed {
                bases: bases.iter().map(|base| base.key.clone()).collect(),
                until,
            };
            rows.push(Row {
                kind,
                key: key.clone(),
                at: batch.first_us.unwrap_or(0) / 1000,
                ended_at: Some(ended_at),
                bytes_in: detail.len() as u64,
                bytes_out: batch.plain.len() as u64,
                body: encode(&body),
                detail,
                ..like.clone()
            });
            if batch.plain.len() <= BASE_BYTES_MAX {
                let largest = bases.into_iter().max_by_key(|base| base.plain.len());
                // A batch of a similar size has the conversation too, and a newer form of it.
                let is_replaced =
                    |base: &Base| (SMALL_BYTES..2 * batch.plain.len()).contains(&base.plain.len());
                let largest = largest.filter(|base| !is_replaced(base));
                let plain = batch.plain.into();
                let stream = Stream {
                    bases: largest.into_iter().chain([Base { key, plain }]).collect(),
                    ended_at,
                    used_at: now,
                };
                next.0.push((id, stream));
            }
        }
        rows.extend(upload.speakers.into_iter().map(|(job, agent)| Row {
            kind: Kind::TURNS,
            key: job,
            name: agent,
            version: 2 * now,
            ..like.clone()
        }));
        (rows, next)
    }

    /// Makes stored rows the bases of later ones.
    pub fn stored(&mut self, next: NextBases) {
        for (id, stream) in next.0 {
            self.bytes += stream.bytes();
            self.bytes -= self.streams.insert(id, stream).map_or(0, |old| old.bytes());
        }
        while self.bytes > BASES_BYTES_MAX
            && let Some(oldest) = self.streams.values().map(|one| one.used_at).min()
        {
            self.forget(oldest + IDLE_MS + 1);
        }
    }

    /// Drops the streams that have ended.
    pub fn forget(&mut self, now: u64) {
        self.streams.retain(|_, one| one.used_at + IDLE_MS >= now);
        self.bytes = self.streams.values().map(Stream::bytes).sum();
    }
}

/// Passes on the items of each row that reaches into `range`, in milliseconds. An item may come twice. `rows` must
/// be in the order of their ids. Returns the number of rows that cannot be read.
pub(super) async fn unpack(
    rows: &[Row],
    range: &RangeInclusive<u64>,
    mut visit: impl FnMut(Kind, Item<'_>),
) -> u64 {
    let mut skipped = 0;
    let mut unpacked = 0;
    for stream in rows.chunk_by(|one, next| (&one.session, one.kind) == (&next.session, next.kind))
    {
        // For each row that others need, the key of the last of them.
        let mut needed_until = BTreeMap::<String, &str>::new();
        let mut steps = Vec::new();
        for row in stream.iter().rev() {
            let body: Packed = row.body().unwrap_or_default();
            let is_in_range = row.at <= *range.end() && body.until >= *range.start();
            if is_in_range || needed_until.contains_key(&row.key) {
                for base in &body.bases {
                    needed_until.entry(base.clone()).or_insert(&row.key);
                }
                steps.push((row, body.bases, is_in_range));
            }
        }
        let mut plains = BTreeMap::<&str, Vec<u8>>::new();
        for (row, bases, is_in_range) in steps.into_iter().rev() {
            let bases = bases.iter().map(|key| Some(&plains.get(&**key)?[..]));
            unpacked += row.bytes_out;
            let plain = match bases.collect::<Option<Vec<_>>>() {
                Some(bases) if unpacked <= UNPACKED_BYTES_MAX => decompress(row, &bases.concat()),
                _ => None,
            };
            plains.retain(|key, _| needed_until[*key] > row.key.as_str());
            let Some(plain) = plain else {
                skipped += u64::from(is_in_range);
                continue;
            };
            let mut items = minicbor::Decoder::new(if is_in_range { &plain } else { &[] });
            while let Ok(item) = items.decode() {
                visit(row.kind, item);
            }
            let held: usize = plains.values().map(Vec::len).sum();
            if needed_until.contains_key(&row.key) && held < HELD_BYTES_MAX {
                plains.insert(&row.key, plain);
            }
            tokio::task::yield_now().await;
        }
    }
    skipped
}

/// Returns a row's detail, which has `bytes_out` bytes when it is plain.
pub(super) fn decompress(row: &Row, prefix: &[u8]) -> Option<Vec<u8>> {
    let length = row.bytes_out.min(2 * ITEMS_BYTES_MAX as u64);
    let mut plain = Vec::with_capacity(length as usize);
    let zstd = zstd::stream::read::Decoder::with_ref_prefix(&row.detail[..], prefix).ok()?;
    zstd.take(length).read_to_end(&mut plain).ok()?;
    (plain.len() as u64 == row.bytes_out).then_some(plain)
}

//! The files of a recording: its audio and its chat history. One is in chunks, or in an object of the default store.

use std::ops::Range;

use minicbor::{Decode, Encode};

use super::batch::decompress;
use crate::row::{Kind, Row, encode, storable};

/// The name of a row of the audio.
pub const AUDIO: &str = "audio";
/// The name of a row of the chat history.
pub const CHAT_HISTORY: &str = "chat_history";
/// The size of each chunk but the last.
pub const CHUNK_BYTES: usize = 64 << 10;

/// The body of a file's row, whose `at` is the recording's start, and whose `bytes_out` is the file's size.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct File {
    /// The job that has recorded it.
    #[n(0)]
    pub job: String,
    /// The recording's length.
    #[n(1)]
    pub duration_ms: u64,
    /// Its path in the default store. Without one, it is in chunks.
    #[n(2)]
    pub object: Option<String>,
}

impl File {
    /// Returns its row, without a size. `like` has the session, project and region, and the present as `at`.
    /// Each attempt of an upload has the same key.
    #[must_use]
    pub fn row(&self, name: &str, started_at: u64, like: &Row) -> Row {
        Row {
            kind: Kind::FILE,
            key: storable(&format!(
                "{}/{name}/{started_at}/{}",
                like.session,
                super::fingerprint(self.job.as_bytes())
            )),
            name: name.to_owned(),
            at: started_at,
            ended_at: Some(like.at),
            body: encode(self),
            ..like.clone()
        }
    }
}

fn chunk_key(file: &Row, index: u64) -> String {
    format!("{}/{index:06}", file.key)
}

/// Returns the chunks for the next bytes of a file, and adds those to its size. Only the last bytes may end within a chunk.
pub fn append(file: &mut Row, bytes: &[u8]) -> Vec<Row> {
    let mut chunk = |plain: &[u8]| {
        let detail = zstd::bulk::compress(plain, 1).expect("compressing in memory cannot fail");
        let key = chunk_key(file, file.bytes_out / CHUNK_BYTES as u64);
        file.bytes_out += plain.len() as u64;
        Row {
            kind: Kind::CHUNK,
            key,
            bytes_in: detail.len() as u64,
            bytes_out: plain.len() as u64,
            body: Vec::new(),
            detail,
            ..file.clone()
        }
    };
    bytes.chunks(CHUNK_BYTES).map(&mut chunk).collect()
}

/// Returns the keys of the chunks that have a range of a file's bytes.
pub(super) fn chunk_keys(file: &Row, range: &Range<u64>) -> [String; 2] {
    let size = CHUNK_BYTES as u64;
    [range.start / size, range.end.div_ceil(size)].map(|index| chunk_key(file, index))
}

/// Returns a range of a file's bytes from the rows of [`chunk_keys`], unless one is missing.
pub(super) fn join(chunks: &[Row], range: &Range<u64>) -> Option<Vec<u8>> {
    let size = CHUNK_BYTES as u64;
    let is_whole = chunks.len() as u64 == range.end.div_ceil(size) - range.start / size;
    let plains = chunks.iter().map(|row| decompress(row, &[]));
    let all = plains.collect::<Option<Vec<_>>>()?.concat();
    let start = (range.start % size) as usize;
    let part = all.get(start..start + (range.end - range.start) as usize)?;
    is_whole.then(|| part.to_vec())
}

/// Returns the row that makes the leader delete a file's object once the file's own row is gone. An upload that
/// is not `is_complete` gets an hour first.
#[must_use]
pub fn object_row(file: &Row, is_complete: bool) -> Row {
    let begun_at = file.ended_at.unwrap_or(0);
    Row {
        session: String::new(),
        kind: Kind::OBJECT,
        name: file.session.clone(),
        version: 4 * begun_at + u64::from(is_complete),
        at: if is_complete { 0 } else { begun_at },
        ended_at: None,
        ..file.clone()
    }
}

//! In-place SRTP and SRTCP, with AES128_CM_HMAC_SHA1_80 (RFC 3711) or AEAD_AES_128_GCM (RFC 7714).
//!
//! The transport creates a [`SrtpSender`] and a [`SrtpReceiver`] from DTLS keying material, and the
//! engine calls them for each packet. They own the packet indices of every SSRC. A takeover needs
//! only these indices and the keys. Only the first packet of an SSRC may allocate.

mod cipher;
mod index;

#[cfg(test)]
mod tests;

use cipher::{Cipher, SessionKeys};
use index::Streams;
pub(super) use index::Window;
use minicbor::{Decode, Encode};

use crate::discard::Discard;

/// An SRTP protection profile.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Profile {
    /// `SRTP_AEAD_AES_128_GCM`. Preferred, because it needs a third of the CPU time of AES-CM with
    /// HMAC-SHA1.
    Aes128Gcm,
    /// `SRTP_AES128_CM_HMAC_SHA1_80`, which every WebRTC client has.
    Aes128CmSha1_80,
}

impl Profile {
    /// Returns the length of the master salt in bytes.
    const fn salt_len(self) -> usize {
        match self {
            Self::Aes128Gcm => 12,
            Self::Aes128CmSha1_80 => 14,
        }
    }

    /// Bytes of keying material to export from DTLS: both ends' key and salt (RFC 5764 §4.2).
    #[must_use]
    pub const fn material_len(self) -> usize {
        2 * (KEY_LEN + self.salt_len())
    }
}

/// Length of an SRTP master key in bytes.
const KEY_LEN: usize = 16;

/// Maximum number of bytes that SRTP adds to an RTP packet.
pub const RTP_OVERHEAD_MAX: usize = 16;

/// Maximum number of bytes that SRTCP adds to an RTCP packet.
pub const RTCP_OVERHEAD_MAX: usize = 20;

/// Maximum number of SSRCs per receiver. The least recently used one is evicted.
const RECEIVE_STREAMS_MAX: usize = 1024;

/// Maximum number of SSRCs over a sender's lifetime. None is evicted, because reusing an index with
/// the same key would reveal plaintext.
const SEND_STREAMS_MAX: usize = 65_536;

/// The E (encrypted) flag in the SRTCP index word.
const ENCRYPTED: u32 = 1 << 31;

/// Creates the DTLS server's SRTP contexts. Returns `None` unless `material` has
/// [`Profile::material_len`] bytes.
#[must_use]
pub fn server_contexts(profile: Profile, material: &[u8]) -> Option<(SrtpSender, SrtpReceiver)> {
    let [client, server] = master_keys(profile, material)?;
    Some((
        SrtpSender::new(profile, server.0, server.1)?,
        SrtpReceiver::new(profile, client.0, client.1)?,
    ))
}

/// Creates the DTLS client's SRTP contexts. Returns `None` unless `material` has
/// [`Profile::material_len`] bytes.
#[must_use]
pub fn client_contexts(profile: Profile, material: &[u8]) -> Option<(SrtpSender, SrtpReceiver)> {
    let [client, server] = master_keys(profile, material)?;
    Some((
        SrtpSender::new(profile, client.0, client.1)?,
        SrtpReceiver::new(profile, server.0, server.1)?,
    ))
}

/// Key and salt of the DTLS client, then of the server (RFC 5764 §4.2).
fn master_keys(profile: Profile, material: &[u8]) -> Option<[(&[u8], &[u8]); 2]> {
    if material.len() != profile.material_len() {
        return None;
    }
    let (client_key, rest) = material.split_at(KEY_LEN);
    let (server_key, salts) = rest.split_at(KEY_LEN);
    let (client_salt, server_salt) = salts.split_at(profile.salt_len());
    Some([(client_key, client_salt), (server_key, server_salt)])
}

/// Encrypts and authenticates outgoing RTP and RTCP packets.
pub struct SrtpSender {
    cipher: Cipher,
    /// The SRTP packet indices already used on each SSRC.
    streams: Streams<SendState>,
    /// Last SRTCP index used. All SSRCs share this counter.
    rtcp_index: u32,
    /// SSRCs that a previous home used with this key. Sending on them is blocked to prevent nonce
    /// reuse.
    forbidden: Vec<u32>,
    /// Number of RTP packets protected.
    packets: u64,
    /// Whether SRTP packet indices are capped. After a takeover, the new home continues above the
    /// cap, so no index is used twice.
    has_limits: bool,
}

/// The send state of one SSRC.
#[derive(Clone, Default)]
struct SendState {
    window: Window,
    limit: Option<IndexLimit>,
}

impl SendState {
    fn exceeds_limit(&self, index: u64) -> bool {
        self.limit.is_some_and(|limit| index > limit.rtp)
    }
}

/// The highest SRTP and SRTCP packet indices that a sender may use on one SSRC. The limit prevents
/// index reuse after a takeover.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode, Debug)]
pub struct IndexLimit {
    /// Highest SRTP index.
    #[n(0)]
    pub rtp: u64,
    /// Highest SRTCP index.
    #[n(1)]
    pub rtcp: u32,
}

impl SrtpSender {
    /// Creates a sender from a 16-byte master key and the profile's master salt.
    fn new(profile: Profile, key: &[u8], salt: &[u8]) -> Option<Self> {
        Some(Self {
            cipher: Cipher::new(&SessionKeys::derive(profile, key, salt)?)?,
            streams: Streams::new(SEND_STREAMS_MAX),
            rtcp_index: 0,
            forbidden: Vec::new(),
            packets: 0,
            has_limits: false,
        })
    }

    /// Protects the RTP packet in `buf[..len]` and returns its new length. `buf` needs
    /// [`RTP_OVERHEAD_MAX`] spare bytes.
    ///
    /// Returns `None` if the packet is malformed or `buf` is too small. Also returns `None` if the
    /// packet index may have been used before, or exceeds the SSRC's `IndexLimit`.
    pub fn protect_rtp(&mut self, buf: &mut [u8], len: usize) -> Option<usize> {
        let head = RtpHeader::parse(buf.get(..len)?)?;
        if buf.len() < len + self.cipher.rtp_overhead() {
            return None;
        }
        let forbidden = &self.forbidden;
        let sent = self
            .streams
            .get_or_insert(head.ssrc, || forbidden.contains(&head.ssrc))?;
        let index = sent.window.index_to_send(head.sequence)?;
        if !sent.window.accept(index) {
            return None;
        }
        self.packets += 1;
        // Packet indices above the limit are reserved for a new home, so drop the packet. Its index
        // is still recorded, and the next checkpoint computes a new limit from that index.
        if self.has_limits && sent.exceeds_limit(index) {
            return None;
        }
        self.cipher.seal_rtp(buf, head, len, index)
    }

    /// Protects a retransmission for a receiver without RTX, reusing the original packet's index.
    /// The caller must pass exactly the original bytes, because any difference would be nonce
    /// reuse.
    ///
    /// Takes the same arguments as [`SrtpSender::protect_rtp`]. Returns `None` for a sequence
    /// number above the highest one sent.
    pub fn repeat_rtp(&mut self, buf: &mut [u8], len: usize) -> Option<usize> {
        let head = RtpHeader::parse(buf.get(..len)?)?;
        if buf.len() < len + self.cipher.rtp_overhead() {
            return None;
        }
        let forbidden = &self.forbidden;
        let sent = self
            .streams
            .get_or_insert(head.ssrc, || forbidden.contains(&head.ssrc))?;
        let window = &mut sent.window;
        let highest = window.highest()?;
        let index = window
            .index_to_send(head.sequence)
            .filter(|index| *index <= highest)?;
        // Mark the index as used. It may be unmarked, because a full send queue can drop the
        // original packet before encryption.
        window.accept(index);
        if sent.exceeds_limit(index) {
            return None;
        }
        self.cipher.seal_rtp(buf, head, len, index)
    }

    /// Protects the RTCP packet in `buf[..len]` and returns its new length. `buf` needs
    /// [`RTCP_OVERHEAD_MAX`] spare bytes.
    ///
    /// Returns `None` if the packet is malformed, `buf` is too small, or the SRTCP indices are
    /// exhausted.
    pub fn protect_rtcp(&mut self, buf: &mut [u8], len: usize) -> Option<usize> {
        let ssrc = rtcp_ssrc(buf.get(..len)?)?;
        if buf.len() < len + self.cipher.rtcp_overhead() {
            return None;
        }
        let index = self
            .rtcp_index
            .checked_add(1)
            .filter(|index| index & ENCRYPTED == 0)?;
        let limit = self.streams.get(ssrc).and_then(|sent| sent.limit);
        if limit.is_some_and(|limit| index > limit.rtcp) {
            return None;
        }
        self.rtcp_index = index;
        self.cipher.seal_rtcp(buf, ssrc, len, index)
    }

    /// Returns the highest 48-bit packet index (ROC and sequence number) sent on `ssrc`.
    #[must_use]
    pub fn index(&self, ssrc: u32) -> Option<u64> {
        self.streams.get(ssrc)?.window.highest()
    }

    /// Returns all SSRCs that this node or a previous home used with this key.
    pub fn ssrcs(&self) -> impl Iterator<Item = u32> + '_ {
        let own = self.streams.iter().map(|(ssrc, _)| ssrc);
        self.forbidden.iter().copied().chain(own)
    }

    /// Returns the number of SSRCs used with this key.
    #[must_use]
    pub fn ssrc_count(&self) -> usize {
        self.forbidden.len() + self.streams.len()
    }

    /// Returns whether the key has too few SSRCs left for the tracks of one more description.
    #[must_use]
    pub fn is_nearly_exhausted(&self) -> bool {
        self.ssrc_count() + 2 * flotilla_model::limit::RECEIVED_TRACKS_MAX > SEND_STREAMS_MAX
    }

    /// Blocks SSRCs that a previous home used with this key, to prevent nonce reuse.
    pub fn forbid(&mut self, ssrcs: &[u32]) {
        self.forbidden = ssrcs.to_vec();
    }

    /// Allows sending on an SSRC that the previous home used. New SRTP packet indices must be above
    /// `index`.
    pub fn restore(&mut self, ssrc: u32, index: u64) {
        self.forbidden.retain(|forbidden| *forbidden != ssrc);
        if let Some(sent) = self.streams.get_or_insert(ssrc, || false) {
            sent.window.advance(index);
        }
    }

    /// Enables a maximum SRTP packet index per SSRC, which prevents nonce reuse after a takeover.
    /// Raising a maximum requires a new takeover checkpoint.
    pub const fn enable_limits(&mut self) {
        self.has_limits = true;
    }

    /// Limits the packet indices of `ssrc` to `limit`, unless a lower limit is already set.
    pub fn lower_limit(&mut self, ssrc: u32, limit: IndexLimit) {
        self.has_limits = true;
        let is_forbidden = || self.forbidden.contains(&ssrc);
        if let Some(sent) = self.streams.get_or_insert(ssrc, is_forbidden) {
            let current = sent.limit.get_or_insert(limit);
            current.rtp = current.rtp.min(limit.rtp);
            current.rtcp = current.rtcp.min(limit.rtcp);
        }
    }

    /// Sets the highest SRTP and SRTCP packet indices that `ssrc` may send. Does nothing for an
    /// unknown SSRC.
    pub fn set_limit(&mut self, ssrc: u32, limit: IndexLimit) {
        if let Some(sent) = self.streams.get_or_insert(ssrc, || true) {
            sent.limit = Some(limit);
        }
    }

    /// Returns whether the stream `ssrc` has used up the SRTP packet indices that `set_limit`
    /// allows. The sender drops the packets of such a stream.
    #[must_use]
    pub fn is_blocked(&self, ssrc: u32) -> bool {
        let sent = self.streams.get(ssrc);
        sent.is_some_and(|sent| sent.exceeds_limit(sent.window.highest().unwrap_or_default()))
    }

    /// Returns how many more packets `ssrc` may send, or `None` if it has no limit or has sent none.
    #[must_use]
    pub fn credit(&self, ssrc: u32) -> Option<u64> {
        let sent = self.streams.get(ssrc)?;
        Some(sent.limit?.rtp.saturating_sub(sent.window.highest()?))
    }

    /// Returns the number of RTP packets encrypted so far. Returns 0 unless `enable_limits` was
    /// called.
    #[must_use]
    pub fn packets_sent_with_limits(&self) -> u64 {
        if self.has_limits { self.packets } else { 0 }
    }

    /// Last SRTCP index used.
    #[must_use]
    pub const fn rtcp_index(&self) -> u32 {
        self.rtcp_index
    }

    /// Raises the last used SRTCP index to at least `index`.
    pub fn set_rtcp_index(&mut self, index: u32) {
        self.rtcp_index = self.rtcp_index.max(index & !ENCRYPTED);
    }
}

/// Authenticates and decrypts incoming SRTP and SRTCP packets.
pub struct SrtpReceiver {
    cipher: Cipher,
    streams: Streams<Window>,
    rtcp_streams: Streams<Window>,
    /// Whether a new SSRC or a sequence number rollover was seen.
    roc_changed: bool,
}

impl SrtpReceiver {
    /// Creates a receiver from a 16-byte master key and the profile's master salt.
    fn new(profile: Profile, key: &[u8], salt: &[u8]) -> Option<Self> {
        Some(Self {
            cipher: Cipher::new(&SessionKeys::derive(profile, key, salt)?)?,
            streams: Streams::new(RECEIVE_STREAMS_MAX),
            rtcp_streams: Streams::new(RECEIVE_STREAMS_MAX),
            roc_changed: false,
        })
    }

    /// Decrypts an SRTP packet in place. Returns the length of the RTP packet at the start of
    /// `buf`.
    ///
    /// # Errors
    /// [`Discard`] if the packet is malformed, replayed or unauthenticated. The contents of `buf`
    /// are then unspecified.
    pub fn unprotect_rtp(&mut self, buf: &mut [u8]) -> Result<usize, Discard> {
        let head = RtpHeader::parse(buf).ok_or(Discard::Malformed)?;
        let index = match self.streams.get(head.ssrc) {
            Some(window) => {
                let index = window.index_of(head.sequence);
                if !window.is_new(index) {
                    return Err(Discard::Replayed);
                }
                index
            }
            None => u64::from(head.sequence),
        };
        let len = self.cipher.open_rtp(buf, head, index)?;
        let window = self.streams.touch(head.ssrc);
        let before = window.highest();
        window.accept(index);
        self.roc_changed |= before.is_none_or(|before| index >> 16 > before >> 16);
        Ok(len)
    }

    /// Decrypts an SRTCP packet in place. Returns the length of the RTCP packet at the start of
    /// `buf`.
    ///
    /// # Errors
    /// See [`SrtpReceiver::unprotect_rtp`].
    pub fn unprotect_rtcp(&mut self, buf: &mut [u8]) -> Result<usize, Discard> {
        let ssrc = rtcp_ssrc(buf).ok_or(Discard::Malformed)?;
        let word = self.cipher.rtcp_index_word(buf).ok_or(Discard::Malformed)?;
        if word & ENCRYPTED == 0 {
            return Err(Discard::Unauthenticated);
        }
        let index = u64::from(word & !ENCRYPTED);
        if self
            .rtcp_streams
            .get(ssrc)
            .is_some_and(|window| !window.is_new(index))
        {
            return Err(Discard::Replayed);
        }
        let len = self.cipher.open_rtcp(buf, ssrc, word)?;
        self.rtcp_streams.touch(ssrc).accept(index);
        Ok(len)
    }

    /// Returns the highest 48-bit packet index (ROC and sequence number) received on `ssrc`.
    #[must_use]
    pub fn index(&self, ssrc: u32) -> Option<u64> {
        self.streams.get(ssrc)?.highest()
    }

    /// Returns each SSRC with its highest received SRTP index.
    pub fn indices(&self) -> impl Iterator<Item = (u32, u64)> + '_ {
        self.streams
            .iter()
            .filter_map(|(ssrc, window)| Some((ssrc, window.highest()?)))
    }

    /// Returns each SSRC with its highest received SRTCP index.
    pub fn rtcp_indices(&self) -> impl Iterator<Item = (u32, u64)> + '_ {
        self.rtcp_streams
            .iter()
            .filter_map(|(ssrc, window)| Some((ssrc, window.highest()?)))
    }

    /// Returns whether a new SSRC or a sequence number rollover was seen since the last call. Both
    /// require a takeover checkpoint, because a new home cannot infer the rollover counter.
    pub fn take_roc_changed(&mut self) -> bool {
        std::mem::take(&mut self.roc_changed)
    }

    /// Returns a counter that increases with every received RTP packet.
    #[must_use]
    pub const fn progress(&self) -> u64 {
        self.streams.clock()
    }

    /// Marks all SRTCP indices of `ssrc` up to `index` as received.
    pub fn set_rtcp_index(&mut self, ssrc: u32, index: u64) {
        self.rtcp_streams.touch(ssrc).advance(index);
    }

    /// Marks all SRTP indices of `ssrc` up to `index` as received.
    pub fn set_index(&mut self, ssrc: u32, index: u64) {
        self.streams.touch(ssrc).advance(index);
    }
}

/// The RTP header fields that SRTP needs.
#[derive(Clone, Copy, Debug)]
struct RtpHeader {
    /// Length of the RTP header in bytes, including header extensions.
    len: usize,
    sequence: u16,
    ssrc: u32,
}

impl RtpHeader {
    fn parse(packet: &[u8]) -> Option<Self> {
        let (fixed, rest) = packet.split_first_chunk::<12>()?;
        let &[first, _, s0, s1, _, _, _, _, r0, r1, r2, r3] = fixed;
        if first >> 6 != 2 {
            return None;
        }
        let csrcs = 4 * usize::from(first & 0x0f);
        let mut len = 12 + csrcs;
        if first & 0x10 != 0 {
            let &[_, _, l0, l1] = rest.get(csrcs..)?.first_chunk::<4>()?;
            len += 4 + 4 * usize::from(u16::from_be_bytes([l0, l1]));
        }
        (len <= packet.len()).then_some(Self {
            len,
            sequence: u16::from_be_bytes([s0, s1]),
            ssrc: u32::from_be_bytes([r0, r1, r2, r3]),
        })
    }
}

/// Returns the sender SSRC of an RTCP packet, or `None` if the header is invalid.
fn rtcp_ssrc(packet: &[u8]) -> Option<u32> {
    let &[first, _, _, _, r0, r1, r2, r3] = packet.first_chunk::<8>()?;
    (first >> 6 == 2).then_some(u32::from_be_bytes([r0, r1, r2, r3]))
}

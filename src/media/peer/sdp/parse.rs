//! A strict, bounded parser for clients' SDP.
//!
//! It reads only the attributes that the engine uses, and skips the others, including candidates.
//! If an attribute that it reads is malformed, parsing fails with the line number. Every count and
//! length is limited. Values that the answer repeats cannot contain line breaks.

use std::borrow::Borrow;
use std::collections::HashSet;
use std::sync::Arc;

use super::{
    BYTES_MAX, CANDIDATES_MAX, Codec, Description, Direction, Extmap, Feedback, LINE_BYTES_MAX,
    Media, Msid, SECTION_LINES_MAX, SECTIONS_MAX, Section, Setup, SsrcPair, TransportAttributes,
};

/// Maximum formats per section. Browsers list up to 50.
const FORMATS_MAX: usize = 96;
/// Number of RTP payload types, which have 7 bits.
const PAYLOAD_TYPES: usize = 128;
/// Maximum header extensions per section.
const EXTENSIONS_MAX: usize = 32;
/// Maximum rids parsed per section. The engine forwards three.
const RIDS_MAX: usize = 8;
/// Maximum SSRCs per section.
const SSRCS_MAX: usize = 32;
/// Maximum mid or rid length in bytes, which is the capacity of a one-byte header extension.
const NAME_BYTES_MAX: usize = 16;
/// Maximum length of an ICE ufrag or password (RFC 8839 §5.4).
const CREDENTIAL_BYTES_MAX: usize = 256;

/// Number of recent variants with which a section's part is compared.
const SHARED_MAX: usize = 8;

/// An SDP parse error.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ParseError {
    /// The SDP is longer than [`BYTES_MAX`] bytes.
    #[error("the description is longer than {BYTES_MAX} bytes")]
    TooLong,
    /// The SDP has more than [`SECTIONS_MAX`] media sections.
    #[error("the description has more than {SECTIONS_MAX} media sections")]
    TooManySections,
    /// A per-section or per-line limit is exceeded.
    #[error("line {line}: too many {what}")]
    LimitExceeded {
        /// The 1-based line number.
        line: usize,
        /// The items that exceed the limit.
        what: &'static str,
    },
    /// The SDP does not begin with `v=0`.
    #[error("the description does not begin with v=0")]
    Version,
    /// An SDP line has invalid syntax.
    #[error("line {line}: malformed {what}")]
    Malformed {
        /// The 1-based line number.
        line: usize,
        /// The malformed element.
        what: &'static str,
    },
    /// A media section lacks `a=mid`.
    #[error("media section {index} has no mid")]
    NoMid {
        /// Zero-based index of the section.
        index: usize,
    },
    /// Two media sections have the same mid.
    #[error("two media sections share a mid")]
    DuplicateMid,
}

/// Parses an SDP description.
///
/// # Errors
/// The first syntax error or exceeded limit.
pub fn parse(text: &str) -> Result<Description, ParseError> {
    if text.len() > BYTES_MAX {
        return Err(ParseError::TooLong);
    }
    let mut parser = Parser::default();
    for (index, raw) in text.split('\n').enumerate() {
        let line = raw.strip_suffix('\r').unwrap_or(raw);
        parser.line = index + 1;
        if line.is_empty() {
            continue;
        }
        parser.read_line(line)?;
    }
    parser.finish()
}

#[derive(Default)]
struct Parser {
    line: usize,
    /// Number of lines parsed in the current section.
    lines: usize,
    candidates: usize,
    versioned: bool,
    bundle: Vec<String>,
    ice_lite: bool,
    allows_mixed: bool,
    transport: TransportAttributes,
    direction: Direction,
    sections: Vec<Section>,
    current: Option<SectionBuilder>,
    shared: Shared,
}

/// The parts that most sections of a large description have in common. The media thread frees a description,
/// and each block costs it a cache miss.
#[derive(Default)]
struct Shared {
    formats: Vec<Arc<[String]>>,
    codecs: Vec<Arc<[Codec]>>,
    extensions: Vec<Arc<[Extmap]>>,
    transports: Vec<Arc<TransportAttributes>>,
}

/// Returns the one of `known` that equals `value`, or else `value`.
fn share<T: ?Sized + PartialEq>(
    known: &mut Vec<Arc<T>>,
    value: impl Borrow<T> + Into<Arc<T>>,
) -> Arc<T> {
    let mut recent = known.iter().rev().take(SHARED_MAX);
    let equal = recent.find(|one| ***one == *value.borrow()).cloned();
    equal.unwrap_or_else(|| Arc::clone(known.push_mut(value.into())))
}

/// A partly parsed media section.
struct SectionBuilder {
    section: Section,
    extensions: Vec<Extmap>,
    transport: TransportAttributes,
    simulcast: Option<Vec<String>>,
    sources: Vec<u32>,
    repairs: Vec<(u32, u32)>,
    codecs: Vec<Codec>,
    fmtps: Vec<(u8, String)>,
    feedbacks: Vec<(Option<u8>, Feedback)>,
}

impl Parser {
    fn malformed(&self, what: &'static str) -> ParseError {
        ParseError::Malformed {
            line: self.line,
            what,
        }
    }

    fn limit_exceeded(&self, what: &'static str) -> ParseError {
        ParseError::LimitExceeded {
            line: self.line,
            what,
        }
    }

    fn read_line(&mut self, line: &str) -> Result<(), ParseError> {
        // The BUNDLE group names every section.
        let bytes_max = if line.starts_with("a=group:") {
            8 * SECTIONS_MAX
        } else {
            LINE_BYTES_MAX
        };
        if line.len() > bytes_max {
            return Err(self.limit_exceeded("bytes in a line"));
        }
        let is_printable = |all: bool, byte: u8| all & matches!(byte, b' '..=b'~');
        if !line.bytes().fold(true, is_printable)
            && line.chars().any(|c| c.is_control() && c != '\t')
        {
            return Err(self.malformed("text: control character"));
        }
        let Some((key, value)) = line
            .split_at_checked(1)
            .filter(|(key, _)| *key != "=")
            .and_then(|(key, rest)| Some((key, rest.strip_prefix('=')?)))
        else {
            return Err(self.malformed("line: expected <letter>=<value>"));
        };
        if !self.versioned {
            if key != "v" || value.trim() != "0" {
                return Err(ParseError::Version);
            }
            self.versioned = true;
            return Ok(());
        }
        if value.starts_with("candidate:") {
            self.candidates += 1;
            if self.candidates > CANDIDATES_MAX {
                return Err(self.limit_exceeded("candidates"));
            }
            return Ok(());
        }
        self.lines += 1;
        if self.lines > SECTION_LINES_MAX {
            return Err(self.limit_exceeded("lines in a section"));
        }
        match key {
            "m" => self.read_media(value),
            "a" => {
                let (name, value) = value.split_once(':').unwrap_or((value, ""));
                self.read_attribute(name, value.trim())
            }
            // The engine does not use the origin, name, timing, connection and bandwidth lines.
            _ => Ok(()),
        }
    }

    fn read_media(&mut self, value: &str) -> Result<(), ParseError> {
        self.close_section()?;
        self.lines = 0;
        self.candidates = 0;
        if self.sections.len() >= SECTIONS_MAX {
            return Err(ParseError::TooManySections);
        }
        let mut words = value.split_ascii_whitespace();
        let (Some(media), Some(port), Some(protocol)) = (words.next(), words.next(), words.next())
        else {
            return Err(self.malformed("m= line"));
        };
        // Ignore a port count, as in `9/2`.
        let port = port.split('/').next().unwrap_or_default();
        let port = port
            .parse()
            .map_err(|_| self.malformed("port in the m= line"))?;
        let formats: Vec<String> = words.take(FORMATS_MAX + 1).map(str::to_owned).collect();
        if formats.len() > FORMATS_MAX {
            return Err(self.limit_exceeded("formats in the m= line"));
        }
        let media = match media {
            "audio" => Media::Audio,
            "video" => Media::Video,
            "application" => Media::Application,
            other => Media::Other(other.to_owned()),
        };
        self.current = Some(SectionBuilder {
            section: Section {
                media,
                port,
                bundle_only: false,
                protocol: protocol.to_owned(),
                formats: share(&mut self.shared.formats, formats),
                mid: String::new(),
                direction: self.direction,
                msid: None,
                codecs: Arc::default(),
                extensions: Arc::default(),
                rids: Vec::new(),
                ssrcs: Vec::new(),
                rtcp_mux: false,
                transport: Arc::default(),
                sctp_port: None,
                sctp_init: None,
                max_message_size: None,
            },
            extensions: Vec::new(),
            transport: TransportAttributes::default(),
            simulcast: None,
            sources: Vec::new(),
            repairs: Vec::new(),
            codecs: Vec::new(),
            fmtps: Vec::new(),
            feedbacks: Vec::new(),
        });
        Ok(())
    }

    fn read_attribute(&mut self, name: &str, value: &str) -> Result<(), ParseError> {
        if let Some(direction) = direction(name) {
            match &mut self.current {
                Some(builder) => builder.section.direction = direction,
                None => self.direction = direction,
            }
            return Ok(());
        }
        if self.read_transport(name, value)? {
            return Ok(());
        }
        let line = self.line;
        match &mut self.current {
            Some(builder) => builder.read_attribute(line, name, value),
            None => {
                if name == "group" {
                    let mut words = value.split_ascii_whitespace();
                    if words.next() == Some("BUNDLE") {
                        self.bundle = words.take(SECTIONS_MAX).map(str::to_owned).collect();
                    }
                } else if name == "ice-lite" {
                    self.ice_lite = true;
                } else if name == "extmap-allow-mixed" {
                    self.allows_mixed = true;
                }
                Ok(())
            }
        }
    }

    /// Parses an ICE or DTLS attribute at session or media level. Returns false for other
    /// attributes.
    fn read_transport(&mut self, name: &str, value: &str) -> Result<bool, ParseError> {
        let malformed = |what| ParseError::Malformed {
            line: self.line,
            what,
        };
        let target = match &mut self.current {
            Some(builder) => &mut builder.transport,
            None => &mut self.transport,
        };
        match name {
            "ice-ufrag" | "ice-pwd" => {
                let shortest = if name == "ice-ufrag" { 4 } else { 22 };
                let legal = |b: u8| {
                    b.is_ascii_alphanumeric() || matches!(b, b'+' | b'/' | b'-' | b'_' | b'=')
                };
                if value.len() < shortest
                    || value.len() > CREDENTIAL_BYTES_MAX
                    || !value.bytes().all(legal)
                {
                    return Err(malformed("ICE credential"));
                }
                if name == "ice-ufrag" {
                    target.ufrag = Some(value.to_owned());
                } else {
                    target.pwd = Some(value.to_owned());
                }
            }
            "fingerprint" => {
                let (hash, digest) = value
                    .split_once(' ')
                    .ok_or_else(|| malformed("fingerprint"))?;
                // Ignore fingerprints that do not use SHA-256.
                if hash.eq_ignore_ascii_case("sha-256") {
                    let digest = digest
                        .trim()
                        .parse()
                        .map_err(|_| malformed("fingerprint"))?;
                    target.fingerprint = Some(digest);
                }
            }
            "setup" => {
                target.setup = Some(match value {
                    "active" => Setup::Active,
                    "passive" => Setup::Passive,
                    "actpass" => Setup::ActPass,
                    _ => return Err(malformed("setup")),
                });
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn close_section(&mut self) -> Result<(), ParseError> {
        let Some(builder) = self.current.take() else {
            return Ok(());
        };
        let section = builder.finish(&mut self.shared);
        if section.mid.is_empty() {
            return Err(ParseError::NoMid {
                index: self.sections.len(),
            });
        }
        self.sections.push(section);
        Ok(())
    }

    fn finish(mut self) -> Result<Description, ParseError> {
        if !self.versioned {
            return Err(ParseError::Version);
        }
        self.close_section()?;
        let mids: HashSet<_> = self.sections.iter().map(|one| &one.mid).collect();
        if mids.len() < self.sections.len() {
            return Err(ParseError::DuplicateMid);
        }
        Ok(Description {
            bundle: self.bundle,
            ice_lite: self.ice_lite,
            allows_mixed: self.allows_mixed,
            transport: self.transport,
            sections: self.sections,
        })
    }
}

impl SectionBuilder {
    fn read_attribute(&mut self, line: usize, name: &str, value: &str) -> Result<(), ParseError> {
        let malformed = |what| ParseError::Malformed { line, what };
        let limit_exceeded = |what| ParseError::LimitExceeded { line, what };
        let section = &mut self.section;
        match name {
            "mid" => {
                if !is_name(value, false) {
                    return Err(malformed("mid"));
                }
                section.mid = value.to_owned();
            }
            "msid" => {
                let mut words = value.split_ascii_whitespace();
                let stream = words.next().ok_or_else(|| malformed("msid"))?;
                if section.msid.is_none() {
                    section.msid = Some(Msid {
                        stream: stream.to_owned(),
                        track: words.next().unwrap_or_default().to_owned(),
                    });
                }
            }
            "rtpmap" => {
                if self.codecs.len() >= FORMATS_MAX {
                    return Err(limit_exceeded("rtpmaps"));
                }
                let codec = rtpmap(value).ok_or_else(|| malformed("rtpmap"))?;
                if self.codecs.iter().any(|other| other.pt == codec.pt) {
                    return Err(malformed("rtpmap: payload type given twice"));
                }
                self.codecs.push(codec);
            }
            "fmtp" => {
                // Ignore the non-numeric formats of data sections.
                if let Some((pt, parameters)) = value.split_once(' ')
                    && let Some(pt) = payload_type(pt)
                {
                    if self.fmtps.len() >= FORMATS_MAX {
                        return Err(limit_exceeded("fmtps"));
                    }
                    self.fmtps.push((pt, parameters.trim().to_owned()));
                }
            }
            "rtcp-fb" => {
                let (pt, what) = value.split_once(' ').ok_or_else(|| malformed("rtcp-fb"))?;
                let pt = match pt {
                    "*" => None,
                    pt => Some(payload_type(pt).ok_or_else(|| malformed("rtcp-fb"))?),
                };
                self.feedbacks.push((pt, feedback(what)));
            }
            "extmap" => {
                if self.extensions.len() >= EXTENSIONS_MAX {
                    return Err(limit_exceeded("extmaps"));
                }
                self.extensions
                    .push(extmap(value).ok_or_else(|| malformed("extmap"))?);
            }
            "rid" => {
                let mut words = value.split_ascii_whitespace();
                let rid = words.next().filter(|rid| is_name(rid, true));
                let rid = rid.ok_or_else(|| malformed("rid"))?;
                if words.next() == Some("send") {
                    if section.rids.len() >= RIDS_MAX {
                        return Err(limit_exceeded("rids"));
                    }
                    if section.rids.iter().any(|other| other == rid) {
                        return Err(malformed("rid: given twice"));
                    }
                    section.rids.push(rid.to_owned());
                }
            }
            "simulcast" => self.simulcast = simulcast_send(value),
            "ssrc" => {
                let ssrc = value
                    .split_ascii_whitespace()
                    .next()
                    .and_then(|ssrc| ssrc.parse().ok());
                let ssrc = ssrc.ok_or_else(|| malformed("ssrc"))?;
                if !self.sources.contains(&ssrc) {
                    if self.sources.len() >= SSRCS_MAX {
                        return Err(limit_exceeded("ssrcs"));
                    }
                    self.sources.push(ssrc);
                }
            }
            "ssrc-group" => {
                let mut words = value.split_ascii_whitespace();
                if words.next() == Some("FID") {
                    let mut ssrc = || words.next().and_then(|word| word.parse().ok());
                    let (Some(media), Some(repair)) = (ssrc(), ssrc()) else {
                        return Err(malformed("ssrc-group"));
                    };
                    if self.repairs.len() >= SSRCS_MAX {
                        return Err(limit_exceeded("ssrc-groups"));
                    }
                    self.repairs.push((media, repair));
                }
            }
            "rtcp-xr" if value.split(' ').any(|one| one.starts_with("rcvr-rtt=all")) => {
                self.feedbacks.push((
                    None,
                    Feedback {
                        receiver_rtt: true,
                        ..Feedback::default()
                    },
                ));
            }
            "rtcp-mux" => section.rtcp_mux = true,
            "bundle-only" => section.bundle_only = true,
            "sctp-port" => {
                section.sctp_port = Some(value.parse().map_err(|_| malformed("sctp-port"))?);
            }
            "sctp-init" => section.sctp_init = Some(value.to_owned()),
            "max-message-size" => {
                let size = value.parse().map_err(|_| malformed("max-message-size"))?;
                section.max_message_size = Some(size);
            }
            _ => {}
        }
        Ok(())
    }

    fn finish(mut self, shared: &mut Shared) -> Section {
        let mut section = self.section;
        // Index by payload type, so that merging takes linear time.
        let mut indices = [usize::MAX; PAYLOAD_TYPES];
        for (index, codec) in self.codecs.iter().enumerate() {
            indices[usize::from(codec.pt)] = index;
        }
        for (pt, parameters) in self.fmtps {
            match self.codecs.get_mut(indices[usize::from(pt)]) {
                Some(codec) if codec.fmtp.is_empty() => codec.fmtp = parameters,
                Some(codec) => codec.fmtp.extend([";", &parameters]),
                None => {}
            }
        }
        let mut for_all = Feedback::default();
        for (pt, feedback) in self.feedbacks {
            match pt {
                None => for_all = for_all.union(feedback),
                Some(pt) => {
                    if let Some(codec) = self.codecs.get_mut(indices[usize::from(pt)]) {
                        codec.feedback = codec.feedback.union(feedback);
                    }
                }
            }
        }
        let mut unlisted: Vec<_> = self.codecs.into_iter().map(Some).collect();
        let listed = section.formats.iter().filter_map(|format| {
            let index = indices[usize::from(payload_type(format)?)];
            let mut codec = unlisted.get_mut(index)?.take()?;
            codec.feedback = codec.feedback.union(for_all);
            Some(codec)
        });
        section.codecs = share(&mut shared.codecs, Vec::from_iter(listed));
        section.extensions = share(&mut shared.extensions, self.extensions);
        section.transport = share(&mut shared.transports, self.transport);
        if let Some(order) = self.simulcast {
            let known = std::mem::take(&mut section.rids);
            section.rids = order
                .into_iter()
                .filter(|rid| known.contains(rid))
                .collect();
        }
        let repairs = self.repairs;
        section.ssrcs = self
            .sources
            .into_iter()
            .filter(|ssrc| !repairs.iter().any(|(_, repair)| repair == ssrc))
            .map(|ssrc| SsrcPair {
                ssrc,
                repair: repairs
                    .iter()
                    .find(|(media, _)| *media == ssrc)
                    .map(|(_, repair)| *repair),
            })
            .collect();
        section
    }
}

impl Feedback {
    fn union(self, other: Self) -> Self {
        Self {
            nack: self.nack || other.nack,
            pli: self.pli || other.pli,
            fir: self.fir || other.fir,
            remb: self.remb || other.remb,
            transport_cc: self.transport_cc || other.transport_cc,
            receiver_rtt: self.receiver_rtt || other.receiver_rtt,
        }
    }
}

fn direction(name: &str) -> Option<Direction> {
    Some(match name {
        "sendrecv" => Direction::SendRecv,
        "sendonly" => Direction::SendOnly,
        "recvonly" => Direction::RecvOnly,
        "inactive" => Direction::Inactive,
        _ => return None,
    })
}

/// Validates a mid (printable ASCII) or a rid (letters, digits, `-` and `_`).
fn is_name(text: &str, is_rid: bool) -> bool {
    let legal = |b: u8| {
        if is_rid {
            b.is_ascii_alphanumeric() || b == b'-' || b == b'_'
        } else {
            b.is_ascii_graphic()
        }
    };
    !text.is_empty() && text.len() <= NAME_BYTES_MAX && text.bytes().all(legal)
}

fn payload_type(text: &str) -> Option<u8> {
    text.parse()
        .ok()
        .filter(|pt| usize::from(*pt) < PAYLOAD_TYPES)
}

fn rtpmap(value: &str) -> Option<Codec> {
    let (pt, encoding) = value.split_once(' ')?;
    let mut parts = encoding.trim().split('/');
    let name = parts.next().filter(|name| !name.is_empty())?;
    let clock_rate = parts.next()?.parse().ok()?;
    let channels = match parts.next() {
        Some(channels) => channels.parse().ok()?,
        None => 1,
    };
    Some(Codec {
        pt: payload_type(pt)?,
        name: name.to_owned(),
        clock_rate,
        channels,
        fmtp: String::new(),
        feedback: Feedback::default(),
    })
}

fn feedback(what: &str) -> Feedback {
    let mut feedback = Feedback::default();
    match what.trim() {
        "nack" => feedback.nack = true,
        "nack pli" => feedback.pli = true,
        "ccm fir" => feedback.fir = true,
        "goog-remb" => feedback.remb = true,
        "transport-cc" => feedback.transport_cc = true,
        _ => {}
    }
    feedback
}

fn extmap(value: &str) -> Option<Extmap> {
    let (id, rest) = value.split_once(' ')?;
    let id = id.split('/').next()?.parse().ok().filter(|id| *id > 0)?;
    let uri = rest.split_ascii_whitespace().next()?;
    Some(Extmap {
        id,
        uri: uri.to_owned(),
    })
}

/// Returns the `send` rids of `a=simulcast`: each stream's first alternative, without the `~`
/// prefix.
fn simulcast_send(value: &str) -> Option<Vec<String>> {
    let mut words = value.split_ascii_whitespace();
    while let Some(word) = words.next() {
        let list = words.next()?;
        if word == "send" {
            let first = |stream: &str| {
                let first = stream.split(',').next().unwrap_or_default();
                first.trim_start_matches('~').to_owned()
            };
            return Some(list.split(';').map(first).take(RIDS_MAX).collect());
        }
    }
    None
}

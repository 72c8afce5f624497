//! Serializes the server's SDP offers and answers.
//!
//! An ICE-lite agent has all its candidates in advance. They are listed in the first bundled media
//! section, followed by `a=end-of-candidates`.

use std::fmt::Write as _;

use super::codec::Accepted;
use super::extension::Extension;
use super::{Direction, Media, Msid, Setup};
use crate::peer::dtls::Fingerprint;
use crate::peer::ice::{Candidate, candidate};

/// The contents of a local SDP offer or answer, before serialization.
#[derive(Debug)]
pub struct Outgoing<'a> {
    /// Session id of the `o=` line, constant per peer connection.
    pub session: u64,
    /// Session version of the `o=` line, incremented for each description.
    pub version: u64,
    /// The engine's ICE user name fragment.
    pub ufrag: &'a str,
    /// The engine's ICE password.
    pub pwd: &'a str,
    /// SHA-256 of the cluster's certificate.
    pub fingerprint: Fingerprint,
    /// The `a=setup` value: the node's DTLS role in an answer, or `actpass` in an offer.
    pub setup: Setup,
    /// Whether to write `a=extmap-allow-mixed`. Set in offers, and in answers if it was offered.
    pub allows_mixed: bool,
    /// The engine's ICE candidates, in order of preference.
    pub candidates: &'a [Candidate],
    /// The mid of the section that has the transport (RFC 8843 §7.3.1).
    pub bundle_tag: &'a str,
    /// Media sections, in order.
    pub sections: Vec<OutgoingSection>,
}

/// A media section to be written.
#[derive(Debug)]
pub struct OutgoingSection {
    /// The `a=mid` value.
    pub mid: String,
    /// The section's content.
    pub body: Body,
}

/// The content of an outgoing media section.
#[derive(Debug)]
pub enum Body {
    /// A rejected section, which echoes the offered `m=` line with port 0.
    Rejected {
        /// The offered media type.
        media: Media,
        /// The transport protocol of the offered `m=` line.
        protocol: String,
        /// The first format of the offered `m=` line.
        format: String,
    },
    /// An `m=application` section for data channels.
    Data {
        /// SCTP port.
        port: u16,
        /// Maximum accepted message size in bytes.
        message_bytes_max: u64,
        /// The node's SCTP INIT chunk in base64, if it replaces the handshake.
        init: Option<String>,
    },
    /// An `m=audio` or `m=video` section.
    Media(Box<MediaBody>),
}

/// The content of an outgoing audio or video section.
#[derive(Debug)]
pub struct MediaBody {
    /// The media type of the `m=` line: audio or video.
    pub media: Media,
    /// The transport protocol of the `m=` line, as in the SDP offer.
    pub protocol: String,
    /// The direction from the engine's point of view.
    pub direction: Direction,
    /// Payload types in order of preference.
    pub codecs: Vec<Accepted>,
    /// The RTP header extensions with their `a=extmap` ids.
    pub extensions: Vec<(Extension, u8)>,
    /// The accepted simulcast rids, in the offer's order.
    pub rids: Vec<String>,
    /// The track that the engine sends on this section, if any.
    pub source: Option<Source>,
}

/// A track sent by the engine.
#[derive(Debug)]
pub struct Source {
    /// The stream id and track id.
    pub msid: Msid,
    /// The media SSRC.
    pub ssrc: u32,
    /// The RTX SSRC.
    pub repair: Option<u32>,
    /// The RTCP CNAME, shared by all tracks that play in sync.
    pub cname: String,
}

/// Serializes a description, with CRLF line endings.
#[must_use]
pub fn write(outgoing: &Outgoing<'_>) -> String {
    let mut text = String::with_capacity(512 + outgoing.sections.len() * 1536);
    write_session(&mut text, outgoing);
    let credentials = credentials(outgoing);
    for section in &outgoing.sections {
        let candidates = (section.mid == outgoing.bundle_tag).then_some(outgoing.candidates);
        match &section.body {
            Body::Rejected {
                media,
                protocol,
                format,
            } => {
                line(
                    &mut text,
                    format_args!("m={} 0 {protocol} {format}", media.as_str()),
                );
                line(&mut text, format_args!("c=IN IP4 0.0.0.0"));
                line(&mut text, format_args!("a=mid:{}", section.mid));
                line(&mut text, format_args!("a=inactive"));
            }
            Body::Data {
                port,
                message_bytes_max,
                init,
            } => {
                line(
                    &mut text,
                    format_args!("m=application 9 UDP/DTLS/SCTP webrtc-datachannel"),
                );
                write_transport(&mut text, &credentials, &section.mid, candidates);
                line(&mut text, format_args!("a=sctp-port:{port}"));
                if let Some(init) = init {
                    line(&mut text, format_args!("a=sctp-init:{init}"));
                }
                line(
                    &mut text,
                    format_args!("a=max-message-size:{message_bytes_max}"),
                );
            }
            Body::Media(body) => {
                write_media(&mut text, body);
                write_transport(&mut text, &credentials, &section.mid, candidates);
                write_media_attributes(&mut text, body);
            }
        }
    }
    text
}

fn write_session(text: &mut String, outgoing: &Outgoing<'_>) {
    line(text, format_args!("v=0"));
    let session = outgoing.session;
    let version = outgoing.version;
    line(
        text,
        format_args!("o=- {session} {version} IN IP4 127.0.0.1"),
    );
    line(text, format_args!("s=-"));
    line(text, format_args!("t=0 0"));
    line(text, format_args!("a=ice-lite"));
    text.push_str("a=group:BUNDLE");
    let mut sections: Vec<_> = outgoing.sections.iter().collect();
    sections.sort_by_key(|section| section.mid != outgoing.bundle_tag);
    for section in sections {
        if !matches!(section.body, Body::Rejected { .. }) {
            text.push(' ');
            text.push_str(&section.mid);
        }
    }
    text.push_str("\r\n");
    if outgoing.allows_mixed {
        line(text, format_args!("a=extmap-allow-mixed"));
    }
    line(text, format_args!("a=msid-semantic: WMS *"));
}

fn write_transport(
    text: &mut String,
    credentials: &str,
    mid: &str,
    candidates: Option<&[Candidate]>,
) {
    line(text, format_args!("c=IN IP4 0.0.0.0"));
    line(text, format_args!("a=mid:{mid}"));
    text.push_str(credentials);
    if let Some(candidates) = candidates {
        for (index, address) in candidates.iter().enumerate() {
            line(text, format_args!("a={}", candidate(index, *address)));
        }
        line(text, format_args!("a=end-of-candidates"));
    }
}

/// Returns the ICE and DTLS lines, which each section repeats.
fn credentials(outgoing: &Outgoing<'_>) -> String {
    let mut lines = String::new();
    let text = &mut lines;
    line(text, format_args!("a=ice-ufrag:{}", outgoing.ufrag));
    line(text, format_args!("a=ice-pwd:{}", outgoing.pwd));
    line(
        text,
        format_args!("a=fingerprint:sha-256 {}", outgoing.fingerprint),
    );
    line(text, format_args!("a=setup:{}", outgoing.setup.as_str()));
    lines
}

fn write_media(text: &mut String, body: &MediaBody) {
    append(
        text,
        format_args!("m={} 9 {}", body.media.as_str(), body.protocol),
    );
    for codec in &body.codecs {
        append(text, format_args!(" {}", codec.pt));
        if let Some(rtx) = codec.rtx_pt {
            append(text, format_args!(" {rtx}"));
        }
    }
    text.push_str("\r\n");
}

fn write_media_attributes(text: &mut String, body: &MediaBody) {
    for (extension, id) in &body.extensions {
        line(text, format_args!("a=extmap:{id} {}", extension.uri()));
    }
    line(text, format_args!("a={}", body.direction.as_str()));
    if let Some(source) = &body.source {
        let Msid { stream, track } = &source.msid;
        line(text, format_args!("a=msid:{stream} {track}"));
    }
    line(text, format_args!("a=rtcp-mux"));
    line(text, format_args!("a=rtcp-rsize"));
    if body.codecs.iter().any(|codec| codec.feedback.receiver_rtt) {
        line(text, format_args!("a=rtcp-xr:rcvr-rtt=all"));
    }
    for codec in &body.codecs {
        write_codec(text, codec);
    }
    if !body.rids.is_empty() {
        for rid in &body.rids {
            line(text, format_args!("a=rid:{rid} recv"));
        }
        line(
            text,
            format_args!("a=simulcast:recv {}", body.rids.join(";")),
        );
    }
    if let Some(source) = &body.source {
        write_source(text, source);
    }
}

fn write_codec(text: &mut String, codec: &Accepted) {
    let Accepted {
        pt,
        name,
        clock_rate,
        ..
    } = codec;
    if codec.channels > 1 {
        line(
            text,
            format_args!("a=rtpmap:{pt} {name}/{clock_rate}/{}", codec.channels),
        );
    } else {
        line(text, format_args!("a=rtpmap:{pt} {name}/{clock_rate}"));
    }
    let feedback = codec.feedback;
    for (agreed, name) in [
        (feedback.remb, "goog-remb"),
        (feedback.transport_cc, "transport-cc"),
        (feedback.fir, "ccm fir"),
        (feedback.nack, "nack"),
        (feedback.pli, "nack pli"),
    ] {
        if agreed {
            line(text, format_args!("a=rtcp-fb:{pt} {name}"));
        }
    }
    if !codec.fmtp.is_empty() {
        line(text, format_args!("a=fmtp:{pt} {}", codec.fmtp));
    }
    if let Some(rtx) = codec.rtx_pt {
        line(text, format_args!("a=rtpmap:{rtx} rtx/{clock_rate}"));
        line(text, format_args!("a=fmtp:{rtx} apt={pt}"));
    }
}

fn write_source(text: &mut String, source: &Source) {
    let Source { ssrc, cname, .. } = source;
    if let Some(repair) = source.repair {
        line(text, format_args!("a=ssrc-group:FID {ssrc} {repair}"));
    }
    for ssrc in [Some(*ssrc), source.repair].into_iter().flatten() {
        let Msid { stream, track } = &source.msid;
        line(text, format_args!("a=ssrc:{ssrc} cname:{cname}"));
        line(text, format_args!("a=ssrc:{ssrc} msid:{stream} {track}"));
    }
}

fn line(text: &mut String, arguments: std::fmt::Arguments<'_>) {
    append(text, arguments);
    text.push_str("\r\n");
}

fn append(text: &mut String, arguments: std::fmt::Arguments<'_>) {
    text.write_fmt(arguments)
        .expect("writing to a String does not fail");
}

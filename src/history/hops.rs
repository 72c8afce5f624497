//! The stored form of a visit's hops, which takes half the bytes of the form that nodes exchange.
//!
//! An interval is 15 numbers in CBOR, and its times count from the previous one's end.

use flotilla_control::stats::{HopHistory, Hops, Interval, TrackHistory};
use flotilla_model::id::{NodeId, UnixMillis};
use minicbor::encode::{self, Encoder};
use minicbor::{Decoder, decode};

type Writer = Encoder<Vec<u8>>;
type Written = Result<(), encode::Error<std::convert::Infallible>>;

/// Encodes the hops of a visit that has begun `at`.
pub(crate) fn pack(hops: &Hops, at: u64) -> Vec<u8> {
    let mut to = Encoder::new(Vec::new());
    let mut write = || -> Written {
        pack_hop(&mut to, &hops.uplink, at)?;
        pack_hop(&mut to, &hops.downlink, at)?;
        to.encode(hops.relays.len())?;
        (hops.relays.iter()).try_for_each(|(from, hop)| pack_hop(to.encode(from)?, hop, at))
    };
    write().expect("writing to memory cannot fail");
    to.into_writer()
}

fn pack_hop(to: &mut Writer, hop: &HopHistory, at: u64) -> Written {
    to.encode(hop.series.len())?;
    let mut previous = at;
    for interval in &hop.series {
        pack_interval(to, interval, previous)?;
        previous = interval.end.0;
    }
    to.encode(hop.tracks.len())?;
    for one in &hop.tracks {
        to.encode((&one.track, one.kind, one.source, one.layer, one.reason))?;
        pack_interval(to, &one.total, at)?;
    }
    Ok(())
}

fn pack_interval(to: &mut Writer, one: &Interval, previous: u64) -> Written {
    let length = one.end.0.wrapping_sub(one.start.0);
    for difference in [
        one.start.0.wrapping_sub(previous),
        length,
        length.wrapping_sub(one.duration_ms.into()),
    ] {
        to.i64(difference.cast_signed())?;
    }
    to.u64(one.bytes)?.u32(one.packets)?;
    to.i32(one.packets.wrapping_sub(one.expected).cast_signed())?;
    to.u32(one.lost)?.u32(one.nacks)?.u32(one.plis)?;
    to.u16(one.loss_permille_max)?.encode(one.rtt_ms)?;
    to.encode(one.jitter_ms)?.encode(one.estimate_bps)?;
    to.u32(one.bad_ms)?.encode(one.symptom)?.ok()
}

/// Decodes the detail of a visit that has begun `at`.
///
/// # Errors
/// The bytes are damaged.
pub fn unpack(bytes: &[u8], at: u64) -> Result<Hops, decode::Error> {
    let from = &mut Decoder::new(bytes);
    Ok(Hops {
        uplink: unpack_hop(from, at)?,
        downlink: unpack_hop(from, at)?,
        relays: (0..from.u32()?)
            .map(|_| Ok((NodeId(from.u64()?), unpack_hop(from, at)?)))
            .collect::<Result<_, decode::Error>>()?,
    })
}

fn unpack_hop(from: &mut Decoder<'_>, at: u64) -> Result<HopHistory, decode::Error> {
    let mut hop = HopHistory::default();
    for _ in 0..from.u32()? {
        let previous = hop.series.last().map_or(at, |one| one.end.0);
        hop.series.push(unpack_interval(from, previous)?);
    }
    for _ in 0..from.u32()? {
        let (track, kind, source, layer, reason) = from.decode()?;
        let total = unpack_interval(from, at)?;
        hop.tracks.push(TrackHistory {
            track,
            kind,
            source,
            layer,
            reason,
            latest: total,
            total,
        });
    }
    Ok(hop)
}

fn unpack_interval(from: &mut Decoder<'_>, previous: u64) -> Result<Interval, decode::Error> {
    let start = previous.wrapping_add_signed(from.i64()?);
    let length = from.i64()?;
    let duration_ms = length.wrapping_sub(from.i64()?) as u32;
    let bytes = from.u64()?;
    let packets = from.u32()?;
    Ok(Interval {
        start: UnixMillis(start),
        end: UnixMillis(start.wrapping_add_signed(length)),
        duration_ms,
        bytes,
        packets,
        expected: packets.wrapping_sub(from.i32()?.cast_unsigned()),
        lost: from.u32()?,
        nacks: from.u32()?,
        plis: from.u32()?,
        loss_permille_max: from.u16()?,
        rtt_ms: from.decode()?,
        jitter_ms: from.decode()?,
        estimate_bps: from.decode()?,
        bad_ms: from.u32()?,
        symptom: from.decode()?,
    })
}

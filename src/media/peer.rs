//! The protocol stack of one peer connection.
//!
//! `demux` classifies each datagram as STUN, DTLS, RTP or RTCP. `transport` combines ICE, DTLS and
//! SCTP, and reports their events to the engine. `srtp` decrypts RTP and RTCP for the router.

pub mod credit;
pub mod demux;
pub mod dtls;
pub mod ice;
pub mod negotiation;
pub mod sctp;
pub mod sdp;
pub mod snapshot;
pub mod srtp;
pub mod transport;

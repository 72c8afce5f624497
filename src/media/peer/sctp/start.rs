//! Starts a connection's first SCTP association without waiting for the client's INIT.
//!
//! With SNAP (draft-hancke-tsvwg-snap), offer and answer carry the INIT chunks, and no handshake runs.
//! Otherwise a node that makes a DTLS False Start sends its INIT with its Finished.

use std::time::Instant;

use bytes::Bytes;
use rtc_sctp::{ClientConfig, LocalInit, RemoteInit};

use super::{AssociationRestart, PEER, Sctp, Session, contain, transport_config, wire};

/// After this many INITs of the client, the node gives up its own handshake.
const IGNORED_INITS_MAX: u8 = 3;

/// How the first association starts.
pub(super) enum Start {
    /// DTLS has no keys yet.
    Undecided,
    /// The INIT chunks were exchanged in SDP.
    Exchanged(Box<Inits>),
    /// The node has sent its INIT, and has ignored this many of the client.
    Initiated { ignored: u8 },
    /// The association has started, or the client or a takeover will start it.
    Done,
}

/// The INIT chunks of both ends.
pub(super) struct Inits {
    ours: LocalInit,
    theirs: RemoteInit,
    their_chunk: Vec<u8>,
}

impl Sctp {
    /// Takes the client's INIT chunk from its SDP, and returns this node's. Returns `None` if the
    /// chunk is malformed, or the association starts in another way.
    pub(in crate::peer) fn accept_init(&mut self, chunk: &[u8]) -> Option<Bytes> {
        if !matches!(self.start, Start::Undecided) {
            return None;
        }
        let theirs = contain("sctp", || RemoteInit::parse(chunk)).ok()?.ok()?;
        let ours = LocalInit::generate(&transport_config(&self.limits));
        let our_chunk = ours.chunk_bytes();
        self.start = Start::Exchanged(Box::new(Inits {
            ours,
            theirs,
            their_chunk: chunk.to_vec(),
        }));
        Some(our_chunk)
    }

    /// Leaves the start to a takeover, because the client already has an association.
    pub(super) fn skip_start(&mut self) {
        if matches!(self.start, Start::Undecided) {
            self.start = Start::Done;
        }
    }

    /// Starts the first association once DTLS can send. Without SNAP, the node sends an INIT only if it `initiates`.
    pub(in crate::peer) fn start(&mut self, now: Instant, initiates: bool) {
        match std::mem::replace(&mut self.start, Start::Done) {
            Start::Exchanged(inits) => self.start_exchanged(now, *inits),
            Start::Undecided if initiates => {
                self.start = Start::Initiated { ignored: 0 };
                self.restart = Some(AssociationRestart::new(&[]));
                self.restart_association(now);
            }
            Start::Undecided => {}
            other => self.start = other,
        }
    }

    fn start_exchanged(&mut self, now: Instant, inits: Inits) {
        let our_chunk = inits.ours.chunk_bytes();
        let config = ClientConfig::new(transport_config(&self.limits));
        let endpoint = &mut self.endpoint;
        let begun = contain("sctp", || {
            endpoint.connect_with_snap(config, PEER, inits.ours, &inits.theirs)
        });
        let chunks = wire::parse(&inits.their_chunk).zip(wire::parse(&our_chunk));
        let (Ok(Ok((handle, association))), Some((theirs, ours))) = (begun, chunks) else {
            return;
        };
        self.tracker.note_exchanged(&theirs, &ours);
        self.pending.push_back(Session {
            handle,
            association: Box::new(association),
        });
        self.promote(now);
        self.start_log(self.state().map(|state| state.our_tag));
        // The error serves only to count a discarded packet.
        let _ = self.drive(now);
    }

    /// Returns whether `packet` is an INIT that has crossed this node's own.
    ///
    /// rtc-sctp would answer it with a second association, and the client would then drop one of the two
    /// with its data. The client answers the node's INIT instead (RFC 9260 §5.2.1).
    /// See `tests/upstream/rtc-sctp-crossing-inits.sh`.
    pub(super) fn ignores_init(&mut self, packet: &[u8]) -> bool {
        let Start::Initiated { ignored } = &mut self.start else {
            return false;
        };
        if wire::chunks(packet).all(|chunk| chunk.kind != wire::INIT) {
            return false;
        }
        *ignored += 1;
        if *ignored <= IGNORED_INITS_MAX {
            return true;
        }
        self.start = Start::Done;
        self.restart = None;
        for session in std::mem::take(&mut self.pending) {
            self.forget(&session);
        }
        false
    }
}

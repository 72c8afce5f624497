//! What a forwarder keeps of a signal connection, so that it can attach the client to a new home.
//!
//! Frames pass unchanged, except for the home's [`Confirmation`]s. The client's frames stay here until they are confirmed.

use std::collections::VecDeque;
use std::num::NonZeroU64;

use bytes::{Bytes, BytesMut};
use flotilla_signal::wire::{self, Confirmation};

use crate::api::inflate::whole_frame;

/// Maximum bytes of unconfirmed frames. Beyond that, the client resumes after a takeover.
const UNCONFIRMED_MAX: usize = 512 * 1024;

/// The unconfirmed requests of one connection, and its credentials for a new home.
#[derive(Default)]
pub(super) struct Journal {
    /// The client's bytes after its last confirmed request.
    unconfirmed: Vec<u8>,
    /// Length of each whole request in `unconfirmed`, with the control frames before it.
    lengths: VecDeque<usize>,
    /// Bytes of `unconfirmed` that are whole frames, and how many of those follow the last request.
    parsed: (usize, usize),
    confirmed: Confirmation,
    token: Option<String>,
    is_abandoned: bool,
}

impl Journal {
    /// Records bytes from the client.
    pub(super) fn record(&mut self, bytes: &[u8]) {
        if self.is_abandoned || self.unconfirmed.len() + bytes.len() > UNCONFIRMED_MAX {
            return self.abandon();
        }
        self.unconfirmed.extend_from_slice(bytes);
        let (whole, trailing) = &mut self.parsed;
        while let Some((header, len)) = whole_frame(&self.unconfirmed[*whole..]) {
            *whole += len;
            *trailing += len;
            if header.ends_message() {
                self.lengths.push_back(std::mem::take(trailing));
            }
        }
    }

    /// Takes the whole frames from the home's bytes in `input`, and returns those for the client.
    pub(super) fn filter(&mut self, input: &mut BytesMut) -> Bytes {
        let mut output = Vec::new();
        while let Some((header, len)) = whole_frame(input) {
            let frame = input.split_to(len);
            let payload = &frame[header.length..];
            if header.is_binary() && !wire::is_leave(payload) {
                if let Some(confirmation) = Confirmation::decode(payload) {
                    self.confirm(confirmation);
                    continue;
                }
                self.token = wire::refreshed_token(payload).or(self.token.take());
            } else if !header.is_keepalive() {
                self.abandon();
            }
            output.extend_from_slice(&frame);
        }
        if input.is_empty() {
            *input = BytesMut::new();
        }
        output.into()
    }

    /// Returns the token and the digest for a new home, or `None` if the client must resume.
    pub(super) fn credentials(&self) -> Option<(String, NonZeroU64)> {
        if self.is_abandoned {
            return None;
        }
        self.token.clone().zip(self.confirmed.digest)
    }

    /// Starts a connection to a new home. Returns the bytes that it must get first.
    pub(super) fn restart(&mut self) -> Vec<u8> {
        self.confirmed = Confirmation::default();
        self.unconfirmed.clone()
    }

    fn confirm(&mut self, confirmation: Confirmation) {
        let new = self.confirmed.requests..confirmation.requests;
        let len: usize = new.map_while(|_| self.lengths.pop_front()).sum();
        self.unconfirmed = self.unconfirmed.split_off(len);
        self.parsed.0 -= len;
        self.confirmed = confirmation;
    }

    /// Stops recording, because the connection will not continue on another home.
    fn abandon(&mut self) {
        *self = Self {
            is_abandoned: true,
            ..Self::default()
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: [u8; 6] = [0x82, 4, 0x82, 1, 1, b't'];

    fn confirmation(requests: u64, digest: u64) -> Vec<u8> {
        [
            &[0x82, 17][..],
            &Confirmation {
                requests,
                digest: NonZeroU64::new(digest),
            }
            .encode(),
        ]
        .concat()
    }

    fn confirmed_journal(requests: &[u8], count: u64) -> Journal {
        let mut journal = Journal::default();
        requests.chunks(1).for_each(|byte| journal.record(byte));
        let mut input =
            BytesMut::from(&[&TOKEN, &confirmation(count, 7)[..], &TOKEN[..3]].concat()[..]);
        assert_eq!(
            journal.filter(&mut input),
            TOKEN[..],
            "only whole responses reach the client"
        );
        assert_eq!(
            journal
                .credentials()
                .map(|(token, digest)| (token, digest.get())),
            Some(("t".into(), 7))
        );
        journal
    }

    #[test]
    fn new_home_gets_exactly_the_unconfirmed_bytes() {
        let fragments_around_a_pong = [0x02, 1, b'a', 0x8a, 0, 0x80, 1, b'b'];
        let whole_and_partial = [0x82, 1, b'c', 0x82, 9, b'd'];
        let mut journal = confirmed_journal(
            &[&fragments_around_a_pong[..], &whole_and_partial].concat(),
            1,
        );
        assert_eq!(journal.restart(), whole_and_partial);
        journal.filter(&mut confirmation(1, 7)[..].into());
        assert_eq!(journal.restart(), whole_and_partial[3..]);
    }

    #[test]
    fn client_must_resume_after_an_open_offer_a_leave_a_close_frame_or_too_many_requests() {
        for response in [&confirmation(0, 0)[..], &[0x82, 2, 0x42, 0], &[0x88, 0]] {
            let mut journal = confirmed_journal(&[], 0);
            journal.filter(&mut response.into());
            assert_eq!(journal.credentials(), None);
        }
        let mut journal = confirmed_journal(&[], 0);
        journal.record(&vec![0; UNCONFIRMED_MAX + 1]);
        assert_eq!(journal.credentials(), None);
    }
}

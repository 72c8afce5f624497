//! Checks takeover safety on captured packets, without decrypting them.
//!
//! [`capture`] runs tcpdump on the bridge and reads its output. [`checker`] verifies that no SRTP
//! index is reused under one key, and that a previous home never sends after the new home.

pub(crate) mod capture;
pub(crate) mod checker;
pub(crate) mod packet;

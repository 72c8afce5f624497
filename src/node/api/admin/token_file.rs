//! How a command on a node's machine finds the admin token that the node has generated.
//!
//! The command sends a challenge. The node's refusal names the token's file, whose mode decides which users can
//! read it. Any process could listen on a port and name any file, so the node also proves that it knows the token.
//! The challenge keeps that proof from being replayed, and the node's address in it from being relayed.

use std::io::Read as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use aws_lc_rs::hmac;
use serde::{Deserialize, Serialize};
use tonic::Status;
use tonic::metadata::{BinaryMetadataValue, MetadataMap};

use crate::data_dir::ADMIN_TOKEN;

/// The gRPC metadata key of a request's challenge, and of a refusal's [`Answer`].
const KEY: &str = "flotilla-token-file-bin";
/// A longer file is no token.
const TOKEN_BYTES_MAX: u64 = 1024;

/// Where a node's generated admin token is.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TokenFile {
    /// The absolute path on the node's machine.
    pub path: PathBuf,
    /// The address that the admin port listens on.
    pub address: SocketAddr,
}

#[derive(Serialize, Deserialize)]
struct Answer {
    file: TokenFile,
    proof: Vec<u8>,
}

impl Answer {
    fn of(refusal: &Status) -> Option<Self> {
        serde_json::from_slice(&refusal.metadata().get_bin(KEY)?.to_bytes().ok()?).ok()
    }
}

impl TokenFile {
    /// Returns the file that a refusal names, without any check.
    #[must_use]
    pub fn named_by(refusal: &Status) -> Option<Self> {
        Some(Answer::of(refusal)?.file)
    }

    /// Answers the challenge in `request`, if it has one.
    pub(super) fn add_to(&self, refusal: &mut Status, token: &str, request: &MetadataMap) {
        let challenge = request.get_bin(KEY).and_then(|value| value.to_bytes().ok());
        let proof = hmac::sign(&key(token), &self.message(&challenge.unwrap_or_default()));
        let answer = Answer {
            file: self.clone(),
            proof: proof.as_ref().to_vec(),
        };
        if let Ok(bytes) = serde_json::to_vec(&answer) {
            (refusal.metadata_mut()).insert_bin(KEY, BinaryMetadataValue::from_bytes(&bytes));
        }
    }

    fn message(&self, challenge: &[u8]) -> Vec<u8> {
        [
            format!("admin port {} ", self.address).as_bytes(),
            challenge,
        ]
        .concat()
    }
}

/// A command's request for the place of the token.
#[derive(Debug)]
pub struct Challenge([u8; 16]);

impl Challenge {
    /// Adds a new challenge to a request without a token.
    pub fn add_to(request: &mut MetadataMap) -> Self {
        let bytes: [u8; 16] = rand::random();
        request.insert_bin(KEY, BinaryMetadataValue::from_bytes(&bytes));
        Self(bytes)
    }

    /// Returns the token, if this user can read it and a node has just proved that it has it. Only the returned
    /// address may get the token.
    #[must_use]
    pub fn read_token(&self, refusal: &Status) -> Option<(String, SocketAddr)> {
        let Answer { file, proof } = Answer::of(refusal)?;
        let token = read(&file.path)?;
        hmac::verify(&key(&token), &file.message(&self.0), &proof).ok()?;
        Some((token, file.address))
    }
}

fn read(path: &Path) -> Option<String> {
    if !path.ends_with(ADMIN_TOKEN) || !path.is_file() {
        return None;
    }
    let file = std::fs::File::open(path).ok()?;
    let text = std::io::read_to_string(file.take(TOKEN_BYTES_MAX)).ok()?;
    Some(text.trim().to_owned())
}

fn key(token: &str) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, token.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_reads_the_token_only_after_a_fresh_proof_for_the_nodes_own_address() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = TokenFile {
            path: folder.path().join(ADMIN_TOKEN),
            address: ([127, 0, 0, 1], 7891).into(),
        };
        std::fs::write(&file.path, "the token\n").expect("written");
        let mut request = MetadataMap::new();
        let challenge = Challenge::add_to(&mut request);
        let refusal = |token| {
            let mut refusal = Status::unauthenticated("");
            file.add_to(&mut refusal, token, &request);
            refusal
        };
        assert_eq!(
            challenge.read_token(&refusal("the token")),
            Some(("the token".to_owned(), file.address))
        );
        assert_eq!(challenge.read_token(&refusal("a guess")), None);
        let later = Challenge::add_to(&mut MetadataMap::new());
        assert_eq!(later.read_token(&refusal("the token")), None);

        let mut relayed = refusal("the token");
        let mut answer = Answer::of(&relayed).expect("has one");
        answer.file.address = ([127, 0, 0, 2], 7891).into();
        let bytes = serde_json::to_vec(&answer).expect("is JSON");
        (relayed.metadata_mut()).insert_bin(KEY, BinaryMetadataValue::from_bytes(&bytes));
        assert_eq!(challenge.read_token(&relayed), None);
    }
}

//! How a command on a node's machine finds the admin token that the node has generated.
//!
//! The node names the token's file when it refuses a call, and the file's mode decides which users can read it. Any
//! process could listen on a port and name any file, so the node also proves that it knows the token.

use std::ffi::OsStr;
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use sha2::{Digest as _, Sha256};
use tonic::Status;
use tonic::metadata::BinaryMetadataValue;

use crate::data_dir::ADMIN_TOKEN;

/// The gRPC metadata key with the proof, followed by the path.
const KEY: &str = "flotilla-token-file-bin";
/// A longer file is no token.
const TOKEN_BYTES_MAX: u64 = 1024;

/// Where a generated admin token is.
#[derive(Clone, Debug)]
pub struct TokenFile {
    path: PathBuf,
    proof: [u8; 32],
}

impl TokenFile {
    /// Describes the file at the absolute `path`, which has the `token` of the admin port `port`.
    #[must_use]
    pub fn new(path: PathBuf, token: &str, port: u16) -> Self {
        Self {
            path,
            proof: proof(token, port),
        }
    }

    /// Returns the file that a refusal names.
    #[must_use]
    pub fn named_by(refusal: &Status) -> Option<Self> {
        let bytes = refusal.metadata().get_bin(KEY)?.to_bytes().ok()?;
        let (proof, path) = bytes.split_first_chunk()?;
        Some(Self {
            path: OsStr::from_bytes(path).into(),
            proof: *proof,
        })
    }

    /// Returns the path on the node's machine.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the token, if this user can read it and the node at `port` has it.
    #[must_use]
    pub fn read(&self, port: u16) -> Option<String> {
        if !self.path.ends_with(ADMIN_TOKEN) || !self.path.is_file() {
            return None;
        }
        let file = std::fs::File::open(&self.path).ok()?;
        let text = std::io::read_to_string(file.take(TOKEN_BYTES_MAX)).ok()?;
        Some(text.trim().to_owned()).filter(|token| proof(token, port) == self.proof)
    }

    pub(super) fn add_to(&self, refusal: &mut Status) {
        let bytes = [&self.proof[..], self.path.as_os_str().as_bytes()].concat();
        (refusal.metadata_mut()).insert_bin(KEY, BinaryMetadataValue::from_bytes(&bytes));
    }
}

/// The port keeps another listener from repeating the node's proof. A generated token is too long to guess.
fn proof(token: &str, port: u16) -> [u8; 32] {
    Sha256::digest(format!("admin port {port}: {token}")).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_reads_only_the_token_that_the_node_at_its_port_knows() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join(ADMIN_TOKEN);
        std::fs::write(&path, "the token\n").expect("written");
        let named = |token, port| {
            let mut refusal = Status::unauthenticated("");
            TokenFile::new(path.clone(), token, port).add_to(&mut refusal);
            TokenFile::named_by(&refusal).expect("is named")
        };
        assert_eq!(
            named("the token", 7891).read(7891).as_deref(),
            Some("the token")
        );
        assert_eq!(named("the token", 7891).read(7892), None);
        assert_eq!(named("a guess", 7891).read(7891), None);
    }
}

//! The incarnation: a random number that identifies a data directory.
//!
//! The Raft membership stores each node's incarnation. Each Raft RPC names the incarnation that it
//! is meant for. A wiped node has a new incarnation, so it cannot vote or acknowledge entries as
//! the old member.

use std::io::ErrorKind;

use flotilla_storage::Storage;

use crate::error::StartError;

const FILE: &str = "incarnation";

/// Reads the data directory's random id (incarnation). Generates and persists the id on first use.
pub(crate) fn load(storage: &Storage) -> Result<u64, StartError> {
    let failed = |error| StartError::File {
        path: FILE.to_owned(),
        error,
    };
    match storage.read_metadata(FILE).map_err(failed)? {
        Some(text) => text
            .trim()
            .parse()
            .map_err(|_| failed(std::io::Error::new(ErrorKind::InvalidData, "not a number"))),
        None => {
            let drawn = rand::random_range(1..=u64::MAX);
            let noted = storage.write_metadata(FILE, &format!("{drawn}\n"));
            noted.map_err(failed)?;
            Ok(drawn)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use flotilla_storage::Identity;

    use super::*;

    fn open(folder: &Path) -> Storage {
        let identity = Identity {
            cluster: None,
            node: 1,
        };
        Storage::open(folder, identity).expect("the folder opens")
    }

    #[test]
    fn each_data_directory_keeps_its_own_random_id_across_restarts() {
        let one = tempfile::tempdir().expect("a folder");
        let two = tempfile::tempdir().expect("a folder");
        let drawn = load(&open(one.path())).expect("drawn");
        assert_eq!(load(&open(one.path())).expect("read"), drawn);
        assert_ne!(load(&open(two.path())).expect("drawn"), drawn);
    }

    #[test]
    fn corrupt_data_directory_id_file_fails_to_load() {
        let folder = tempfile::tempdir().expect("a folder");
        let storage = open(folder.path());
        let path = folder.path().join(FILE);
        std::fs::write(&path, "seven").expect("written");
        let error = load(&storage).expect_err("damaged");
        assert!(error.to_string().contains(FILE), "{error}");
        std::fs::remove_file(&path).expect("removed");

        let drawn = load(&storage).expect("drawn");
        let whole = std::fs::read(&path).expect("read");
        for bit in 0..whole.len() * 8 {
            let mut flipped = whole.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            std::fs::write(&path, &flipped).expect("written");
            // The load may succeed if the flipped bit only changes the letter case of a hex digit.
            let read = load(&storage);
            assert!(read.is_err() || read.is_ok_and(|read| read == drawn));
        }
    }

    #[test]
    fn data_directory_id_file_without_a_checksum_is_rejected() {
        let folder = tempfile::tempdir().expect("a folder");
        std::fs::write(folder.path().join(FILE), "17\n").expect("written");
        assert!(load(&open(folder.path())).is_err());
    }
}

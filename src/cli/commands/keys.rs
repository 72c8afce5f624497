//! `flotilla generate-keys`: prints a random API key, API secret and cluster secret.

use super::print;

/// Alphanumeric characters, without easily confused ones such as `0` and `O`.
const LETTERS: &[u8] = b"23456789abcdefghijkmnpqrstuvwxyzABCDEFGHJKLMNPQRSTUVWXYZ";

pub(super) fn run() -> anyhow::Result<()> {
    print(&format!(
        "keys:\n  API{}: {}\ncluster:\n  secret: {}\n",
        text(12),
        text(44),
        text(44),
    ));
    Ok(())
}

fn text(letters: usize) -> String {
    (0..letters)
        .map(|_| char::from(LETTERS[rand::random_range(0..LETTERS.len())]))
        .collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn generated_keys_have_the_requested_length_and_differ() {
        let one = super::text(44);
        let two = super::text(44);
        assert_eq!(one.len(), 44);
        assert_ne!(one, two);
    }
}

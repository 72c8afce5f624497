//! `flotilla generate-keys`: prints a random API key, API secret and cluster secret.

use flotilla_node::secret::random_text as text;

use super::print;

pub(super) fn run() -> anyhow::Result<()> {
    print(&format!(
        "keys:\n  API{}: {}\ncluster:\n  secret: {}\n",
        text(12),
        text(44),
        text(44),
    ));
    Ok(())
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

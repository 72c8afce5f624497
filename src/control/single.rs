//! Finds single nodes that share a Redis. LiveKit's nodes would form a cluster there, but these would split rooms.
//!
//! A single node announces its start whenever it connects. An earlier server answers, and the later node stops.
//! Redis stores nothing, so a process that has ended never counts.

/// When a server has started. All servers agree on the order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Announcement {
    /// Unix time in milliseconds.
    pub started_at_ms: u64,
    /// The host and the process, for the operator.
    pub name: String,
    /// Whether the server is a single node, and no member of a cluster.
    pub is_single: bool,
}

/// What a server does about an announcement.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reaction {
    /// Nothing.
    Ignore,
    /// It publishes its own.
    Answer,
    /// It stops.
    Stop,
}

impl Announcement {
    /// Returns the message's text.
    #[must_use]
    pub fn encode(&self) -> String {
        format!("{} {} {}", self.started_at_ms, self.is_single, self.name)
    }

    /// Reads a message. Returns `None` if it is malformed.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (at, rest) = str::from_utf8(bytes).ok()?.split_once(' ')?;
        let (is_single, name) = rest.split_once(' ')?;
        Some(Self {
            started_at_ms: at.parse().ok()?,
            name: name.to_owned(),
            is_single: is_single.parse().ok()?,
        })
    }

    /// Returns this server's reaction to `other`. A cluster's node never stops.
    #[must_use]
    pub fn react(&self, other: &Self) -> Reaction {
        if self < other && other.is_single {
            Reaction::Answer
        } else if self > other && self.is_single {
            Reaction::Stop
        } else {
            Reaction::Ignore
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_one_of_two_single_nodes_stops() {
        for texts in [["9 true b", "10 true a"], ["9 true a", "9 true b"]] {
            let [first, second] =
                texts.map(|text| Announcement::decode(text.as_bytes()).expect(text));
            assert_eq!(first.encode(), texts[0]);
            assert_eq!(first.react(&second), Reaction::Answer);
            assert_eq!(second.react(&first), Reaction::Stop);
            let member = Announcement {
                is_single: false,
                ..second.clone()
            };
            assert_eq!(
                [member.react(&first), first.react(&member)],
                [Reaction::Ignore; 2]
            );
            assert_eq!(second.react(&second), Reaction::Ignore);
        }
    }
}

//! Checks the change feeds from `flotilla admin watch`. Every node must deliver each state change
//! once and in the same order, even across reconnects.
//!
//! These are the guarantees of etcd's watch: ordered, unique, reliable, atomic and resumable.

use std::collections::BTreeMap;

use super::CheckResult;

/// One message that `flotilla admin watch` received from a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct FeedMessage {
    /// Number of commands applied to the replicated state, up to this message.
    pub(crate) revision: u64,
    pub(crate) content: FeedContent,
}

/// Payload of an `admin watch` message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum FeedContent {
    /// A snapshot of the full watched state. Later changes build on it.
    Snapshot,
    /// The events of one committed command, as text. The text omits the stream position.
    Change(String),
    /// No watched change occurred up to this revision.
    Progress,
}

/// All messages that `flotilla admin watch` received from one node.
#[derive(Clone, Default, Debug)]
pub(crate) struct Feed {
    /// Node that was watched.
    pub(crate) node: u64,
    pub(crate) messages: Vec<FeedMessage>,
}

/// The part of a watch stream between two full-state snapshots: a revision range and its changes.
struct Segment {
    after: u64,
    until: u64,
    changes: BTreeMap<u64, String>,
}

/// Checks that each node's watch stream is in revision order, and that all streams agree.
pub(crate) fn check(feeds: &[Feed]) -> CheckResult {
    let mut result = CheckResult::new("feeds");
    let mut all: BTreeMap<u64, (u64, String)> = BTreeMap::new();
    let mut segments: Vec<(u64, Segment)> = Vec::new();
    let mut count = 0;
    for feed in feeds {
        for segment in split(feed, &mut result) {
            count += segment.changes.len();
            for (revision, change) in &segment.changes {
                match all.get(revision) {
                    Some((node, other)) if other != change => result.violated(format!(
                        "revision {revision} differs between node {node} and node {}: {other} / {change}",
                        feed.node
                    )),
                    Some(_) => {}
                    None => {
                        all.insert(*revision, (feed.node, change.clone()));
                    }
                }
            }
            segments.push((feed.node, segment));
        }
    }
    for (node, segment) in segments.iter().filter(|(_, one)| one.after < one.until) {
        let span = segment.after + 1..=segment.until;
        for (revision, (reporter, change)) in all.range(span) {
            if !segment.changes.contains_key(revision) {
                result.violated(format!(
                    "node {node}'s feed lacks revision {revision}, which node {reporter} reports: {change}"
                ));
            }
        }
    }
    result.summary = format!(
        "{count} changes in {} feeds, {} restarts",
        feeds.len(),
        segments.len().saturating_sub(feeds.len())
    );
    result
}

fn split(feed: &Feed, result: &mut CheckResult) -> Vec<Segment> {
    let mut segments: Vec<Segment> = Vec::new();
    for message in &feed.messages {
        let FeedMessage { revision, content } = message;
        let continued = if *content == FeedContent::Snapshot {
            None
        } else {
            segments.last_mut()
        };
        let Some(last) = continued else {
            if *content != FeedContent::Snapshot {
                result.violated(format!(
                    "node {}'s feed starts without a snapshot",
                    feed.node
                ));
            }
            // A state snapshot spans several messages with the same revision. Only the first one
            // starts a segment.
            if segments.last().is_none_or(|last| last.until != *revision) {
                segments.push(Segment {
                    after: *revision,
                    until: *revision,
                    changes: BTreeMap::new(),
                });
            }
            continue;
        };
        let advances = match content {
            FeedContent::Change(change) => {
                let advances = *revision > last.until;
                if advances {
                    last.changes.insert(*revision, change.clone());
                }
                advances
            }
            _ => *revision >= last.until,
        };
        if !advances {
            result.violated(format!(
                "node {}'s feed reports revision {revision} after {}",
                feed.node, last.until
            ));
        }
        last.until = last.until.max(*revision);
    }
    segments
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(revision: u64, content: &str) -> FeedMessage {
        FeedMessage {
            revision,
            content: FeedContent::Change(content.to_owned()),
        }
    }

    fn begin(revision: u64) -> FeedMessage {
        FeedMessage {
            revision,
            content: FeedContent::Snapshot,
        }
    }

    fn check_feeds(feeds: &[&[FeedMessage]]) -> CheckResult {
        let feeds: Vec<Feed> = (1..)
            .zip(feeds)
            .map(|(node, messages)| Feed {
                node,
                messages: messages.to_vec(),
            })
            .collect();
        check(&feeds)
    }

    #[test]
    fn checker_accepts_watch_streams_that_agree_on_the_revisions_they_both_cover() {
        let progress = FeedMessage {
            revision: 9,
            content: FeedContent::Progress,
        };
        let one = [
            begin(1),
            change(2, "a"),
            change(4, "b"),
            progress.clone(),
            change(10, "c"),
        ];
        let other = [begin(3), begin(3), change(4, "b"), progress, begin(12)];
        assert_eq!(check_feeds(&[&one, &other]).count, 0);
    }

    #[test]
    fn watch_stream_that_skips_a_change_is_a_violation() {
        let one = [begin(1), change(2, "a"), change(3, "b"), change(4, "c")];
        let other = [begin(1), change(2, "a"), change(4, "c")];
        let result = check_feeds(&[&one, &other]);
        assert!(
            result.violations[0].contains("lacks revision 3"),
            "{result:?}"
        );
    }

    #[test]
    fn watch_stream_that_repeats_or_reorders_a_change_is_a_violation() {
        assert_eq!(
            check_feeds(&[&[begin(1), change(2, "a"), change(2, "a")]]).count,
            1
        );
        assert_eq!(
            check_feeds(&[&[begin(1), change(3, "b"), change(2, "a")]]).count,
            1
        );
    }

    #[test]
    fn watch_streams_that_disagree_at_one_revision_are_a_violation() {
        let one = [begin(1), change(2, "a")];
        let other = [begin(1), change(2, "x")];
        assert_eq!(check_feeds(&[&one, &other]).count, 1);
    }

    #[test]
    fn checker_flags_a_watch_rpc_stream_that_does_not_start_with_the_initial_state() {
        assert!(check_feeds(&[&[change(2, "a")]]).count >= 1);
    }
}

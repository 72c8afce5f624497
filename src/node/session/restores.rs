//! Orders a standby's work after the loss of a node, so that speech returns first.
//!
//! The last speakers of large rooms are restored, then all other connections. Claims, subscriptions and the
//! negotiations of resumes wait for both, because media flows without them.

use std::time::Duration;

use tokio::sync::watch;

/// The longest wait for each stage. Data messages wait for the claims, and a forwarder waits 1.5 s for its client's session.
const STAGE_TIMEOUT: Duration = Duration::from_millis(400);

/// The restores that have not finished. Each holds a receiver.
#[derive(Default)]
pub(super) struct Restores {
    speakers: watch::Sender<()>,
    all: watch::Sender<()>,
}

/// One unfinished restore. Dropping it ends that.
pub(super) struct Restore {
    speaker: Option<watch::Receiver<()>>,
    _any: watch::Receiver<()>,
}

impl Restores {
    pub(super) fn begin(&self, is_speaker: bool) -> Restore {
        Restore {
            speaker: is_speaker.then(|| self.speakers.subscribe()),
            _any: self.all.subscribe(),
        }
    }

    /// Waits until `restore` may run.
    pub(super) async fn turn_of(&self, restore: &Restore) {
        if restore.speaker.is_none() {
            _ = tokio::time::timeout(STAGE_TIMEOUT, self.speakers.closed()).await;
        }
    }

    /// Waits until no restore is left.
    pub(super) async fn finished(&self) {
        _ = tokio::time::timeout(STAGE_TIMEOUT, self.all.closed()).await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn speakers_precede_listeners_and_those_precede_claims() {
        let restores = Restores::default();
        let speaker = restores.begin(true);
        let listener = restores.begin(false);
        assert!(restores.turn_of(&speaker).now_or_never().is_some());
        assert!(restores.turn_of(&listener).now_or_never().is_none());
        drop(speaker);
        assert!(restores.turn_of(&listener).now_or_never().is_some());
        assert!(restores.finished().now_or_never().is_none());
        drop(listener);
        assert!(restores.finished().now_or_never().is_some());
    }
}

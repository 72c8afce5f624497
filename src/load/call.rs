//! One short call: a caller joins, then its voice agent, and the agent reports its state in an attribute.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use livekit_protocol::UpdateParticipantMetadata;
use livekit_protocol::signal_request::Message as Request;
use livekit_protocol::signal_response::Message as Response;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::participant::{Attendee, Load, describe};
use crate::profile::Calls;

/// The attribute that `livekit-agents` sets, and its values in two turns of a conversation.
const ATTRIBUTE: &str = "lk.agent.state";
const STATES: [&str; 6] = [
    "listening",
    "thinking",
    "speaking",
    "listening",
    "thinking",
    "speaking",
];
/// A call fails if media or a change takes longer.
const TIMEOUT: Duration = Duration::from_secs(5);

impl Load {
    /// Runs the call with this `number` to its end.
    pub(crate) async fn call(self: Arc<Self>, calls: Calls, number: u64) {
        self.events().calls_begun += 1;
        let enter = |seat| {
            self.enter(
                self.options(2 * number + u64::from(seat), &number.to_string(), true),
                seat,
            )
        };
        let result = async {
            let mut caller = enter(0_u32).await?;
            let with_agent = async {
                let mut agent = enter(1).await.context("the agent's join")?;
                let mut stop = self.stop.subscribe();
                let talked = tokio::select! {
                    talked = self.talk(calls, &mut caller, &mut agent) => talked,
                    _ = stop.wait_for(|stop| *stop) => Ok(()),
                };
                agent.leave().await.and(talked)
            };
            let result = with_agent.await;
            caller.leave().await.and(result)
        };
        match result.await {
            Ok(()) => self.events().calls_completed += 1,
            Err(error) => self.events().errors.push(describe(&error)),
        }
    }

    async fn talk(
        &self,
        calls: Calls,
        caller: &mut Attendee<'_>,
        agent: &mut Attendee<'_>,
    ) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        while !(caller.has_all_tracks() && agent.has_all_tracks()) {
            ensure!(Instant::now() < deadline, "no media within {TIMEOUT:?}");
            listen(caller, agent, sleep(Duration::from_millis(20))).await?;
        }
        let start = Instant::now();
        let turn = Duration::from_secs(calls.seconds.into()) / STATES.len() as u32;
        for (count, state) in (1..).zip(STATES) {
            let mut responses = caller.client.responses();
            let sent = Instant::now();
            let update = UpdateParticipantMetadata {
                attributes: [(ATTRIBUTE.into(), state.into())].into(),
                ..Default::default()
            };
            agent
                .client
                .request(Request::UpdateMetadata(update))
                .await?;
            let seen = async {
                while !has_state(&*responses.recv().await?, state) {}
                anyhow::Ok(sent.elapsed())
            };
            let time = listen(caller, agent, timeout(TIMEOUT, seen))
                .await?
                .context("the caller saw no change")??;
            self.events().change_times.push(time);
            listen(caller, agent, sleep_until(start + turn * count)).await?;
        }
        Ok(())
    }
}

/// Records the packets of both participants until `end` resolves.
async fn listen<T>(
    caller: &mut Attendee<'_>,
    agent: &mut Attendee<'_>,
    end: impl Future<Output = T>,
) -> Result<T> {
    caller
        .receive(agent.receive(end))
        .await
        .flatten()
        .context("a session has ended")
}

fn has_state(response: &Response, state: &str) -> bool {
    let Response::Update(update) = response else {
        return false;
    };
    update.participants.iter().any(|one| {
        one.attributes
            .get(ATTRIBUTE)
            .is_some_and(|value| value == state)
    })
}

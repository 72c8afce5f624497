//! The request with which a follower ends the delays of [`crate::demand`].

use openraft::async_runtime::WatchReceiver as _;
use tokio::time::sleep;
use tonic::Status;

use crate::channels::Lane;
use crate::demand::EXPEDITE_FOR;
use crate::group::{Core, Group};
use crate::network::with_timeout;
use crate::proposer::Leader;
use crate::proto;

impl Group {
    /// Asks the leader to send every change at once, for at least a second. Does not wait.
    pub fn expedite(&self) {
        self.core.expedite.notify_one();
    }
}

/// Serves [`Group::expedite`] with about one request a second, until openraft stops.
pub(crate) async fn run(core: &Core) {
    let mut leaders = core.raft.server_metrics();
    loop {
        core.expedite.notified().await;
        let leader = core.leader();
        // These metrics also change with every heartbeat.
        let is_replaced = async {
            while leaders.changed().await.is_ok() {
                if core.leader() != leader {
                    return true;
                }
            }
            false
        };
        let renew = async {
            if let Err(status) = ask(core, &leader).await {
                tracing::debug!(%status, "the leader does not expedite changes");
            }
            sleep(EXPEDITE_FOR / 2).await;
        };
        tokio::select! {
            biased;
            is_replaced = is_replaced => if is_replaced {
                core.expedite.notify_one();
            } else {
                return;
            },
            () = renew => {}
        }
    }
}

async fn ask(core: &Core, leader: &Leader) -> Result<(), Status> {
    let Leader::Other(leader, member) = leader else {
        return Ok(());
    };
    let mut client = core.network.client(&member.address, Lane::Consensus)?;
    let request = core
        .local
        .request(*leader, member, proto::ExpediteRequest {});
    with_timeout(core.config.call_timeout, client.expedite(request))
        .await
        .map(drop)
}

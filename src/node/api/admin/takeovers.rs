//! Admin RPCs that list takeovers: one node's records, or those of the whole region.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use flotilla_model::id::ProjectId;
use tonic::Status;

use super::page::Pager;
use super::service::AdminService;
use super::{convert, proto};
use crate::takeover::history::TakeoverRecord;

impl AdminService {
    /// Returns this node's records, without those of erased people.
    fn records(&self) -> Vec<TakeoverRecord> {
        let erasures = self.context.history.erasures();
        let mut records = self.context.takeovers.list(None);
        records.retain(|one| {
            erasures.person(one.room.project().as_str(), one.identity.as_str())
                < Some(one.decided_at.0)
        });
        records
    }

    pub(super) fn takeovers(
        &self,
        (project, request): (ProjectId, proto::ListTakeoversRequest),
    ) -> Result<proto::ListTakeoversResponse, Status> {
        let pager = Pager::new(request.page.as_ref())?;
        let (takeovers, next_page_token) = page(&pager, &project, self.records().iter());
        Ok(proto::ListTakeoversResponse {
            position: self.position_now(),
            takeovers,
            next_page_token,
        })
    }

    pub(super) async fn recent_takeovers(
        &self,
        (project, request): (ProjectId, proto::ListRecentTakeoversRequest),
    ) -> Result<proto::ListRecentTakeoversResponse, Status> {
        let pager = Pager::new(Some(&proto::Page {
            search: request.search.clone(),
            ..Default::default()
        }))?;
        let (mut records, _) = page(&pager, &project, self.records().iter().rev());
        let state = self.context.group.state();
        let nodes = state
            .nodes
            .values()
            .filter(|node| !request.local && !node.state.is_lost());
        let local = || {
            super::access::about(
                &project,
                proto::ListRecentTakeoversRequest {
                    local: true,
                    ..request.clone()
                },
            )
        };
        let (replies, unreachable_nodes) = self
            .ask_others(
                nodes.map(|node| node.id).collect(),
                |mut client| async move { client.list_recent_takeovers(local()).await },
            )
            .await;
        records.extend(replies.into_iter().flat_map(|reply| reply.takeovers));
        let (takeovers, _) = pager.take(merge(records).into_iter().map(|one| (Vec::new(), one)));
        Ok(proto::ListRecentTakeoversResponse {
            takeovers,
            unreachable_nodes,
        })
    }
}

fn page<'a>(
    pager: &Pager,
    project: &ProjectId,
    records: impl Iterator<Item = &'a TakeoverRecord>,
) -> (Vec<proto::Takeover>, String) {
    pager.take(records.filter_map(|one| {
        // Zero-pad, so that string order equals numeric order.
        let key = format!("{:020}", one.number);
        let is_listed = one.room.is_in(project)
            && pager.is_after(&[&key])
            && pager.matches(&[one.room.name(), one.identity.as_str(), one.sid.as_str()]);
        is_listed.then(|| (vec![key], convert::takeover(one)))
    }))
}

/// Joins the nodes' records of each takeover, newest first.
fn merge(mut records: Vec<proto::Takeover>) -> Vec<proto::Takeover> {
    // A node that was frozen or cut off has applied the decision late.
    records.sort_by_key(|record| record.decided_at_ms);
    let mut merged = BTreeMap::new();
    for record in records {
        let first = merged
            .entry((record.sid.clone(), record.epoch))
            .or_insert_with(|| record.clone());
        let offset = record.decided_at_ms - first.decided_at_ms;
        let fill = |time: &mut Option<u64>, observed: Option<u64>| {
            *time = time.or(observed.map(|at| at.saturating_sub(offset)))
        };
        fill(&mut first.heard_at_ms, record.heard_at_ms);
        fill(&mut first.detected_at_ms, record.detected_at_ms);
        fill(&mut first.adopted_at_ms, record.adopted_at_ms);
        fill(&mut first.first_packet_at_ms, record.first_packet_at_ms);
        if first.adoption.is_empty() {
            first.adoption = record.adoption;
        }
    }
    let mut merged: Vec<_> = merged.into_values().collect();
    merged.sort_by_key(|one| Reverse(one.decided_at_ms));
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_offsets_do_not_change_the_durations_of_a_merged_takeover() {
        let at = |epoch, decided_at_ms| proto::Takeover {
            epoch,
            decided_at_ms,
            ..Default::default()
        };
        let leader = proto::Takeover {
            heard_at_ms: Some(4700),
            ..at(2, 5000)
        };
        let home = proto::Takeover {
            first_packet_at_ms: Some(9080),
            adoption: "standby".into(),
            ..at(2, 9000)
        };
        let expected = proto::Takeover {
            heard_at_ms: Some(700),
            first_packet_at_ms: Some(1080),
            adoption: "standby".into(),
            ..at(2, 1000)
        };
        assert_eq!(
            merge(vec![home, at(2, 1000), at(3, 2000), leader]),
            [at(3, 2000), expected]
        );
    }
}

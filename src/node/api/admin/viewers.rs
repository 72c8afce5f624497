//! Admin RPCs that also reach viewers, which only their own nodes know.

use std::collections::BTreeSet;

use flotilla_model::State;
use flotilla_model::id::{Identity, NodeId, ParticipantSid, ProjectId, RoomName};
use futures_util::future::join_all;
use tonic::Status;

use super::page::Pager;
use super::read::find;
use super::service::{AdminService, required, required_room};
use super::{convert, proto};
use crate::mesh::Unreachable;

/// Number of rooms whose audience nodes one search asks at once.
const SEARCHES_MAX: usize = 32;

impl AdminService {
    pub(super) async fn viewers(
        &self,
        (project, request): (ProjectId, proto::ListViewersRequest),
    ) -> Result<proto::ListViewersResponse, Status> {
        let name = &required_room(&project, &request.room)?;
        let pager = Pager::new(request.page.as_ref())?;
        let own = self.local_viewers(name, &request.identity, &pager);
        if request.local {
            return Ok(own);
        }
        let nodes = find(&self.context.group.applied(), name)?
            .audience_nodes()
            .iter()
            .copied()
            .collect();
        let local = || {
            super::access::about(
                &project,
                proto::ListViewersRequest {
                    local: true,
                    ..request.clone()
                },
            )
        };
        let (replies, unreachable_nodes) = self
            .ask_others(nodes, |mut client| async move {
                client.list_viewers(local()).await
            })
            .await;
        let pages = replies
            .into_iter()
            .chain([own])
            .map(|reply| (reply.viewers, !reply.next_page_token.is_empty()));
        let (viewers, next_page_token) = pager.merge(pages.collect(), |viewer| viewer.sid.clone());
        Ok(proto::ListViewersResponse {
            viewers,
            next_page_token,
            unreachable_nodes,
        })
    }

    /// Returns the rooms that have a viewer with exactly this identity, on a node that answers.
    pub(super) async fn rooms_with_viewer(
        &self,
        state: &State,
        project: &ProjectId,
        identity: &Identity,
    ) -> BTreeSet<RoomName> {
        let rooms = state
            .rooms_in(project)
            .take_while(|_| !identity.0.is_empty());
        let rooms = Vec::from_iter(rooms.filter(|room| !room.audience_nodes().is_empty()));
        let mut found = BTreeSet::new();
        for part in rooms.chunks(SEARCHES_MAX) {
            let searches = part.iter().map(|room| {
                self.context
                    .audience
                    .find(room, std::slice::from_ref(identity), Vec::new())
            });
            let results = part.iter().zip(join_all(searches).await);
            let hits = results
                .filter(|(_, result)| result.as_ref().is_ok_and(|viewers| !viewers.is_empty()));
            found.extend(hits.map(|(room, _)| room.name.clone()));
        }
        found
    }

    fn local_viewers(
        &self,
        room: &RoomName,
        identity: &str,
        pager: &Pager,
    ) -> proto::ListViewersResponse {
        let candidates: Box<dyn Iterator<Item = _>> = if identity.is_empty() {
            Box::new(
                self.context
                    .audience
                    .local_parts(room.clone(), ParticipantSid::from(pager.start()))
                    .flatten(),
            )
        } else {
            Box::new(
                self.context
                    .hub
                    .with_rooms(|rooms, _| Some(rooms.viewer(room, &identity.into())?.0))
                    .into_iter(),
            )
        };
        let matching = candidates.filter(|one| {
            pager.is_after(&[one.sid.as_str()])
                && pager.matches(&[one.identity.as_str(), &one.name, one.sid.as_str()])
        });
        let (viewers, next_page_token) =
            pager.take(matching.map(|one| (vec![one.sid.to_string()], convert::participant(&one))));
        proto::ListViewersResponse {
            viewers,
            next_page_token,
            unreachable_nodes: Vec::new(),
        }
    }

    pub(super) async fn participant(
        &self,
        (project, request): (ProjectId, proto::GetParticipantRequest),
    ) -> Result<proto::GetParticipantResponse, Status> {
        let name = &required_room(&project, &request.room)?;
        let identity = required("identity", &request.identity)?;
        let applied = self.applied(request.consistency).await?;
        let position = self.position(&applied);
        if let Some(one) = find(&applied, name)?
            .participants
            .get(&Identity::from(identity))
        {
            let tracks = one
                .tracks
                .values()
                .map(|track| convert::track(one, track))
                .collect();
            return Ok(proto::GetParticipantResponse {
                position,
                participant: Some(convert::participant(one)),
                tracks,
                viewer: false,
                may_unmute: self.may_unmute(&applied.state, &project, Some(one)),
            });
        }
        let request = proto::ListViewersRequest {
            room: request.room.clone(),
            identity: identity.to_owned(),
            ..Default::default()
        };
        let mut list = self.viewers((project, request)).await?;
        match (list.viewers.pop(), list.unreachable_nodes.first()) {
            (None, Some(node)) => Err(Unreachable(NodeId(*node)).into()),
            (None, None) => Err(Status::not_found(format!(
                "{identity:?} is not in room {:?}",
                name.name()
            ))),
            (participant, _) => Ok(proto::GetParticipantResponse {
                position,
                participant,
                tracks: Vec::new(),
                viewer: true,
                may_unmute: false,
            }),
        }
    }
}

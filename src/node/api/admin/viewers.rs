//! Admin RPCs that also reach viewers, which only their own nodes know.

use flotilla_model::id::{Identity, NodeId, ParticipantSid, ProjectId, RoomName};
use tonic::Status;

use super::page::Pager;
use super::read::find;
use super::service::{AdminService, required, required_room};
use super::{convert, proto};
use crate::mesh::Unreachable;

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
            }),
        }
    }
}

//! Client and server of the `Viewers` gRPC service, through which a node reaches the viewers of
//! other nodes.

use std::sync::Arc;
use std::time::Duration;

use flotilla_model::command::{Command, Reply};
use flotilla_model::encoding::{decode_entry, decode_reply, encode_reply};
use flotilla_model::id::{Identity, NodeId, ParticipantSid, RequestId, RoomName, UnixMillis};
use flotilla_model::participant::Participant;
use flotilla_model::room::Room;
use flotilla_raft::{Lane, PeerChannel};
use flotilla_rooms::Released;
use flotilla_signal::convert::participant_info;
use flotilla_signal::proto::ParticipantInfo;
use flotilla_signal::session::CommitError;
use futures_util::future::join_all;
use futures_util::stream::{self, BoxStream, FuturesUnordered};
use futures_util::{StreamExt as _, TryStreamExt as _};
use prost::Message as _;
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use super::Audience;
use crate::mesh::Unreachable;
use crate::mesh::proto::viewers_client::ViewersClient;
use crate::mesh::proto::viewers_server::Viewers;
use crate::mesh::proto::{
    ChangeViewerReply, ChangeViewerRequest, ListViewersReply, ListViewersRequest,
    ReleaseViewerReply, ReleaseViewerRequest,
};
use crate::regions::encode;

/// Timeout for a node to start its list, and for each part of it.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a node to change a viewer, which can take two commits.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for a previous home to release a viewer. After it, the viewer's token must suffice.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(600);
/// Number of viewers in one part of a list. The hub is locked while it collects them.
const PART_VIEWERS: usize = 64;
/// Maximum size of a reply, in bytes: a part whose viewers have the largest possible metadata.
const REPLY_BYTES_MAX: usize = PART_VIEWERS * (3 << 19);

/// The viewers of a room, in parts.
pub type ViewerList = BoxStream<'static, Result<Vec<ParticipantInfo>, Unreachable>>;

impl Audience {
    async fn call<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        node: NodeId,
        timeout: Duration,
        rpc: impl FnOnce(ViewersClient<PeerChannel>) -> F,
    ) -> Result<T, Unreachable> {
        let rpc =
            |channel| rpc(ViewersClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX));
        self.hub.mesh().call(node, Lane::Mesh, timeout, rpc).await
    }

    /// Lists all viewers of a room, one node after the other.
    ///
    /// # Errors
    /// Fails at once if a node does not start its list.
    pub async fn list(&self, room: &Room) -> Result<ViewerList, Unreachable> {
        let request = ListViewersRequest {
            room: room.name.key().to_owned(),
            ..ListViewersRequest::default()
        };
        let nodes = room.audience_nodes().iter();
        let lists = join_all(nodes.map(|node| self.list_at(*node, request.clone()))).await;
        let lists: Vec<_> = lists.into_iter().collect::<Result<_, _>>()?;
        Ok(stream::iter(lists).flatten().boxed())
    }

    /// Returns the viewers that have one of these identities or sids.
    ///
    /// # Errors
    /// Fails if a viewer is not found and a node has not responded.
    pub async fn find(
        &self,
        room: &Room,
        identities: &[Identity],
        sids: Vec<String>,
    ) -> Result<Vec<ParticipantInfo>, Unreachable> {
        let wanted = identities.len() + sids.len();
        let request = ListViewersRequest {
            room: room.name.key().to_owned(),
            identities: identities.iter().map(ToString::to_string).collect(),
            sids,
        };
        let nodes = room.audience_nodes().iter().take_while(|_| wanted > 0);
        let ask = |node: &NodeId| {
            let list = self.list_at(*node, request.clone());
            async { list.await?.try_concat().await }
        };
        let mut lists: FuturesUnordered<_> = nodes.map(ask).collect();
        let mut found = Vec::new();
        let mut silent = None;
        while found.len() < wanted
            && let Some(list) = lists.next().await
        {
            match list {
                Ok(viewers) => found.extend(viewers),
                Err(node) => silent = Some(node),
            }
        }
        match silent {
            Some(error) if found.len() < wanted => Err(error),
            _ => Ok(found),
        }
    }

    async fn list_at(
        &self,
        node: NodeId,
        request: ListViewersRequest,
    ) -> Result<ViewerList, Unreachable> {
        if node == self.node {
            return Ok(self.list_local(request).map(Ok).boxed());
        }
        let parts = self
            .call(node, LIST_TIMEOUT, |mut client| async move {
                client.list(request).await
            })
            .await?;
        let parts = stream::try_unfold(parts, move |mut parts| async move {
            let Ok(Ok(part)) = timeout(LIST_TIMEOUT, parts.message()).await else {
                return Err(Unreachable(node));
            };
            let decode = |part: ListViewersReply| {
                let viewers = part.viewers.into_iter();
                viewers.flat_map(ParticipantInfo::decode).collect()
            };
            Ok(part.map(|part| (decode(part), parts)))
        });
        Ok(parts.boxed())
    }

    fn list_local(&self, request: ListViewersRequest) -> BoxStream<'static, Vec<ParticipantInfo>> {
        let own = self
            .group
            .state()
            .node(self.node)
            .map(|own| own.region.clone());
        let room = RoomName::from_key(request.room);
        let convert = move |viewers: &[Arc<Participant>]| {
            let region = own.as_ref().map_or("", |own| own.as_str());
            viewers
                .iter()
                .map(|one| participant_info(one, region))
                .collect()
        };
        if !request.identities.is_empty() || !request.sids.is_empty() {
            let named = self.hub.with_rooms(|rooms, _| {
                let identities = request.identities.into_iter().map(Identity);
                let by_identity = identities.filter_map(|one| Some(rooms.viewer(&room, &one)?.0));
                let sids = request.sids.into_iter().map(ParticipantSid);
                let by_sid = sids.filter_map(|sid| rooms.viewer_with_sid(&room, &sid));
                by_identity.chain(by_sid).collect::<Vec<_>>()
            });
            let parts: Vec<_> = named.chunks(PART_VIEWERS).map(convert).collect();
            return stream::iter(parts).boxed();
        }
        let parts = self.local_parts(room, ParticipantSid(String::new()));
        stream::iter(parts.map(move |part| convert(&part))).boxed()
    }

    /// Returns this node's viewers with a sid above `after`, in the order of their sids. Each part locks the hub once.
    pub fn local_parts(
        &self,
        room: RoomName,
        mut after: ParticipantSid,
    ) -> impl Iterator<Item = Vec<Arc<Participant>>> + use<> {
        let hub = self.hub.clone();
        std::iter::from_fn(move || {
            let part = hub.with_rooms(|rooms, _| rooms.viewers_after(&room, &after, PART_VIEWERS));
            after = part.last()?.sid.clone();
            Some(part)
        })
    }

    /// Applies a command of the server API to the viewer that it names, on whichever node. Returns
    /// `None` if no node has that viewer.
    pub async fn change_anywhere(
        &self,
        room: &Room,
        request: RequestId,
        command: &Command,
    ) -> Option<Result<Reply, CommitError>> {
        if let Some(result) = self.change(request, command, None).await {
            return Some(result);
        }
        let entry = encode(request, command.clone()).into();
        let request = ChangeViewerRequest { entry };
        let others = room
            .audience_nodes()
            .iter()
            .filter(|node| **node != self.node);
        let ask = |node: &NodeId| self.change_at(*node, request.clone());
        let mut replies: FuturesUnordered<_> = others.map(ask).collect();
        let mut failure = None;
        while let Some(reply) = replies.next().await {
            match reply {
                Some(Err(CommitError::Unavailable(_))) => failure = reply,
                Some(result) => return Some(result),
                None => {}
            }
        }
        failure
    }

    async fn change_at(
        &self,
        node: NodeId,
        request: ChangeViewerRequest,
    ) -> Option<Result<Reply, CommitError>> {
        let call = self.call(node, CHANGE_TIMEOUT, |mut client| async move {
            client.change(request).await
        });
        let silent = || Err(CommitError::Unavailable(Unreachable(node).to_string()));
        let Ok(reply) = call.await else {
            return Some(silent());
        };
        let result = Some(reply.result).filter(|result| !result.is_empty())?;
        Some(decode_reply(&result).map_or_else(|_| silent(), |result| Ok(result?)))
    }

    /// Asks a viewer's previous home to release it. Returns `None` if that node does not respond.
    pub(super) async fn release_at(
        &self,
        node: NodeId,
        room: &RoomName,
        sid: &ParticipantSid,
        issued_at: UnixMillis,
    ) -> Option<Released> {
        let request = ReleaseViewerRequest {
            room: room.key().to_owned(),
            sid: sid.0.clone(),
            issued_at: issued_at.0,
        };
        if self.group.state().node(node)?.state.is_lost() {
            return None;
        }
        let call = self.call(node, RELEASE_TIMEOUT, |mut client| async move {
            client.release(request).await
        });
        let reply = call.await.ok()?;
        Some(match minicbor::decode(&reply.viewer) {
            Ok(viewer) => Released::Viewer(Arc::new(viewer)),
            Err(_) if reply.is_forgotten => Released::Forgotten,
            Err(_) => Released::Left,
        })
    }
}

/// The server side of the `Viewers` service.
pub struct ViewerService(pub Audience);

#[tonic::async_trait]
impl Viewers for ViewerService {
    type ListStream = BoxStream<'static, Result<ListViewersReply, Status>>;

    async fn list(
        &self,
        request: Request<ListViewersRequest>,
    ) -> Result<Response<Self::ListStream>, Status> {
        let parts = self.0.list_local(request.into_inner()).map(|part| {
            let viewers = part.iter().map(|one| one.encode_to_vec().into()).collect();
            Ok(ListViewersReply { viewers })
        });
        Ok(Response::new(parts.boxed()))
    }

    async fn change(
        &self,
        request: Request<ChangeViewerRequest>,
    ) -> Result<Response<ChangeViewerReply>, Status> {
        let entry = decode_entry(&request.get_ref().entry);
        let entry = entry.map_err(|error| Status::invalid_argument(error.to_string()))?;
        // A caller that gives up must not interrupt a promotion.
        let audience = self.0.clone();
        let change =
            tokio::spawn(async move { audience.change(entry.request, &entry.command, None).await });
        let result = match change
            .await
            .map_err(|error| Status::internal(error.to_string()))?
        {
            None => Vec::new(),
            Some(Ok(reply)) => encode_reply(&Ok(reply)),
            Some(Err(CommitError::Rejected(rejection))) => encode_reply(&Err(rejection)),
            Some(Err(CommitError::Unavailable(text))) => return Err(Status::unavailable(text)),
        };
        let result = result.into();
        Ok(Response::new(ChangeViewerReply { result }))
    }

    async fn release(
        &self,
        request: Request<ReleaseViewerRequest>,
    ) -> Result<Response<ReleaseViewerReply>, Status> {
        let request = request.into_inner();
        let room = RoomName::from_key(request.room);
        let sid = ParticipantSid(request.sid);
        let issued_at = UnixMillis(request.issued_at);
        let released = self
            .0
            .hub
            .with_rooms(|rooms, now| rooms.release_viewer(now, &room, &sid, issued_at));
        let mut reply = ReleaseViewerReply::default();
        match released {
            Released::Viewer(viewer) => {
                reply.viewer = minicbor::to_vec(&*viewer).unwrap_or_default().into()
            }
            Released::Forgotten => reply.is_forgotten = true,
            Released::Left => {}
        }
        Ok(Response::new(reply))
    }
}

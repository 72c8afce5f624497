//! The admin gRPC client. It fetches all pages of a list, and turns gRPC status codes into readable
//! errors.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use flotilla_config::files;
use flotilla_node::api::admin::proto::admin_client::AdminClient;
use flotilla_node::api::admin::{Challenge, PROJECT, Starting, TokenFile, proto};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Code, Request, Response, Status, Streaming};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for unary gRPC calls. It exceeds the admin service's deadlines, so that the service's
/// error arrives first.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(100);
/// Timeout for fetching replication progress from the Raft leader in `flotilla admin status`.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);
const RESPONSE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Number of entries requested per page.
const PAGE_SIZE: u32 = 1000;

// The client's TLS settings. A doc comment would become a command's description.
#[derive(clap::Args, Clone, Default)]
pub(crate) struct TlsFiles {
    /// PEM file of the CA that signed the admin port's certificate.
    #[arg(long, global = true, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// PEM client certificate for mutual TLS.
    #[arg(long, global = true, value_name = "FILE", requires = "key_file")]
    cert_file: Option<PathBuf>,
    /// PEM private key of the client certificate.
    #[arg(long, global = true, value_name = "FILE", requires = "cert_file")]
    key_file: Option<PathBuf>,
    /// Expected name in the admin port's certificate. Defaults to the host of its address.
    #[arg(long, global = true, value_name = "NAME")]
    domain: Option<String>,
}

impl TlsFiles {
    fn is_given(&self) -> bool {
        self.ca_file.is_some() || self.cert_file.is_some() || self.domain.is_some()
    }

    fn config(&self) -> anyhow::Result<ClientTlsConfig> {
        let mut config = ClientTlsConfig::new();
        if let Some(authority) = &self.ca_file {
            config = config.ca_certificate(Certificate::from_pem(files::pem(authority)?));
        }
        if let (Some(certificate), Some(key)) = (&self.cert_file, &self.key_file) {
            files::identity(certificate, key)?;
            config = config.identity(Identity::from_pem(
                files::pem(certificate)?,
                files::pem(key)?,
            ));
        }
        if let Some(domain) = &self.domain {
            config = config.domain_name(domain);
        }
        Ok(config)
    }
}

/// The combined entries of all pages of a paginated admin response.
pub(super) struct List<T> {
    pub(super) entries: Vec<T>,
    pub(super) room_version: u64,
    pub(super) position: Option<proto::Position>,
}

/// One page of a paginated admin response.
struct ListPage<T> {
    entries: Vec<T>,
    /// The token that requests the next page. Empty on the last page.
    next_page_token: String,
    room_version: u64,
    position: Option<proto::Position>,
}

/// Fetches all pages of a paginated admin response. The result has the state version and Raft log
/// position of the last page.
async fn collect<T>(
    mut fetch: impl AsyncFnMut(Option<proto::Page>) -> anyhow::Result<ListPage<T>>,
) -> anyhow::Result<List<T>> {
    let mut entries = Vec::new();
    let mut token = String::new();
    loop {
        let part = fetch(page(token)).await?;
        entries.extend(part.entries);
        token = part.next_page_token;
        if token.is_empty() {
            return Ok(List {
                entries,
                room_version: part.room_version,
                position: part.position,
            });
        }
    }
}

/// Like [`collect`], for a list whose pages have only their entries and the next token.
pub(super) async fn pages<T>(
    mut fetch: impl AsyncFnMut(Option<proto::Page>) -> anyhow::Result<(Vec<T>, String)>,
) -> anyhow::Result<Vec<T>> {
    let list = collect(async |page| {
        let (entries, next_page_token) = fetch(page).await?;
        Ok(ListPage {
            entries,
            next_page_token,
            room_version: 0,
            position: None,
        })
    });
    Ok(list.await?.entries)
}

/// Data for `status`: the queried node's Raft status and node table, plus replication progress from
/// the leader.
pub(super) struct StatusView {
    pub(super) status: proto::GetStatusResponse,
    pub(super) nodes: Vec<proto::Node>,
}

impl StatusView {
    /// Returns the status of the region's Raft group.
    pub(super) fn group(&self) -> proto::GroupStatus {
        self.status.groups.first().cloned().unwrap_or_default()
    }
}

pub(super) struct Client {
    service: AdminClient<Channel>,
    address: String,
    /// The value of `authorization`.
    token: Option<MetadataValue<Ascii>>,
    project: Option<MetadataValue<Ascii>>,
    is_encrypted: bool,
    pub(super) consistency: proto::Consistency,
}

impl Client {
    /// Creates a client. Without a `token`, it takes the one that the node has generated, if this user can read it.
    pub(super) async fn new(
        address: &str,
        token: Option<&str>,
        tls: &TlsFiles,
        consistency: proto::Consistency,
    ) -> anyhow::Result<Self> {
        let mut address = address.to_owned();
        let mut token = token.map(str::to_owned);
        let named = endpoint(&address, tls)?;
        let is_encrypted = named.uri().scheme_str() == Some("https");
        if token.is_none()
            && let Some((found, listener)) = generated_token(&named).await
        {
            token = Some(found);
            // A name such as `localhost` may also lead to another user's process. TLS would notice that.
            if !is_encrypted {
                address = listener.to_string();
            }
        }
        let channel = endpoint(&address, tls)?.connect_lazy();
        let service = AdminClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let token = token.map(|token| format!("Bearer {token}").parse());
        Ok(Self {
            service,
            address,
            token: token
                .transpose()
                .context("--token contains invalid characters")?,
            project: None,
            is_encrypted,
            consistency,
        })
    }

    /// Makes all calls about the project with this name or id.
    pub(super) fn about(mut self, project: Option<&str>) -> anyhow::Result<Self> {
        if let Some(name) = project {
            // An empty name, as from an unset variable, must not mean the default project.
            anyhow::ensure!(!name.trim().is_empty(), "the project's name is empty");
            let value = name.parse().ok();
            self.project = Some(value.with_context(|| format!("project {name:?} does not exist"))?);
        }
        Ok(self)
    }

    /// Makes one unary call, and returns its gRPC status if it fails.
    pub(super) async fn try_call<T, R>(
        &self,
        message: T,
        rpc: impl AsyncFnOnce(AdminClient<Channel>, Request<T>) -> Result<Response<R>, Status>,
    ) -> Result<R, Status> {
        Ok(rpc(self.service.clone(), self.unary(message))
            .await?
            .into_inner())
    }

    /// Like [`Self::try_call`], with an error for the operator.
    pub(super) async fn call<T, R>(
        &self,
        message: T,
        rpc: impl AsyncFnOnce(AdminClient<Channel>, Request<T>) -> Result<Response<R>, Status>,
    ) -> anyhow::Result<R> {
        (self.try_call(message, rpc).await).map_err(|status| self.explain(&status))
    }

    pub(super) async fn projects(&self) -> anyhow::Result<Vec<proto::Project>> {
        let list = pages(async |page| {
            let consistency = self.consistency.into();
            let request = proto::ListRequest { consistency, page };
            let part = self
                .call(request, async |mut to, request| {
                    to.list_projects(request).await
                })
                .await?;
            Ok((part.projects, part.next_page_token))
        });
        list.await
    }

    /// Returns the console's URL. Its fragment signs in, and a browser sends that to no server.
    pub(super) fn console_link(&self) -> String {
        let scheme = if self.is_encrypted { "https" } else { "http" };
        let value = self.token.as_ref().and_then(|value| value.to_str().ok());
        let fragment = value
            .and_then(|value| value.strip_prefix("Bearer "))
            .map(|token| format!("#token={}", utf8_percent_encode(token, NON_ALPHANUMERIC)));
        format!(
            "{scheme}://{}/{}",
            authority(&self.address),
            fragment.unwrap_or_default()
        )
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request
                .metadata_mut()
                .insert("authorization", token.clone());
        }
        if let Some(project) = &self.project {
            request.metadata_mut().insert(PROJECT, project.clone());
        }
        request
    }

    fn unary<T>(&self, message: T) -> Request<T> {
        let mut request = self.request(message);
        request.set_timeout(RESPONSE_TIMEOUT);
        request
    }

    fn unpack<T>(&self, response: Result<Response<T>, Status>) -> anyhow::Result<T> {
        response
            .map(Response::into_inner)
            .map_err(|status| self.explain(&status))
    }

    /// Converts a gRPC status into an error message for the operator.
    pub(super) fn explain(&self, status: &Status) -> anyhow::Error {
        if let Some(starting) = Starting::of(status) {
            return starting.into();
        }
        let source = std::error::Error::source(status);
        let unreachable = source.is_some_and(|source| source.is::<tonic::transport::Error>());
        let address = &self.address;
        match status.code() {
            _ if unreachable => anyhow!(
                "the admin port {address} cannot be reached ({}): check that the node is running and \
                 that the address matches its `admin.bind`",
                root_cause(status)
            ),
            Code::Unauthenticated if let Some(file) = TokenFile::named_by(status) => anyhow!(
                "{}. The node's token is in {:?} on its machine: run this command as a user who can read that file, \
                 such as root, or give the token with --token or FLOTILLA_ADMIN_TOKEN",
                status.message(),
                file.path
            ),
            Code::Unauthenticated => anyhow!(
                "{}; give it with --token or FLOTILLA_ADMIN_TOKEN",
                status.message()
            ),
            Code::Unimplemented => {
                anyhow!("{address} is not an admin port, or runs an older version")
            }
            _ => anyhow!("{}", status.message()),
        }
    }

    pub(super) async fn status(&mut self) -> anyhow::Result<StatusView> {
        let request = self.unary(proto::GetStatusRequest {});
        let response = self.service.get_status(request).await;
        let mut status = self.unpack(response)?;
        let request = self.unary(proto::ListNodesRequest {
            consistency: proto::Consistency::Stale.into(),
        });
        let response = self.service.list_nodes(request).await;
        let nodes = self.unpack(response)?.nodes;
        if let Some(group) = status.groups.first_mut()
            && let Some(leader) = group.leader
            && group.role() != proto::GroupRole::Leader
            && let Some(members) = self.members_by_leader(leader).await
        {
            group.members = members;
        }
        Ok(StatusView { status, nodes })
    }

    /// Fetches replication progress, which only the leader tracks. The queried node passes the call on. Returns
    /// `None` if the leader does not answer.
    async fn members_by_leader(&mut self, leader: u64) -> Option<Vec<proto::Member>> {
        let mut request = self.request(proto::GetStatusRequest {});
        request
            .metadata_mut()
            .insert("flotilla-node", leader.into());
        request.set_timeout(LEADER_TIMEOUT);
        let asked = tokio::time::timeout(LEADER_TIMEOUT, self.service.get_status(request));
        let status = asked.await.ok()?.ok()?.into_inner();
        let group = status.groups.into_iter().next()?;
        (group.role() == proto::GroupRole::Leader).then_some(group.members)
    }

    pub(super) async fn nodes(&mut self) -> anyhow::Result<proto::ListNodesResponse> {
        let request = self.unary(proto::ListNodesRequest {
            consistency: self.consistency.into(),
        });
        let response = self.service.list_nodes(request).await;
        self.unpack(response)
    }

    pub(super) async fn check_nodes(&mut self) -> anyhow::Result<proto::CheckNodesResponse> {
        let request = self.unary(proto::CheckNodesRequest {});
        let response = self.service.check_nodes(request).await;
        self.unpack(response)
    }

    pub(super) async fn rooms(
        &mut self,
    ) -> anyhow::Result<(Vec<proto::Room>, Option<proto::Position>)> {
        let mut rooms = Vec::new();
        let mut token = String::new();
        loop {
            let request = self.unary(proto::ListRoomsRequest {
                consistency: self.consistency.into(),
                page: page(token),
            });
            let response = self.service.list_rooms(request).await;
            let part = self.unpack(response)?;
            rooms.extend(part.rooms);
            token = part.next_page_token;
            if token.is_empty() {
                return Ok((rooms, part.position));
            }
        }
    }

    pub(super) async fn room(&mut self, room: &str) -> anyhow::Result<proto::GetRoomResponse> {
        let request = self.unary(proto::GetRoomRequest {
            room: room.to_owned(),
            consistency: self.consistency.into(),
        });
        let response = self.service.get_room(request).await;
        self.unpack(response)
    }

    pub(super) async fn participants(
        &mut self,
        room: &str,
    ) -> anyhow::Result<List<proto::Participant>> {
        collect(async |page| {
            let request = self.unary(proto::ListParticipantsRequest {
                room: room.to_owned(),
                consistency: self.consistency.into(),
                page,
            });
            let response = self.service.list_participants(request).await;
            let part = self.unpack(response)?;
            Ok(ListPage {
                entries: part.participants,
                next_page_token: part.next_page_token,
                room_version: part.room_version,
                position: part.position,
            })
        })
        .await
    }

    pub(super) async fn participant_stats(
        &mut self,
        room: String,
        identity: String,
    ) -> anyhow::Result<proto::GetParticipantStatsResponse> {
        let request = self.unary(proto::GetParticipantStatsRequest { room, identity });
        let response = self.service.get_participant_stats(request).await;
        self.unpack(response)
    }

    pub(super) async fn tracks(&mut self, room: &str) -> anyhow::Result<List<proto::Track>> {
        collect(async |page| {
            let request = self.unary(proto::ListTracksRequest {
                room: room.to_owned(),
                consistency: self.consistency.into(),
                page,
            });
            let response = self.service.list_tracks(request).await;
            let part = self.unpack(response)?;
            Ok(ListPage {
                entries: part.tracks,
                next_page_token: part.next_page_token,
                room_version: part.room_version,
                position: part.position,
            })
        })
        .await
    }

    pub(super) async fn routes(&mut self, room: &str) -> anyhow::Result<List<proto::Route>> {
        collect(async |page| {
            let request = self.unary(proto::ListRoutesRequest {
                room: room.to_owned(),
                consistency: self.consistency.into(),
                page,
            });
            let response = self.service.list_routes(request).await;
            let part = self.unpack(response)?;
            Ok(ListPage {
                entries: part.routes,
                next_page_token: part.next_page_token,
                room_version: part.room_version,
                position: part.position,
            })
        })
        .await
    }

    pub(super) async fn audience(
        &mut self,
        room: &str,
    ) -> anyhow::Result<Vec<proto::AudienceNode>> {
        let request = self.unary(proto::ListAudienceRequest {
            room: room.to_owned(),
        });
        let response = self.service.list_audience(request).await;
        Ok(self.unpack(response)?.nodes)
    }

    pub(super) async fn hash(
        &mut self,
        log_index: u64,
    ) -> anyhow::Result<proto::GetStateHashResponse> {
        let request = self.unary(proto::GetStateHashRequest { log_index });
        let response = self.service.get_state_hash(request).await;
        self.unpack(response)
    }

    /// Opens a stream of replicated state changes. Returns the gRPC status on failure, so that the
    /// caller can decide whether to retry.
    pub(super) async fn watch(
        &mut self,
        room: &str,
        after_revision: Option<u64>,
    ) -> Result<Streaming<proto::WatchResponse>, Status> {
        let request = self.request(proto::WatchRequest {
            room: room.to_owned(),
            after_revision,
        });
        self.service.watch(request).await.map(Response::into_inner)
    }

    pub(super) async fn backup(&mut self) -> anyhow::Result<Vec<u8>> {
        let request = self.unary(proto::BackupRequest {});
        let response = self.service.backup(request).await;
        let mut chunks = self.unpack(response)?;
        let mut bytes = Vec::new();
        while let Some(next) = (chunks.message().await).map_err(|status| self.explain(&status))? {
            bytes.extend(next.chunk);
        }
        Ok(bytes)
    }

    pub(super) async fn trigger_snapshot(
        &mut self,
        purge_log: bool,
    ) -> anyhow::Result<proto::TriggerSnapshotResponse> {
        let request = self.unary(proto::TriggerSnapshotRequest { purge_log });
        let response = self.service.trigger_snapshot(request).await;
        self.unpack(response)
    }

    pub(super) async fn transfer_leader(
        &mut self,
        node: u64,
    ) -> anyhow::Result<proto::TransferLeaderResponse> {
        let request = self.unary(proto::TransferLeaderRequest { node });
        let response = self.service.transfer_leader(request).await;
        self.unpack(response)
    }

    pub(super) async fn add_node(
        &mut self,
        node: u64,
        cluster_address: String,
        incarnation: u64,
    ) -> anyhow::Result<proto::AddNodeResponse> {
        let request = self.unary(proto::AddNodeRequest {
            node,
            cluster_address,
            incarnation,
        });
        let response = self.service.add_node(request).await;
        self.unpack(response)
    }

    pub(super) async fn takeovers(&mut self) -> anyhow::Result<List<proto::Takeover>> {
        collect(async |page| {
            let request = self.unary(proto::ListTakeoversRequest { page });
            let response = self.service.list_takeovers(request).await;
            let response = self.unpack(response)?;
            Ok(ListPage {
                entries: response.takeovers,
                next_page_token: response.next_page_token,
                room_version: 0,
                position: response.position,
            })
        })
        .await
    }

    pub(super) async fn webhooks(
        &mut self,
        room: &str,
    ) -> anyhow::Result<List<proto::UndeliveredWebhook>> {
        collect(async |page| {
            let request = self.unary(proto::ListWebhooksRequest {
                room: room.to_owned(),
                consistency: self.consistency.into(),
                page,
            });
            let response = self.service.list_webhooks(request).await;
            let response = self.unpack(response)?;
            Ok(ListPage {
                entries: response.events,
                next_page_token: response.next_page_token,
                room_version: 0,
                position: response.position,
            })
        })
        .await
    }

    pub(super) async fn resend_webhooks(
        &mut self,
        request: proto::ResendWebhooksRequest,
    ) -> anyhow::Result<proto::ResendWebhooksResponse> {
        let request = self.unary(request);
        let response = self.service.resend_webhooks(request).await;
        self.unpack(response)
    }

    pub(super) async fn regions(&mut self) -> anyhow::Result<proto::ListRegionsResponse> {
        let request = self.unary(proto::ListRegionsRequest {
            consistency: self.consistency.into(),
        });
        let response = self.service.list_regions(request).await;
        self.unpack(response)
    }

    pub(super) async fn set_region_status(
        &mut self,
        region: &str,
        status: proto::RegionStatus,
    ) -> anyhow::Result<proto::SetRegionStatusResponse> {
        let request = self.unary(proto::SetRegionStatusRequest {
            region: region.to_owned(),
            status: status.into(),
        });
        let response = self.service.set_region_status(request).await;
        self.unpack(response)
    }

    pub(super) async fn drain_node(
        &mut self,
        node: u64,
    ) -> anyhow::Result<proto::DrainNodeResponse> {
        let request = self.unary(proto::DrainNodeRequest { node });
        let response = self.service.drain_node(request).await;
        self.unpack(response)
    }

    pub(super) async fn resume_node(
        &mut self,
        node: u64,
    ) -> anyhow::Result<proto::ResumeNodeResponse> {
        let request = self.unary(proto::ResumeNodeRequest { node });
        let response = self.service.resume_node(request).await;
        self.unpack(response)
    }

    pub(super) async fn remove_node(
        &mut self,
        node: u64,
    ) -> anyhow::Result<proto::RemoveNodeResponse> {
        let request = self.unary(proto::RemoveNodeRequest { node });
        let response = self.service.remove_node(request).await;
        self.unpack(response)
    }

    pub(super) async fn close_room(
        &mut self,
        room: &str,
    ) -> anyhow::Result<proto::CloseRoomResponse> {
        let request = self.unary(proto::CloseRoomRequest {
            room: room.to_owned(),
        });
        let response = self.service.close_room(request).await;
        self.unpack(response)
    }

    pub(super) async fn remove_participant(
        &mut self,
        room: &str,
        identity: &str,
        revoke_tokens: bool,
    ) -> anyhow::Result<proto::RemoveParticipantResponse> {
        let request = self.unary(proto::RemoveParticipantRequest {
            room: room.to_owned(),
            identity: identity.to_owned(),
            revoke_tokens,
        });
        let response = self.service.remove_participant(request).await;
        self.unpack(response)
    }
}

/// Asks the node where its generated token is, and reads it. Any other answer leaves the error to the next call.
async fn generated_token(endpoint: &Endpoint) -> Option<(String, std::net::SocketAddr)> {
    let mut request = Request::new(proto::GetNodeReportRequest {});
    let challenge = Challenge::add_to(request.metadata_mut());
    let mut service = AdminClient::new(endpoint.connect_lazy());
    let asked = tokio::time::timeout(CONNECT_TIMEOUT, service.get_node_report(request));
    let found = challenge.read_token(&asked.await.ok()?.err()?);
    found.filter(|(_, listener)| endpoint.uri().port_u16() == Some(listener.port()))
}

fn authority(address: &str) -> &str {
    address
        .trim_start_matches("https://")
        .trim_start_matches("http://")
}

fn endpoint(address: &str, tls: &TlsFiles) -> anyhow::Result<Endpoint> {
    let encrypted = address.starts_with("https://") || tls.is_given();
    let authority = authority(address);
    let scheme = if encrypted { "https" } else { "http" };
    let endpoint = Endpoint::from_shared(format!("{scheme}://{authority}"));
    let mut endpoint = endpoint
        .with_context(|| format!("{address:?} is not a valid address: expected `host:port`"))?
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(Duration::from_secs(10))
        .keep_alive_timeout(Duration::from_secs(10));
    if encrypted {
        endpoint = endpoint.tls_config(tls.config()?)?;
    }
    Ok(endpoint)
}

#[expect(clippy::unnecessary_wraps, reason = "the field is optional")]
fn page(token: String) -> Option<proto::Page> {
    Some(proto::Page {
        search: String::new(),
        size: PAGE_SIZE,
        token,
    })
}

/// Returns the message of the last error in the source chain.
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

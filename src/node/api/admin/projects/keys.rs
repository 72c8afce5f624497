//! Admin RPCs for a project's API keys.

use flotilla_model::catalog::{CatalogCommand, Entry, EntryKind, Value};
use flotilla_model::id::ProjectId;
use flotilla_model::project::ApiKey;
use tonic::Status;
use tracing::info;

use crate::api::admin::proto;
use crate::api::admin::service::AdminService;
use crate::secret::random_text;

/// LiveKit calls a shorter secret insecure.
const SECRET_BYTES: std::ops::RangeInclusive<usize> = 32..=1024;
const KEY_BYTES_MAX: usize = 256;

fn describe(entry: &Entry) -> proto::ApiKey {
    proto::ApiKey {
        api_key: entry.value.name().to_owned(),
        created_at_ms: entry.written_at.0,
        ..Default::default()
    }
}

fn check_import(key: &str, secret: &str) -> Result<(), Status> {
    let problem = if key.is_empty()
        || key.len() > KEY_BYTES_MAX
        || !key.bytes().all(|byte| byte.is_ascii_graphic())
    {
        "an API key has 1 to 256 ASCII characters, and no space"
    } else if !SECRET_BYTES.contains(&secret.len()) || secret.contains(char::is_control) {
        "a secret is one line of 32 to 1024 bytes"
    } else if secret.starts_with(['"', '\'']) || secret.starts_with(&format!("{key}:")) {
        "give the secret alone, without quotes and without its key"
    } else {
        return Ok(());
    };
    Err(Status::invalid_argument(problem))
}

impl AdminService {
    pub(in crate::api::admin) async fn new_key(
        &self,
        (project, request): (ProjectId, proto::CreateApiKeyRequest),
    ) -> Result<proto::ApiKey, Status> {
        let (key, secret) = match (request.api_key, request.secret) {
            (key, secret) if key.is_empty() && secret.is_empty() => {
                (format!("API{}", random_text(12)), random_text(44))
            }
            imported => imported,
        };
        check_import(&key, &secret)?;
        let taken = || {
            Status::already_exists(format!(
                "the API key {key:?} exists, or was deleted in the last 30 days"
            ))
        };
        let value = Value::ApiKey(ApiKey {
            key: key.as_str().into(),
            project: project.clone(),
            secret: self.context.cipher.seal(&secret),
        });
        if self.context.keys.configured_secret(&key).is_some() {
            return Err(Status::already_exists(format!(
                "the API key {key:?} exists in the configuration: first remove it there, on each node"
            )));
        }
        if self.read_catalog().await?.entry(&value.key()).is_some() {
            return Err(taken());
        }
        self.change_catalog(CatalogCommand::Create(value.clone()))
            .await?;
        // A concurrent import of the same key may have won.
        let state = self.context.group.state();
        let entry = state
            .entry(&value.key())
            .filter(|entry| entry.live() == Some(&value));
        let described = describe(entry.ok_or_else(taken)?);
        info!(%project, key, "API key created by an operator");
        Ok(proto::ApiKey {
            secret,
            ..described
        })
    }

    pub(in crate::api::admin) async fn api_keys(
        &self,
        (project, request): (ProjectId, proto::ListApiKeysRequest),
    ) -> Result<proto::ListApiKeysResponse, Status> {
        let project = &project;
        let state = self.applied(request.consistency).await?.state;
        let pairs = self.context.keys.pairs();
        let pairs = if project.is_default() {
            &pairs[..]
        } else {
            &[]
        };
        let configured = pairs.iter().map(|(key, _)| proto::ApiKey {
            api_key: key.clone(),
            configured: true,
            ..Default::default()
        });
        let added = state
            .entries_in(project, EntryKind::ApiKey)
            .map(|entry| describe(entry));
        let mut keys = Vec::from_iter(configured.chain(added));
        keys.sort_by_key(|key| key.created_at_ms);
        Ok(proto::ListApiKeysResponse { keys })
    }

    pub(in crate::api::admin) async fn end_key(
        &self,
        (project, request): (ProjectId, proto::DeleteApiKeyRequest),
    ) -> Result<proto::ApiKey, Status> {
        let name = &request.api_key;
        if project.is_default() && self.context.keys.configured_secret(name).is_some() {
            return Err(Status::failed_precondition(format!(
                "the API key {name:?} is in the configuration: remove it there, on each node"
            )));
        }
        let state = self.read_catalog().await?;
        let entry = state
            .entries_in(&project, EntryKind::ApiKey)
            .find(|entry| entry.value.name() == name);
        let entry = entry
            .ok_or_else(|| Status::not_found(format!("the project has no API key {name:?}")))?;
        self.change_catalog(CatalogCommand::Delete(entry.value.key()))
            .await?;
        info!(%project, key = name, "API key deleted by an operator");
        Ok(describe(entry))
    }
}

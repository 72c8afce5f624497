//! Tests that participants' data blobs are readable across nodes and regions.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use livekit_protocol as proto;
use proto::signal_request::Message as Request;
use proto::signal_response::Message as Response;
use serde_json::json;
use testkit::client::{Client, Options};
use testkit::cluster::{Cluster, NodeSpec, spread};
use testkit::token;

/// Sends a signal request that stores or fetches a data blob, and waits for the response. Returns
/// the fetched blob, if any.
async fn request(client: &Client, request: Request) -> Result<Option<proto::DataBlob>> {
    let mut responses = client.responses();
    client.request(request).await?;
    let response = async {
        loop {
            match &*responses.recv().await? {
                Response::StoreDataBlobResponse(_) => return Ok(None),
                Response::GetDataBlobResponse(response) => return Ok(response.blob.clone()),
                Response::RequestResponse(error) => bail!("request failed: {error:?}"),
                _ => {}
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(20), response).await?
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stored_data_blob_is_readable_from_every_node_and_region() -> Result<()> {
    let placements = ["eu", "eu", "us"].map(|region| NodeSpec {
        region,
        ..NodeSpec::here()
    });
    let cluster = Cluster::start_at(
        &placements,
        &spread(json!({ "enable_participant_data_blob": true })),
    )?;
    let join = |node: usize, identity| {
        let token = token::join("blobs", identity, &json!({ "canUpdateOwnMetadata": true }));
        Client::connect(Options::new(&cluster.nodes[node].url, token))
    };
    let owner = join(0, "owner").await?;
    let key = Some(proto::DataBlobKey {
        key: Some(proto::data_blob_key::Key::Generic("schema".into())),
    });
    for (node, identity) in ["same-node", "same-region", "other-region"]
        .into_iter()
        .enumerate()
    {
        let reader = join(node, identity).await?;
        let blob = Some(proto::DataBlob {
            key: key.clone(),
            contents: identity.into(),
        });
        let store = proto::StoreDataBlobRequest {
            request_id: 1,
            blob: blob.clone(),
        };
        request(&owner, Request::StoreDataBlobRequest(store)).await?;
        let get = proto::GetDataBlobRequest {
            request_id: 2,
            participant_identity: "owner".into(),
            key: key.clone(),
        };
        let read = request(&reader, Request::GetDataBlobRequest(get)).await?;
        ensure!(read == blob, "{identity} read {read:?}");
        reader.leave().await;
    }
    owner.leave().await;
    cluster.stop()
}

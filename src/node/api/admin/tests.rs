//! Tests of the admin service over gRPC, against a real Raft group.

mod changes;
mod reads;
mod reflection;
mod watching;

use flotilla_model::command::Command;
use flotilla_model::id::{NodeId, RequestId};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::fixture::{Port, TOKEN, join, propose, publish};
use super::proto;
use super::proto::admin_client::AdminClient;

type TestClient =
    AdminClient<InterceptedService<Channel, fn(Request<()>) -> Result<Request<()>, Status>>>;

impl Port {
    async fn channel(&self) -> Channel {
        let endpoint = Channel::from_shared(format!("http://{}", self.address));
        let endpoint = endpoint.expect("is an address");
        endpoint.connect().await.expect("connects")
    }

    async fn client(&self) -> TestClient {
        AdminClient::with_interceptor(self.channel().await, authorize)
    }
}

fn authorize(mut request: Request<()>) -> Result<Request<()>, Status> {
    let value = format!("Bearer {TOKEN}").parse().expect("is a header");
    request.metadata_mut().insert("authorization", value);
    Ok(request)
}

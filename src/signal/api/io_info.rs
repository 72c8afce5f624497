//! `IOInfo` and `IOInfoSIP`: the services that LiveKit's workers call on the nodes.
//!
//! `flotilla-node` takes each request from the bus, and executes the [`Steps`] of its [`IoMethod`].
//! Every handler may run twice for one request.

use prost::Message;

use super::step::{Context, Step, Steps};
use super::{ApiError, Format, egress, ingress, sip};
use crate::id_source::IdSource;
use crate::psrpc::Address;
use crate::psrpc::wire::Response;

type Handler = fn(Context<'_>, &[u8], &mut IdSource) -> Steps<Vec<u8>>;

/// What a method needs of the replicated state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// The caller waits briefly and asks once. Without a quorum, the node's own state answers.
    Read,
    /// The caller starts its work only after the commit.
    Create,
    /// A fact that the caller may never repeat. It is committed even if the caller no longer waits.
    Report,
}

const OF_MEDIA: &[(&str, Access, Handler)] = &[
    ("CreateEgress", Access::Create, |context, body, _| {
        serve(context, body, egress::handle_report)
    }),
    ("UpdateEgress", Access::Report, |context, body, _| {
        serve(context, body, egress::handle_report)
    }),
    ("UpdateMetrics", Access::Read, ignore),
    ("CreateIngress", Access::Create, |context, body, _| {
        serve(context, body, ingress::stream::handle_create)
    }),
    ("GetIngressInfo", Access::Read, |context, body, _| {
        serve(context, body, ingress::stream::handle_lookup)
    }),
    ("UpdateIngressState", Access::Report, |context, body, _| {
        serve(context, body, ingress::stream::handle_state)
    }),
];

const OF_SIP: &[(&str, Access, Handler)] = &[
    (
        "GetSIPTrunkAuthentication",
        Access::Read,
        |context, body, _| serve(context, body, sip::inbound::authenticate),
    ),
    (
        "EvaluateSIPDispatchRules",
        Access::Read,
        |context, body, ids| {
            serve(context, body, |context, request| {
                sip::inbound::dispatch(context, request, ids)
            })
        },
    ),
    ("UpdateSIPCallState", Access::Read, ignore),
    ("RecordCallContext", Access::Read, ignore),
];

/// One method of one service.
#[derive(Clone, Debug)]
pub struct IoMethod {
    /// Where workers send its requests.
    pub address: Address,
    /// What it needs of the state.
    pub access: Access,
    /// Decodes a request. The last step has the encoded response.
    pub handle: Handler,
}

impl IoMethod {
    /// Returns all methods. LiveKit is moving those for SIP to a service of their own, so both serve them.
    pub fn all() -> impl Iterator<Item = Self> {
        [
            ("IOInfo", OF_MEDIA),
            ("IOInfo", OF_SIP),
            ("IOInfoSIP", OF_SIP),
        ]
        .into_iter()
        .flat_map(|(service, methods)| {
            methods.iter().map(|&(name, access, handle)| Self {
                address: Address::new(service, name, ""),
                access,
                handle,
            })
        })
    }
}

/// Returns the response to the request `id`.
#[must_use]
pub fn response(id: String, server: String, result: Result<Vec<u8>, ApiError>) -> Response {
    let empty = Response {
        id,
        server,
        ..Response::default()
    };
    match result {
        Ok(body) => Response { body, ..empty },
        Err(error) => Response {
            code: serde_json::json!(error.code)
                .as_str()
                .unwrap_or_default()
                .to_owned(),
            error: error.msg,
            ..empty
        },
    }
}

fn serve<I: Message + Default, O: Message + 'static>(
    context: Context<'_>,
    body: &[u8],
    handle: impl FnOnce(Context<'_>, I) -> Steps<O>,
) -> Steps<Vec<u8>> {
    let request = I::decode(body).map_err(|error| Format::malformed("protobuf", &error))?;
    handle(context, request)?.map(context, |_, response| Ok(response.encode_to_vec()))
}

/// Acknowledges analytics, which LiveKit's open server does not store either.
fn ignore(_: Context<'_>, _: &[u8], _: &mut IdSource) -> Steps<Vec<u8>> {
    Ok(Step::Done(Vec::new()))
}

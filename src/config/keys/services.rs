//! Descriptions of the `webhook.*` and `ingress.*` configuration keys.

use super::{Key, list, node};

pub(super) const KEYS: &[Key] = &[
    list(node(
        "webhook.urls",
        "list of URLs",
        "none",
        "URLs that receive events. A URL receives a region's events while any node of that region lists it.",
    )),
    node(
        "webhook.api_key",
        "text",
        "the first of `keys`",
        "The API key that signs the events.",
    ),
    node(
        "webhook.agent_job_events",
        "true or false",
        "false",
        "Also post the `agent_job_*` events to `urls`. LiveKit's open server does not send them.",
    ),
    node(
        "webhook.allow_own_addresses",
        "true or false",
        "permitted for `urls`; for per-room URLs only in development",
        "Permit URLs that resolve to this node itself, to loopback or to a link-local address.",
    ),
    node(
        "webhook.block_private_addresses",
        "true or false",
        "false",
        "Refuse URLs that resolve to any private address.",
    ),
    list(node(
        "webhook.blocked_cidrs",
        "list of networks",
        "none",
        "Refuse URLs that resolve into these networks.",
    )),
    list(node(
        "webhook.allowed_cidrs",
        "list of networks",
        "none",
        "Permit these networks, overriding `allow_own_addresses`, `block_private_addresses` and `blocked_cidrs`.",
    )),
    list(node(
        "webhook.filter_params.include_events",
        "list of names",
        "all",
        "Post only these events.",
    )),
    list(node(
        "webhook.filter_params.exclude_events",
        "list of names",
        "none",
        "Without `include_events`: post all but these.",
    )),
    node(
        "ingress.whip_base_url",
        "URL",
        "`/w` at the host of the API request",
        "The URL that the Ingress API gives to encoders. It must lead to `/w` on the nodes.",
    ),
];

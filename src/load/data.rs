//! Reliable messages and RPC between the participants of a room.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use anyhow::Result;
use flotilla_client::{Client, Message};
use flotilla_load::synthetic;
use livekit_protocol::data_packet::Value;
use livekit_protocol::{RpcAck, RpcRequest, RpcResponse, rpc_response};
use tokio::time::{Interval, interval_at};

use crate::participant::Load;

const PAYLOAD_BYTES: usize = 200;
/// The topic of the messages that are sent during the measurement.
const MEASURED: &str = "measured";

/// The deliveries of messages, or the responses to RPCs, that the measurement has caused.
#[derive(Default)]
pub(crate) struct Deliveries {
    pub(crate) expected: usize,
    /// The delay of each one that has arrived.
    pub(crate) times: Vec<Duration>,
}

/// What is due to be sent.
#[derive(Clone, Copy)]
pub(crate) enum Due {
    Message,
    Rpc,
}

/// One participant's messages and RPCs.
pub(crate) struct Traffic {
    messages: Option<Interval>,
    rpcs: Option<Interval>,
    /// The identity that gets the RPCs.
    pub(crate) callee: String,
    /// The start of each measured RPC without a response, by id.
    open: HashMap<String, Instant>,
}

impl Traffic {
    pub(crate) fn new(load: &Load) -> Self {
        let [messages, rpcs] = [load.profile.message_rate, load.profile.rpc_rate].map(|rate| {
            let period = Duration::from_secs(1) / rate?;
            Some(interval_at(
                tokio::time::Instant::now() + period.mul_f64(rand::random()),
                period,
            ))
        });
        Self {
            messages,
            rpcs,
            callee: String::new(),
            open: HashMap::new(),
        }
    }

    /// Waits until something is due. Returns `None` at once if the profile has no data.
    pub(crate) async fn due(&mut self) -> Option<Due> {
        tokio::select! {
            Some(_) = async { Some(self.messages.as_mut()?.tick().await) } => Some(Due::Message),
            Some(_) = async { Some(self.rpcs.as_mut()?.tick().await) } => Some(Due::Rpc),
            else => None,
        }
    }

    pub(crate) async fn send(&mut self, load: &Load, client: &Client, due: Due) -> Result<()> {
        let is_measured = load.events().is_measuring;
        if let Due::Message = due {
            load.events().messages.expected +=
                usize::from(is_measured) * (load.profile.size as usize - 1);
            let topic = if is_measured { MEASURED } else { "" };
            return client
                .send(&synthetic::payload(PAYLOAD_BYTES), topic, true)
                .await;
        }
        let id = format!("{:032x}", rand::random::<u128>());
        if is_measured {
            load.events().rpcs.expected += 1;
            self.open.insert(id.clone(), Instant::now());
        }
        let request = RpcRequest {
            id,
            method: "echo".into(),
            payload: "x".repeat(PAYLOAD_BYTES),
            response_timeout_ms: 10_000,
            version: 1,
            ..Default::default()
        };
        client
            .send_to(self.callee.clone(), Value::RpcRequest(request))
            .await
    }

    pub(crate) async fn receive(
        &mut self,
        load: &Load,
        client: &Client,
        message: Message,
    ) -> Result<()> {
        match message.packet.value {
            Some(Value::User(user)) if user.topic() == MEASURED => {
                let age = synthetic::age(&user.payload).unwrap_or_default();
                load.events()
                    .messages
                    .times
                    .push(age.saturating_sub(message.at.elapsed()));
            }
            Some(Value::RpcRequest(request)) => {
                let caller = message.packet.participant_identity;
                let ack = RpcAck {
                    request_id: request.id.clone(),
                };
                client.send_to(caller.clone(), Value::RpcAck(ack)).await?;
                let response = RpcResponse {
                    request_id: request.id,
                    value: Some(rpc_response::Value::Payload(request.payload)),
                };
                client.send_to(caller, Value::RpcResponse(response)).await?;
            }
            Some(Value::RpcResponse(response)) => {
                let begun = self.open.remove(&response.request_id);
                load.events()
                    .rpcs
                    .times
                    .extend(begun.map(|at| message.at - at));
            }
            _ => {}
        }
        Ok(())
    }
}

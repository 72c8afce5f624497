//! Data blobs: values that a participant stores for others to read, such as data track schemas.
//!
//! Blobs are part of the participant's replicated record, so they survive a takeover. A get request waits for a
//! linearizable read, so any node returns an acknowledged blob.
//! Source: LiveKit's `StoreDataBlobRequest` and `GetDataBlobRequest`.

use flotilla_model::State;
use flotilla_model::command::{Command, Reply};
use flotilla_model::id::Identity;
use livekit_protocol as proto;
use prost::Message as _;
use proto::data_blob_key::Key;
use proto::data_track_schema_encoding::Value;
use proto::request_response::Reason;
use proto::signal_response::Message;

use super::core::Core;
use super::proposals::Purpose;
use super::{CommitError, Output};

pub(super) fn handle_store(core: &mut Core, request: proto::StoreDataBlobRequest) {
    let id = request.request_id;
    let (key, contents) = match check(core, request.blob) {
        Ok(checked) => checked,
        Err((reason, text)) => return core.respond(id, reason, text, None),
    };
    let command = Command::StoreDataBlob {
        room: core.room.clone(),
        identity: core.identity.clone(),
        sid: core.sid.clone(),
        key: key.encode_to_vec(),
        contents: contents.into(),
        bytes_max: core.config.limits.data_blobs_bytes_max as u64,
    };
    if !core.propose(command, Purpose::StoreDataBlob(id, key)) {
        core.respond(id, Reason::LimitExceeded, "too many requests at once", None);
    }
}

fn check(
    core: &Core,
    blob: Option<proto::DataBlob>,
) -> Result<(proto::DataBlobKey, Vec<u8>), (Reason, &'static str)> {
    let limits = &core.config.limits;
    if !core.config.data_blobs {
        return Err((Reason::NotAllowed, "data blobs are not enabled"));
    }
    if !core.claims.permission().can_update_metadata {
        return Err((
            Reason::NotAllowed,
            "a data blob needs the permission canUpdateOwnMetadata",
        ));
    }
    let invalid = |text| Err((Reason::InvalidRequest, text));
    let Some(proto::DataBlob {
        key: Some(key),
        contents,
    }) = blob
    else {
        return invalid("a data blob needs a key");
    };
    let key_bytes = match &key.key {
        None => return invalid("the data blob's key is empty"),
        Some(Key::Generic(name)) => name.len(),
        Some(Key::SchemaId(schema)) => {
            let encoding = custom_encoding(schema);
            if encoding.is_some_and(|name| !limits.allows_encoding(name)) {
                return invalid("the encoding's name is empty or too long");
            }
            schema.name.len() + encoding.map_or(0, str::len)
        }
    };
    if key_bytes > limits.data_blob_key_bytes_max {
        return invalid("the data blob's key is too long");
    }
    if contents.is_empty() {
        return invalid("the data blob is empty");
    }
    Ok((key, contents))
}

/// Returns the name of a schema's encoding, unless the encoding is a well-known one.
pub(super) fn custom_encoding(schema: &proto::DataTrackSchemaId) -> Option<&str> {
    match schema.encoding.as_ref()?.value.as_ref()? {
        Value::Custom(name) => Some(name),
        Value::WellKnown(_) => None,
    }
}

pub(super) fn answer_store(
    core: &mut Core,
    id: u32,
    key: proto::DataBlobKey,
    result: Result<Reply, CommitError>,
) {
    match result {
        Ok(_) => core.reply(Message::StoreDataBlobResponse(
            proto::StoreDataBlobResponse {
                request_id: id,
                key: Some(key),
            },
        )),
        Err(error) => core.respond_failed(id, &error, None),
    }
}

/// The client's `GetDataBlobRequest`s that wait for a linearizable read. One read is in flight at a
/// time.
#[derive(Debug, Default)]
pub(super) struct BlobReads {
    in_flight: Vec<Get>,
    /// Blob requests that wait for the next linearizable read. When the queue is full, new requests
    /// are refused.
    queued: Vec<Get>,
}

#[derive(Debug)]
struct Get {
    id: u32,
    owner: Identity,
    key: proto::DataBlobKey,
}

impl BlobReads {
    pub(super) fn handle_get(&mut self, core: &mut Core, request: proto::GetDataBlobRequest) {
        let id = request.request_id;
        let limits = &core.config.limits;
        let Some(key) = request.key else {
            return core.respond(
                id,
                Reason::InvalidRequest,
                "a data blob's key is needed",
                None,
            );
        };
        if self.queued.len() >= limits.proposals_max {
            return core.respond(id, Reason::LimitExceeded, "too many requests at once", None);
        }
        let owner = Identity(request.participant_identity);
        self.queued.push(Get { id, owner, key });
    }

    /// Starts a linearizable read for the queued blob requests. Waits until the client's own blob
    /// writes have completed, so that the read sees them.
    pub(super) fn send_next(&mut self, core: &mut Core) {
        if self.in_flight.is_empty() && !self.queued.is_empty() && !core.proposals.has_blob_store()
        {
            self.in_flight = std::mem::take(&mut self.queued);
            core.output(Output::Read);
        }
    }

    pub(super) fn handle_read(&mut self, core: &mut Core, result: &Result<&State, CommitError>) {
        for get in self.in_flight.drain(..) {
            match result {
                Ok(state) => get.respond(core, state),
                Err(error) => core.respond_failed(get.id, error, None),
            }
        }
    }
}

impl Get {
    fn respond(self, core: &mut Core, state: &State) {
        let room = state.rooms.get(&core.room);
        let owner = room.and_then(|room| room.participants.get(&self.owner));
        let Some(owner) = owner.filter(|one| !one.permission.hidden || one.sid == core.sid) else {
            return core.respond(self.id, Reason::NotFound, "participant not found", None);
        };
        let Some(contents) = owner.data_blobs.get(&self.key.encode_to_vec()) else {
            return core.respond(self.id, Reason::NotFound, "data blob not found", None);
        };
        core.reply(Message::GetDataBlobResponse(proto::GetDataBlobResponse {
            request_id: self.id,
            blob: Some(proto::DataBlob {
                key: Some(self.key),
                contents: contents.to_vec(),
            }),
        }));
    }
}

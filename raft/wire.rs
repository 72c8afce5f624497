//! Entry point of the `raft_wire` fuzz target: decodes Raft messages without a running group.

use openraft::raft::AppendEntriesRequest;
use prost::Message;
use tonic::Status;

use crate::proto;
use crate::types::{SnapshotMeta, TypeConfig};

type VoteRequest = openraft::raft::VoteRequest<TypeConfig>;
type VoteResponse = openraft::raft::VoteResponse<TypeConfig>;
type TransferRequest = openraft::raft::TransferLeaderRequest<TypeConfig>;

/// Decodes a Raft message and checks that it round-trips. The first byte selects the message type.
///
/// # Panics
/// Panics if the round trip changes the message.
pub fn check_wire(bytes: &[u8]) {
    let Some((kind, bytes)) = bytes.split_first() else {
        return;
    };
    // Decoding errors are expected for fuzzer input.
    let _ = match kind % 8 {
        0 => append(bytes),
        1 => round_trip::<proto::VoteRequest, VoteRequest>(bytes, |vote| vote.clone().into()),
        2 => round_trip::<proto::VoteResponse, VoteResponse>(bytes, |vote| vote.clone().into()),
        3 => {
            round_trip::<proto::TransferRequest, TransferRequest>(bytes, |transfer| transfer.into())
        }
        4 => round_trip::<proto::SnapshotMeta, SnapshotMeta>(bytes, |meta| meta.into()),
        5 => proto::SnapshotChunk::decode(bytes)
            .map(drop)
            .map_err(decode_error),
        6 => proto::JoinRequest::decode(bytes)
            .map(drop)
            .map_err(decode_error),
        _ => proto::ChangeRequest::decode(bytes)
            .map(drop)
            .map_err(decode_error),
    };
}

fn decode_error(error: prost::DecodeError) -> Status {
    Status::invalid_argument(error.to_string())
}

fn append(bytes: &[u8]) -> Result<(), Status> {
    let wire = proto::AppendRequest::decode(bytes).map_err(decode_error)?;
    let request: AppendEntriesRequest<TypeConfig> = wire.try_into()?;
    let written = proto::AppendRequest::from(request).encode_to_vec();
    let again = proto::AppendRequest::decode(&written[..]).expect("our own bytes");
    let again: AppendEntriesRequest<TypeConfig> = again.try_into().expect("our own message");
    assert_eq!(
        proto::AppendRequest::from(again).encode_to_vec(),
        written,
        "append does not round-trip"
    );
    Ok(())
}

fn round_trip<W, T>(bytes: &[u8], write: impl Fn(&T) -> W) -> Result<(), Status>
where
    W: Message + Default + TryInto<T, Error = Status>,
{
    let wire = W::decode(bytes).map_err(decode_error)?;
    let value: T = wire.try_into()?;
    let written = write(&value).encode_to_vec();
    let again = W::decode(&written[..]).expect("our own bytes");
    let again: T = again.try_into().expect("our own message");
    let again = write(&again).encode_to_vec();
    assert_eq!(again, written, "message does not round-trip");
    Ok(())
}

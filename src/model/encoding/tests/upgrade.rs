//! Tests adding a field to a stored type during a rolling upgrade.
//!
//! In tests, [`Client`] has an extra field of encoding version [`NEW`]. A join command stores that
//! field in the state.

use super::*;
use crate::participant::Client;

const NEW: u8 = 255;

/// The encoded layout of [`Client`] in a binary that lacks the new field.
type OldClient = (i32, String, u32, i32, Vec<i32>, String, String, bool, bool);

struct Member {
    reads: u8,
    state: State,
}

impl Member {
    fn load(reads: u8, snapshot: &[u8]) -> Result<Self, DecodeError> {
        let mut state: State = decode(snapshot, reads)?;
        state.build_indexes();
        Ok(Self { reads, state })
    }
}

/// Three state machine replicas that exchange commands and Raft snapshots only in encoded form.
struct Cluster([Member; 3]);

impl Cluster {
    fn new() -> Self {
        Self([(); 3].map(|()| Member {
            reads: VERSION,
            state: Replica::new().state,
        }))
    }

    fn state(&self) -> &State {
        &self.0[0].state
    }

    /// Checks that all nodes can read a command, applies it on every replica, and compares the
    /// state hashes.
    fn propose(&mut self, command: Command) -> Result<Vec<u8>, UpgradePending> {
        let request = RequestId(u128::from(self.state().revision.0) + 1);
        let entry = LoggedCommand {
            at: UnixMillis(1),
            request,
            command,
            origin: None,
        };
        let frame = encode_proposal(self.state(), &entry)?;
        let hashes = self.0.each_mut().map(|member| {
            let entry = decode(&frame, member.reads).expect("every member reads the entry");
            member.state.apply(&entry).result.expect("is accepted");
            state_hash(&member.state)
        });
        assert_eq!(hashes, [hashes[0]; 3]);
        Ok(frame)
    }

    /// Restarts a node from a snapshot of node 1, as a binary that reads encoding versions up to
    /// `reads`.
    fn restart(&mut self, id: u64, reads: u8) {
        let member =
            Member::load(reads, &encode_snapshot(self.state())).expect("reads the snapshot");
        assert_eq!(state_hash(&member.state), state_hash(self.state()));
        self.0[id as usize - 1] = member;
        let mut record = node(id, self.state().revision.0);
        record.formats.log = reads;
        self.propose(Command::PutNode(record))
            .expect("has no new field");
    }
}

fn join_with_new_field() -> Command {
    let mut join = join_of("hall", "new", 1);
    join.client.future_field = Some(7);
    Command::Join(Box::new(join))
}

const PENDING: Result<Vec<u8>, UpgradePending> = Err(UpgradePending {
    version: NEW,
    active: VERSION,
});

#[test]
fn command_with_a_new_field_is_refused_until_all_nodes_are_upgraded() {
    let mut cluster = Cluster::new();
    // Node 2 is downgraded once during the upgrade.
    for (id, reads) in [(1, NEW), (2, NEW), (2, VERSION), (2, NEW)] {
        cluster.restart(id, reads);
        assert_eq!(cluster.propose(join_with_new_field()), PENDING);
        cluster
            .propose(join("hall", &format!("{id}-{reads}"), id))
            .expect("has no new field");
    }
    cluster.restart(3, NEW);
    let entry = cluster
        .propose(join_with_new_field())
        .expect("all nodes read the field");
    cluster.restart(2, NEW);
    for Member { state, .. } in &cluster.0 {
        let participants = state
            .rooms
            .values()
            .flat_map(|room| room.participants.values());
        assert!(
            participants
                .filter_map(|one| one.client.future_field)
                .eq([7])
        );
    }

    // An old binary refuses an entry with the new field. Skipping the field would make the replicas
    // diverge.
    let refused = Some(DecodeError::UnknownVersion { found: NEW });
    assert_eq!(decode_entry(&entry).err(), refused);
    assert_eq!(
        decode_snapshot(&encode_snapshot(cluster.state())).err(),
        refused
    );
}

#[test]
fn adding_an_optional_field_keeps_a_records_encoding_and_hash_until_it_is_set() {
    let old = OldClient::default();
    let mut new = Client::default();
    assert_eq!(encode(&new), encode(&old));
    assert_eq!(digest(&new), digest(&old));
    assert_eq!(decode(&encode(&old), NEW), Ok(new.clone()));
    new.future_field = Some(0);
    assert_ne!(digest(&new), digest(&old));
}

#[test]
fn command_with_a_new_field_is_refused_until_other_regions_are_upgraded() {
    let mut cluster = Cluster::new();
    (1..=3).for_each(|id| cluster.restart(id, NEW));
    let far = Region::from("far");
    let add = RegionCommand::Add {
        region: far.clone(),
        node: NodeId(9),
        address: String::new(),
    };
    cluster.propose(add.into()).expect("has no new field");
    let report = crate::region::Report {
        backup: Some(far.clone()),
        ..Default::default()
    };
    cluster
        .propose(RegionCommand::Report(report).into())
        .expect("has no new field");
    for reads in [VERSION, NEW] {
        let mut record = node(9, 1);
        record.region = far.clone();
        record.formats.log = reads;
        let import = Import {
            region: far.clone(),
            bootstrap: cluster.state().regions.records[&far].bootstrap.clone(),
            revision: Revision(reads.into()),
            is_complete: true,
            records: vec![Record::Node(Arc::new(record))],
            withdrawn: Vec::new(),
        };
        let import = RegionCommand::Import(import).into();
        assert_eq!(cluster.state().version_for(&import), NEW);
        cluster.propose(import).expect("has no new field");
        assert_eq!(cluster.propose(join_with_new_field()).is_ok(), reads == NEW);
        let batch = cluster
            .state()
            .export_since(&State::default(), &"far".into())
            .expect("has regions");
        assert_eq!(
            decode_batch(&encode_batch(&batch)).is_ok(),
            reads == VERSION
        );
    }
}

#[test]
fn command_is_encoded_with_the_lowest_format_version_that_can_represent_it() {
    #[derive(PartialEq, Encode, Decode, Debug)]
    enum NewCommand {
        #[n(4)]
        RemoveNode {
            #[n(0)]
            node: NodeId,
            #[cbor(n(1), tag(254))]
            force: Option<bool>,
        },
        #[cbor(n(99), tag(255))]
        Added,
    }
    let node = NodeId(1);
    let remove = |force| NewCommand::RemoveNode { node, force };
    assert_eq!(encode(&remove(None)), encode(&Command::RemoveNode { node }));
    for (command, version) in [
        (remove(None), VERSION_MIN),
        (remove(Some(true)), 254),
        (NewCommand::Added, 255),
    ] {
        let frame = encode(&command);
        assert_eq!(frame[0], version);
        assert_eq!(decode(&frame, NEW), Ok(command));
    }
}

/// A new field needs a CBOR tag with its encoding version. Without the tag, old nodes would
/// silently skip the field, and the replicas would diverge.
#[test]
fn every_new_cbor_field_is_tagged_with_its_encoding_version() {
    /// Number of fields and variants that exist in [`VERSION_MIN`], and so need no version tag.
    /// It includes eight newer fields of `media::Settings`, which no log entry or Raft snapshot holds,
    /// and the two tables in `apply`, which only tagged fields hold.
    const UNTAGGED: usize = 682;
    let files = ["", "apply", "command"].into_iter().flat_map(|folder| {
        std::fs::read_dir(format!("{}/{folder}", env!("CARGO_MANIFEST_DIR")))
            .expect("the folder exists")
    });
    let sources: String = files
        .filter_map(|file| std::fs::read_to_string(file.ok()?.path()).ok())
        .collect();
    let attributes = sources
        .split("#[")
        .filter_map(|rest| rest.split(']').next());
    let numbered = attributes.filter(|one| one.starts_with("n(") || one.starts_with("cbor(n("));
    assert_eq!(
        numbered.filter(|one| !one.contains("tag(")).count(),
        UNTAGGED,
        "give a new field or variant a tag, as encoding.rs describes"
    );
}

proptest! {
    #[test]
    fn encoded_value_requires_a_newer_format_version_only_if_it_sets_a_newly_added_field(value: (String, u128, i64), bytes: Vec<u8>) {
        let value = (value, minicbor::bytes::ByteVec::from(bytes));
        prop_assert_eq!(encode(&value)[0], VERSION_MIN);
        let client = Client { future_field: Some(1), ..Client::default() };
        prop_assert_eq!(encode(&(value, client))[0], NEW);
    }
}

//! Every MessagePack request and reply, and the envelope between masters. An input is a 16-bit index into [`CODECS`],
//! and a frame's metadata.

use bytes::Bytes;
use dfs_master::core::raft::Envelope;
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::header::{CallId, Flags, Header, Load, Words};
use dfs_proto::request::{Op, Request};
use dfs_proto::status::Status;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::memory::{MIB, bounded};
use super::prefixed;
use super::sample::samples;

/// The functions for one message type.
pub(crate) struct Codec {
    pub(crate) op: Op,
    /// Returns whether the metadata is such a message.
    pub(crate) check: fn(&[u8]) -> bool,
    seeds: fn() -> Vec<Bytes>,
}

impl Codec {
    const fn of<T: Serialize + DeserializeOwned>(op: Op) -> Codec {
        Codec { op, check: check::<T>, seeds: || samples::<T>(4).iter().map(encode).collect() }
    }
}

macro_rules! codecs {
    ($($module:ident: $($request:ident)*;)*) => {
        &[
            Codec::of::<Envelope>(Op::Replicate),
            // The payload of the reply to a change of names.
            Codec::of::<Vec<dfs_proto::meta::Attr>>(Op::Rename),
            $($(
                Codec::of::<dfs_proto::$module::$request>(<dfs_proto::$module::$request>::OP),
                Codec::of::<<dfs_proto::$module::$request as Request>::Reply>(<dfs_proto::$module::$request>::OP),
            )*)*
        ]
    };
}

pub(crate) const CODECS: &[Codec] = codecs! {
    admin: AdoptChunk AdoptStripe ChunkChanges ClusterStatus Damaged DeleteUnknown DrainServer Events EvictSession ExamineChunk
        ExplainChunk FileInfo Fsck FsckServer Heat InFlight ListUnknown MaintainServer Ops Policy Recover
        RemoveServer RepairChunk ScrubNow ScrubStatus ServerList SessionList SetGoal SetStorage ShowGoal
        ListConflicts ReadConflict ResolveConflict;
    chunk: AskMend Committed CopyRange ForwardSync Sync;
    conn: Hello;
    control: AddLearner Apply BuildChunk CloneChunk Close Delete Examine Fence GracefulStop Heartbeat Inventory LearnerReady
        ListCopies ListHeaders ListLog Look ProbePeers ReadCopy ReadLog Reconcile Register ReportReplicas
        ReportTrouble StartScrub Withdraw Zero HashReplicas ReplicaBlocks;
    group: FindLeader GroupChanged HandOver JoinMaster ListMasters RemoveMaster;
    meta: AskSize Callback CalledBack CancelLock CloseSession Commit Create CreateUnnamed DropHoles GetServers
        Getattr Getxattr GrantBack KeepAlive Link LinkUnnamed Listxattr LocationsChanged LockGiven Lookup
        MapRead MapWrite Mkdir Mknod Open OpenChunks OpenSession Readdir Readlink Recall Release Removexattr
        Rename RenameWhiteout ResumeSession Rmdir SetLock Setattr Setxattr ShareChunk Statfs Suspect Symlink
        TellSize TestLock Unlink CreateStaged PathOf Publish ReaddirXattr ApplyChanges GrantDir LeaseDir
        ListKeys UnlinkIf RecallDirs RenewDirs ChargeUpload JoinUpload FinalizeWritten;
    protect: CopyTree CreateSnapshot DeleteSnapshot ListQuotas ListSnapshots ListTrash Pause Paused PurgeTrash
        CountSnapshots DiffSnapshots QuotaNotice ReturnAllowances
        Reserve RestoreTrash SetQuota SetSchedule SetTrash ShowUsage SnapshotLimit StatfsAt TrackFile Unpause;
    security: CreateToken ExportAuthority IssueTicket Join ListCredentials Renew Revoke SetSecurity TrustChanged
        GetSealingKeys WatchTrust;
    users: ListRateLimits ReportActivity SetRateLimit ShowActivity;
};

const HEADER: Header = Header {
    op: Op::Ping,
    flags: Flags::NONE,
    status: Status::Ok,
    call: CallId(0),
    words: Words { word0: 0, word1: 0, word2: 0, word3: 0 },
    deadline_ms: 0,
    load: Load { utilisation: 0, queue: 0 },
    meta_len: 0,
    payload_len: 0,
};

pub(super) fn run(input: &[u8]) -> bool {
    let Some((index, meta)) = input.split_first_chunk() else { return false };
    (CODECS[usize::from(u16::from_le_bytes(*index)) % CODECS.len()].check)(meta)
}

/// Returns a frame with these parts. Its header is arbitrary.
pub(super) fn frame(meta: &[u8], payload: &[u8]) -> Frame {
    Frame { header: HEADER, meta: Bytes::copy_from_slice(meta), payload: Bytes::copy_from_slice(payload) }
}

fn check<T: Serialize + DeserializeOwned>(meta: &[u8]) -> bool {
    // Serde reserves at most 1 MiB for a list before it has seen the elements, and lists nest three deep.
    let Ok(message) = bounded(4 * MIB + 64 * meta.len(), || frame(meta, &[]).decode::<T>()) else {
        return false;
    };
    let encoded = encode(&message);
    assert_eq!(encode(&frame(&encoded, &[]).decode::<T>().unwrap()), encoded);
    true
}

fn encode<T: Serialize>(message: &T) -> Bytes {
    let out = Outgoing::reply(&HEADER, message);
    assert_eq!(out.status, Status::Ok);
    out.meta
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let of_codec = |(codec, index): (&Codec, u16)| {
        (codec.seeds)().into_iter().map(move |meta| prefixed(&index.to_le_bytes(), &meta))
    };
    let mut seeds: Vec<_> = CODECS.iter().zip(0..).flat_map(of_codec).collect();
    seeds.dedup();
    seeds
}

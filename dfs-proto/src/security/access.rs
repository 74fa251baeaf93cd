//! The table of operations that each role may call. Every connection checks it before a request reaches a handler.
//!
//! The match is exhaustive, so a new operation does not compile until it has a row. A role that a row omits is denied.

use super::{Authn, PrincipalRole};
use crate::request::Op;

const MASTER: u8 = 1;
const SERVER: u8 = 1 << 1;
const CLIENT: u8 = 1 << 2;
const ADMIN: u8 = 1 << 3;
const MONITOR: u8 = 1 << 4;
const JOINER: u8 = 1 << 5;
/// A plaintext peer of an open or mixed cluster. Handlers then rely on the role that it announced.
const PLAINTEXT: u8 = 1 << 6;
const PRINCIPALS: u8 = MASTER | SERVER | CLIENT | ADMIN | MONITOR;

/// Returns whether a peer may call `op`.
#[must_use]
pub fn allows(peer: Authn, op: Op) -> bool {
    let caller = match peer.role() {
        Some(PrincipalRole::Master) => MASTER,
        Some(PrincipalRole::ChunkServer) => SERVER,
        Some(PrincipalRole::Client) => CLIENT,
        Some(PrincipalRole::Admin) => ADMIN,
        Some(PrincipalRole::Monitor) => MONITOR,
        None if peer == Authn::Joiner => JOINER,
        None => PLAINTEXT,
    };
    callers(op) & caller != 0
}

#[rustfmt::skip]
fn callers(op: Op) -> u8 {
    use Op::*;
    match op {
        Hello | Ping | FindLeader => PRINCIPALS | JOINER | PLAINTEXT,
        Servers | ListMasters => PRINCIPALS | PLAINTEXT,
        InFlight => MASTER | ADMIN | MONITOR | PLAINTEXT,

        // Files. The master also limits a client to its export, and chunk servers require a capability.
        OpenSession | ResumeSession | CloseSession | KeepAlive
        | Lookup | Getattr | Setattr | Create | Mkdir | Mknod | Symlink | Readlink | Link | Unlink | Rmdir | Rename
        | Readdir | Getxattr | Setxattr | Listxattr | Removexattr | Statfs | CreateUnnamed | LinkUnnamed | RenameWhiteout
        | CreateStaged | Publish | PathOf | ReaddirXattr
        | Open | Release | MapRead | MapWrite | Commit | Suspect | GrantBack | OpenChunks | DropHoles
        | SetLock | TestLock | CancelLock | CalledBack | TellSize | ShareChunk | StatfsAt | Reserve | Paused
        | ReturnAllowances
        | Write | Sync | DataMap | CopyRange => CLIENT | ADMIN | PLAINTEXT,
        // A chunk server reads the source of a `CopyRange` for a client.
        Read => CLIENT | ADMIN | SERVER | PLAINTEXT,

        Register | Inventory | Heartbeat | ReportTrouble | LearnerReady | GracefulStop
        | Forward | Committed | ForwardSync | AskMend => SERVER | PLAINTEXT,
        ListLog | ReadLog => MASTER | SERVER | ADMIN | PLAINTEXT,

        GroupChanged | Replicate | Recall | LocationsChanged | LockGiven | Callback | AskSize | Pause | Unpause
        | Apply | Fence | Reconcile | AddLearner | Delete | Zero | Close | StartScrub | Look | Examine | Withdraw
        | CloneChunk | ReportReplicas => MASTER | PLAINTEXT,
        JoinMaster => MASTER | ADMIN | PLAINTEXT,

        // Commands on a path. The master also checks the caller's export and its rights to the path.
        FileInfo | ShowGoal | Heat | ExplainChunk
        | ShowUsage | ListQuotas | ListSnapshots => CLIENT | ADMIN | MONITOR | PLAINTEXT,
        SetGoal | SetQuota | SetTrash | ListTrash | RestoreTrash | PurgeTrash
        | CreateSnapshot | DeleteSnapshot | SetSchedule | CopyTree | SnapshotLimit => CLIENT | ADMIN | PLAINTEXT,

        // Reports. `Policy` and `Recover` can also change the cluster, which the master refuses to a monitor.
        ClusterStatus | ServerList | Damaged | ScrubStatus | SessionList | ChunkChanges | Ops | Events | ListUnknown
        | Policy | Recover => ADMIN | MONITOR | PLAINTEXT,

        Fsck | FsckServer | RepairChunk | ScrubNow | ExamineChunk | DrainServer | MaintainServer | EvictSession
        | RemoveServer | DeleteUnknown | RemoveMaster | HandOver | PromoteMasters
        | ListHeaders | ListCopies | ReadCopy => ADMIN | PLAINTEXT,

        // Credentials are never managed in plaintext.
        Join => JOINER,
        Renew => SERVER | CLIENT | ADMIN | MONITOR,
        WatchTrust => PRINCIPALS,
        TrustChanged => MASTER,
        // A plaintext caller learns only the admin port's address.
        IssueTicket => ADMIN | MONITOR | PLAINTEXT,
        CreateToken | ListCredentials | Revoke | SetSecurity | ExportAuthority => ADMIN,
    }
}

//! The expected permissions, written independently of the product's table.

use dfs_proto::conn::Role;
use dfs_proto::request::Op;
use dfs_proto::security::PrincipalRole;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Daemon {
    Master,
    Server,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Caller {
    Principal(PrincipalRole),
    /// TLS without a certificate.
    Joiner,
    /// No TLS, in a mixed cluster. A secure cluster refuses its handshake.
    Plaintext,
}

const MASTER: Caller = Caller::Principal(PrincipalRole::Master);
const SERVER: Caller = Caller::Principal(PrincipalRole::ChunkServer);
const CLIENT: Caller = Caller::Principal(PrincipalRole::Client);
const ADMIN: Caller = Caller::Principal(PrincipalRole::Admin);
const MONITOR: Caller = Caller::Principal(PrincipalRole::Monitor);
const JOINER: Caller = Caller::Joiner;
const PLAIN: Caller = Caller::Plaintext;

impl Caller {
    /// Returns the roles with which a daemon admits this caller.
    pub(super) fn announces(self, daemon: Daemon) -> &'static [Role] {
        match (self, daemon) {
            (PLAIN, Daemon::Master) => &[Role::Master, Role::ChunkServer, Role::Client, Role::Tool],
            (PLAIN, Daemon::Server) => &[Role::ChunkServer, Role::Client, Role::Tool],
            (MASTER, Daemon::Master) => &[Role::Master, Role::Tool],
            (SERVER, _) => &[Role::ChunkServer],
            (CLIENT | ADMIN, _) => &[Role::Client, Role::Tool],
            (MONITOR, _) | (MASTER, Daemon::Server) | (JOINER, Daemon::Master) => &[Role::Tool],
            (JOINER, Daemon::Server) => &[],
        }
    }
}

/// Returns the daemons that serve `op` on their ports, and the callers that may send it.
#[rustfmt::skip]
pub(super) fn row(op: Op) -> (&'static [Daemon], &'static [Caller]) {
    use Op::*;
    const BOTH: &[Daemon] = &[Daemon::Master, Daemon::Server];
    const AT_MASTER: &[Daemon] = &[Daemon::Master];
    const AT_SERVER: &[Daemon] = &[Daemon::Server];
    match op {
        Hello | Ping => (BOTH, &[MASTER, SERVER, CLIENT, ADMIN, MONITOR, JOINER, PLAIN]),
        InFlight => (BOTH, &[MASTER, ADMIN, MONITOR, PLAIN]),
        FindLeader => (AT_MASTER, &[MASTER, SERVER, CLIENT, ADMIN, MONITOR, JOINER, PLAIN]),
        Servers | ListMasters => (AT_MASTER, &[MASTER, SERVER, CLIENT, ADMIN, MONITOR, PLAIN]),

        Join => (AT_MASTER, &[JOINER]),
        Renew => (AT_MASTER, &[SERVER, CLIENT, ADMIN, MONITOR]),
        WatchTrust => (AT_MASTER, &[MASTER, SERVER, CLIENT, ADMIN, MONITOR]),
        CreateToken => (AT_MASTER, &[MASTER, ADMIN]),
        ListCredentials | Revoke | SetSecurity | ExportAuthority => (AT_MASTER, &[ADMIN]),
        // In plaintext, the reply has only the admin port's address.
        IssueTicket => (AT_MASTER, &[ADMIN, MONITOR, PLAIN]),

        OpenSession | ResumeSession | CloseSession | KeepAlive | Lookup | Getattr | Setattr | Create | Mkdir | Mknod
        | Symlink | Readlink | Link | Unlink | Rmdir | Rename | Readdir | Getxattr | Setxattr | Listxattr
        | Removexattr | Statfs | CreateUnnamed | LinkUnnamed | RenameWhiteout | Open | Release | MapRead | MapWrite
        | Commit | Suspect | GrantBack | OpenChunks | DropHoles | SetLock | TestLock | CancelLock | CalledBack
        | TellSize | ShareChunk | StatfsAt | Reserve | ReturnAllowances | Paused | CreateStaged | Publish | PathOf
        | ChargeUpload | JoinUpload | FinalizeWritten | ReportActivity
        | ListKeys | UnlinkIf | ReaddirXattr | RenewDirs | LeaseDir | GrantDir | ApplyChanges => (AT_MASTER, &[CLIENT, ADMIN, PLAIN]),
        TrackFile | GetSealingKeys => (AT_MASTER, &[CLIENT, ADMIN, PLAIN]),
        // A listing of the trash shows the names of users' files.
        SetGoal | SetStorage | SetQuota | SetTrash | ListTrash | RestoreTrash | PurgeTrash | CreateSnapshot | DeleteSnapshot
        | SetSchedule | CopyTree | DiffSnapshots | SnapshotLimit => (AT_MASTER, &[CLIENT, ADMIN, PLAIN]),
        FileInfo | ShowGoal | ExplainChunk | ShowUsage | ListQuotas
        | ListSnapshots | CountSnapshots => (AT_MASTER, &[CLIENT, ADMIN, MONITOR, PLAIN]),

        Read => (AT_SERVER, &[CLIENT, ADMIN, SERVER, PLAIN]),
        Write | Sync | DataMap | CopyRange | ReadHashes => (AT_SERVER, &[CLIENT, ADMIN, PLAIN]),
        Forward | Committed | ForwardSync | AskMend => (AT_SERVER, &[SERVER, PLAIN]),
        ListHeaders | ListCopies | ReadCopy => (AT_SERVER, &[ADMIN, PLAIN]),

        Register | Inventory | Heartbeat | ReportTrouble | LearnerReady | GracefulStop => (AT_MASTER, &[SERVER, PLAIN]),
        ListLog | ReadLog => (AT_MASTER, &[MASTER, SERVER, ADMIN, PLAIN]),
        Replicate => (AT_MASTER, &[MASTER, PLAIN]),
        JoinMaster => (AT_MASTER, &[MASTER, ADMIN, PLAIN]),

        // A chunk server takes this number as the request to probe its peers.
        ServerList => (BOTH, &[MASTER, ADMIN, MONITOR, PLAIN]),
        // A follower shows these on its status page.
        ClusterStatus | SessionList | ChunkChanges | Events | Policy | ShowActivity => (AT_MASTER, &[MASTER, ADMIN, MONITOR, PLAIN]),
        Heat => (AT_MASTER, &[MASTER, CLIENT, ADMIN, MONITOR, PLAIN]),
        Damaged | ScrubStatus | Ops | ListUnknown | Recover | ListConflicts | ListRateLimits => (AT_MASTER, &[ADMIN, MONITOR, PLAIN]),
        Fsck | FsckServer | RepairChunk | ScrubNow | ExamineChunk | DrainServer | MaintainServer | EvictSession
        | ReadConflict | ResolveConflict | AdoptChunk | SetRateLimit
        | RemoveServer | AdoptStripe | DeleteUnknown | RemoveMaster | HandOver => (AT_MASTER, &[ADMIN, PLAIN]),

        // A master sends these on connections that it has accepted. No port serves them, not even to a master.
        TrustChanged => (&[], &[MASTER]),
        GroupChanged | Recall | LocationsChanged | LockGiven | Callback | AskSize | Apply | Fence | Reconcile
        | AddLearner | Delete | Zero | Close | StartScrub | Look | Examine | Withdraw | CloneChunk | BuildChunk
        | ReportReplicas | HashReplicas | ReplicaBlocks | Pause | Unpause | RecallDirs => (&[], &[MASTER, PLAIN]),
    }
}

//! The table of operations. Each row has every column, or it does not compile.
//!
//! [`super::columns`] explains the values. A rule that needs the request's body (`Command`, `Delay`, `Inodes` or `Path`)
//! adds the operation to an enum that the master matches exhaustively, so the master does not compile without the rule.

use super::columns::callers::{ADMIN, CLIENT, JOINER, MASTER, MONITOR, OPEN, PRINCIPALS, SERVER};
use super::columns::{Audit, Confine, Freeze, Hold, Retry, Route, Row, Subject};
use super::macros::{ops, subset};

ops! {
    //                      route  retry    audit   hold     freeze export  subject callers
    /// The handshake, which is the first frame in each direction.
    Hello = 1:              Other  Once     No      Serve    No     No      No      PRINCIPALS | JOINER | OPEN;
    /// Measures the round-trip time.
    Ping = 2:               Other  Reads    No      Serve    No     No      No      PRINCIPALS | JOINER | OPEN;
    /// Lists the peer's requests in flight.
    InFlight = 3:           Other  Reads    No      Serve    No     No      No      MASTER | ADMIN | MONITOR | OPEN;

    // Any process to any master, and back.
    //                      route  retry    audit   hold     freeze export  subject callers
    FindLeader = 4:         Other  Reads    No      Serve    No     No      No      PRINCIPALS | JOINER | OPEN;
    GroupChanged = 5:       Other  Safe     No      Serve    No     No      No      MASTER | OPEN;
    Join = 6:               Tool   Safe     Handler Serve    No     No      No      JOINER;
    Renew = 7:              Tool   Safe     No      Serve    No     No      No      SERVER | CLIENT | ADMIN | MONITOR;
    WatchTrust = 8:         Tool   Reads    No      Serve    No     No      No      PRINCIPALS;
    TrustChanged = 9:       Other  Safe     No      Serve    No     No      No      MASTER;

    // Client to master: sessions.
    //                      route  retry    audit   hold     freeze export  subject callers
    OpenSession = 16:       Client Once     No      Serve    No     No      No      CLIENT | ADMIN | OPEN;
    ResumeSession = 17:     Client Safe     No      Serve    No     Handler No      CLIENT | ADMIN | OPEN;
    CloseSession = 18:      Client Safe     No      Refuse   No     No      No      CLIENT | ADMIN | OPEN;
    KeepAlive = 19:         Client Safe     No      Serve    No     No      No      CLIENT | ADMIN | OPEN;
    Servers = 20:           Client Reads    No      Serve    No     No      No      PRINCIPALS | OPEN;
    RenewDirs = 21:         Client Safe     No      Refuse   No     No      No      CLIENT | ADMIN | OPEN;
    ReportActivity = 22:    Client Once     No      Serve    No     No      No      CLIENT | ADMIN | OPEN;

    // Client to master: uploads in parts.
    //                      route  retry    audit   hold     freeze export  subject callers
    ChargeUpload = 30:      Client Safe     No      Refuse   No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    JoinUpload = 31:        Client Mutation No      Refuse   No     Inodes  Inode   CLIENT | ADMIN | OPEN;

    // Client to master: names.
    //                      route  retry    audit   hold     freeze export  subject callers
    ListKeys = 28:          Client Reads    No      Recovery No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    UnlinkIf = 29:          Client Mutation No      Refuse   No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    Lookup = 32:            Client Reads    No      Recovery No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    Getattr = 33:           Client Reads    No      Recovery No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    Setattr = 34:           Client Mutation No      Refuse   No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    Create = 35:            Client Mutation No      Refuse   Delay  Inodes  Inode   CLIENT | ADMIN | OPEN;
    Mkdir = 36:             Client Mutation No      Refuse   No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    Mknod = 37:             Client Mutation No      Refuse   No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    Symlink = 38:           Client Mutation No      Refuse   No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    Readlink = 39:          Client Reads    No      Recovery No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    Link = 40:              Client Mutation No      Refuse   Delay  Inodes  Inode   CLIENT | ADMIN | OPEN;
    Unlink = 41:            Client Mutation No      Refuse   No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    Rmdir = 42:             Client Mutation No      Refuse   No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    Rename = 43:            Client Mutation No      Refuse   Delay  Inodes  Inode   CLIENT | ADMIN | OPEN;
    Readdir = 44:           Client Reads    No      Recovery No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    Getxattr = 45:          Client Reads    No      Recovery No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    Setxattr = 46:          Client Mutation No      Refuse   No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    Listxattr = 47:         Client Reads    No      Recovery No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    Removexattr = 48:       Client Mutation No      Refuse   No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    Statfs = 49:            Client Reads    No      Recovery No     No      No      CLIENT | ADMIN | OPEN;
    CreateUnnamed = 50:     Client Mutation No      Refuse   No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    LinkUnnamed = 51:       Client Mutation No      Refuse   Delay  Inodes  Inode   CLIENT | ADMIN | OPEN;
    RenameWhiteout = 52:    Client Mutation No      Refuse   Delay  Inodes  Inode   CLIENT | ADMIN | OPEN;
    StatfsAt = 53:          Client Reads    No      Recovery No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    Reserve = 54:           Client Safe     No      Refuse   No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    Paused = 55:            Client Safe     No      Refuse   No     No      No      CLIENT | ADMIN | OPEN;
    CreateStaged = 56:      Client Mutation No      Refuse   No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    Publish = 57:           Client Mutation No      Refuse   Delay  Inodes  Inode   CLIENT | ADMIN | OPEN;
    PathOf = 58:            Client Reads    No      Recovery No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    ReaddirXattr = 59:      Client Reads    No      Recovery No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    LeaseDir = 60:          Client Reads    No      Recovery No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    GrantDir = 61:          Client Mutation No      Refuse   No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    ApplyChanges = 62:      Client Mutation No      Refuse   Delay  Inodes  No      CLIENT | ADMIN | OPEN;
    ReturnAllowances = 63:  Client Safe     No      Refuse   No     No      No      CLIENT | ADMIN | OPEN;

    // Client to master: open files and chunks.
    //                      route  retry    audit   hold     freeze export  subject callers
    Open = 64:              Client Mutation No      Recovery Delay  Inodes  Inode   CLIENT | ADMIN | OPEN;
    Release = 65:           Client Safe     No      Serve    No     Inodes  No      CLIENT | ADMIN | OPEN;
    MapRead = 66:           Client Reads    No      Recovery No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    MapWrite = 67:          Client Mutation No      Refuse   No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    Commit = 68:            Client Mutation No      Refuse   No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    Suspect = 69:           Client Safe     No      Serve    No     No      No      CLIENT | ADMIN | OPEN;
    GrantBack = 70:         Client Safe     No      Serve    No     Inodes  No      CLIENT | ADMIN | OPEN;
    OpenChunks = 71:        Client Reads    No      Refuse   No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    DropHoles = 72:         Client Safe     No      Refuse   No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    SetLock = 73:           Client Safe     No      Refuse   No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    TestLock = 74:          Client Reads    No      Refuse   No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    CancelLock = 75:        Client Safe     No      Refuse   No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    CalledBack = 76:        Client Safe     No      Refuse   No     No      No      CLIENT | ADMIN | OPEN;
    TellSize = 77:          Client Safe     No      Refuse   No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    ShareChunk = 78:        Client Mutation No      Refuse   No     Inodes  Inode   CLIENT | ADMIN | OPEN;
    FinalizeWritten = 79:   Client Safe     No      Refuse   No     Inodes  No      CLIENT | ADMIN | OPEN;

    // Master to client.
    //                      route  retry    audit   hold     freeze export  subject callers
    Recall = 80:            Other  Safe     No      Serve    No     No      Inode   MASTER | OPEN;
    LocationsChanged = 81:  Other  Safe     No      Serve    No     No      No      MASTER | OPEN;
    LockGiven = 83:         Other  Safe     No      Serve    No     No      Inode   MASTER | OPEN;
    Callback = 84:          Other  Safe     No      Serve    No     No      No      MASTER | OPEN;
    AskSize = 85:           Other  Safe     No      Serve    No     No      Inode   MASTER | OPEN;
    Pause = 86:             Other  Safe     No      Serve    No     No      No      MASTER | OPEN;
    Unpause = 87:           Other  Safe     No      Serve    No     No      No      MASTER | OPEN;
    RecallDirs = 88:        Other  Safe     No      Serve    No     No      No      MASTER | OPEN;

    // Client to chunk server (binary metadata, see `chunk`).
    //                      route  retry    audit   hold     freeze export  subject callers
    // A chunk server calls it too, to read the source of a `CopyRange`.
    Read = 96:              Other  Reads    No      Serve    No     Handler Chunk   CLIENT | ADMIN | SERVER | OPEN;
    Write = 97:             Other  Safe     No      Serve    No     Handler Chunk   CLIENT | ADMIN | OPEN;
    Sync = 98:              Other  Safe     No      Serve    No     Handler No      CLIENT | ADMIN | OPEN;
    DataMap = 99:           Other  Reads    No      Serve    No     Handler Chunk   CLIENT | ADMIN | OPEN;
    CopyRange = 100:        Other  Safe     No      Serve    No     Handler No      CLIENT | ADMIN | OPEN;
    ReadHashes = 101:       Other  Reads    No      Serve    No     Handler Chunk   CLIENT | ADMIN | OPEN;

    // Chunk server to chunk server.
    //                      route  retry    audit   hold     freeze export  subject callers
    Forward = 112:          Other  Safe     No      Serve    No     No      Chunk   SERVER | OPEN;
    Committed = 113:        Other  Safe     No      Serve    No     No      No      SERVER | OPEN;
    ForwardSync = 114:      Other  Safe     No      Serve    No     No      No      SERVER | OPEN;
    AskMend = 115:          Other  Safe     No      Serve    No     No      No      SERVER | OPEN;

    // Chunk server to master.
    //                      route  retry    audit   hold     freeze export  subject callers
    Register = 128:         Server Safe     No      Serve    No     No      No      SERVER | OPEN;
    Inventory = 129:        Server Safe     No      Serve    No     No      No      SERVER | OPEN;
    Heartbeat = 130:        Server Safe     No      Serve    No     No      No      SERVER | OPEN;
    ReportTrouble = 131:    Server Safe     No      Serve    No     No      No      SERVER | OPEN;
    LearnerReady = 132:     Server Safe     No      Serve    No     No      No      SERVER | OPEN;
    GracefulStop = 133:     Server Safe     No      Serve    No     No      No      SERVER | OPEN;
    ListLog = 134:          Other  Reads    No      Serve    No     No      No      MASTER | SERVER | ADMIN | OPEN;
    ReadLog = 135:          Other  Reads    No      Serve    No     No      No      MASTER | SERVER | ADMIN | OPEN;

    // Master to chunk server.
    //                      route  retry    audit   hold     freeze export  subject callers
    Apply = 144:            Other  Safe     No      Serve    No     No      No      MASTER | OPEN;
    Fence = 145:            Other  Safe     No      Serve    No     No      No      MASTER | OPEN;
    Reconcile = 146:        Other  Safe     No      Serve    No     No      No      MASTER | OPEN;
    AddLearner = 147:       Other  Safe     No      Serve    No     No      No      MASTER | OPEN;
    Delete = 148:           Other  Safe     No      Serve    No     No      No      MASTER | OPEN;
    Zero = 149:             Other  Safe     No      Serve    No     No      No      MASTER | OPEN;
    Close = 150:            Other  Safe     No      Serve    No     No      No      MASTER | OPEN;
    StartScrub = 152:       Other  Safe     No      Serve    No     No      No      MASTER | OPEN;
    Look = 153:             Other  Reads    No      Serve    No     No      No      MASTER | OPEN;
    Examine = 154:          Other  Reads    No      Serve    No     No      No      MASTER | OPEN;
    Withdraw = 155:         Other  Safe     No      Serve    No     No      No      MASTER | OPEN;
    CloneChunk = 156:       Other  Safe     No      Serve    No     No      No      MASTER | OPEN;
    ReportReplicas = 157:   Other  Safe     No      Serve    No     No      No      MASTER | OPEN;
    BuildChunk = 158:       Other  Safe     No      Serve    No     No      No      MASTER | OPEN;
    HashReplicas = 161:     Other  Reads    No      Serve    No     No      No      MASTER | OPEN;
    ReplicaBlocks = 162:    Other  Safe     No      Serve    No     No      No      MASTER | OPEN;

    /// Master to master, one-way: log replication and elections.
    Replicate = 160:        Other  Safe     No      Serve    No     No      No      MASTER | OPEN;

    // Tools to master. A follower reads the reports of its status page like a monitor.
    //                      route  retry    audit   hold     freeze export  subject callers
    ClusterStatus = 192:    Tool   Reads    No      Serve    No     No      No      MASTER | ADMIN | MONITOR | OPEN;
    ServerList = 193:       Tool   Reads    No      Serve    No     No      No      MASTER | ADMIN | MONITOR | OPEN;
    FileInfo = 194:         Tool   Reads    No      Serve    No     Path    No      CLIENT | ADMIN | MONITOR | OPEN;
    Recover = 195:          Tool   Once     Command Serve    No     No      No      ADMIN | MONITOR | OPEN;
    Fsck = 196:             Tool   Reads    No      Serve    No     No      No      ADMIN | OPEN;
    FsckServer = 197:       Tool   Reads    No      Serve    No     No      No      ADMIN | OPEN;
    Damaged = 198:          Tool   Reads    No      Serve    No     No      No      ADMIN | MONITOR | OPEN;
    RepairChunk = 199:      Tool   Once     Command Serve    No     Path    No      ADMIN | OPEN;
    ScrubStatus = 200:      Tool   Reads    No      Serve    No     No      No      ADMIN | MONITOR | OPEN;
    ScrubNow = 201:         Tool   Safe     Command Serve    No     No      No      ADMIN | OPEN;
    ExamineChunk = 202:     Tool   Reads    No      Serve    No     No      No      ADMIN | OPEN;
    DrainServer = 203:      Tool   Safe     Command Serve    No     No      No      ADMIN | OPEN;
    // The master refuses a change to a monitor, as for `Recover`.
    Policy = 204:           Tool   Safe     Command Serve    No     No      No      MASTER | ADMIN | MONITOR | OPEN;
    Heat = 205:             Tool   Reads    No      Serve    No     Path    No      MASTER | CLIENT | ADMIN | MONITOR | OPEN;
    ExplainChunk = 206:     Tool   Reads    No      Serve    No     Path    No      CLIENT | ADMIN | MONITOR | OPEN;
    MaintainServer = 207:   Tool   Once     Command Serve    No     No      No      ADMIN | OPEN;
    SetGoal = 209:          Tool   Safe     Command Serve    No     Path    No      CLIENT | ADMIN | OPEN;
    ShowGoal = 210:         Tool   Reads    No      Serve    No     Path    No      CLIENT | ADMIN | MONITOR | OPEN;
    SessionList = 211:      Tool   Reads    No      Serve    No     No      No      MASTER | ADMIN | MONITOR | OPEN;
    ChunkChanges = 212:     Tool   Reads    No      Serve    No     No      No      MASTER | ADMIN | MONITOR | OPEN;
    EvictSession = 215:     Tool   Once     Command Serve    No     No      No      ADMIN | OPEN;
    Ops = 216:              Other  Reads    No      Serve    No     No      No      ADMIN | MONITOR | OPEN;
    Events = 217:           Tool   Reads    No      Serve    No     No      No      MASTER | ADMIN | MONITOR | OPEN;
    RemoveServer = 218:     Tool   Once     Command Serve    No     No      No      ADMIN | OPEN;
    ListUnknown = 219:      Tool   Reads    No      Serve    No     No      No      ADMIN | MONITOR | OPEN;
    DeleteUnknown = 220:    Tool   Once     Command Serve    No     No      No      ADMIN | OPEN;
    ListMasters = 221:      Other  Reads    No      Serve    No     No      No      PRINCIPALS | OPEN;
    JoinMaster = 222:       Tool   Once     Command Serve    No     No      No      MASTER | ADMIN | OPEN;
    RemoveMaster = 223:     Tool   Once     Command Serve    No     No      No      ADMIN | OPEN;
    HandOver = 224:         Tool   Once     Command Serve    No     No      No      ADMIN | OPEN;
    // Credentials are never managed in plaintext. A master holds the CA's key, and so may have an admin credential too.
    CreateToken = 226:      Tool   Safe     Handler Serve    No     No      No      MASTER | ADMIN;
    ListCredentials = 227:  Tool   Reads    No      Serve    No     No      No      ADMIN;
    Revoke = 228:           Tool   Once     Handler Serve    No     No      No      ADMIN;
    SetSecurity = 229:      Tool   Once     Handler Serve    No     No      No      ADMIN;
    ExportAuthority = 230:  Other  Reads    No      Serve    No     No      No      ADMIN;
    // A plaintext caller learns only the admin port's address.
    IssueTicket = 231:      Other  Once     No      Serve    No     No      No      ADMIN | MONITOR | OPEN;
    ShowUsage = 232:        Tool   Reads    No      Serve    No     Handler No      CLIENT | ADMIN | MONITOR | OPEN;
    SetQuota = 233:         Tool   Safe     Handler Serve    No     Handler No      CLIENT | ADMIN | OPEN;
    ListQuotas = 234:       Tool   Reads    No      Serve    No     Handler No      CLIENT | ADMIN | MONITOR | OPEN;
    SetTrash = 235:         Tool   Safe     Handler Serve    No     Handler No      CLIENT | ADMIN | OPEN;
    ListTrash = 236:        Tool   Reads    No      Serve    No     Handler No      CLIENT | ADMIN | OPEN;
    RestoreTrash = 237:     Tool   Safe     Handler Serve    No     Handler No      CLIENT | ADMIN | OPEN;
    PurgeTrash = 238:       Tool   Safe     Handler Serve    No     Handler No      CLIENT | ADMIN | OPEN;
    CreateSnapshot = 239:   Tool   Safe     Handler Serve    No     Handler No      CLIENT | ADMIN | OPEN;
    DeleteSnapshot = 240:   Tool   Safe     Handler Serve    No     Handler No      CLIENT | ADMIN | OPEN;
    ListSnapshots = 241:    Tool   Reads    No      Serve    No     Handler No      CLIENT | ADMIN | MONITOR | OPEN;
    SetSchedule = 242:      Tool   Safe     Handler Serve    No     Handler No      CLIENT | ADMIN | OPEN;
    CopyTree = 243:         Tool   Safe     Handler Serve    No     Handler No      CLIENT | ADMIN | OPEN;
    SnapshotLimit = 244:    Tool   Safe     Handler Serve    No     Handler No      CLIENT | ADMIN | OPEN;
    CountSnapshots = 189:   Tool   Reads    No      Serve    No     Handler No      CLIENT | ADMIN | MONITOR | OPEN;
    SetStorage = 245:       Tool   Safe     Command Serve    No     Path    No      CLIENT | ADMIN | OPEN;
    AdoptStripe = 246:      Tool   Once     Command Serve    No     No      No      ADMIN | OPEN;
    DiffSnapshots = 247:    Tool   Reads    No      Serve    No     Handler No      CLIENT | ADMIN | OPEN;
    ListConflicts = 248:    Tool   Reads    No      Serve    No     No      No      ADMIN | MONITOR | OPEN;
    ReadConflict = 249:     Tool   Reads    No      Serve    No     Path    No      ADMIN | OPEN;
    ResolveConflict = 250:  Tool   Safe     Command Serve    No     Path    No      ADMIN | OPEN;
    AdoptChunk = 251:       Tool   Once     Command Serve    No     No      No      ADMIN | OPEN;
    ShowActivity = 252:     Tool   Reads    No      Serve    No     No      No      MASTER | ADMIN | MONITOR | OPEN;
    SetRateLimit = 253:     Tool   Safe     Command Serve    No     No      No      ADMIN | OPEN;
    ListRateLimits = 254:   Tool   Reads    No      Serve    No     No      No      ADMIN | MONITOR | OPEN;

    // Gateways to master.
    //                      route  retry    audit   hold     freeze export  subject callers
    TrackFile = 190:        Tool   Safe     No      Serve    No     Handler No      CLIENT | ADMIN | OPEN;
    // A plaintext caller gets no key.
    GetSealingKeys = 191:   Other  Reads    No      Serve    No     Handler No      CLIENT | ADMIN | OPEN;

    // Tools to chunk servers.
    //                      route  retry    audit   hold     freeze export  subject callers
    ListHeaders = 208:      Other  Reads    No      Serve    No     No      No      ADMIN | OPEN;
    ListCopies = 213:       Other  Reads    No      Serve    No     No      No      ADMIN | OPEN;
    ReadCopy = 214:         Other  Reads    No      Serve    No     No      No      ADMIN | OPEN;
}

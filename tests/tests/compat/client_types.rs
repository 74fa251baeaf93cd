//! The released structs and enums of dfs-client, and those of dfs-proto in its signatures. This file stops compiling
//! when a caller's struct literal or exhaustive match would. Do not adapt it to a change: add new types instead.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use dfs_client::client::ConnectError;
use dfs_client::fs::{Condition, KeyPage, KeyRange, Metadata, PublishOptions};
use dfs_client::net::tcp::TcpConfig;
use dfs_client::net::{LinkId, NetError, Notice, Peer};
use dfs_client::{
    AtRisk, CacheState, Caller, Changed, ChunkLocation, Config, Counts, CrashedFile, DirPage, Error, Found,
    Hedging, LockAsk, Patience, Process, Publication, QueueAtRisk, Seek, SetAttrs, SyncRisk, Told, ToldAttr,
};
use dfs_proto::conn::PeerAddr;
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::ids::{ClusterId, Ino, OsBootId, ServerId, ServerNum, SizeEpoch};
use dfs_proto::locks::{LockKind, Range};
use dfs_proto::meta::{
    Access, Attr, DirEntry, FileKind, FsStats, KeyEntry, KeyListing, ListKeys, LockHeld, Name, Precondition,
    Removed, RenameMode, Renamed, ServerAddr, SetTime, SetxattrMode, XattrListing,
};
use dfs_proto::protect::SpaceReport;
use dfs_proto::security::{Export, Squash};
use dfs_proto::status::Status;
use dfs_proto::units::Timespec;

/// Builds each struct from exactly these fields.
macro_rules! literals {
    ($($name:ident { $($field:ident: $type:ty),* })*) => {
        $(const _: () = { let _ = |$($field: $type),*| $name { $($field),* }; };)*
    };
}

/// Matches each enum with exactly these variants.
macro_rules! exhaustive {
    ($($name:ident { $($variant:ident $(($($item:pat),*))? $({ $($field:ident),* })?),* })*) => {
        $(const _: fn($name) = |value| match value { $($name::$variant $(($($item),*))? $({ $($field: _),* })?)|* => {} };)*
    };
}

literals! {
    Access { read: bool, write: bool }
    Attr {
        ino: Ino, kind: FileKind, mode: u16, nlink: u32, uid: u32, gid: u32, rdev: u32, size: u64, blocks: u64,
        atime: Timespec, mtime: Timespec, ctime: Timespec, btime: Timespec, size_epoch: SizeEpoch, xattrs: bool
    }
    Caller { uid: u32, gid: u32, pid: u32 }
    Changed { inos: Vec<Ino>, names: Vec<(Ino, Vec<u8>)>, dirs: Vec<Ino>, files: Vec<(Ino, u64)> }
    Config {
        name: String, os_boot: OsBootId, seed: u64, patience: Patience, memory_bytes: usize,
        connect_timeout: Duration, master_deadline: Duration, chunk_deadline: Duration, keepalive: Duration,
        recover: bool, idle_grants: usize, owed_files: usize, hedging: Hedging
    }
    Counts { hedged_reads: u64, hedges_won: u64, silent_reads: u64, retries: u64 }
    DirEntry { name: Name, ino: Ino, kind: FileKind, cookie: u64, attr: Option<Attr> }
    DirPage { parent: Ino, entries: Vec<DirEntry>, end: bool, told: Told, age: Duration }
    Frame { header: _, meta: Bytes, payload: Bytes }
    FsStats { total_bytes: u64, free_bytes: u64, inodes: u64, free_inodes: u64 }
    Hedging { known_after: u32, one_in: u32 }
    LockAsk { owner: u64, pid: u32, range: Range, kind: LockKind }
    LockHeld { range: Range, kind: LockKind, pid: u32 }
    Outgoing { op: _, flags: _, status: Status, words: _, load: _, meta: Bytes, payload: _ }
    Range { start: u64, end: u64 }
    Removed { ino: Ino, nlink: u32 }
    Renamed { ino: Ino, replaced: Option<Removed> }
    ServerAddr { num: ServerNum, id: ServerId, tcp: String, unix: Option<String>, os_boot: OsBootId }
    SetAttrs {
        mode: Option<u16>, uid: Option<u32>, gid: Option<u32>, size: Option<u64>,
        atime: Option<SetTime>, mtime: Option<SetTime>
    }
    TcpConfig {
        masters: Vec<String>, name: String, os_boot: OsBootId, cluster: Option<ClusterId>, unix: bool,
        dial_timeout: Duration
    }
    Timespec { sec: i64, nsec: u32 }
    ToldAttr { attr: Attr, told: Told }
}

exhaustive! {
    CacheState { Granted(Duration { .. }), Shared, Unopened }
    ConnectError { NoMaster(_) }
    Error {
        NotFound, Exists, NotDir, IsDir, NotEmpty, Access, NotPermitted, NameTooLong, Invalid, TooBig, NoSpace,
        TooManyLinks, NoData, Range, NotSupported, Io, Stale, Busy, ReadOnly, Loop, ValueTooBig, BadHandle,
        TimedOut, Quota, Locked, Deadlock, NoLocks, Interrupted
    }
    FileKind { File, Dir, Symlink, Fifo, Socket, BlockDev, CharDev }
    Found { Inode(ToldAttr { .. }), Nothing(Told { .. }) }
    LockKind { Read, Write }
    NetError { Status(_, String { .. }), Deadline, Closed, Unreachable { dead }, Malformed }
    Notice { Frame(LinkId(_), Frame { .. }), Closed(LinkId(_)) }
    Patience { Hard, Soft(Duration { .. }) }
    Peer { Master(LinkId(_)), Server(Arc::<ServerAddr> { .. }) }
    PeerAddr { Tcp(_), Unix(_) }
    RenameMode { Replace, NoReplace, Exchange }
    Seek { Data, Hole }
    SetTime { Now, At(Timespec { .. }) }
    SetxattrMode { Any, Create, Replace }
    Status {
        Ok, NotFound, Exists, NotDir, IsDir, NotEmpty, Access, NotPermitted, NameTooLong, Invalid, TooBig, NoSpace,
        TooManyLinks, NoData, Range, NotSupported, Io, Stale, Busy, ReadOnly, Loop, ValueTooBig, BadHandle,
        TimedOut, Quota, Locked, Deadlock, NoLocks, Interrupted, Malformed, TooLarge, WrongVersion, WrongCluster,
        UnknownOp, NoHello, WrongRole, Overloaded, Deadline, NotLeader, Hold, NoSession, WrongChunkVersion,
        NotServing, Redirect, Recovering, BadChecksum, Corrupt, BadCapability, OldEpoch, TailLost, Lost,
        NeedGroups, Disconnected, NoServers, AlreadyRegistered, DiskFailed, Behind, Recalling, NoChunk, NoSource
    }
}

// Added by release 0.3.0.
literals! {
    ChunkLocation { offset: u64, len: u64, replicas: Vec<String> }
    Export { root: Ino, read_only: bool, squash: Squash }
    Publication { condition: Precondition, mtime: Option<Timespec>, xattr: Option<(Name, Name)> }
    PublishOptions { condition: Condition, modified: Option<SystemTime>, xattr: Option<(String, Vec<u8>)> }
    XattrListing { entries: Vec<(DirEntry, Option<Name>)>, end: bool }
}

exhaustive! {
    Condition { Any, Absent, Unchanged(Metadata { .. }) }
    Precondition { Any, Absent, Unchanged { ino, size, mtime } }
    Squash { None, Root, All { uid, gid } }
}

// Added by release 0.4.0.
literals! {
    AtRisk { writes: bool, locks: bool }
    CrashedFile { ino: Ino, btime: Timespec, access: Access, executes: bool, cached: bool, at_risk: AtRisk }
    KeyEntry { entry: DirEntry, has_slash: bool, value: Option<Name> }
    KeyListing { entries: Vec<KeyEntry>, next: Option<Name> }
    KeyPage { entries: _, next: Option<Vec<u8>> }
    KeyRange { from: Vec<u8>, prefix: Vec<u8>, delimiter: Vec<u8>, limit: usize, xattr: Option<String> }
    ListKeys { dir: Ino, from: Name, prefix: Name, delimiter: Name, max: u32, xattr: Option<Name> }
    Process { id: u64, family: u64 }
    QueueAtRisk { next_change: bool, next_directory_fsync: bool }
    SpaceReport { total_bytes: u64, free_bytes: u64, inodes: u64, free_inodes: u64, limit_bytes: Option<u64> }
}

exhaustive! {
    SyncRisk { Chunk { chunk, index, since }, Change { term, index, durable }, Loss }
}

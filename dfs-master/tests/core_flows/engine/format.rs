//! The encoding of records. A newer build must read the log of an older one.

use std::fmt::Write as _;
use std::path::Path;

use dfs_master::core::policy::Thresholds;
use dfs_master::core::state::checkpoint::{CheckpointDecoder, StateCheckpoint};
use dfs_master::core::state::chunks::{ChunkMeta, ChunkSlot, Fragment, Members, Stripe};
use dfs_master::core::state::command::{
    AcceptDataLoss, Activation, BlockCount, Command, CommitFile, FinalizedChunk, LearnerChange,
    MemberRemoval, NewChunk, Origin, Record, Unshare, Unused, VERSION,
};
use dfs_master::core::state::comparison::{ComparisonCommand, Conflict, Cursors, Dispute};
use dfs_master::core::state::dir_grants::{DirCommand, Step};
use dfs_master::core::state::durability::DurabilityCommand;
use dfs_master::core::state::group::{GroupCommand, Leases, Master};
use dfs_master::core::state::namespace::{Caller, SubtreeId};
use dfs_master::core::state::ops;
use dfs_master::core::state::protect::{NewSnapshot, ProtectCommand};
use dfs_master::core::state::security::{Limits, SecurityCommand, Token};
use dfs_master::core::state::servers::ServerInfo;
use dfs_master::core::state::storage::{Basis, StorageCommand};
use dfs_master::core::state::uploads::{Target, UploadCommand};
use dfs_master::core::state::{Mark, State};
use dfs_master::wal::ConfState;
use dfs_proto::acl::{self, Acl};
use dfs_proto::admin::{ClusterEvent, Cold, ConflictId, Goal, Setting, Severity};
use dfs_proto::coding::{Code, Shape};
use dfs_proto::ids::{
    BootId, ChunkId, ChunkVersion, ClusterId, ConfigNum, Generation, Ino, LogIndex, NodeId, OpenNum,
    OsBootId, PrincipalId, RequestId, ServerId, ServerNum, SessionId, SizeEpoch,
};
use dfs_proto::meta::{FileKind, FileVersion, Name, RenameMode, SetTime, SetxattrMode};
use dfs_proto::protect::{Intent, Limit, Remover, Schedule, SnapshotKind, Subject, Undelete};
use dfs_proto::security::{Bootstrap, DataPath, Fingerprint, Mode, PrincipalRole, Squash};
use dfs_proto::units::{ChunkIndex, ChunkSize, Timespec};

fn deferred_setattr(now: Timespec, by: Caller) -> ops::Setattr {
    ops::Setattr {
        ino: Ino(9),
        mode: Some(0o640),
        uid: None,
        gid: Some(7),
        atime: None,
        mtime: Some(SetTime::At(now)),
        now,
        by,
    }
}

fn accepted_loss() -> Command {
    Command::AcceptDataLoss(AcceptDataLoss {
        chunk: ChunkId(77),
        version: ChunkVersion(3),
        config: ConfigNum(4),
        members: vec![ServerNum(5)],
        has_replica: true,
    })
}

fn genesis() -> Command {
    let (cluster, generation, chunk_size) = (ClusterId(1), Generation(1), ChunkSize::DEFAULT);
    Command::Genesis { cluster, generation, chunk_size, goal: 3 }
}

fn goal() -> Goal {
    Goal { goal: Some(3), max: Some(5) }
}

fn closed() -> Vec<FinalizedChunk> {
    let (version, open_num) = (ChunkVersion(3), OpenNum(2));
    vec![FinalizedChunk { chunk: ChunkId(77), version, open_num, digest: 1 << 100 }]
}

fn departures() -> Vec<MemberRemoval> {
    let (version, config) = (ChunkVersion(2), ConfigNum(3));
    vec![MemberRemoval { chunk: ChunkId(77), version, config, server: ServerNum(3) }]
}

fn registered() -> Command {
    Command::RegisterServer(ServerInfo {
        id: ServerId(5),
        boot: BootId(6),
        os_boot: OsBootId(7),
        hb_ctr: 8,
        name: "cs1".into(),
        tcp: "10.0.0.1:7000".into(),
        unix: Some("/run/cs1".into()),
        labels: vec![("rack".into(), "a".into())],
        version: "0.1.0".into(),
    })
}

/// Returns one sample of each command.
fn samples() -> Vec<Command> {
    let now = Timespec { sec: 1_700_000_000, nsec: 5 };
    let by = Caller { uid: 1, gid: 2, groups: None };
    let name = Name::from(b"name".to_vec());
    let chunk = NewChunk { id: ChunkId(77), members: vec![ServerNum(1), ServerNum(2)] };
    let create =
        ops::Create { parent: Ino::ROOT, name: name.clone(), mode: 0o644.into(), now, by: by.clone() };
    let commit = ops::Commit {
        ino: Ino(9),
        size_epoch: SizeEpoch(3),
        size_at_least: Some(1000),
        mtime: Some(SetTime::Now),
        atime: None,
        clear_privileges: false,
        now,
    };
    let learner = LearnerChange { chunk: ChunkId(77), server: ServerNum(3) };
    let activation = Activation {
        chunk: ChunkId(77),
        version: ChunkVersion(2),
        config: ConfigNum(2),
        members: vec![ServerNum(2)],
        lossy: false,
    };
    let unlink = ops::Unlink { parent: Ino::ROOT, name, now, by: by.clone() };
    let (server, boot, index) = (ServerNum(3), BootId(6), ChunkIndex(4));
    vec![
        genesis(),
        Command::Ns(ops::NsCommand::Unlink(unlink)),
        Command::Create { create, first: Some(chunk.clone()) },
        Command::Allocate { ino: Ino(9), index, chunk },
        Command::Commit(CommitFile {
            commit,
            synced: vec![ChunkId(77)],
            unused: vec![(index, ChunkId(78))],
            set: Some(deferred_setattr(now, by.clone())),
        }),
        Command::DropUnused { chunks: vec![Unused { ino: Ino(9), index, chunk: ChunkId(78) }] },
        Command::OpenSession { name: "host:/mnt".into(), os_boot: OsBootId(7) },
        Command::EndSession { session: SessionId(4) },
        registered(),
        Command::ServerReconciled { server, boot },
        Command::ReserveIds { below: 65_536 },
        Command::Recovering { chunks: vec![(ChunkId(77), ChunkVersion(2))] },
        Command::Activate { chunks: vec![activation] },
        Command::AddLearners { learners: vec![learner] },
        Command::DropLearners { learners: vec![learner] },
        Command::CommitLearner { chunk: ChunkId(77), version: ChunkVersion(2), config: ConfigNum(2), server },
        Command::FreeInodes(ops::FreeInodes { inos: vec![Ino(9)] }),
        Command::Tombstones { done: vec![ChunkId(77)], forget: vec![ChunkId(70)] },
        Command::NewGeneration { generation: Generation(2) },
        accepted_loss(),
        Command::StateHash(Mark { index: LogIndex(10_000), hash: 0x0123_4567_89ab_cdef }),
        Command::FinalizeChunks { chunks: closed() },
        Command::Reopen { chunk: ChunkId(77), open_num: OpenNum(3) },
        Command::BeginRemovals { leaving: departures() },
        Command::FinishRemovals { left: departures() },
        Command::DrainServer { server, drain: true },
        Command::DropHoles { chunks: closed() },
        Command::SetPolicy(Thresholds::default()),
        Command::MaintainServer { server, for_ms: Some(1_800_000) },
        Command::SetGoal(ops::SetGoal { inos: vec![Ino(9), Ino(300)], goal: goal() }),
        Command::Raise { learners: vec![learner] },
        Command::Unshare(Unshare { ino: Ino(9), index, own: ChunkId(79), digest: 1 << 100 }),
        Command::SkipInodes { below: Ino(70_000) },
        Command::CountBlocks {
            chunks: vec![BlockCount { chunk: ChunkId(77), open_num: OpenNum(3), blocks: 300 }],
        },
        Command::Dismiss(departures()[0]),
    ]
}

fn version_3_samples() -> Vec<Command> {
    vec![
        Command::RaiseParallel { learners: vec![LearnerChange { chunk: ChunkId(77), server: ServerNum(2) }] },
        Command::SetPolicy(Thresholds {
            max: "50MB/s".parse().unwrap(),
            min: "7req/s".parse().unwrap(),
            ..Thresholds::default()
        }),
    ]
}

fn version_4_samples() -> Vec<Command> {
    vec![
        Command::LogEvents {
            events: vec![ClusterEvent {
                time_ms: 5,
                severity: Severity::Warning,
                kind: "k".into(),
                message: "m".into(),
                caller: Some("c".into()),
            }],
        },
        Command::RemoveServer { server: ServerNum(2), removed: true },
        Command::DeleteUnknown { chunks: vec![(ChunkId(77), vec![ServerNum(2)])] },
        Command::SkipSessions { last: SessionId(9) },
    ]
}

#[test]
fn records_match_their_fixture() {
    let mut now = String::new();
    for (at, command) in
        samples().into_iter().chain(version_3_samples()).chain(version_4_samples()).enumerate()
    {
        let origin =
            (at % 2 == 0).then_some(Origin { session: SessionId(4), rid: RequestId(10), done: RequestId(9) });
        let record = Record { origin, wall: Timespec { sec: 1_700_000_001, nsec: 6 }, command };
        let mut bytes = record.encode();
        assert_eq!((bytes[0], Record::decode(&bytes).as_ref()), (4, Ok(&record)));
        // Version 1 differs only in this byte, and stays readable.
        bytes[0] = 1;
        assert_eq!(Record::decode(&bytes).as_ref(), Ok(&record));
        for byte in bytes {
            write!(now, "{byte:02x}").unwrap();
        }
        now.push('\n');
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/record.v1");
    let golden = std::fs::read_to_string(&path).unwrap_or_default();
    assert_eq!(
        golden,
        now,
        "appended commands belong at the end of {}; nothing else may change",
        path.display()
    );
}

#[test]
fn invalid_record_is_rejected() {
    assert!(Record::decode(&[]).is_err());
    assert!(Record::decode(&[VERSION + 1, 0, 0]).is_err());
    assert!(Record::decode(&[1]).is_err());
}

#[test]
fn group_records_match_their_fixture() {
    let (node, session, ino) = (NodeId(2), SessionId(4), Ino(9));
    let master = Master { name: "m".into(), address: "m:1".into(), token: 7, leaving: false };
    let leases = Leases { server_ms: 1, session_ms: 2, metadata_ms: 3, cache_ms: 4 };
    let commands = [
        GroupCommand::Form { id: 8, node, first: master.clone(), record_version: 5, leases },
        GroupCommand::Add(master),
        GroupCommand::Update { node, name: "n".into(), address: "n:1".into() },
        GroupCommand::Leave { node },
        GroupCommand::Remove { node },
        GroupCommand::SetRecordVersion(6),
        GroupCommand::SetLeases(leases),
        GroupCommand::Noop,
        GroupCommand::Evict { session },
        GroupCommand::TrackClaims { session, inos: vec![ino] },
        GroupCommand::Claim { session, ino },
        GroupCommand::ReleaseClaims { claims: vec![(session, ino)] },
    ];
    assert_eq!(include_str!("../../fixtures/record.v5"), hex_lines(5, commands.map(Command::Group)));
}

#[test]
fn security_records_match_their_fixture() {
    let (hash, principal, generation) = (Fingerprint([1; 32]), PrincipalId(2), 3);
    let token = |role, squash| {
        let limits = Limits { subtree: SubtreeId(4), read_only: true, squash, ..Limits::default() };
        let token =
            Token { role, name: Some("t".into()), limits, uses_left: 5, expires_s: 6, revoked: false };
        SecurityCommand::AddToken { hash, token }
    };
    let bootstrap = |mode| {
        let (master, admin, host) = (PrincipalId(7), PrincipalId(8), "h".into());
        SecurityCommand::Bootstrap(Bootstrap { authority: hash, mode, replace: true, master, admin, host })
    };
    let commands = [
        bootstrap(Mode::Mixed),
        bootstrap(Mode::Secure),
        SecurityCommand::Finish,
        SecurityCommand::SetDataPath(DataPath::AuthenticateOnly),
        token(PrincipalRole::Master, Squash::None),
        token(PrincipalRole::ChunkServer, Squash::None),
        token(PrincipalRole::Client, Squash::Root),
        token(PrincipalRole::Admin, Squash::All { uid: 9, gid: 10 }),
        token(PrincipalRole::Monitor, Squash::None),
        SecurityCommand::RevokeToken(hash),
        SecurityCommand::Join { token: hash, principal, name: "n".into() },
        SecurityCommand::Certify { principal, generation },
        SecurityCommand::KeyUsed { principal, generation },
        SecurityCommand::Revoke(principal),
        SecurityCommand::BindServer { server: ServerId(11), principal },
        SecurityCommand::OpenSession { name: "s".into(), os_boot: OsBootId(12), principal },
        SecurityCommand::AdoptSession { session: SessionId(13), principal },
        SecurityCommand::BeginSubtree { root: Ino(14), token: hash },
        SecurityCommand::MarkSubtree,
        SecurityCommand::DissolveSubtrees,
    ];
    assert_eq!(include_str!("../../fixtures/record.v6"), hex_lines(6, commands.map(Command::Security)));
}

fn protection_samples() -> Vec<ProtectCommand> {
    let name = |text: &str| Name::from(text.as_bytes());
    let (root, dir, owner) = (Ino::ROOT, Ino(2), Some((3, 4)));
    let limit = Limit { bytes: Some(1 << 40), inodes: None };
    let subjects = [Subject::Directory(dir), Subject::User(5), Subject::Group(6)];
    let snapshot = |(token, kind): (u64, SnapshotKind)| {
        let (name, writable) = (name(&token.to_string()), vec![ChunkId(77)]);
        ProtectCommand::CreateSnapshot(NewSnapshot {
            root,
            name,
            kind,
            token,
            writable,
            unresponsive: vec!["c".into()],
            creator: 0,
        })
    };
    let kinds = {
        use SnapshotKind::{Daily, Hourly, Manual, Temporary, Weekly};
        [Manual, Hourly, Daily, Weekly, Temporary]
    };
    let steps = vec![
        ops::CopyStep::Remove { parent: dir, name: name("r"), ino: Ino(7) },
        ops::CopyStep::Create { from: Ino(8), parent: dir, name: name("c"), owner },
        ops::CopyStep::Link { of: (root, name("o")), parent: dir, name: name("l") },
        ops::CopyStep::Finish { from: Ino(8), dir, owner },
    ];
    let entries = vec![Undelete { id: 9, ino: Ino(10), parent: dir, name: name("u") }];
    let others = [
        ProtectCommand::SetRetention { dir: root, keep_s: Some(60) },
        ProtectCommand::AgeTrash { now_s: 11 },
        ProtectCommand::Purge { ids: vec![12] },
        ProtectCommand::Undelete { entries, by: Caller { uid: 1, gid: 2, groups: None } },
        ProtectCommand::DeleteSnapshots { ids: vec![13] },
        ProtectCommand::Sweep,
        ProtectCommand::SetSchedule {
            dir,
            schedule: Schedule { hourly: 24, daily: 14, weekly: 8, monthly: 0 },
        },
        ProtectCommand::Copy { steps, uid: 14 },
    ];
    let quotas = subjects.map(|subject| ProtectCommand::SetQuota { subject, limit });
    quotas.into_iter().chain((1..).zip(kinds).map(snapshot)).chain(others).collect()
}

fn staging_samples() -> Vec<Command> {
    let (parent, ino, now, name) = (Ino::ROOT, Ino(9), Timespec { sec: 1, nsec: 5 }, || Name::from("n"));
    let by = || Caller { uid: 1, gid: 2, groups: None };
    let stage = ops::Stage { parent, name: Some(name()), mode: 0o644.into(), now, by: by() };
    let first = Some(NewChunk { id: ChunkId(77), members: vec![ServerNum(1)] });
    let publish = |condition| {
        let (size_epoch, size_at_least) = (SizeEpoch(3), Some(10));
        let commit = ops::Commit {
            ino,
            size_epoch,
            size_at_least,
            mtime: None,
            atime: None,
            clear_privileges: false,
            now,
        };
        let commit = CommitFile { commit, synced: vec![ChunkId(77)], unused: Vec::new(), set: None };
        let (mtime, xattr) = (Some(SetTime::Now), Some(("user.a".into(), "v".into())));
        let publish =
            ops::Publish { ino, parent, name: name(), condition, size: 10, mtime, xattr, now, by: by() };
        Command::Publish { commit, publish: Box::new(publish) }
    };
    let conditions = [
        ops::Condition::Any,
        ops::Condition::Absent,
        ops::Condition::Unchanged { ino: Ino(8), size: 4, mtime: now },
    ];
    [Command::Stage { stage, first }].into_iter().chain(conditions.map(publish)).collect()
}

#[test]
fn protection_records_match_their_fixture() {
    let commands = protection_samples().into_iter().map(Command::Protect).chain(staging_samples());
    assert_eq!(include_str!("../../fixtures/record.v7"), hex_lines(7, commands));
}

/// Returns a state with every kind of entry in the checkpoint's protection section.
fn protected_state() -> State {
    use ops::NsCommand as Ns;
    let name = |text: &str| Name::from(text.as_bytes());
    let (now, by) = (Timespec { sec: 1, nsec: 6 }, Caller::default);
    let (parent, dir, ino, mode) = (Ino::ROOT, Ino(2), Ino(3), 0o644.into());
    let chunk = |index: u64| {
        let chunk = NewChunk { id: ChunkId(1 + index), members: vec![ServerNum(1)] };
        Command::Allocate { ino, index: ChunkIndex(index), chunk }
    };
    let truncate = |size| {
        let by = ops::TruncateBy { caller: by(), by_handle: true };
        Command::Ns(Ns::Truncate(ops::Truncate { ino, size, now, by }))
    };
    let (value, any) = (name("v"), SetxattrMode::Any);
    let before = [
        genesis(),
        registered(),
        Command::ReserveIds { below: 100 },
        Command::Ns(Ns::Mkdir(ops::Mkdir { parent, name: name("d"), mode, now, by: by() })),
        Command::Ns(Ns::Create(ops::Create { parent: dir, name: name("f"), mode, now, by: by() })),
        Command::Ns(Ns::Symlink(ops::Symlink { parent, name: name("s"), target: name("t"), now, by: by() })),
        Command::Ns(Ns::Setxattr(ops::Setxattr {
            ino,
            name: name("user.a"),
            value,
            mode: any,
            now,
            by: by(),
        })),
        truncate(1 << 30),
        chunk(0),
        chunk(1),
        Command::CountBlocks {
            chunks: vec![BlockCount { chunk: ChunkId(1), open_num: OpenNum(1), blocks: 3 }],
        },
    ];
    let after = [
        Command::Ns(Ns::Link(ops::Link { ino, parent, name: name("l"), now, by: by() })),
        Command::Ns(Ns::Unlink(ops::Unlink { parent, name: name("s"), now, by: by() })),
        truncate(0),
        Command::Protect(ProtectCommand::DeleteSnapshots { ids: vec![2] }),
    ];
    let mut state = State::empty();
    let commands =
        before.into_iter().chain(protection_samples().into_iter().map(Command::Protect)).chain(after);
    for (index, command) in (1..).zip(commands) {
        state.apply(LogIndex(index), &Record { origin: None, wall: now, command });
    }
    state
}

#[test]
fn checkpoint_with_protection_matches_its_fixture() {
    let state = protected_state();
    assert_eq!((state.ns.snapshots().len(), state.ns.trash().len(), state.ns.saved_versions()), (4, 2, 3));
    assert_eq!(include_str!("../../fixtures/checkpoint.v7"), checkpoint_lines(&state));
}

/// Returns the commands of version 8. After [`protected_state`], they add every new kind of checkpoint entry.
fn safety_samples() -> Vec<Command> {
    let (now, dir) = (Timespec { sec: 1, nsec: 6 }, Ino(2));
    let remove = |(parent, name, intent): (Ino, &str, Intent)| Command::Remove {
        command: ops::NsCommand::Unlink(ops::Unlink {
            parent,
            name: name.into(),
            now,
            by: Caller::default(),
        }),
        remover: Remover { process: 1, family: 2, writes: 3, intent },
    };
    let removals =
        [(dir, "f", Intent::Routine), (Ino::ROOT, "l", Intent::Unsure), (dir, "none", Intent::Deliberate)];
    let (name, kind, writable, unresponsive) = ("u".into(), SnapshotKind::Manual, Vec::new(), Vec::new());
    let snapshot = NewSnapshot { root: dir, name, kind, token: 9, writable, unresponsive, creator: 0 };
    let others = [
        ProtectCommand::CreateUserSnapshot(snapshot, 4),
        ProtectCommand::SetUserSchedule {
            dir,
            schedule: Schedule { hourly: 1, daily: 2, weekly: 3, monthly: 0 },
            uid: 5,
        },
        ProtectCommand::LimitUserSnapshots { per_user: 6 },
        ProtectCommand::Copy {
            steps: vec![ops::CopyStep::Restore { from: Ino(8), parent: dir, name: "r".into(), owner: None }],
            uid: 7,
        },
    ];
    removals.map(remove).into_iter().chain(others.map(Command::Protect)).collect()
}

#[test]
fn version_8_records_and_checkpoints_match_their_fixtures() {
    let mut state = protected_state();
    apply_all(&mut state, safety_samples());
    assert_eq!(state.ns.trash().iter_from(0).filter(|(_, entry)| entry.remover.is_some()).count(), 2);
    assert_eq!(include_str!("../../fixtures/record.v8"), hex_lines(8, safety_samples()));
    assert_eq!(include_str!("../../fixtures/checkpoint.v8"), checkpoint_lines(&state));
}

/// Returns the commands of version 9. After [`directory_state`], they leave two grants and a pending size.
fn directory_samples() -> Vec<Command> {
    let (now, by) = (Timespec { sec: 1, nsec: 6 }, || Caller { uid: 1, gid: 2, groups: None });
    let (session, parent, ino) = (SessionId(1), Ino(2), Ino(3));
    let bind = |ino, name: &str, kind, target: Option<&str>| {
        let (name, target) = (name.into(), target.map(Name::from));
        ops::Bind { ino: Ino(ino), parent, name, kind, mode: 0o750, target, now, by: by() }
    };
    let (name, new_name, mode) = ("s".into(), "t".into(), RenameMode::NoReplace);
    let remover = Remover { process: 1, family: 2, writes: 3, intent: Intent::Routine };
    let (size_epoch, size_at_least, mtime) = (SizeEpoch(0), None, Some(SetTime::Now));
    let steps = vec![
        Step::Bind(bind(3, "f", FileKind::File, None)),
        Step::Bind(bind(4, "d", FileKind::Dir, None)),
        Step::Bind(bind(5, "e", FileKind::Dir, None)),
        Step::Bind(bind(6, "s", FileKind::Symlink, Some("f"))),
        Step::Rename(ops::Rename { parent, name, new_parent: Ino(4), new_name, mode, now, by: by() }),
        Step::Unlink(ops::Unlink { parent: Ino(4), name: "t".into(), now, by: by() }, Some(remover)),
        Step::Rmdir(ops::Rmdir { parent, name: "e".into(), now, by: by() }, None),
        Step::Setattr(ops::Setattr { ino, gid: None, ..deferred_setattr(now, by()) }),
        Step::Commit(ops::Commit {
            ino,
            size_epoch,
            size_at_least,
            mtime,
            atime: None,
            clear_privileges: false,
            now,
        }),
        Step::Expect { ino, chunk: ChunkId(77), size: 1000, digest: 1 << 100 },
        Step::Return(Ino(5)),
    ];
    vec![
        Command::Dirs(DirCommand::Grant { session, dir: parent }),
        Command::Dirs(DirCommand::Batch { session, steps }),
        Command::Dirs(DirCommand::Resolve { ino, is_forced: true }),
        Command::Ns(ops::NsCommand::Bind(bind(7, "g", FileKind::File, None))),
    ]
}

/// Returns a state with a session, a directory and five staged files, the first of which has a chunk.
fn directory_state() -> State {
    let (now, by, mode) = (Timespec { sec: 1, nsec: 5 }, Caller::default, 0o777.into());
    let stage = |first| Command::Stage {
        stage: ops::Stage { parent: Ino(2), name: None, mode, now, by: by() },
        first,
    };
    let commands = [
        genesis(),
        registered(),
        Command::ReserveIds { below: 100 },
        Command::OpenSession { name: "host:/mnt".into(), os_boot: OsBootId(7) },
        Command::Ns(ops::NsCommand::Mkdir(ops::Mkdir {
            parent: Ino::ROOT,
            name: "d".into(),
            mode,
            now,
            by: by(),
        })),
        stage(Some(NewChunk { id: ChunkId(77), members: vec![ServerNum(1)] })),
    ];
    let mut state = State::empty();
    apply_all(&mut state, commands.into_iter().chain([None, None, None, None].map(stage)));
    state
}

fn apply_all(state: &mut State, commands: impl IntoIterator<Item = Command>) {
    for command in commands {
        state.apply(
            LogIndex(state.applied.0 + 1),
            &Record { origin: None, wall: Timespec::default(), command },
        );
    }
}

#[test]
fn version_9_records_and_checkpoints_match_their_fixtures() {
    let mut state = directory_state();
    apply_all(&mut state, directory_samples());
    assert!(state.dir_grants.of(SessionId(1)).eq([Ino(2), Ino(4)]));
    assert!(state.dir_grants.expects(Ino(3), ChunkId(77)));
    assert_eq!(include_str!("../../fixtures/record.v9"), hex_lines(9, directory_samples()));
    assert_eq!(include_str!("../../fixtures/checkpoint.v9"), checkpoint_lines(&state));
}

fn storage_samples() -> Vec<Command> {
    let (code, class) = (Code { data: 2, parity: 1 }, Some("ssd".to_owned()));
    let changes =
        vec![Setting::Class(class.clone()), Setting::Cold(Some(Cold { code, after_s: 9, class: None }))];
    let basis = |config| Basis {
        chunk: ChunkId(77),
        version: ChunkVersion(1),
        config: ConfigNum(config),
        open_num: OpenNum(1),
        digest: 1 << 100,
    };
    let commands = [
        StorageCommand::Set {
            inos: vec![Ino(2), Ino(3)],
            goal: Some(Goal { goal: Some(2), max: None }),
            changes,
        },
        StorageCommand::SetHotClass(class),
        StorageCommand::Reserve { fragments: (80..86).map(|id| (ChunkId(id), ServerNum(1))).collect() },
        StorageCommand::Discard { fragments: vec![ChunkId(84)] },
        StorageCommand::Encode {
            basis: basis(1),
            shape: Shape { code, blocks: 3 },
            fragments: (80..83).map(|id| (ChunkId(id), id.into())).collect(),
        },
        StorageCommand::Replace { basis: basis(2), number: 1, fragment: ChunkId(83), digest: 81 },
        StorageCommand::SetReplicas { basis: basis(3), members: vec![ServerNum(1)] },
        StorageCommand::Decode { basis: basis(4) },
        StorageCommand::Adopt {
            chunk: ChunkId(77),
            version: ChunkVersion(1),
            config: ConfigNum(5),
            open_num: OpenNum(2),
            digest: 6,
            stripe: Stripe {
                shape: Shape { code, blocks: 3 },
                fragments: [Some(90), None, Some(92)]
                    .map(|id| Some(Fragment { id: ChunkId(id?), server: ServerNum(1), digest: 7 }))
                    .into(),
            },
        },
    ];
    commands.map(Command::Storage).into()
}

#[test]
fn version_10_records_and_checkpoints_match_their_fixtures() {
    let (mut state, mut samples) = (directory_state(), storage_samples());
    let chunks = vec![FinalizedChunk { version: ChunkVersion(1), open_num: OpenNum(1), ..closed()[0] }];
    apply_all(&mut state, [Command::FinalizeChunks { chunks }]);
    let mut later = samples.split_off(7).into_iter();
    apply_all(&mut state, samples);
    assert_eq!(
        state.chunks.get(ChunkId(77)).unwrap().layout.fragments().map(|it| it.id.0).collect::<Vec<_>>(),
        [80, 83, 82]
    );
    assert_eq!(include_str!("../../fixtures/record.v10"), hex_lines(10, storage_samples()));
    assert_eq!(include_str!("../../fixtures/checkpoint.v10"), checkpoint_lines(&state));
    apply_all(&mut state, later.next());
    assert!(!state.chunks.has_stripes());
    apply_all(&mut state, later);
    assert_eq!(state.chunks.chunk_of(ChunkId(92)), ChunkId(77));
}

/// Returns the commands for data versions. With [`directory_samples`], they leave a file with a stored version.
fn data_version_samples() -> [Command; 3] {
    let (now, by) = (Timespec { sec: 1, nsec: 6 }, Caller::default);
    let (parent, ino, version) = (Ino(2), Ino(3), FileVersion { size: 4, mtime: now, data: 5 });
    let unlink = ops::Unlink { parent, name: "f".into(), now, by: by() };
    let Some(Command::Publish { commit, mut publish }) = staging_samples().pop() else { unreachable!() };
    publish.condition = ops::Condition::SameVersion { ino, version };
    [
        Command::Protect(ProtectCommand::KeepDataVersions),
        Command::Ns(ops::NsCommand::UnlinkIf(unlink, ops::UnlinkIf { link: Some(Ino(6)), ino, version })),
        Command::Publish { commit, publish },
    ]
}

#[test]
fn data_version_records_and_checkpoints_match_their_fixtures() {
    let mut state = directory_state();
    apply_all(&mut state, data_version_samples().into_iter().chain(directory_samples()));
    assert_ne!(state.ns.getattr(Ino(3)).unwrap().stored_version, 0);
    assert_eq!(include_str!("../../fixtures/record-versions.v11"), hex_lines(11, data_version_samples()));
    assert_eq!(include_str!("../../fixtures/checkpoint-versions.v11"), checkpoint_lines(&state));
}

fn upload_samples() -> [Command; 2] {
    let (dir, parent, name) = (Ino(2), Ino::ROOT, Some(Name::from("f")));
    let (mode, now, by) = (0o640.into(), Timespec { sec: 1, nsec: 5 }, Caller::default());
    let stage = ops::Stage { parent, name: name.clone(), mode, now, by };
    [UploadCommand::Charge(Target { dir, parent, name, uid: 5, gid: 6 }), UploadCommand::Join { dir, stage }]
        .map(Command::Upload)
}

#[test]
fn upload_records_and_checkpoints_match_their_fixtures() {
    let mut state = directory_state();
    apply_all(&mut state, upload_samples());
    assert_eq!((state.ns.used_by(Subject::User(5)).inodes, state.ns.next_ino()), (1, Ino(9)));
    assert_eq!(include_str!("../../fixtures/record-uploads.v11"), hex_lines(11, upload_samples()));
    assert_eq!(include_str!("../../fixtures/checkpoint-uploads.v11"), checkpoint_lines(&state));
}

#[test]
fn tracked_file_follows_a_replacement_into_the_checkpoint() {
    let (mut state, now, parent) = (directory_state(), Timespec { sec: 1, nsec: 5 }, Ino::ROOT);
    let create = |name: &str| {
        let create =
            ops::Create { parent, name: name.into(), mode: 0o644.into(), now, by: Caller::default() };
        Command::Ns(ops::NsCommand::Create(create))
    };
    let track = |ino| Command::Protect(ProtectCommand::TrackFile { key: 7, ino });
    let (name, new_name, mode, by) = ("new".into(), "old".into(), RenameMode::Replace, Caller::default());
    let rename = ops::Rename { parent, name, new_parent: parent, new_name, mode, now, by };
    apply_all(&mut state, [create("old"), create("new"), track(Some(Ino(8)))]);
    apply_all(&mut state, [Command::Ns(ops::NsCommand::Rename(rename)), track(Some(Ino(8)))]);
    assert_eq!(hex_lines(18, [track(Some(Ino(8)))]), "120002062a0e070108\n");
    let has_entry = |state: &State| {
        checkpoint_lines(state).lines().any(|it| it.starts_with("19 ") && it.ends_with("130709"))
    };
    assert!(has_entry(&state));
    apply_all(&mut state, [track(None)]);
    assert!(!has_entry(&state));
}

#[test]
fn log_mirror_record_and_checkpoint_match_their_fixtures() {
    let (mut state, servers) = (directory_state(), vec![ServerNum(1), ServerNum(300)]);
    let samples = [Command::SetLogMirrors { servers }];
    apply_all(&mut state, samples.clone());
    assert_eq!(include_str!("../../fixtures/record.v12"), hex_lines(12, samples));
    assert_eq!(include_str!("../../fixtures/checkpoint.v12"), checkpoint_lines(&state));
}

#[test]
fn comparison_records_and_checkpoint_match_their_fixtures() {
    let (id, [first, second]) =
        (ConflictId { chunk: ChunkId(2), version: ChunkVersion(3) }, [1, 300].map(ServerNum));
    let dispute = Dispute { blocks: [9].into_iter().collect(), winners: vec![first] };
    let conflict = Conflict {
        slot: ChunkSlot { ino: Ino(9), index: ChunkIndex(4) },
        path: "/f".into(),
        blocks: [0, 9].into_iter().collect(),
        saved: vec![first],
        unsaved: vec![second],
        losers: vec![second, first],
        disputes: vec![dispute.clone()],
    };
    let activation = Activation {
        chunk: id.chunk,
        version: id.version,
        config: ConfigNum(5),
        members: vec![first],
        lossy: false,
    };
    let samples = [
        ComparisonCommand::Begin,
        ComparisonCommand::Compared(vec![ChunkId(0)..ChunkId(1), ChunkId(7)..ChunkId(9)]),
        ComparisonCommand::Advance(Cursors {
            periodic: ChunkId(6),
            periodic_ms: 7,
            forced: Some((ChunkId(8), Some(second))),
        }),
        ComparisonCommand::Found(id, Box::new(conflict.clone())),
        ComparisonCommand::Choose(id, second),
        ComparisonCommand::Repair(activation, vec![(id, dispute)]),
        ComparisonCommand::Release(id),
    ]
    .map(Command::Comparison);
    let mut state = directory_state();
    apply_all(&mut state, samples.clone());
    state.comparison.conflicts = std::sync::Arc::new([(id, conflict)].into());
    assert!(state.comparison.is_uncompared(ChunkId(1)));
    assert_eq!(
        [include_str!("../../fixtures/record.v13"), include_str!("../../fixtures/checkpoint.v13")],
        [hex_lines(13, samples), checkpoint_lines(&state)]
    );
}

#[test]
fn durability_records_and_checkpoint_match_their_fixtures() {
    use dfs_master::core::state::adoption::{Adoption, Pieces};
    use dfs_master::core::state::chunks::{Fragment, Stripe};

    let adopt = |pieces| {
        let (slot, damaged) =
            (ChunkSlot { ino: Ino(9), index: ChunkIndex(4) }, (ChunkId(70), ChunkVersion(3), ConfigNum(5)));
        DurabilityCommand::Adopt(Box::new(Adoption {
            slot,
            damaged,
            chunk: ChunkId(71),
            open_num: OpenNum(6),
            pieces,
        }))
    };
    let shape = dfs_proto::coding::Shape { code: "2+1".parse().unwrap(), blocks: 1 };
    let fragments = vec![Some(Fragment { id: ChunkId(72), server: ServerNum(1), digest: 8 }), None, None];
    let mut state = directory_state();
    let (chunk, ino) = state.chunks.open().next().map(|(chunk, meta)| (chunk, meta.ino)).unwrap();
    let size_epoch = state.ns.getattr(ino).unwrap().size_epoch;
    let commit = ops::Commit {
        ino,
        size_epoch,
        size_at_least: Some(9_000),
        mtime: None,
        atime: None,
        clear_privileges: false,
        now: Timespec { sec: 1, nsec: 6 },
    };
    apply_all(
        &mut state,
        [Command::Commit(CommitFile { commit, synced: Vec::new(), unused: Vec::new(), set: None })],
    );
    let samples = [
        DurabilityCommand::Begin,
        DurabilityCommand::ReportUnsynced(chunk),
        DurabilityCommand::SyncedUpTo { chunks: vec![chunk], size: 300 },
        DurabilityCommand::Acknowledge(chunk),
        DurabilityCommand::ReportTorn(chunk),
        DurabilityCommand::ServerRestored(ServerNum(300)),
        DurabilityCommand::SetOutdated([(Ino(9), dfs_proto::ids::SessionId(5))].into()),
        adopt(Pieces::Replicas {
            servers: vec![ServerNum(300)],
            version: ChunkVersion(7),
            config: ConfigNum(8),
        }),
        adopt(Pieces::Stripe { stripe: Stripe { shape, fragments }, digest: 9 }),
    ]
    .map(Command::Durability);
    apply_all(&mut state, samples.clone());
    assert!(state.durability.is_unsynced(chunk) && state.durability.loss(chunk).is_some());
    assert_eq!(
        [include_str!("../../fixtures/record.v14"), include_str!("../../fixtures/checkpoint.v14")],
        [hex_lines(14, samples), checkpoint_lines(&state)]
    );
}

#[test]
fn reservation_records_and_checkpoint_match_their_fixtures() {
    let (now, by, mode) = (Timespec { sec: 1, nsec: 6 }, Caller::default, 0o600.into());
    let (session, dir, limit) = (SessionId(1), Ino(2), Limit { bytes: None, inodes: Some(100) });
    let mut state = directory_state();
    let quotas = [Subject::Directory(dir), Subject::User(0)];
    apply_all(
        &mut state,
        quotas.map(|subject| Command::Protect(ProtectCommand::SetQuota { subject, limit })),
    );
    apply_all(&mut state, [Command::Dirs(DirCommand::Grant { session, dir })]);
    let acl = Acl { owner: 7, users: Vec::new(), group: 5, groups: Vec::new(), mask: None, other: 0 };
    let (value, any) = (Name::from(acl.to_value()), SetxattrMode::Any);
    let steps = vec![
        Step::Removexattr(ops::Removexattr { ino: dir, name: acl::ACCESS.into(), now, by: by() }),
        Step::Setxattr(ops::Setxattr {
            ino: dir,
            name: acl::DEFAULT.into(),
            value,
            mode: any,
            now,
            by: by(),
        }),
    ];
    let stage = ops::Stage { parent: dir, name: None, mode, now, by: by() };
    let samples =
        [DirCommand::Stage { stage, first: None }, DirCommand::Batch { session, steps }].map(Command::Dirs);
    apply_all(&mut state, samples.clone());
    assert!(state.ns.reservations().of(Ino(8)) == Some(&quotas[..]) && state.ns.getattr(dir).unwrap().xattrs);
    assert_eq!(
        [include_str!("../../fixtures/record.v15"), include_str!("../../fixtures/checkpoint.v15")],
        [hex_lines(15, samples), checkpoint_lines(&state)]
    );
}

#[test]
fn content_epoch_record_and_checkpoint_match_their_fixtures() {
    let (mut state, chunk) = content_state();
    let id = state.content_id(chunk, &state.chunks.get(chunk).unwrap());
    apply_all(&mut state, [Command::Recovering { chunks: vec![(chunk, ChunkVersion(2))] }]);
    assert_eq!(state.content_id(chunk, &state.chunks.get(chunk).unwrap()), id);
    // Another hash in the ID would empty every client's cache.
    assert_eq!(
        [
            include_str!("../../fixtures/record.v16"),
            include_str!("../../fixtures/checkpoint.v16"),
            "690b91911adc20cd472c0ada4b48ff0a"
        ],
        [hex_lines(16, [Command::KeepContentEpochs]), checkpoint_lines(&state), id.unwrap().to_string()]
    );
}

#[test]
fn records_that_may_change_a_chunk_end_its_content_id() {
    let (finalized, chunk) = content_state();
    let (version, members) = (ChunkVersion(2), vec![ServerNum(1)]);
    let recovering = Command::Recovering { chunks: vec![(chunk, version)] };
    let activation =
        |lossy| Activation { chunk, version, config: ConfigNum(2), members: members.clone(), lossy };
    let loss =
        AcceptDataLoss { chunk, version, config: ConfigNum(1), members: members.clone(), has_replica: true };
    let id_after = |commands: Vec<Command>| {
        let mut state = finalized.clone();
        apply_all(&mut state, commands);
        state.content_id(chunk, &state.chunks.get(chunk).unwrap())
    };
    let before = id_after(Vec::new());
    assert_eq!(
        id_after(vec![recovering.clone(), Command::Activate { chunks: vec![activation(false)] }]),
        before
    );
    for command in [
        Command::Activate { chunks: vec![activation(true)] },
        Command::AcceptDataLoss(loss),
        Command::Comparison(ComparisonCommand::Repair(activation(false), Vec::new())),
        Command::Durability(DurabilityCommand::ReportTorn(chunk)),
    ] {
        let begin =
            [Command::Comparison(ComparisonCommand::Begin), Command::Durability(DurabilityCommand::Begin)];
        assert_eq!(
            id_after([&begin[..], &[recovering.clone(), command.clone()]].concat()),
            None,
            "{command:?}"
        );
    }
    assert!(
        id_after(vec![Command::NewGeneration { generation: Generation(9) }])
            .is_some_and(|id| Some(id) != before)
    );
}

#[test]
fn adopted_stripe_has_a_new_content_id_even_with_the_same_epoch_and_digest() {
    let (mut state, chunk) = content_state();
    let before = state.content_id(chunk, &state.chunks.get(chunk).unwrap());
    let fragment =
        |id: u16| Some(Fragment { id: ChunkId(900 + u64::from(id)), server: ServerNum(id), digest: 1 });
    let stripe = Stripe {
        shape: Shape { code: Code { data: 2, parity: 1 }, blocks: 1 },
        fragments: (1..=3).map(fragment).collect(),
    };
    let (version, config, open_num) = (ChunkVersion(1), ConfigNum(1), OpenNum(1));
    apply_all(
        &mut state,
        [Command::Storage(StorageCommand::Adopt { chunk, version, config, open_num, digest: 5, stripe })],
    );
    assert!(state.content_id(chunk, &state.chunks.get(chunk).unwrap()).is_some_and(|id| Some(id) != before));
    checkpoint_lines(&state);
}

#[test]
fn rate_limit_records_and_checkpoint_match_their_fixtures() {
    use dfs_master::core::state::audit::Requester;
    use dfs_master::core::state::protect::ProtectCommand;
    use dfs_master::core::state::users::UsersCommand;
    use dfs_proto::users::{Limited, Rate};

    let (hash, principal) = (Fingerprint([1; 32]), PrincipalId(2));
    let limits = Limits { squash: Squash::All { uid: 3, gid: 4 }, ..Limits::default() };
    let token =
        Token { role: PrincipalRole::Client, name: None, limits, uses_left: 5, expires_s: 6, revoked: false };
    let groups = Box::new(vec![7, 8].try_into().unwrap());
    let commands = [
        Command::Users(UsersCommand::Begin),
        Command::Users(UsersCommand::SetRateLimit(
            Limited::User(3),
            Rate { ops_per_s: Some(9), bytes_per_s: None },
        )),
        Command::Users(UsersCommand::SetRateLimit(
            Limited::Credential(principal),
            Rate { ops_per_s: None, bytes_per_s: Some(10) },
        )),
        Command::Security(SecurityCommand::AddTokenWithGroups { hash, token, groups }),
    ];
    let mut state = directory_state();
    let (join, trash) = (
        SecurityCommand::Join { token: hash, principal, name: "c".into() },
        ProtectCommand::SetRetention { dir: Ino::ROOT, keep_s: Some(11) },
    );
    apply_all(&mut state, commands.iter().cloned().chain([Command::Security(join), Command::Protect(trash)]));
    let rmdir =
        ops::Rmdir { parent: Ino::ROOT, name: "d".into(), now: Timespec::default(), by: Caller::default() };
    let origin = Some(Origin { session: SessionId(1), rid: RequestId(1), done: RequestId(1) });
    let record =
        Record { origin, wall: Timespec::default(), command: Command::Ns(ops::NsCommand::Rmdir(rmdir)) };
    state.apply(LogIndex(state.applied.0 + 1), &record);
    assert_eq!(state.ns.trash().get(0).unwrap().client.as_deref(), Some("host:/mnt"));
    assert_eq!(state.security.principals[&principal].limits.groups.as_slice(), [7, 8]);

    let requester =
        Requester { uid: 3, client: "t".into(), credential: Some(principal), via: Default::default() };
    let named = requester.append_to(record.encode());
    assert_eq!(
        (&named[record.encode().len()..], Requester::of(&named)),
        (&[3, 1, b't', 1, 2][..], Some(requester))
    );
    assert_eq!((Record::decode(&named), Requester::of(&record.encode())), (Ok(record), None));
    assert_eq!(
        [include_str!("../../fixtures/record.v17"), include_str!("../../fixtures/checkpoint.v17")],
        [hex_lines(17, commands), checkpoint_lines(&state)]
    );
}

/// Returns a state with one finalized chunk, which has a content ID.
fn content_state() -> (State, ChunkId) {
    let (mut state, chunk) = (directory_state(), ChunkId(78));
    state.chunks.insert(chunk, &ChunkMeta::new(Ino(3), ChunkIndex(0), Members::of(&[ServerNum(1)])));
    let done = FinalizedChunk { chunk, version: ChunkVersion(1), open_num: OpenNum(1), digest: 5 };
    apply_all(&mut state, [Command::FinalizeChunks { chunks: vec![done] }, Command::KeepContentEpochs]);
    (state, chunk)
}

#[test]
fn checkpoint_of_format_18_names_the_unreconciled_servers_that_have_kept_their_files() {
    let mut state = directory_state();
    apply_all(&mut state, [Command::Durability(DurabilityCommand::Begin)]);
    for (version, section) in [(17, "25 00"), (18, "25 000701")] {
        state.group.record_version = version;
        let lines = checkpoint_lines(&state);
        assert_eq!(lines.lines().find(|line| line.starts_with("25 ")), Some(section));
    }
}

/// Returns the blocks of a checkpoint, after checking that they load.
fn checkpoint_lines(state: &State) -> String {
    let mut lines = String::new();
    let image = StateCheckpoint::new(state.clone(), ConfState::default());
    let mut reader = CheckpointDecoder::new(&image.sections()).unwrap();
    let written = image.write(&mut |section, block| {
        let hex: String =
            block.iter().flat_map(|byte| format!("{byte:02x}").into_bytes()).map(char::from).collect();
        writeln!(lines, "{section} {hex}").unwrap();
        reader.block(section, block)
    });
    written.unwrap();
    assert_eq!(reader.finish().unwrap().into_state().hash(), state.hash());
    lines
}

/// Returns the commands' records, after checking their version and that they decode.
fn hex_lines(version: u8, commands: impl IntoIterator<Item = Command>) -> String {
    let mut lines = String::new();
    for command in commands {
        let record = Record { origin: None, wall: Timespec { sec: 1, nsec: 6 }, command };
        let bytes = record.encode();
        assert_eq!((bytes[0], Record::decode(&bytes).as_ref()), (version, Ok(&record)));
        bytes.iter().for_each(|byte| write!(lines, "{byte:02x}").unwrap());
        lines.push('\n');
    }
    lines
}

#[test]
fn allocation_has_version_18() {
    let (name, value) = (dfs_proto::meta::ALLOCATED_XATTR.into(), 8192_u64.to_le_bytes().to_vec().into());
    let (mode, now) = (dfs_proto::meta::SetxattrMode::Any, Timespec { sec: 1, nsec: 6 });
    let op = dfs_master::core::state::ops::Setxattr {
        ino: Ino(3),
        name,
        value,
        mode,
        now,
        by: Default::default(),
    };
    let command = Command::Ns(dfs_master::core::state::ops::NsCommand::Setxattr(op));
    let differ = Command::Comparison(ComparisonCommand::Differ(ChunkId(7), ConfigNum(3)));
    let older = Command::Durability(DurabilityCommand::ReportOlder(ChunkId(7)));
    let trim = dfs_master::core::state::ops::Trim { ino: Ino(3), size_epoch: dfs_proto::ids::SizeEpoch(4) };
    let trim = dfs_master::core::state::ops::NsCommand::Trim(trim);
    assert_eq!(
        include_str!("../../fixtures/record.v18"),
        hex_lines(18, [command, differ, older, Command::Ns(trim)])
    );
}

#[test]
fn authority_records_and_checkpoint_match_their_fixtures() {
    use dfs_master::core::state::namespace::{Authority, Setting};

    let (dir, limit) = (Ino(2), Limit { bytes: Some(5), inodes: None });
    let set = |setting, uid, by| ProtectCommand::Set { setting, uid, by };
    let (name, kind, writable, unresponsive) = ("s".into(), SnapshotKind::Manual, Vec::new(), Vec::new());
    let samples = [
        set(Setting::DefaultRetention(9), 0, Authority::Root),
        set(Setting::Retention(Ino::ROOT, Some(60)), 0, Authority::Root),
        set(
            Setting::Schedule(dir, Schedule { hourly: 1, daily: 2, weekly: 3, monthly: 0 }),
            4,
            Authority::User,
        ),
        set(Setting::Quota(Subject::User(6), limit), 0, Authority::Admin),
        set(Setting::SnapshotLimit(7), 0, Authority::Admin),
        // These two were proposed before the administrator's were applied.
        set(Setting::Quota(Subject::User(6), Limit::default()), 0, Authority::Root),
        set(Setting::SnapshotLimit(8), 0, Authority::Root),
        ProtectCommand::CreateAdminSnapshot(NewSnapshot {
            root: Ino::ROOT,
            name,
            kind,
            token: 8,
            writable,
            unresponsive,
            creator: 0,
        }),
    ]
    .map(Command::Protect);
    let rmdir =
        ops::Rmdir { parent: Ino::ROOT, name: "d".into(), now: Timespec::default(), by: Caller::default() };
    let mut state = directory_state();
    apply_all(&mut state, samples.iter().cloned().chain([Command::Ns(ops::NsCommand::Rmdir(rmdir))]));
    assert_eq!((state.ns.limit(Subject::User(6)), state.ns.user_snapshot_limit()), (limit, 7));
    assert_eq!(
        [
            include_str!("../../fixtures/record-authority.v18"),
            include_str!("../../fixtures/checkpoint-authority.v18")
        ],
        [hex_lines(18, samples), checkpoint_lines(&state)]
    );
}

#[test]
fn monthly_schedule_record_and_checkpoint_match_their_fixtures() {
    use dfs_master::core::state::namespace::{Authority, Setting};

    let schedule = Schedule { hourly: 1, daily: 2, weekly: 3, monthly: 4 };
    let setting = Setting::MonthlySchedule(Ino::ROOT, schedule);
    let samples = [Command::Protect(ProtectCommand::Set { setting, uid: 5, by: Authority::User })];
    let mut state = directory_state();
    apply_all(&mut state, samples.iter().cloned());
    assert_eq!(Vec::from_iter(state.ns.snapshots().schedules()), [(Ino::ROOT, schedule)]);
    assert_eq!(
        [
            include_str!("../../fixtures/record-monthly.v18"),
            include_str!("../../fixtures/checkpoint-monthly.v18")
        ],
        [hex_lines(18, samples), checkpoint_lines(&state)]
    );
}

#[test]
fn staged_batch_and_its_result_match_their_fixture() {
    let (now, by, mode) = (Timespec { sec: 1, nsec: 6 }, Caller::default(), 0o600.into());
    let stage = ops::Stage { parent: Ino(2), name: None, mode, now, by };
    let firsts = vec![None, Some(NewChunk { id: ChunkId(77), members: vec![ServerNum(1), ServerNum(2)] })];
    let record = hex_lines(18, [Command::Dirs(DirCommand::StageBatch { stage, firsts })]);
    assert_eq!(include_str!("../../fixtures/record-staging.v18"), record);
    // Checkpoints have it in the reply cache.
    let result = dfs_master::core::state::command::CommandResult::Staged(vec![Ino(8), Ino(9)]);
    assert_eq!(postcard::to_vec(&result).unwrap(), [11, 2, 8, 9]);
}

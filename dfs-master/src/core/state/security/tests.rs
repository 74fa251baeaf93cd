//! Subtrees and tokens, as log records change them.

use dfs_proto::ids::{ClusterId, Generation, LogIndex};
use dfs_proto::meta::{Name, RenameMode};
use dfs_proto::security::CROSS_EXPORT;
use dfs_proto::status::Status;
use dfs_proto::units::{ChunkSize, Timespec};

use super::*;
use crate::core::state::State;
use crate::core::state::checkpoint::{CheckpointDecoder, StateCheckpoint};
use crate::core::state::command::{Command, CommandResult, Record};
use crate::core::state::namespace::{Caller, Phase};
use crate::core::state::ops::{self, NsCommand};
use crate::wal::entry::ConfState;

const NOW: Timespec = Timespec { sec: 1_000, nsec: 0 };

struct Log(State);

fn name(text: &str) -> Name {
    Name::from(text.as_bytes())
}

impl Log {
    fn new() -> Log {
        let mut log = Log(State::empty());
        let (cluster, generation, chunk_size) = (ClusterId(1), Generation(1), ChunkSize::DEFAULT);
        log.apply_at(NOW.sec, Command::Genesis { cluster, generation, chunk_size, goal: 1 }).unwrap();
        log
    }

    fn apply_at(&mut self, sec: i64, command: Command) -> Result<Ino, Status> {
        let record = Record { origin: None, wall: Timespec { sec, nsec: 0 }, command };
        match self.0.apply(LogIndex(self.0.applied.0 + 1), &record).result {
            CommandResult::Failed(status) => Err(status),
            CommandResult::Attr(attr) => Ok(attr.ino),
            _ => Ok(Ino(0)),
        }
    }

    fn ns(&mut self, command: NsCommand) -> Result<Ino, Status> {
        self.apply_at(NOW.sec, Command::Ns(command))
    }

    fn security(&mut self, command: SecurityCommand) {
        self.apply_at(NOW.sec, Command::Security(command)).unwrap();
    }

    fn mkdir(&mut self, parent: Ino, text: &str) -> Ino {
        let mkdir =
            ops::Mkdir { parent, name: name(text), mode: 0o755.into(), now: NOW, by: Caller::default() };
        self.ns(NsCommand::Mkdir(mkdir)).unwrap()
    }

    fn create(&mut self, parent: Ino, text: &str) -> Ino {
        let create =
            ops::Create { parent, name: name(text), mode: 0o644.into(), now: NOW, by: Caller::default() };
        self.ns(NsCommand::Create(create)).unwrap()
    }

    fn link(&mut self, ino: Ino, parent: Ino, text: &str) -> Result<Ino, Status> {
        self.ns(NsCommand::Link(ops::Link { ino, parent, name: name(text), now: NOW, by: Caller::default() }))
    }

    fn unlink(&mut self, parent: Ino, text: &str) -> Result<Ino, Status> {
        self.ns(NsCommand::Unlink(ops::Unlink { parent, name: name(text), now: NOW, by: Caller::default() }))
    }

    fn rename(&mut self, parent: Ino, text: &str, new_parent: Ino) -> Result<Ino, Status> {
        let (name, new_name, mode) = (name(text), name(&format!("{text}.moved")), RenameMode::Replace);
        self.ns(NsCommand::Rename(ops::Rename {
            parent,
            name,
            new_parent,
            new_name,
            mode,
            now: NOW,
            by: Caller::default(),
        }))
    }

    fn begin(&mut self, root: Ino) -> SubtreeId {
        self.security(SecurityCommand::BeginSubtree { root, token: hash(root) });
        self.0.ns.subtrees().iter().last().unwrap().0
    }

    /// Ends the marking, with a restart from a checkpoint before each batch.
    fn finish(&mut self, id: SubtreeId) -> Phase {
        while self.0.ns.subtrees().marking().is_some() {
            let checkpoint = StateCheckpoint::new(self.0.clone(), ConfState::default());
            let mut reader = CheckpointDecoder::new(&checkpoint.sections()).unwrap();
            checkpoint.write(&mut |section, block| reader.block(section, block)).unwrap();
            let restored = reader.finish().unwrap().into_state();
            assert_eq!(restored.hash(), self.0.hash());
            self.0 = restored;
            self.security(SecurityCommand::MarkSubtree);
        }
        assert_eq!(self.0.check(), Ok(()));
        self.0.ns.subtrees().get(id).unwrap().phase
    }

    fn export(&mut self, root: Ino) -> SubtreeId {
        let id = self.begin(root);
        assert_eq!(self.finish(id), Phase::Active(NOW.sec));
        let limits = Limits { subtree: id, ..Limits::default() };
        let token = Token {
            role: PrincipalRole::Client,
            name: None,
            limits,
            uses_left: 1,
            expires_s: 2_000,
            revoked: false,
        };
        self.security(SecurityCommand::AddToken { hash: hash(root), token });
        id
    }

    fn contains(&self, id: SubtreeId, ino: Ino) -> bool {
        self.0.ns.subtrees().contains(id, ino)
    }
}

fn hash(root: Ino) -> Fingerprint {
    Fingerprint::of(&root.0.to_le_bytes())
}

#[test]
fn marking_finds_every_entry_around_the_batch_size() {
    for count in [0, 2047, 2048, 2049, 4097] {
        let mut log = Log::new();
        let (root, outside) = (log.mkdir(Ino::ROOT, "e"), log.create(Ino::ROOT, "f"));
        let files: Vec<Ino> = (0..count).map(|at| log.create(root, &at.to_string())).collect();
        let id = log.export(root);
        assert!(files.iter().all(|file| log.contains(id, *file)), "{count}");
        assert!(log.contains(id, root) && !log.contains(id, outside) && !log.contains(id, Ino::ROOT));
    }
}

#[test]
fn changes_during_marking_wait_or_are_marked() {
    let mut log = Log::new();
    let (root, other) = (log.mkdir(Ino::ROOT, "e"), log.mkdir(Ino::ROOT, "o"));
    let dirs: Vec<Ino> = (0..3000).map(|at| log.mkdir(root, &at.to_string())).collect();
    let file = log.create(dirs[0], "f");
    log.link(file, dirs[2999], "g").unwrap();
    log.create(other, "f");
    let id = log.begin(root);
    let new: Vec<Ino> = dirs.iter().map(|dir| log.create(*dir, "new")).collect();
    assert_eq!(log.rename(dirs[1], "new", dirs[2]), Err(Status::Recovering));
    assert_eq!(log.rename(other, "f", dirs[2]), Err(Status::Recovering));
    assert_eq!(log.link(file, other, "g"), Err(Status::Recovering));
    assert_eq!(log.unlink(dirs[0], "f"), Err(Status::Recovering));
    log.unlink(dirs[0], "new").unwrap();
    log.rename(other, "f", Ino::ROOT).unwrap();
    assert_eq!(log.finish(id), Phase::Active(NOW.sec));
    assert!(new[1..].iter().chain([&file]).all(|ino| log.contains(id, *ino)));
    log.rename(dirs[1], "new", dirs[2]).unwrap();
    assert_eq!(log.rename(dirs[3], "new", other), Err(CROSS_EXPORT));
    assert_eq!(log.link(file, other, "g"), Err(CROSS_EXPORT));
    log.rename(Ino::ROOT, "e", other).unwrap();
    assert_eq!(log.0.check(), Ok(()));
}

#[test]
fn outside_hard_link_refuses_subtree_and_leaves_no_boundary() {
    let mut log = Log::new();
    let root = log.mkdir(Ino::ROOT, "e");
    let file = log.create(Ino::ROOT, "secret");
    log.link(file, root, "link").unwrap();
    let id = log.begin(root);
    assert_eq!(log.finish(id), Phase::Refused(file));
    assert!(!log.contains(id, file) && !log.contains(id, root));
    log.rename(root, "link", Ino::ROOT).unwrap();
    let id = log.export(root);
    assert!(!log.contains(id, file));
}

#[test]
fn nested_subtrees_work_in_either_order_and_dissolve_alone() {
    for inner_first in [false, true] {
        let mut log = Log::new();
        let outer_dir = log.mkdir(Ino::ROOT, "a");
        let inner_dir = log.mkdir(outer_dir, "b");
        let (high, low) = (log.create(outer_dir, "f"), log.create(inner_dir, "g"));
        let (inner, outer) = if inner_first {
            (log.export(inner_dir), log.export(outer_dir))
        } else {
            let outer = log.export(outer_dir);
            (log.export(inner_dir), outer)
        };
        assert!(log.contains(outer, high) && log.contains(outer, low));
        assert!(log.contains(inner, low) && !log.contains(inner, high));
        assert_eq!(log.rename(inner_dir, "g", outer_dir), Err(CROSS_EXPORT));
        log.security(SecurityCommand::RevokeToken(hash(inner_dir)));
        assert!(log.contains(outer, low) && !log.contains(inner, low));
        log.rename(inner_dir, "g", outer_dir).unwrap();
        assert_eq!(log.rename(outer_dir, "f", Ino::ROOT), Err(CROSS_EXPORT));
        assert_eq!(log.0.check(), Ok(()));
    }
}

#[test]
fn clock_rollback_does_not_revive_token_of_dissolved_subtree() {
    let mut log = Log::new();
    let root = log.mkdir(Ino::ROOT, "e");
    log.export(root);
    assert!(
        log.0.security.usable_token(&hash(root), 1_999).is_ok() && log.0.unused_subtrees(1_999).is_empty()
    );
    log.apply_at(2_000, Command::Security(SecurityCommand::DissolveSubtrees)).unwrap();
    assert_eq!(log.0.security.usable_token(&hash(root), 2_000), Err(Spent::Expired));
    assert_eq!(log.0.security.usable_token(&hash(root), 1_500), Err(Spent::Revoked));
}

#[test]
fn concurrent_joins_use_a_token_once() {
    let mut log = Log::new();
    let root = log.mkdir(Ino::ROOT, "e");
    log.export(root);
    for id in [1, 1, 2] {
        log.security(SecurityCommand::Join {
            token: hash(root),
            principal: PrincipalId(id),
            name: "n".into(),
        });
    }
    assert_eq!(Vec::from_iter(log.0.security.principals.keys()), [&PrincipalId(1)]);
    assert!(log.0.unused_subtrees(5_000).is_empty());
}

#[test]
fn fsck_finds_an_inode_in_the_wrong_subtree() {
    let mut log = Log::new();
    let (root, outside) = (log.mkdir(Ino::ROOT, "e"), log.create(Ino::ROOT, "f"));
    let id = log.export(root);
    log.0.ns.subtrees.marks.insert(outside.0, id);
    assert_eq!(log.0.check().unwrap_err().len(), 1);
}

#[test]
fn checkpoint_section_matches_fixture() {
    let mut log = Log::new();
    let (authority, master, admin) = (Fingerprint([1; 32]), PrincipalId(2), PrincipalId(3));
    let bootstrap =
        Bootstrap { authority, mode: Mode::Mixed, replace: false, master, admin, host: "h".into() };
    log.security(SecurityCommand::Bootstrap(bootstrap));
    let root = log.mkdir(Ino::ROOT, "e");
    log.export(root);
    log.security(SecurityCommand::BindServer { server: ServerId(4), principal: admin });
    log.security(SecurityCommand::OpenSession { name: "s".into(), os_boot: OsBootId(5), principal: admin });
    let (directories, links) = (vec![(root, 6)], [(Ino(7), 1)].into());
    log.0.ns.subtrees.marking =
        Some(super::super::namespace::Marking { id: SubtreeId(1), marked: 8, directories, links }.into());
    let hex = |entry| {
        postcard::to_vec(&entry).unwrap().iter().map(|byte| format!("{byte:02x}")).collect::<String>() + "\n"
    };
    let now: String = log.0.security_entries().map(hex).collect();
    assert_eq!(include_str!("../../../../tests/fixtures/security-section.v6"), now);
}

#[test]
fn retired_key_stays_retired_in_an_older_log() {
    let (principal, mut old) = (PrincipalId(7), Security::default());
    old.principals.insert(principal, Principal::new(PrincipalRole::Client, "a".into(), Limits::default(), 0));
    let mut new = old.clone();
    new.apply(&SecurityCommand::KeyUsed { principal, generation: 3 }, 0);
    for (id, generation) in new.revocations(0) {
        assert_eq!(new.missing_revocation(id, generation), None);
        old.apply(&old.missing_revocation(id, generation).unwrap(), 0);
    }
    assert_eq!(old.trust(None).generations[&principal], 3);
}

//! Uploads in parts count against the quotas of their targets. After every record, the totals equal a recount, and a
//! checkpoint reproduces them.

use dfs_master::core::state::State;
use dfs_master::core::state::checkpoint::{CheckpointDecoder, StateCheckpoint};
use dfs_master::core::state::command::{Command, CommandResult, NewChunk, Record};
use dfs_master::core::state::namespace::BYTES_PER_PART;
use dfs_master::core::state::ops::{
    Commit, Condition, FreeInodes, NsCommand, Publish, Rename, Rmdir, Stage, Unlink,
};
use dfs_master::core::state::protect::{NewSnapshot, ProtectCommand};
use dfs_master::core::state::servers::ServerInfo;
use dfs_master::core::state::uploads::{Target, UploadCommand};
use dfs_master::wal::ConfState;
use dfs_proto::ids::{
    BootId, ChunkId, ClusterId, Generation, Ino, LogIndex, OsBootId, ServerId, ServerNum, SizeEpoch,
};
use dfs_proto::meta::RenameMode;
use dfs_proto::protect::{Limit, SnapshotKind, Subject};
use dfs_proto::status::Status;
use dfs_proto::units::{ChunkIndex, ChunkSize};
use dfs_sim_disk::Rng;

use crate::support::{at, mkdir, root, user};

const UID: u32 = 5;
const BLOCK: u64 = 4096;

struct Site(State);

impl Site {
    fn new() -> Site {
        let mut site = Site(State::empty());
        let (cluster, generation, chunk_size) = (ClusterId(1), Generation(1), ChunkSize::DEFAULT);
        let (name, tcp, version) = ("s".into(), "s:1".into(), "1".into());
        let (id, boot, os_boot, labels) = (ServerId(1), BootId(1), OsBootId(1), Vec::new());
        let server = ServerInfo { id, boot, os_boot, hb_ctr: 1, name, tcp, unix: None, labels, version };
        for command in [
            Command::Genesis { cluster, generation, chunk_size, goal: 1 },
            Command::ReserveIds { below: 1 << 20 },
            Command::RegisterServer(server),
        ] {
            site.apply(command).unwrap();
        }
        site
    }

    /// Returns the inode that the record has created, if any.
    fn apply(&mut self, command: Command) -> Result<Ino, Status> {
        let (index, next) = (LogIndex(self.0.applied.0 + 1), self.0.ns.next_ino());
        let outcome = self.0.apply(index, &Record { origin: None, wall: at(1), command });
        self.0.check().unwrap();
        let image = StateCheckpoint::new(self.0.clone(), ConfState::default());
        let mut reader = CheckpointDecoder::new(&image.sections()).unwrap();
        image.write(&mut |section, block| reader.block(section, block)).unwrap();
        let loaded = reader.finish().unwrap().into_state();
        let dirs = (1..=next.0).map(|dir| Subject::Directory(Ino(dir)));
        for subject in dirs.chain([0, UID].map(Subject::User)).chain([0, UID].map(Subject::Group)) {
            assert_eq!(loaded.ns.used_by(subject), self.0.ns.used_by(subject), "{subject:?}");
        }
        if index.0.is_multiple_of(3) {
            self.0 = loaded;
        }
        if let CommandResult::Failed(status) = outcome.result { Err(status) } else { Ok(next) }
    }

    fn mkdir(&mut self, parent: Ino, name: &str) -> Result<Ino, Status> {
        self.apply(Command::Ns(mkdir(parent, name, 0o777, root())))
    }

    fn rmdir(&mut self, parent: Ino, name: &str) -> Result<Ino, Status> {
        self.apply(Command::Ns(NsCommand::Rmdir(Rmdir { parent, name: name.into(), now: at(1), by: root() })))
    }

    fn unlink(&mut self, parent: Ino, name: &str) -> Result<Ino, Status> {
        self.apply(Command::Ns(NsCommand::Unlink(Unlink {
            parent,
            name: name.into(),
            now: at(1),
            by: root(),
        })))
    }

    fn rename(
        &mut self,
        (parent, name): (Ino, &str),
        (new_parent, new_name): (Ino, &str),
    ) -> Result<Ino, Status> {
        let (name, new_name, mode) = (name.into(), new_name.into(), RenameMode::Replace);
        let rename = Rename { parent, name, new_parent, new_name, mode, now: at(1), by: root() };
        self.apply(Command::Ns(NsCommand::Rename(rename)))
    }

    fn limit(&mut self, subject: Subject, bytes: u64, inodes: u64) {
        let limit = Limit { bytes: Some(bytes), inodes: Some(inodes) };
        self.apply(Command::Protect(ProtectCommand::SetQuota { subject, limit })).unwrap();
    }

    fn charge(&mut self, dir: Ino, parent: Ino) -> Result<Ino, Status> {
        let target = Target { dir, parent, name: Some("f".into()), uid: UID, gid: UID };
        self.apply(Command::Upload(UploadCommand::Charge(target)))
    }

    /// Fills a staged file and names it.
    fn publish(&mut self, ino: Ino, (parent, name): (Ino, &str), size: u64) -> Result<Ino, Status> {
        let chunk = NewChunk { id: ChunkId(1 << ChunkId::COUNTER_BITS | ino.0), members: vec![ServerNum(1)] };
        self.apply(Command::Allocate { ino, index: ChunkIndex(0), chunk })?;
        let (size_epoch, size_at_least, now) = (SizeEpoch(0), Some(size), at(1));
        let commit =
            Commit { ino, size_epoch, size_at_least, mtime: None, atime: None, clear_privileges: false, now };
        self.apply(Command::Ns(NsCommand::Commit(commit)))?;
        let (name, condition) = (name.into(), Condition::Any);
        let publish =
            Publish { ino, parent, name, condition, size, mtime: None, xattr: None, now, by: root() };
        self.apply(Command::Ns(NsCommand::Publish(Box::new(publish))))
    }

    fn put(&mut self, parent: Ino, name: &str, size: u64) -> Result<Ino, Status> {
        let stage = Stage { parent, name: Some(name.into()), mode: 0o600.into(), now: at(1), by: root() };
        let ino = self.apply(Command::Stage { stage, first: None })?;
        self.publish(ino, (parent, name), size)
    }

    fn complete(&mut self, dir: Ino, parent: Ino, size: u64) -> Result<Ino, Status> {
        let stage =
            Stage { parent, name: Some("f".into()), mode: 0o600.into(), now: at(1), by: user(UID, &[]) };
        let ino = self.apply(Command::Upload(UploadCommand::Join { dir, stage }))?;
        self.publish(ino, (parent, "f"), size)
    }

    /// Returns the bytes and the inodes.
    fn used(&self, subject: Subject) -> (u64, u64) {
        let used = self.0.ns.used_by(subject);
        (used.bytes, used.inodes)
    }
}

/// Returns a site with an upload to a directory.
fn with_upload() -> (Site, Ino, Ino) {
    let mut site = Site::new();
    let [upload, dir] = ["upload", "dir"].map(|name| site.mkdir(Ino::ROOT, name).unwrap());
    site.put(upload, "record", 1).unwrap();
    site.charge(upload, dir).unwrap();
    (site, upload, dir)
}

#[test]
fn upload_fills_each_kind_of_quota_exactly_and_completes() {
    let size = 2 * BYTES_PER_PART + BLOCK;
    for kind in 0..4 {
        let (mut site, upload, dir) = with_upload();
        let subject =
            [Subject::Directory(dir), Subject::Directory(Ino::ROOT), Subject::User(UID), Subject::Group(UID)]
                [kind];
        let (bytes, inodes) = site.used(subject);
        site.limit(subject, bytes + size, inodes);
        site.put(upload, "3", BLOCK - 2).unwrap();
        site.put(upload, "1", BYTES_PER_PART + 1).unwrap();
        assert_eq!(site.put(upload, "2", BYTES_PER_PART + 2), Err(Status::Quota));
        for _ in 0..2 {
            site.put(upload, "2", BYTES_PER_PART + 1).unwrap();
        }
        assert_eq!(site.complete(upload, dir, size + 1), Err(Status::Quota));
        assert_eq!(site.used(subject), (bytes + size, inodes));
        assert_eq!(site.used(Subject::Directory(upload)), (BLOCK, 1));
        site.complete(upload, dir, size).unwrap();
        assert_eq!(site.used(subject), (bytes + size, inodes));
        site.unlink(upload, "1").unwrap();
        assert_eq!(site.used(Subject::Directory(dir)), (size, 1));
    }
}

#[test]
fn only_surplus_small_parts_count_as_inodes() {
    let (mut site, upload, dir) = with_upload();
    for (name, size, inodes) in
        [("1", 0, 1), ("2", BYTES_PER_PART - 1, 2), ("2", BYTES_PER_PART, 1), ("3", 0, 2), ("4", 0, 3)]
    {
        site.put(upload, name, size).unwrap();
        assert_eq!(site.used(Subject::Directory(dir)).1, inodes, "part {name} of {size} bytes");
    }
    site.limit(Subject::Directory(dir), u64::MAX, 3);
    assert_eq!(site.put(upload, "5", 0), Err(Status::Quota));
}

#[test]
fn replacement_is_charged_to_the_old_owner_and_adds_no_inode() {
    let (mut site, upload, dir) = with_upload();
    site.put(upload, "1", BLOCK).unwrap();
    site.put(dir, "f", 0).unwrap();
    let (bytes, inodes) = site.used(Subject::User(0));
    site.charge(upload, dir).unwrap();
    assert_eq!([0, UID].map(|uid| site.used(Subject::User(uid))), [(bytes + BLOCK, inodes), (0, 0)]);
}

#[test]
fn charge_follows_a_renamed_directory_and_outlives_a_removed_one() {
    for keep_s in [None, Some(60)] {
        let (mut site, upload, dir) = with_upload();
        site.apply(Command::Protect(ProtectCommand::SetRetention { dir: Ino::ROOT, keep_s })).unwrap();
        let other = site.mkdir(Ino::ROOT, "other").unwrap();
        site.put(upload, "1", BLOCK).unwrap();
        site.rename((Ino::ROOT, "dir"), (other, "dir")).unwrap();
        assert_eq!(site.used(Subject::Directory(other)), (BLOCK, 2));
        site.rmdir(other, "dir").unwrap();
        site.apply(Command::FreeInodes(FreeInodes { inos: vec![dir] })).unwrap();
        assert_eq!(site.used(Subject::Directory(other)), (BLOCK, 1));

        let full = site.mkdir(Ino::ROOT, "full").unwrap();
        site.limit(Subject::Directory(full), BLOCK - 1, 1);
        assert_eq!(site.charge(upload, full), Err(Status::Quota));
        assert_eq!(site.charge(upload, dir), Err(Status::Stale));
        ["1", "record"].into_iter().for_each(|name| _ = site.unlink(upload, name).unwrap());
        site.rmdir(Ino::ROOT, "upload").unwrap();
        assert_eq!([Subject::Directory(other), Subject::User(UID)].map(|it| site.used(it)), [(0, 0); 2]);
        assert_eq!(site.charge(upload, other), Err(Status::NotFound));
    }
}

#[test]
fn snapshot_of_the_target_has_nothing_of_an_upload() {
    let (mut site, upload, dir) = with_upload();
    site.put(upload, "1", BLOCK).unwrap();
    let (name, kind, writable, unresponsive) = ("s".into(), SnapshotKind::Manual, Vec::new(), Vec::new());
    let new = NewSnapshot { root: dir, name, kind, token: 1, writable, unresponsive, creator: 0 };
    site.apply(Command::Protect(ProtectCommand::CreateSnapshot(new))).unwrap();
    let usage = site.0.ns.snapshots().iter_from(0).next().unwrap().usage;
    assert_eq!((usage.bytes, usage.inodes), (0, 1));
}

/// Uploads and their targets are mixed freely, as only root could do. Most records are refused.
#[test]
fn random_changes_keep_the_totals_exact() {
    for seed in 1..=12 {
        let (mut site, mut rng, mut dirs) = (Site::new(), Rng::new(seed), vec![Ino::ROOT]);
        let mut below = |bound: usize| usize::try_from(rng.below(bound as u64)).unwrap();
        for _ in 0..150 {
            let [dir, other] = [(); 2].map(|()| dirs[below(dirs.len())]);
            let [name, new_name] = [(); 2].map(|()| ["a", "b", "f"][below(3)]);
            let size = [0, 1, BYTES_PER_PART][below(3)];
            let _refused = match below(16) {
                0..3 => site.mkdir(dir, name).inspect(|made| dirs.push(*made)),
                3..6 => site.charge(dir, other),
                6 | 7 => site.put(dir, name, size),
                8 => site.complete(dir, other, size),
                9 | 10 => site.rename((dir, name), (other, new_name)),
                11 | 12 => site.rmdir(dir, name),
                13 => site.unlink(dir, name),
                14 => site.apply(Command::Protect(ProtectCommand::SetRetention { dir, keep_s: Some(size) })),
                _ => site.apply(Command::FreeInodes(FreeInodes { inos: site.0.ns.orphans().collect() })),
            };
        }
    }
}

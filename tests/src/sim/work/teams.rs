//! Users who are not root, in a team's directory with a small quota that changes, a setgid bit and random ACLs.
//!
//! The oracles:
//! - The master refuses no queued change (`sim::leases`).
//! - The modes, owners and ACLs that the client showed for queued changes are those that the master then stores.
//! - No change takes the inodes above their limit, and a creation gets EDQUOT only if they reached it during the call.

use std::collections::BTreeMap;

use dfs_client::{Caller, Error, Result, SetAttrs};
use dfs_proto::acl::{self, Acl, Named};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind, NewMode, RenameMode, SetxattrMode};
use dfs_proto::protect::{Limit, Subject};

use super::{BOTH, Program, ROOT};
use crate::sim::World;
use crate::sim::protection::operator::{restore_into, set_limit};

const GROUP: u32 = 500;
const USERS: [Caller; 2] = [Caller { uid: 1000, gid: GROUP, pid: 1 }, Caller { uid: 1001, gid: 501, pid: 1 }];

/// The quota that limits the team, as the master had it when it was last seen.
#[derive(Debug, Default)]
pub(in crate::sim) struct Team {
    subject: Option<Subject>,
    /// The limit and the usage of inodes.
    seen: Option<(u64, u64)>,
    /// Counts the observations in which the limit was reached.
    times_full: u64,
    /// The limit of bytes.
    bytes: Option<u64>,
}

impl World {
    /// Checks the team's inode quota after a record was applied.
    pub(in crate::sim) fn watch_team(&mut self) {
        let Some((subject, state)) = self.team.subject.zip(self.masters.state()) else { return };
        let now = state.ns.limit(subject).inodes.map(|limit| (limit, state.ns.used_by(subject).inodes));
        self.leases.reached.reservations += u64::from(state.ns.reservations().count(subject) > 0);
        self.team.bytes = state.ns.limit(subject).bytes;
        let before = std::mem::replace(&mut self.team.seen, now);
        let Some((limit, used)) = now else { return };
        self.team.times_full += u64::from(used >= limit);
        if used > limit
            && before.is_some_and(|before| before.0 == limit && before.1 < used)
            && self.tails_lost == 0
        {
            self.violate(
                "quota",
                format!("{subject:?} has grown to {used} inodes, above its limit of {limit}"),
            );
        }
    }
}

/// The attributes that depend on the rules of inheritance: the mode, the owners, and both ACLs.
type Shown = (u16, u32, u32, bool, [Option<Vec<u8>>; 2]);

fn shown(attr: &Attr, acls: [Option<Vec<u8>>; 2]) -> Shown {
    (attr.mode, attr.uid, attr.gid, attr.xattrs, acls)
}

/// One program's tree below the team's directory.
struct Member<'a> {
    program: &'a mut Program,
    top: Ino,
    entries: BTreeMap<(Ino, String), (Ino, FileKind)>,
    shown: BTreeMap<Ino, Shown>,
    names: u64,
}

pub(super) async fn run(mut program: Program) {
    let Ok(team) = join(&mut program).await else { return };
    while !program.is_quiet() {
        let before = (program.client.session(), program.shared.act(|world| world.tails_lost));
        match program.below(6) {
            0 => change_limit(&mut program).await,
            1 => restore_into(&program.shared, team).await,
            _ => {}
        }
        let worked = Member::work(&mut program, team).await;
        if worked != Err(Error::Quota) && before.1 == program.shared.act(|world| world.tails_lost) {
            program.judge("step in the team's directory", &worked, Some(before.0));
        }
        program.shared.clone().sleep_us(program.below(1_500_000)).await;
    }
}

/// Returns the team's directory. The first program sets it up.
async fn join(program: &mut Program) -> Result<Ino> {
    let client = program.client.clone();
    let team = match client.mkdir(Ino::ROOT, b"team", 0o777, ROOT).await {
        Err(Error::Exists) => return Ok(client.lookup(Ino::ROOT, b"team", ROOT).await?.ino),
        made => made?.ino,
    };
    client
        .setattr(team, None, SetAttrs { mode: Some(0o2777), gid: Some(GROUP), ..SetAttrs::default() }, ROOT)
        .await?;
    client.fsyncdir(&client.opendir(team)).await?;
    let subject =
        program.pick(&[Subject::Directory(team), Subject::User(USERS[0].uid), Subject::Group(GROUP)]);
    program.shared.act(|world| world.team.subject = world.team.subject.or(subject));
    change_limit(program).await;
    Ok(team)
}

async fn change_limit(program: &mut Program) {
    let Some(subject) = program.shared.act(|world| world.team.subject) else { return };
    let limit = Limit { bytes: Some(40_000 + program.below(400_000)), inodes: Some(10 + program.below(60)) };
    set_limit(&program.shared, subject, limit).await;
}

fn draw_acl(program: &mut Program) -> Vec<u8> {
    // Mostly permissive, so that most later steps are allowed.
    let mut rights = || if program.below(4) > 0 { 7 } else { u16::try_from(program.below(8)).unwrap_or(0) };
    let (users, groups) =
        (vec![Named { id: 1001, rights: rights() }], vec![Named { id: 501, rights: rights() }]);
    let full = Acl { owner: 7, users, group: rights(), groups, mask: Some(rights()), other: rights() };
    match program.below(4) {
        0 => Acl { users: Vec::new(), groups: Vec::new(), mask: None, ..full }.to_value(),
        _ => full.to_value(),
    }
}

impl Member<'_> {
    /// Builds a tree, compares it with the master's, and removes it.
    async fn work(program: &mut Program, team: Ino) -> Result<()> {
        let (client, name) = (program.client.clone(), format!("t{}", program.rng.bits()));
        let before = (client.session(), client.lost_queues());
        let top = client.mkdir(team, name.as_bytes(), 0o777, USERS[0]).await?.ino;
        client.setxattr(top, acl::DEFAULT, &draw_acl(program), SetxattrMode::Any, ROOT).await?;
        let mut member = Member { program, top, entries: BTreeMap::new(), shown: BTreeMap::new(), names: 0 };
        for _ in 0..10 + member.program.below(50) {
            match member.step().await {
                Ok(()) | Err(Error::Access | Error::NotPermitted | Error::NotEmpty | Error::Quota) => {}
                Err(error) => return Err(error),
            }
        }
        client.fsyncdir(&client.opendir(top)).await?;
        if before == (client.session(), client.lost_queues()) {
            member.compare();
        }
        while let Some(((dir, name), (_, kind))) = member.take_leaf() {
            member.remove(dir, &name, kind, ROOT).await?;
        }
        client.rmdir(team, name.as_bytes(), ROOT).await.map(drop)
    }

    fn take_leaf(&mut self) -> Option<((Ino, String), (Ino, FileKind))> {
        let is_leaf = |ino: Ino| !self.entries.keys().any(|(dir, _)| *dir == ino);
        let key = self.entries.iter().find(|(_, (ino, _))| is_leaf(*ino))?.0.clone();
        self.entries.remove_entry(&key)
    }

    async fn remove(&self, dir: Ino, name: &str, kind: FileKind, by: Caller) -> Result<()> {
        let (client, name) = (&self.program.client, name.as_bytes());
        if kind == FileKind::Dir {
            client.rmdir(dir, name, by).await
        } else {
            client.unlink(dir, name, by).await
        }
        .map(drop)
    }

    async fn step(&mut self) -> Result<()> {
        let (client, by) = (self.program.client.clone(), USERS[usize::from(self.program.below(4) == 0)]);
        let all: Vec<_> = self.entries.clone().into_iter().collect();
        let dirs = all.iter().filter(|(_, (_, kind))| *kind == FileKind::Dir).map(|(_, (ino, _))| *ino);
        let dirs: Vec<Ino> = dirs.chain([self.top]).collect();
        let dir = self.program.pick(&dirs).unwrap_or(self.top);
        self.names += 1;
        let (new, bits) =
            ((dir, format!("n{}", self.names)), u16::try_from(self.program.below(0o100)).unwrap_or(0));
        self.program.shared.act(|world| world.operations += 1);
        let Some((key, (ino, kind))) = self.program.pick(&all).filter(|_| self.program.below(2) == 0) else {
            return self.create(new, NewMode::new(0o777, bits), by).await;
        };
        let set = |set| client.setattr(ino, None, set, by);
        match (self.program.below(8), kind) {
            (0 | 1, _) => {
                self.remove(key.0, &key.1, kind, by).await?;
                self.entries.remove(&key);
                self.shown.remove(&ino);
                return Ok(());
            }
            (2, FileKind::File | FileKind::Symlink) => {
                client
                    .rename((key.0, key.1.as_bytes()), (new.0, new.1.as_bytes()), RenameMode::Replace, by)
                    .await?;
                self.entries.remove(&key);
                self.entries.insert(new, (ino, kind));
            }
            (3, _) | (_, FileKind::Symlink) => {
                _ = set(SetAttrs { gid: Some(by.gid), ..SetAttrs::default() }).await?
            }
            (2 | 4, FileKind::Dir) => {
                _ = set(SetAttrs { mode: Some(0o3700 | bits | 0o33), ..SetAttrs::default() }).await?
            }
            (4 | 5, _) => _ = set(SetAttrs { mode: Some(0o700 | bits), ..SetAttrs::default() }).await?,
            (choice, _) => {
                let name =
                    if kind == FileKind::Dir && self.program.rng.coin() { acl::DEFAULT } else { acl::ACCESS };
                if choice == 6 {
                    client.setxattr(ino, name, &draw_acl(self.program), SetxattrMode::Any, by).await?;
                } else {
                    client.removexattr(ino, name, by).await?;
                }
            }
        }
        self.record(ino).await
    }

    async fn create(&mut self, (dir, name): (Ino, String), mode: NewMode, by: Caller) -> Result<()> {
        let (client, mut file) = (self.program.client.clone(), None);
        let full = |world: &mut World| {
            (world.team.times_full, world.team.seen.is_some_and(|(limit, used)| used >= limit))
        };
        let before = self.program.shared.act(full);
        let made = match self.program.below(6) {
            0 => client.mkdir(dir, name.as_bytes(), mode, by).await,
            1 => client.symlink(dir, name.as_bytes(), b"target", by).await,
            _ => client.create(dir, name.as_bytes(), mode, BOTH, true, false, by).await.map(
                |(attr, handle)| {
                    file = Some(handle);
                    attr
                },
            ),
        };
        if matches!(made, Err(Error::Quota)) {
            self.program.shared.act(|world| {
                world.leases.reached.full_quotas += 1;
                if before == (full(world).0, false)
                    && world.masters.state().is_some()
                    && world.tails_lost == 0
                {
                    world.violate("quota", format!("a creation fails below the limit: {:?}", world.team));
                }
            });
        }
        let attr = made?;
        self.entries.insert((dir, name), (attr.ino, attr.kind));
        let recorded = self.record(attr.ino).await;
        let Some(file) = file else { return recorded };
        let data = vec![1; usize::try_from(self.program.below(30_000)).unwrap_or(0)];
        let limit = self.program.shared.act(|world| world.team.bytes);
        let written = client.write(&file, 0, data.into(), false).await;
        let closed = client.flush(&file).await;
        // A lower limit can refuse the replacement of an unwritten chunk whose servers have failed.
        if closed == Err(Error::Quota) && self.program.shared.act(|world| world.team.bytes) == limit {
            self.program.shared.act(|world| world.violate("quota", "close fails with EDQUOT".to_owned()));
        }
        self.program.release(file);
        recorded.and(closed).and(written.map(drop))
    }

    /// Remembers what the client shows of an inode. Under a grant, that is the result of its own rules.
    async fn record(&mut self, ino: Ino) -> Result<()> {
        let (client, mut acls) = (&self.program.client, [None, None]);
        for (name, value) in [acl::ACCESS, acl::DEFAULT].into_iter().zip(&mut acls) {
            *value = match client.getxattr(ino, name).await {
                Err(Error::NoData) => None,
                found => Some(found?),
            };
        }
        self.shown.insert(ino, shown(&client.getattr(ino).await?.attr, acls));
        Ok(())
    }

    fn compare(&self) {
        self.program.shared.act(|world| {
            let Some(ns) = world.masters.state().filter(|_| world.tails_lost == 0).map(|state| &state.ns)
            else {
                return;
            };
            let stored = |ino| {
                let acls = [acl::ACCESS, acl::DEFAULT]
                    .map(|name| Some(ns.getxattr(ino, name).ok()?.value.into_vec()));
                ns.getattr(ino).ok().map(|attr| shown(&attr, acls))
            };
            if let Some((ino, shown)) =
                self.shown.iter().find(|(ino, shown)| stored(**ino).as_ref() != Some(*shown))
            {
                let what = format!("inode {ino} was shown as {shown:?}, and is stored as {:?}", stored(*ino));
                world.violate("inherit", what);
            }
        });
    }
}

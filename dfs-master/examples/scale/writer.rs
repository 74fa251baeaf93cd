//! A mount that writes small files in a directory of its own. It sends the requests of `dfs-client` under a directory grant.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, bail, ensure};
use dfs_proto::acl::{self, Acl, Named};
use dfs_proto::ids::{GrantId, Handle, Ino};
use dfs_proto::meta::{
    ApplyChanges, Change, CreateStaged, Creds, FINALIZE_WRITTEN_MAX, FileKind, FinalizeWritten, GrantBack,
    GrantDir, Mkdir, Opened, QueuedChange, Release, STAGED_MAX, Setxattr, SetxattrMode, StageBatch,
    StagedFor, WrittenChunk, WrittenState,
};
use dfs_proto::units::Timespec;
use tokio::time::sleep;

use crate::client::{Client, new_numbers};
use crate::fleet::Fleet;
use crate::seed::{self, DIGEST};

pub(crate) const USER: u32 = 1001;
const GROUP: u32 = 5000;
const FILE_BYTES: u64 = 4000;
/// A mount returns this many idle grants at once.
const GRANTS_BACK: usize = 64;
const POLL: Duration = Duration::from_millis(100);

/// How a mount's closes reach the master.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Closes {
    /// The default with one process: each close waits for a request of its own.
    Wait,
    /// With `writebehind`: this many files share a request.
    Behind(usize),
}

#[derive(Debug)]
pub(crate) struct Writer {
    client: Arc<Client>,
    dir: Ino,
    staged: VecDeque<(Handle, Opened)>,
    /// The changes and the closed handles that the next request carries.
    queued: Vec<QueuedChange>,
    closed: Vec<(Ino, Handle)>,
    grants: Vec<(Ino, GrantId)>,
    pub(crate) written: Vec<WrittenChunk>,
}

fn member() -> Creds {
    Creds { uid: USER, gid: USER, groups: Some(vec![GROUP]) }
}

/// Makes a directory whose ACLs let the writers' group in.
pub(crate) async fn make_team_directory(client: &Client) -> anyhow::Result<Ino> {
    let (ino, groups) = (client.mkdir(Ino::ROOT).await?, vec![Named { id: GROUP, rights: acl::ALL }]);
    let rights = Acl { owner: acl::ALL, users: Vec::new(), group: 0, groups, mask: Some(acl::ALL), other: 0 };
    for name in [acl::ACCESS, acl::DEFAULT] {
        let (name, value) = (name.into(), rights.to_value().into());
        client
            .change(&Setxattr { ino, name, value, mode: SetxattrMode::Any, creds: Creds::default() })
            .await?;
    }
    Ok(ino)
}

impl Writer {
    /// Makes the writer's directory, and waits for its grant.
    pub(crate) async fn new(client: Arc<Client>, team: Ino) -> anyhow::Result<Writer> {
        let name = seed::name_of(new_numbers(1));
        let mkdir = Mkdir { parent: team, name, mode: 0o775, umasked: 0, creds: member() };
        let dir = client.change(&mkdir).await?.attr.ino;
        // A new quota withholds grants for a second.
        while client.change(&GrantDir { dir }).await?.is_none() {
            sleep(POLL).await;
        }
        let (staged, queued, closed, grants, written) = Default::default();
        Ok(Writer { client, dir, staged, queued, closed, grants, written })
    }

    /// Writes and closes the files of one request.
    pub(crate) async fn write(&mut self, fleet: &Fleet, closes: Closes) -> anyhow::Result<()> {
        let (mut files, mut confirmations) = (Vec::new(), Vec::new());
        for _ in 0..if let Closes::Behind(count) = closes { count } else { 1 } {
            let (handle, Opened { attr, grant, first, .. }) = self.take_staged().await?;
            let (ino, place) = (attr.ino, first.context("a staged file has no chunk")?);
            let (chunk, name) = (place.chunk(), seed::name_of(handle.0));
            let commit = |size_at_least, sets_mtime| Change::Commit {
                ino,
                size_epoch: attr.size_epoch,
                size_at_least,
                sets_mtime,
            };
            fleet.store(&place, ino);
            self.queue(Change::Create {
                ino,
                parent: self.dir,
                name,
                kind: FileKind::File,
                mode: 0o666,
                target: None,
            })?;
            if closes == Closes::Wait {
                let digest = [u64::try_from(DIGEST >> 64)?, u64::try_from(DIGEST & u128::from(u64::MAX))?];
                self.queue(commit(None, true))?;
                self.queue(Change::Expect { ino, chunk, size: FILE_BYTES, digest })?;
                confirmations.push(commit(Some(FILE_BYTES), false));
            } else {
                self.queue(commit(Some(FILE_BYTES), true))?;
            }
            self.written.push(WrittenChunk { ino, chunk, since: place.capability.version });
            files.push((ino, handle, grant.id));
        }
        self.send().await?;
        // This is a mount's steady state, in which each new file displaces an idle one.
        if self.grants.len() >= GRANTS_BACK {
            self.return_grants().await?;
        }
        confirmations.into_iter().try_for_each(|change| self.queue(change))?;
        self.closed.extend(files.iter().map(|&(ino, handle, _)| (ino, handle)));
        self.grants.extend(files.iter().map(|&(ino, _, grant)| (ino, grant)));
        Ok(())
    }

    pub(crate) fn has_staged(&self) -> bool {
        !self.staged.is_empty()
    }

    /// Returns all grants.
    pub(crate) async fn finish(&mut self) -> anyhow::Result<()> {
        self.queue(Change::Return { dir: self.dir })?;
        self.send().await?;
        self.return_grants().await
    }

    /// Announces the finalization of the written chunks, as a mount's background sweep does.
    pub(crate) async fn announce(&self) -> anyhow::Result<()> {
        for part in self.written.chunks(FINALIZE_WRITTEN_MAX) {
            self.client.call(&FinalizeWritten { chunks: part.to_vec(), is_advance: true }).await?;
        }
        Ok(())
    }

    /// Waits until the written chunks are durable, as the next sweep does.
    pub(crate) async fn sync(&self) -> anyhow::Result<()> {
        for part in self.written.chunks(FINALIZE_WRITTEN_MAX) {
            let request = FinalizeWritten { chunks: part.to_vec(), is_advance: false };
            loop {
                let states = self.client.call(&request).await?.states;
                match states.iter().find(|state| !matches!(state, WrittenState::Durable(_))) {
                    None => break,
                    Some(WrittenState::Pending) => sleep(POLL).await,
                    Some(state) => bail!("a written chunk has the state {state:?}"),
                }
            }
        }
        Ok(())
    }

    async fn take_staged(&mut self) -> anyhow::Result<(Handle, Opened)> {
        if self.staged.is_empty() {
            let first = new_numbers(STAGED_MAX.into());
            let request = StageBatch(CreateStaged {
                parent: self.dir,
                name: None,
                mode: 0o600.into(),
                handle: Handle(first),
                creds: member(),
                queued: Some(StagedFor::File),
                count: Some(STAGED_MAX),
            });
            self.staged.extend((first..).map(Handle).zip(self.client.change(&request).await?.0));
        }
        self.staged.pop_front().context("the master has staged no inode")
    }

    fn queue(&mut self, change: Change) -> anyhow::Result<()> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
        let at = Timespec { sec: now.as_secs().try_into()?, nsec: now.subsec_nanos() };
        self.queued.push(QueuedChange { change, at, creds: member() });
        Ok(())
    }

    async fn send(&mut self) -> anyhow::Result<()> {
        let (changes, mut released) = (std::mem::take(&mut self.queued), std::mem::take(&mut self.closed));
        if !self.client.may_carry_releases() && !released.is_empty() {
            self.client
                .call(&Release { handles: std::mem::take(&mut released), unsettled: Vec::new() })
                .await?;
        }
        let refused = self.client.change(&ApplyChanges { changes, released }).await?.refused;
        ensure!(refused.is_none(), "the master has refused a queued change: {refused:?}");
        Ok(())
    }

    async fn return_grants(&mut self) -> anyhow::Result<()> {
        let grants = std::mem::take(&mut self.grants);
        self.client.call(&GrantBack { grants, unsettled: Vec::new() }).await.map(drop)
    }
}

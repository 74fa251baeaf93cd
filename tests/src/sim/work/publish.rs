//! A program that replaces one file atomically, again and again, and reads it back.
//!
//! A publish is durable, so no fault excuses an older version. Any version that the name shows must be complete, with its
//! size, mtime and extended attribute. A publish without a reply may take effect at any later time.
//!
//! Some versions arrive as the part of an upload, and are copied or shared from there.

use bytes::Bytes;
use dfs_client::{Error, FileHandle, Publication, Result};
use dfs_proto::ids::Ino;
use dfs_proto::meta::Precondition;
use dfs_proto::units::Timespec;

use super::{Program, READ, ROOT};

const TAG: &[u8] = b"user.version";
const PART: &[u8] = b"part";

#[derive(Clone, Debug)]
struct Version {
    ino: Ino,
    number: u8,
    len: u64,
}

impl Version {
    fn bytes(&self) -> Bytes {
        (0..self.len).map(|at| (at % 251).to_le_bytes()[0] ^ self.number).collect()
    }

    fn mtime(&self) -> Timespec {
        Timespec { sec: i64::from(self.number), nsec: 7 }
    }
}

/// The published name, and the versions that it may refer to.
#[derive(Debug)]
struct Target {
    name: String,
    acknowledged: Option<Version>,
    in_doubt: Vec<Version>,
}

pub(super) async fn run(mut program: Program) {
    let name = format!("published-{}", program.actor.client);
    let mut target = Target { name, acknowledged: None, in_doubt: Vec::new() };
    let mut number = 0_u8;
    while !program.is_quiet() {
        let session = program.client.session();
        number = number.wrapping_add(1);
        let done = replace(&mut program, &mut target, number).await;
        program.judge("publish", &done, Some(session));
        program.pause().await;
        let session = program.client.session();
        let mut read = verify(&program, &target).await;
        if matches!(read, Err(Error::Stale)) && !target.in_doubt.is_empty() {
            // A replacement in doubt can land between the lookup and the open. The kernel would look the name up again.
            read = verify(&program, &target).await;
        }
        program.judge("read of a published file", &read, Some(session));
        program.shared.act(|world| {
            world.operations += 2;
            world.note([75, u64::from(done.is_ok()), u64::from(read.is_ok())], || {
                format!("{target:?}: {done:?}")
            });
        });
        if program.below(3) == 0 {
            super::versions::run_round(&mut program).await;
        }
        let us = program.below(500_000);
        program.shared.sleep_us(us).await;
    }
}

async fn replace(program: &mut Program, target: &mut Target, number: u8) -> Result<()> {
    let client = program.client.clone();
    let place = (Ino::ROOT, Some(target.name.as_bytes()));
    let upload = if program.below(3) == 0 { Some(charge_upload(program, target).await?) } else { None };
    let handle = match upload {
        Some(dir) => client.join_upload((dir, ROOT), place, 0o644.into(), ROOT).await?,
        None => client.create_staged(place.0, place.1, 0o644.into(), ROOT).await?,
    };
    let most =
        [0, 5_000, 2 * program.geometry.request_bytes()][usize::try_from(program.below(3)).unwrap_or(0)];
    let version = Version { ino: handle.ino(), number, len: program.below(most + 1) };
    let written = match upload {
        Some(dir) => write_as_part(program, dir, &handle, &version).await,
        None => client.write(&handle, 0, version.bytes(), false).await.map(drop),
    };
    let published = match written {
        Ok(()) => publish(program, target, &handle, version).await,
        Err(error) => Err(error),
    };
    if published == Ok(true) {
        program.release(handle);
    } else {
        client.discard(handle);
    }
    published.map(drop)
}

/// Returns the directory of the target's upload.
async fn charge_upload(program: &Program, target: &Target) -> Result<Ino> {
    let (client, name) = (&program.client, format!("{}-upload", target.name));
    let dir = match client.mkdir(Ino::ROOT, name.as_bytes(), 0o700, ROOT).await {
        Err(Error::Exists) => client.lookup(Ino::ROOT, name.as_bytes(), ROOT).await?.ino,
        made => made?.ino,
    };
    client.charge_upload((dir, ROOT), (Ino::ROOT, Some(target.name.as_bytes())), 0, ROOT).await?;
    Ok(dir)
}

/// Replaces the upload's part, and copies it into the draft.
async fn write_as_part(program: &Program, dir: Ino, draft: &FileHandle, version: &Version) -> Result<()> {
    let client = &program.client;
    let part = client.create_staged(dir, Some(PART), 0o600.into(), ROOT).await?;
    let publication = Publication { condition: Precondition::Any, mtime: None, xattr: None };
    let stored = async {
        client.write(&part, 0, version.bytes(), false).await?;
        client.publish(&part, (dir, PART), &publication, ROOT).await
    };
    let ino = match stored.await {
        Ok(attr) => attr.ino,
        Err(error) => {
            client.discard(part);
            return Err(error);
        }
    };
    program.release(part);
    let source = client.open(ino, READ, false, ROOT).await?;
    let copy = async {
        let mut at = 0;
        while at < version.len {
            match client
                .copy((&source, at), (draft, at), version.len - at, &mut std::future::pending::<()>())
                .await?
            {
                0 => return Err(Error::Io),
                copied => at += copied,
            }
        }
        Ok(())
    };
    let copied = copy.await;
    program.release(source);
    copied
}

/// Returns whether the file got the name.
async fn publish(
    program: &mut Program,
    target: &mut Target,
    handle: &FileHandle,
    version: Version,
) -> Result<bool> {
    let client = program.client.clone();
    program.pause().await;
    let unchanged = |old: &Version, more| Precondition::Unchanged {
        ino: old.ino,
        size: old.len + more,
        mtime: old.mtime(),
    };
    let (condition, is_met) = match (program.below(6), &target.acknowledged) {
        (0, _) => return Ok(false),
        (1, old) => (Precondition::Absent, old.is_none()),
        (2, Some(old)) => (unchanged(old, 1), false),
        (3, Some(old)) => (unchanged(old, 0), true),
        _ => (Precondition::Any, true),
    };
    let xattr = Some((TAG.into(), vec![version.number].into()));
    let publication = Publication { condition, mtime: Some(version.mtime()), xattr };
    let result = client.publish(handle, (Ino::ROOT, target.name.as_bytes()), &publication, ROOT).await;
    let is_wrong = match result {
        Ok(_) => !is_met,
        Err(Error::Exists | Error::Busy) => is_met && target.in_doubt.is_empty(),
        Err(error) => {
            target.in_doubt.push(version);
            return Err(error);
        }
    };
    if is_wrong {
        violate(program, format!("{condition:?} gave {result:?} for {target:?}"));
    }
    if result.is_ok() {
        target.acknowledged = Some(version);
    }
    Ok(result.is_ok())
}

async fn verify(program: &Program, target: &Target) -> Result<()> {
    let client = &program.client;
    let found = match client.lookup(Ino::ROOT, target.name.as_bytes(), ROOT).await {
        Err(Error::NotFound) => None,
        found => Some(found?.attr),
    };
    let mut possible = target.acknowledged.iter().chain(&target.in_doubt);
    let Some((attr, version)) = found.and_then(|attr| Some((attr, possible.find(|it| it.ino == attr.ino)?)))
    else {
        if found.is_some() || target.acknowledged.is_some() {
            violate(program, format!("the name stands for {found:?}, not for {target:?}"));
        }
        return Ok(());
    };
    let tag = client.getxattr(attr.ino, TAG).await?;
    let handle = client.open(attr.ino, READ, false, ROOT).await?;
    let bytes = client.read(&handle, 0, u32::try_from(version.len + 1).unwrap_or(u32::MAX)).await;
    program.release(handle);
    if bytes? != version.bytes()
        || (attr.size, attr.mtime, &tag[..]) != (version.len, version.mtime(), &[version.number][..])
    {
        violate(program, format!("{version:?} has other contents, or other attributes: {attr:?}, {tag:?}"));
    }
    Ok(())
}

fn violate(program: &Program, what: String) {
    program.shared.act(|world| world.violate("publish", what));
}

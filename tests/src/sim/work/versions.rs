//! A program that edits or touches a file, restores its mtime, lists it in key order, and removes it if it is unchanged.
//!
//! The listing and the removal must both notice an edit, and neither a touch. Each round has a new name, so that requests without
//! a reply cannot affect a later one.

use bytes::Bytes;
use dfs_client::{Error, Publication, Result, SetAttrs};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, ListKeys, Name, Precondition, SetTime};
use dfs_proto::units::Timespec;

use super::{BOTH, Program, ROOT};

const MTIME: Timespec = Timespec { sec: 1, nsec: 7 };

pub(super) async fn run_round(program: &mut Program) {
    let (session, name) = (program.client.session(), format!("versioned-{}", program.rng.bits()));
    let done = round(program, name.as_bytes()).await;
    program.judge("conditional removal", &done, Some(session));
    program.shared.act(|world| {
        world.operations += 1;
        world.note([76, u64::from(done.is_ok()), 0], || format!("{name}: {done:?}"));
    });
}

async fn create(program: &Program, name: &[u8]) -> Result<Attr> {
    let client = &program.client;
    let handle = client.create_staged(Ino::ROOT, Some(name), 0o644.into(), ROOT).await?;
    let published = async {
        client.write(&handle, 0, Bytes::from_static(b"old"), false).await?;
        let publication = Publication { condition: Precondition::Any, mtime: Some(MTIME), xattr: None };
        client.publish(&handle, (Ino::ROOT, name), &publication, ROOT).await
    };
    let published = published.await;
    if published.is_ok() {
        program.release(handle)
    } else {
        client.discard(handle)
    }
    published
}

async fn set_mtime(program: &Program, ino: Ino, mtime: SetTime) -> Result<Attr> {
    program.client.setattr(ino, None, SetAttrs { mtime: Some(mtime), ..SetAttrs::default() }, ROOT).await
}

/// Overwrites the file, and restores its mtime while the write is still buffered.
async fn edit(program: &Program, ino: Ino) -> Result<()> {
    let handle = program.client.open(ino, BOTH, false, ROOT).await?;
    let edited = async {
        program.client.write(&handle, 0, Bytes::from_static(b"new"), false).await?;
        set_mtime(program, ino, SetTime::At(MTIME)).await?;
        program.client.flush(&handle).await
    };
    let edited = edited.await;
    program.release(handle);
    edited
}

async fn round(program: &mut Program, name: &[u8]) -> Result<()> {
    let (client, tails_lost) = (program.client.clone(), program.shared.act(|world| world.tails_lost));
    let (before, is_edited) = (create(program, name).await?, program.below(2) == 0);
    // A new cluster starts to keep data versions shortly after its first publish.
    let keeps_versions = set_mtime(program, before.ino, SetTime::Now).await?.stored_version != 0;
    if is_edited {
        edit(program, before.ino).await?;
    } else {
        set_mtime(program, before.ino, SetTime::At(MTIME)).await?;
    }
    program.pause().await;
    let none = || Name::from("");
    let request = ListKeys {
        dir: Ino::ROOT,
        from: none(),
        prefix: name.into(),
        delimiter: none(),
        max: 1,
        xattr: None,
    };
    let listed = client.list_keys(&request).await?.entries.pop().map(|found| found.entry);
    let is_removed = match client.unlink_if_unchanged((Ino::ROOT, name), None, &before, ROOT).await {
        Err(Error::Busy) => false,
        result => result.map(|_| true)?,
    };
    let is_listed = listed.as_ref().is_some_and(|entry| {
        entry.ino == before.ino
            && entry.attr.is_none_or(|attr| (attr.version() != before.version()) == is_edited)
    });
    program.shared.act(|world| {
        if keeps_versions && world.tails_lost == tails_lost && (!is_listed || is_removed == is_edited) {
            let what =
                format!("{before:?}, edited: {is_edited}, is listed as {listed:?}, removed: {is_removed}");
            world.violate("version", what);
        }
    });
    if is_removed { Ok(()) } else { client.unlink(Ino::ROOT, name, ROOT).await.map(drop) }
}

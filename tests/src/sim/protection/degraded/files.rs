//! Creates, changes and reads sample files through a client.

use std::future::pending;

use anyhow::{Context, ensure};
use dfs_client::{Client, SetAttrs};
use dfs_proto::ids::Ino;

use super::Dir;
use crate::model::sample::{Change, SOURCE};
use crate::sim::client::SimNet;
use crate::sim::work::{BOTH, READ, ROOT};

pub(super) async fn create(client: &Client<SimNet>, dir: &Dir) -> anyhow::Result<()> {
    for sample in &dir.samples {
        let (_, file) =
            client.create(dir.ino, sample.name.as_bytes(), 0o644, BOTH, true, false, ROOT).await?;
        client.write(&file, sample.base, sample.bytes.clone().into(), false).await?;
        client.fsync(&file, false).await?;
        client.release(file);
    }
    Ok(())
}

/// Applies a change and syncs it.
pub(super) async fn change(
    client: &Client<SimNet>,
    dir: Ino,
    name: &str,
    change: Change,
) -> anyhow::Result<()> {
    let ino = client.lookup(dir, name.as_bytes(), ROOT).await?.ino;
    let file = client.open(ino, BOTH, false, ROOT).await?;
    match change {
        Change::Write { offset, bytes } => _ = client.write(&file, offset, bytes.into(), false).await?,
        Change::Truncate { size } => {
            client
                .setattr(ino, Some(&file), SetAttrs { size: Some(size), ..SetAttrs::default() }, ROOT)
                .await?;
        }
        Change::Punch { offset, len } => client.punch(&file, offset, len).await?,
        Change::Copy { offset, len } => {
            let source = client.lookup(dir, SOURCE.as_bytes(), ROOT).await?.ino;
            let (source, mut done) = (client.open(source, READ, false, ROOT).await?, 0);
            while done < len {
                let (from, to) = ((&source, done), (&file, offset + done));
                let copied = client.copy(from, to, len - done, &mut pending::<()>()).await?;
                ensure!(copied > 0, "the source ends after {done} of {len} bytes");
                done += copied;
            }
            client.release(source);
        }
    }
    client.fsync(&file, false).await?;
    client.release(file);
    Ok(())
}

pub(super) async fn check(client: &Client<SimNet>, dir: &Dir) -> anyhow::Result<()> {
    for sample in &dir.samples {
        let read = async {
            let ino = client.lookup(dir.ino, sample.name.as_bytes(), ROOT).await?.ino;
            let file = client.open(ino, READ, false, ROOT).await?;
            let found = client.read(&file, sample.base, u32::try_from(sample.bytes.len() + 1)?).await?;
            client.release(file);
            anyhow::Ok(found)
        };
        sample.check(&read.await.with_context(|| sample.name.clone())?)?;
    }
    Ok(())
}

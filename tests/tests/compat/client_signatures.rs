//! The methods that release 0.3.0 added to the inode-based API. Do not adapt this file to an API change.

#![expect(dead_code, reason = "only the signatures are checked; `client_fs` runs most of them through `fs`")]

use std::future::Pending;
use std::io;
use std::path::Path;
use std::time::Duration;

use dfs_client::net::Net;
use dfs_client::net::tcp::{TcpConfig, TcpNet, open_keyring};
use dfs_client::{
    Caller, ChunkLocation, Client, Error, FileHandle, Publication, Result, Told, ToldAttr, Upcalls,
};
use dfs_proto::conn::Keyring;
use dfs_proto::ids::Ino;
use dfs_proto::locks::LockKind;
use dfs_proto::meta::{Access, Attr, FsStats, Name, NewMode, RenameMode, Renamed, XattrListing};
use dfs_proto::security::Export;

fn security(
    client: &Client<TcpNet>,
    config: TcpConfig,
    upcalls: &dyn Upcalls,
    attr: &Attr,
) -> io::Result<()> {
    let net: TcpNet = TcpNet::with_keyring(config, open_keyring(Some(Path::new("none")))?);
    let _: [Export; 3] = [net.export(), client.export(), Export::default()];
    let _: [bool; 2] = [client.is_authenticated(), upcalls.kernel_checks_permissions()];
    let _: (Keyring, Vec<String>) = (client.keyring(), client.masters());
    let _: (Caller, Error) = (client.privileged_caller(attr), Error::CROSS_EXPORT);
    Ok(())
}

async fn names<N: Net>(client: &Client<N>, ino: Ino, told: Told, caller: Caller) {
    let _: Result<Vec<Name>> = client.path_of(Ino::ROOT, ino).await;
    let _: Result<XattrListing> = client.readdir_with_xattr(ino, 0_u64, b"").await;
    let _: Result<Ino> = client.parent(ino).await;
    let _: Result<ToldAttr> = client.link_unnamed(ino, ino, b"", caller).await;
    let _: Result<Renamed> =
        client.rename_whiteout((ino, b""), (ino, b""), RenameMode::Replace, caller).await;
    let _: Result<()> = client.sync_attrs(ino).await;
    let _: Result<FsStats> = client.statfs_at(ino).await;
    let _: Duration = client.trust_unwritten(ino, told);
}

async fn files<N: Net>(client: &Client<N>, access: Access, how: &Publication, caller: Caller) -> Result<()> {
    let _: (ToldAttr, FileHandle) = client.create_unnamed(Ino::ROOT, 0o600_u16, access, caller).await?;
    let file: FileHandle = client.create_staged(Ino::ROOT, Some(b""), NewMode::new(0, 0), caller).await?;
    let _: Vec<ChunkLocation> = client.locations(&file, 0_u64, client.chunk_size()).await?;
    file.limit_read_ahead(0_u64);
    client.flock(&file, 1_u32, LockKind::Write, None::<Pending<()>>).await?;
    let _: bool = client.holds_locks(&file);
    client.funlock(&file).await?;
    client.announce_close(&file).await;
    client.sync_staged(&file).await?;
    let _: Attr = client.publish(&file, (Ino::ROOT, b""), how, caller).await?;
    client.discard(file);
    Ok(())
}

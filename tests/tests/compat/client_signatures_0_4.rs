//! The methods that release 0.4.0 added to dfs-client, and the documented one of 0.5.0.
//! Do not adapt this file to an API change.

#![expect(dead_code, reason = "only the signatures are checked")]

use std::ffi::OsString;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use dfs_client::fs::{self, DirEntry, File, Filesystem, KeyPage, KeyRange, Metadata, Space};
use dfs_client::net::Net;
use dfs_client::net::tcp::{Identity, TcpNet};
use dfs_client::{
    AtRisk, Caller, Client, Config, CrashedFile, FileHandle, Handover, Process, Publication, QueueAtRisk,
    Queueing, Result, Successor, SyncRisk, Upcalls,
};
use dfs_proto::ids::{ClusterId, Ino, SessionId, Term};
use dfs_proto::meta::{Attr, KeyListing, ListKeys, NewMode, Removed, SetxattrMode};
use dfs_proto::protect::SpaceReport;
use dfs_proto::units::Timespec;

async fn paths(fs: &Filesystem, metadata: &Metadata, range: &KeyRange) -> fs::Result<()> {
    let _: [Filesystem; 2] = [fs.beneath(1_usize), fs.with_upload(fs, "dir").await?];
    fs.charge_upload("file", true, 0_u64).await?;
    let page: KeyPage = fs.read_dir_sorted("dir", range).await?;
    let _: Vec<(Vec<u8>, DirEntry)> = page.entries;
    let _: [Option<Vec<u8>>; 2] = [range.omitted_after(b""), KeyRange::after(b"")];
    let _: Vec<OsString> = fs.xattr_names("file").await?;
    let _: [bool; 2] = [fs.has_acl(metadata).await?, metadata.has_contents_of(SystemTime::UNIX_EPOCH)];
    let _: [u32; 2] = [metadata.data_version(), metadata.truncations()];
    fs.set_xattr_if("file", "user.name", b"", SetxattrMode::Create).await?;
    fs.clear_flags("file").await?;
    fs.remove_file_if_unchanged("file", metadata).await
}

async fn open_files(file: &File, space: Space) -> fs::Result<()> {
    let _: Option<u64> = file.next_data(0_u64).await?;
    file.check_space(space.used_bytes()).await?;
    file.set_xattr("user.name", b"").await?;
    file.copy_xattrs_from(file).await
}

async fn directories<N: Net>(client: &Client<N>, dir: Ino, keys: &ListKeys) {
    for queueing in [Queueing::Off, Queueing::Changes, Queueing::WriteBehind] {
        client.lease_directories(queueing);
    }
    client.note_dir_opened(dir, 1_u32);
    client.note_dir_synced(dir, 1_u32);
    let _: u64 = client.lost_queues();
    let _: Result<KeyListing> = client.list_keys(keys).await;
    let _: Result<SpaceReport> = client.space_at(dir).await;
}

async fn files<N: Net>(client: &Client<N>, ino: Ino, how: &Publication, caller: Caller) -> Result<()> {
    let file: FileHandle = client.open_program(ino, caller).await?;
    let _: (Timespec, bool, AtRisk) = (file.btime(), file.executes(), file.at_risk());
    let _: Vec<Range<u64>> = client.extents(&file, 0_u64, 1_u64).await?;
    client.read_in_bulk();
    client.charge_locks_to(&file, 0_u32);
    let attr: Attr = client.publish_over(&file, (ino, b""), how, Some(0_u32), caller).await?;
    let _: Removed = client.unlink_if_unchanged((ino, b""), Some(ino), &attr, caller).await?;
    let _: FileHandle = client.join_upload((ino, caller), (ino, None), NewMode::new(0, 0), caller).await?;
    client.charge_upload((ino, caller), (ino, Some(b"")), 0_u64, caller).await
}

async fn predecessor(client: &Client<TcpNet>, files: &[FileHandle]) -> Result<Handover, &'static str> {
    client.flush_all().await;
    client.quiesce().await;
    let _: (Identity, Option<ClusterId>, Term) = (client.identity(), client.cluster_id(), client.term());
    let _: Option<&'static str> = client.handover_obstacle();
    let _: Vec<SyncRisk> = client.sync_risks(Ino::ROOT);
    client.hand_over(files)
}

fn crash(upcalls: &dyn Upcalls, session: SessionId, open: &[CrashedFile], queue: QueueAtRisk) -> Handover {
    let _: (Option<Process>, bool) = (upcalls.process(1_u32), upcalls.caller_waits());
    upcalls.session_opened(session);
    upcalls.queue_at_risk(queue);
    Handover::after_crash(session, open, &[(Ino::ROOT, SyncRisk::Loss)], queue)
}

fn successor<N: Net>(config: Config, net: N, upcalls: Arc<dyn Upcalls>, state: Handover) -> Vec<FileHandle> {
    let Successor { client, files } = Client::inherit(config, net, upcalls, state);
    client.reconnect();
    files
}

async fn of_0_5_0<N: Net>(client: &Client<N>, limit: Option<Duration>) -> Result<()> {
    client.sync_all(limit).await
}

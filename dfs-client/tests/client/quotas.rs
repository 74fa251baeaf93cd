//! Allowances: which writes a byte quota refuses, and which requests it costs.

use std::future::pending;
use std::time::Duration;

use dfs_client::{Caller, Client, Error, FileHandle, SetAttrs};
use dfs_proto::ids::Ino;
use dfs_proto::protect::{PoolId, PoolUse, QuotaNotice, ReturnAllowances};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use tokio::time::sleep;

use crate::fake::{ALLOWANCE, CALLER, CHUNK, FakeNet, Fault, pattern};
use crate::{get, make, put};

const BLOCK: u64 = 4096;
const LIMIT: u64 = 40 * BLOCK;

async fn limited(shared: bool) -> (FakeNet, Client<FakeNet>, FileHandle) {
    let net = FakeNet::new();
    net.world().master.protection.quota = Some(LIMIT);
    net.world().master.shared = shared;
    let client = net.client().await;
    let file = make(&client, "a").await;
    net.take_log();
    (net, client, file)
}

async fn write(client: &Client<FakeNet>, file: &FileHandle, at: u64, len: u64) -> Result<(), Error> {
    client.write(file, at, pattern(len as usize, 1), false).await.map(drop)
}

#[tokio::test(start_paused = true)]
async fn writes_fill_the_quota_exactly_and_resume_when_space_is_freed() {
    for (shared, append) in [(false, false), (false, true), (true, false), (true, true)] {
        let (net, client, file) = limited(shared).await;
        let data = pattern(LIMIT as usize, 1);
        // A write-through append pays for its whole length, even within the last block.
        let step = if shared && append { 8192 } else { 5000 };
        for at in (0..LIMIT as usize - 1).step_by(step) {
            let part = data.slice(at..(at + step).min(LIMIT as usize - 1));
            assert_eq!(client.write(&file, at as u64, part.clone(), append).await, Ok(part.len()));
        }
        assert_eq!(client.write(&file, LIMIT - 1, pattern(2, 9), append).await, Err(Error::Quota));
        put(&client, &file, LIMIT - 1, &data.slice(LIMIT as usize - 1..)).await;
        assert_eq!(client.write(&file, LIMIT, pattern(1, 9), append).await, Err(Error::Quota));
        put(&client, &file, 0, &data).await;
        assert_eq!(client.flush(&file).await, Ok(()));
        assert!(get(&client, &file, 0, 1 << 20).await == data);

        net.world().master.protection.quota = Some(LIMIT + BLOCK);
        assert_eq!(write(&client, &file, LIMIT, BLOCK + 1).await, Err(Error::Quota));
        assert_eq!(write(&client, &file, LIMIT, BLOCK).await, Ok(()));
        assert_eq!(client.fsync(&file, false).await, Ok(()));
    }
}

#[tokio::test(start_paused = true)]
async fn small_files_and_overwrites_need_no_request() {
    let (net, client, file) = limited(false).await;
    for at in 0..BLOCK {
        assert_eq!(client.try_write(&file, at, b"x", false), Some(Ok(1)));
    }
    assert_eq!(client.try_write(&file, BLOCK, b"x", false), None, "the open allowed one block");
    sleep(Duration::from_secs(3)).await;
    assert_eq!(client.try_write(&file, 0, b"y", false), Some(Ok(1)));
    assert!(!net.take_log().contains(&Op::Reserve));
}

#[tokio::test(start_paused = true)]
async fn allowances_are_renewed_ahead_and_expire() {
    let (net, client, file) = limited(false).await;
    write(&client, &file, 0, 2 * BLOCK).await.unwrap();
    for block in 2..14 {
        assert_eq!(client.try_write(&file, block * BLOCK, &[1; BLOCK as usize], false), Some(Ok(4096)));
        sleep(Duration::from_millis(10)).await;
    }
    let uncommitted: Vec<u64> =
        net.world().master.protection.reserves.iter().map(|reserve| reserve.uncommitted / BLOCK).collect();
    assert_eq!(uncommitted, [0, 5, 10]);
    sleep(Duration::from_millis(ALLOWANCE.valid_ms)).await;
    assert_eq!(client.try_write(&file, 14 * BLOCK, b"x", false), None);
    net.fault(Op::Reserve, Fault::Refuse(Status::Recovering));
    net.fault(Op::Reserve, Fault::LoseReply);
    assert_eq!(write(&client, &file, 14 * BLOCK, 1).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn holes_are_charged_and_allocated_blocks_are_not() {
    for shared in [false, true] {
        let (_net, client, file) = limited(shared).await;
        let extend = SetAttrs { size: Some(1 << 30), ..SetAttrs::default() };
        client.setattr(file.ino(), Some(&file), extend, CALLER).await.unwrap();
        for block in 0..LIMIT / BLOCK {
            assert_eq!(write(&client, &file, 3 * block * BLOCK, BLOCK).await, Ok(()));
        }
        for (at, len, result) in [
            (BLOCK, 1, Err(Error::Quota)),
            (3 * BLOCK, BLOCK, Ok(())),
            (3 * BLOCK, BLOCK + 1, Err(Error::Quota)),
            (3 * BLOCK - 1, 2, Err(Error::Quota)),
            (1 << 29, 1, Err(Error::Quota)),
        ] {
            assert_eq!(write(&client, &file, at, len).await, result, "{len} bytes at {at}");
        }
        client.punch(&file, 3 * BLOCK, BLOCK).await.unwrap();
        assert_eq!(write(&client, &file, BLOCK, BLOCK).await, Ok(()));
        assert_eq!(write(&client, &file, 3 * BLOCK, 1).await, Err(Error::Quota));
        assert_eq!(client.fsync(&file, false).await, Ok(()));
    }
}

#[tokio::test(start_paused = true)]
async fn refused_chunk_fails_the_write_and_not_the_close() {
    let (net, client, file) = limited(false).await;
    net.fault(Op::MapWrite, Fault::Refuse(Status::Quota));
    assert_eq!(write(&client, &file, u64::from(CHUNK), 1).await, Err(Error::Quota));
    assert_eq!(client.flush(&file).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn quota_can_come_and_go_while_the_file_is_open() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    write(&client, &file, 0, BLOCK).await.unwrap();
    assert_eq!(client.check_room(&file, 0, 2 * LIMIT).await, Ok(()));
    net.world().master.protection.quota = Some(LIMIT);
    write(&client, &file, BLOCK, LIMIT - BLOCK).await.unwrap();
    client.flush(&file).await.unwrap();
    assert!(!net.take_log().contains(&Op::Reserve));
    assert_eq!(write(&client, &file, LIMIT, 1).await, Err(Error::Quota));
    net.world().master.protection.quota = None;
    write(&client, &file, LIMIT, 1).await.unwrap();
    assert_eq!(client.try_write(&file, LIMIT, &pattern(1 << 20, 1), false), Some(Ok(1 << 20)));
}

#[tokio::test(start_paused = true)]
async fn copies_and_fallocate_stop_at_the_quota() {
    let (_net, client, from) = limited(false).await;
    write(&client, &from, 0, 30 * BLOCK).await.unwrap();
    client.flush(&from).await.unwrap();
    let to = make(&client, "b").await;
    assert_eq!(client.check_room(&to, 0, 10 * BLOCK).await, Ok(()));
    assert_eq!(client.check_room(&to, 0, 10 * BLOCK + 1).await, Err(Error::Quota));
    assert_eq!(client.check_room(&from, 0, LIMIT).await, Ok(()));
    let mut never = pending::<()>();
    assert_eq!(client.copy((&from, 1), (&to, 0), 10 * BLOCK, &mut never).await, Ok(10 * BLOCK));
    assert_eq!(client.copy((&from, 1), (&to, 10 * BLOCK), 10 * BLOCK, &mut never).await, Err(Error::Quota));
    assert_eq!(client.fsync(&to, false).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn statfs_reports_the_quota() {
    let (net, client, _file) = limited(false).await;
    net.take_log();
    assert_eq!(client.space_at(Ino::ROOT).await.unwrap().total_bytes, LIMIT);
    assert_eq!(net.take_log(), [Op::StatfsAt]);
}

const POOL: PoolId = PoolId { dir: Some(Ino::ROOT), uid: Some(7), gid: None };

/// Opens files that share a pool.
async fn pooled(count: usize) -> (FakeNet, Client<FakeNet>, Vec<FileHandle>) {
    let net = FakeNet::new();
    net.world().master.protection.quota = Some(LIMIT);
    net.world().master.protection.pool = Some(POOL);
    let (client, mut files) = (net.client().await, Vec::new());
    for n in 0..count {
        files.push(make(&client, &n.to_string()).await);
    }
    net.take_log();
    (net, client, files)
}

fn returned(uncommitted: u64) -> ReturnAllowances {
    ReturnAllowances { pools: vec![PoolUse { pool: POOL, uncommitted }], flushed: Vec::new() }
}

#[tokio::test(start_paused = true)]
async fn open_files_share_one_allowance() {
    let (net, client, files) = pooled(50).await;
    for (n, file) in (0..).zip(&files) {
        let expected = if n < LIMIT / BLOCK { Ok(()) } else { Err(Error::Quota) };
        assert_eq!(write(&client, file, 0, 1).await, expected, "file {n}");
        if n == ALLOWANCE.bytes / BLOCK / 2 - 1 {
            assert_eq!(net.take_log(), [Op::Reserve]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn recall_ends_the_allowance_and_flushes_its_files() {
    let (net, client, files) = pooled(2).await;
    for file in &files {
        write(&client, file, 0, BLOCK).await.unwrap();
    }
    net.notify(&QuotaNotice { recall: vec![POOL], ..QuotaNotice::default() });
    sleep(Duration::from_millis(100)).await;
    assert_eq!(net.world().master.protection.returns, [returned(2 * BLOCK), returned(0)]);
    assert_eq!(client.try_write(&files[0], BLOCK, b"x", false), None);
}

#[tokio::test(start_paused = true)]
async fn expired_allowance_is_returned_once() {
    let (net, client, files) = pooled(1).await;
    write(&client, &files[0], 0, 1).await.unwrap();
    sleep(Duration::from_millis(ALLOWANCE.valid_ms - 100)).await;
    assert_eq!(net.world().master.protection.returns, []);
    sleep(Duration::from_secs(5)).await;
    assert_eq!(net.world().master.protection.returns, [returned(0)]);
}

#[tokio::test(start_paused = true)]
async fn file_that_loses_its_pool_gets_its_own_allowance() {
    let (net, client, files) = pooled(1).await;
    write(&client, &files[0], 0, BLOCK).await.unwrap();
    net.world().master.protection.pool = None;
    net.cut_links();
    sleep(Duration::from_secs(5)).await;
    write(&client, &files[0], BLOCK, LIMIT - BLOCK).await.unwrap();
    assert_eq!(write(&client, &files[0], LIMIT, 1).await, Err(Error::Quota));
    sleep(Duration::from_secs(5)).await;
    assert!(!net.take_log().contains(&Op::ReturnAllowances));
}

#[tokio::test(start_paused = true)]
async fn notice_flushes_an_open_file_and_brings_it_under_a_quota() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    write(&client, &file, 0, LIMIT).await.unwrap();
    net.world().master.protection.quota = Some(LIMIT);
    net.world().master.protection.pool = Some(POOL);
    net.take_log();
    let (files, flush) = (vec![(file.ino(), Some(POOL))], vec![file.ino()]);
    net.notify(&QuotaNotice { files, flush, ..QuotaNotice::default() });
    sleep(Duration::from_millis(100)).await;
    assert!(net.take_log().ends_with(&[Op::Commit, Op::ReturnAllowances]));
    assert_eq!(net.world().master.protection.returns.last().unwrap().flushed, [file.ino()]);
    assert_eq!(write(&client, &file, LIMIT, 1).await, Err(Error::Quota));
}

#[tokio::test(start_paused = true)]
async fn chown_follows_the_flush_where_owners_have_quotas() {
    let (net, client, files) = pooled(1).await;
    write(&client, &files[0], 0, BLOCK).await.unwrap();
    net.take_log();
    let (chown, root) = (SetAttrs { uid: Some(7), ..SetAttrs::default() }, Caller { uid: 0, gid: 0, pid: 1 });
    client.setattr(files[0].ino(), Some(&files[0]), chown, root).await.unwrap();
    assert_eq!(net.take_log(), [Op::Write, Op::Commit, Op::Setattr]);
}

#[tokio::test(start_paused = true)]
async fn write_is_charged_only_after_the_allocated_blocks() {
    let (_net, client, file) = limited(false).await;
    let extend = SetAttrs { size: Some(2 * LIMIT), ..SetAttrs::default() };
    client.setattr(file.ino(), Some(&file), extend, CALLER).await.unwrap();
    write(&client, &file, 0, LIMIT - BLOCK).await.unwrap();
    assert_eq!(write(&client, &file, 0, LIMIT + 1).await, Err(Error::Quota));
    assert_eq!(write(&client, &file, 0, LIMIT).await, Ok(()));
}

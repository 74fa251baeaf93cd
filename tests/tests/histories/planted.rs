//! Tests the checker itself. The workloads run on a local directory, where they must pass. With a fault planted between them
//! and the kernel, they must fail.

use dfs_sim_disk::Rng;
use dfs_tests::cluster::scratch_dir;
use rustix::fs::OFlags;
use rustix::io::{Errno, Result};
use tempfile::TempDir;

use crate::check::Kind;
use crate::history::{History, Op, Reply};
use crate::process::Site;
use crate::streams::workloads::{self, Workload};
use crate::{pairs, streams};

#[derive(Clone, Copy, Debug)]
pub(crate) enum Planted {
    Nothing,
    /// A call that returns data or attributes repeats its first result.
    StaleResults,
    ShortReads,
    ZerosAtTheEnd,
    DroppedAppends,
    DoubledAppends,
    /// A rename succeeds although its name is gone.
    RenamesNeverFail,
    FailedCloses,
}

impl Planted {
    /// Makes a call through `run`, with this fault.
    pub(crate) fn distort(
        self,
        op: &Op,
        history: &History,
        mut run: impl FnMut(&Op) -> Result<Reply>,
    ) -> Result<Reply> {
        match (self, op) {
            // Local filesystems demand aligned buffers.
            (_, Op::Open(name, flags)) => run(&Op::Open(name.clone(), *flags - OFlags::DIRECT)),
            (Planted::StaleResults, Op::Read { .. } | Op::Stat(_) | Op::Fetch(_) | Op::ReadLink(_)) => {
                history
                    .calls()
                    .into_iter()
                    .find(|call| call.op == *op)
                    .map_or_else(|| run(op), |call| call.result)
            }
            (Planted::ShortReads, Op::Read { at, len }) => run(&Op::Read { at: *at, len: len - 1 }),
            (Planted::ZerosAtTheEnd, Op::Read { .. }) => run(op).map(|reply| match reply {
                Reply::Bytes(data) if data.len() > 0 => {
                    Reply::Bytes([&data.0[..data.0.len() - 1], &[0]].concat().into())
                }
                reply => reply,
            }),
            (Planted::DroppedAppends, Op::Append(data)) if data.stamp_at(0) == Some(7) => Ok(Reply::Done),
            (Planted::DoubledAppends, Op::Append(data)) if data.stamp_at(0) == Some(7) => {
                run(op).and(run(op))
            }
            (Planted::RenamesNeverFail, Op::Rename(..)) => run(op).or(Ok(Reply::Done)),
            (Planted::FailedCloses, Op::Close) => run(op).and(Err(Errno::IO)),
            _ => run(op),
        }
    }
}

fn locally<T>(planted: Planted, run: impl FnOnce(&Site) -> T) -> T {
    let dir = TempDir::with_prefix_in("dfs-test.", scratch_dir()).expect("a temporary directory");
    run(&Site { dirs: [(); 3].map(|()| dir.path().to_owned()), planted: Some(planted) })
}

fn violation(planted: Planted, workload: &'static Workload) -> Option<Kind> {
    let (_, verdict) = locally(planted, |site| streams::run_round(site, workload, &mut Rng::new(1)));
    verdict.err().inspect(|violation| println!("{violation}")).map(|violation| violation.kind)
}

#[test]
fn local_directory_passes_every_workload() {
    for workload in workloads::ALL {
        assert_eq!(violation(Planted::Nothing, workload), None, "{}", workload.name);
    }
    assert_eq!(locally(Planted::Nothing, |site| pairs::violations_without_a_cluster(site, "")), []);
}

#[test]
fn stale_data_names_and_attributes_are_rejected() {
    for workload in [
        &workloads::REGISTERS,
        &workloads::FILE_NAME,
        &workloads::SYMLINK_NAME,
        &workloads::MTIME,
        &workloads::BUSY_DIR,
    ] {
        assert_eq!(violation(Planted::StaleResults, workload), Some(Kind::Stale), "{}", workload.name);
    }
}

#[test]
fn short_read_is_rejected() {
    assert_eq!(violation(Planted::ShortReads, &workloads::REGISTERS), Some(Kind::Short));
}

#[test]
fn zeros_are_rejected() {
    assert_eq!(violation(Planted::ZerosAtTheEnd, &workloads::REGISTERS), Some(Kind::Zeros));
    let found =
        locally(Planted::ZerosAtTheEnd, |site| pairs::violations_without_a_cluster(site, "Read, Append"));
    assert_eq!(found, [Kind::Zeros]);
}

#[test]
fn lost_append_and_lost_increment_are_rejected() {
    assert_eq!(violation(Planted::DroppedAppends, &workloads::LOG), Some(Kind::Lost));
    assert_eq!(violation(Planted::StaleResults, &workloads::COUNTER), Some(Kind::Lost));
}

#[test]
fn repeated_append_and_repeated_rename_are_rejected() {
    assert_eq!(violation(Planted::DoubledAppends, &workloads::LOG), Some(Kind::Repeated));
    let found = locally(Planted::RenamesNeverFail, |site| {
        pairs::violations_without_a_cluster(site, "Rename, Rename")
    });
    assert_eq!(found, [Kind::Repeated]);
}

#[test]
fn error_is_rejected() {
    assert_eq!(violation(Planted::FailedCloses, &workloads::LOG), Some(Kind::Failed));
}

//! Finds packed replicas on a running server's disk, and flips their bits.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use dfs_sim_disk::Rng;

use super::{block, chunks_of, flip, scrub, sum};
use crate::cluster::{Cluster, sh};

/// Files of one round. They are few, so that no pack is compacted meanwhile.
const FILES: u64 = 12;

/// Where a replica's newest record is.
#[derive(Clone, Debug)]
pub struct Packed {
    pub head_file: PathBuf,
    /// The second copy of the head follows the first.
    pub head_at: u64,
    pub head_len: u64,
    pub data_file: PathBuf,
    pub data_at: u64,
    pub data_len: u64,
}

/// Returns the packed replicas of a disk by chunk id. It follows the documented format and checks no checksum.
#[must_use]
pub fn packed(disk: &Path) -> BTreeMap<u64, Packed> {
    let entries = fs::read_dir(disk.join("packs")).into_iter().flatten().flatten();
    let mut packs: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    packs.sort();
    let mut found = BTreeMap::new();
    for pack in packs {
        // A pack that is gone was compacted.
        let bytes = fs::read(&pack).unwrap_or_default();
        let heads = bytes.windows(24).enumerate().step_by(8).filter(|(_, head)| head.starts_with(b"DFSR"));
        for (at, _) in heads {
            let field = |offset: usize, len: usize| {
                bytes[at..]
                    .iter()
                    .skip(offset)
                    .take(len)
                    .rfold(0, |value, byte| value << 8 | u64::from(*byte))
            };
            let replica = Packed {
                head_file: pack.clone(),
                head_at: field(8, 4),
                head_len: field(12, 2),
                data_file: disk.join(format!("packs/{:016x}.pack", field(24, 4))),
                data_at: field(28, 4),
                data_len: field(32, 4),
            };
            match field(14, 1) {
                1 => drop(found.insert(field(16, 8), replica)),
                2 => drop(found.remove(&field(16, 8))),
                _ => {}
            }
        }
    }
    found
}

/// Returns the packed replicas of a cluster's server.
#[must_use]
pub fn packed_on(cluster: &Cluster, server: &str) -> BTreeMap<u64, Packed> {
    packed(&cluster.local("cluster").join(server).join("disk"))
}

/// Flips a bit in the data of one replica of each of some small files, and in a head of another. Checks that a scrub
/// repairs all of them. Returns the number of files.
#[allow(clippy::disallowed_methods, reason = "the files are written through the mount, and synced below")]
pub(super) fn flip_small_files(cluster: &Cluster, rng: &mut Rng) -> anyhow::Result<u64> {
    let contents = |n: u64| [block(n), block(n + 1)].concat()[..5000].to_vec();
    let path = |n: u64| cluster.path(&format!("small{n}"));
    (0..FILES).try_for_each(|n| fs::write(path(n), contents(n)))?;
    sh(&cluster.mount(), "sync small*");
    let before = cluster.json(&["scrub", "status"]);
    for n in 0..FILES {
        let held = chunks_of(cluster, &path(n)).remove(0);
        let on = |member: u64| {
            let server = &held.holders[usize::try_from(n + member)? % held.holders.len()];
            packed_on(cluster, server).remove(&held.chunk).context("a small file is not packed")
        };
        let (data, head) = (on(0)?, on(1)?);
        flip(&data.data_file, data.data_at + rng.below(data.data_len), u8::try_from(rng.below(8))?)?;
        flip(&head.head_file, head.head_at + rng.below(2 * head.head_len), u8::try_from(rng.below(8))?)?;
    }
    let _found = scrub(cluster);
    let added = |status: &serde_json::Value, of: &str| sum(status, of) - sum(&before, of);
    cluster.wait_for("packed blocks repaired", |_| {
        added(&cluster.json(&["scrub", "status"]), "mended") == FILES
    });
    let repaired = cluster.json(&["scrub", "status"]);
    ensure!(added(&repaired, "found") == FILES && added(&repaired, "rewritten") > 0, "{repaired}");
    let again = scrub(cluster);
    ensure!(
        ["found", "rewritten"].iter().all(|of| sum(&again, of) == sum(&repaired, of)),
        "still corrupt: {again}"
    );
    let second = cluster.mount_again();
    for n in 0..FILES {
        ensure!(fs::read(second.0.join(format!("small{n}")))? == contents(n), "small{n} has wrong bytes");
    }
    Ok(FILES)
}

//! The rows that corrupt or replace disks, in a running server or across a restart, and the row that keeps adding and
//! removing replicas.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, ensure};
use dfs_sim_disk::Rng;

use super::Bounds;
use super::rig::{Rig, SERVERS};
use super::rows::{EXCLUDED, READ_FAILOVER, USUAL, holder, seconds, two_holders};
use crate::model::stamp::SECTOR;
use crate::real::clock;
use crate::real::nodes::Who;
use crate::real::volume::run as command;
use crate::real::work::FILE_SECTORS;
use crate::rot;

/// The number of bit flips, and the pause after each.
const FLIPS: u64 = 1_000;
const FLIP_EVERY: Duration = Duration::from_millis(8);
/// The packs are read again after this many flips.
const FLIPS_PER_LISTING: u64 = 100;
/// The time limit for a full scrub, or for the removal of surplus replicas.
const DONE: Duration = Duration::from_secs(60);
/// Bytes of data whose checksums fill one table sector.
const TABLE_SECTOR_SPAN: u64 = 126 * rot::BLOCK;
/// The rounds of [`storm`].
const ROUNDS: u64 = 8;

/// Flips bits in one server's data, checksum tables and headers while the workload uses them.
pub(super) fn flip_bits(rig: &mut Rig) -> anyhow::Result<Bounds> {
    let (disk, mut packed) = (rig.disk_under(0), Vec::new());
    let (mut rng, mut flipped) = (Rng::new(rig.rng.bits()), 0);
    for flip in 0..FLIPS {
        if flip.is_multiple_of(FLIPS_PER_LISTING) {
            packed = rot::packs::packed(&disk).into_values().collect();
        }
        flipped += u64::from(flip_any(&disk.join("chunks"), &packed, &mut rng)?);
        sleep(FLIP_EVERY);
    }
    ensure!(flipped > FLIPS / 2, "only {flipped} bits could be flipped");
    let status = scrub(rig)?;
    let noticed = rot::sum(&status, "found") + rot::sum(&status, "rewritten");
    ensure!(noticed > 0, "{flipped} bits were flipped, and nobody noticed");
    Ok(USUAL)
}

/// Scrubs all disks, waits until no block is damaged, and returns the scrub status.
pub(super) fn scrub(rig: &Rig) -> anyhow::Result<serde_json::Value> {
    let before = rot::passes(&rig.tool(&["scrub", "status"])?);
    rig.tool(&["scrub", "now"])?;
    let final_status = clock::poll(DONE, || {
        let status = rig.tool(&["scrub", "status"])?;
        let scrubbed = rot::passes(&status).iter().zip(&before).all(|(now, before)| now > before);
        let repaired = scrubbed && rig.tool(&["status"])?["blocks_damaged"] == 0;
        Ok(repaired.then_some(status))
    })?;
    final_status
        .with_context(|| format!("not within {DONE:?}: a scrub, and the repair of all corrupt blocks"))
}

/// Flips a random bit. Returns false if there was none to flip, because files come and go.
fn flip_any(chunks: &Path, packed: &[rot::packs::Packed], rng: &mut Rng) -> anyhow::Result<bool> {
    let mut files: Vec<PathBuf> = Vec::new();
    for dir in fs::read_dir(chunks)? {
        files.extend(fs::read_dir(dir?.path())?.filter_map(|entry| Some(entry.ok()?.path())));
    }
    // Directory order would make the same seed flip different bits.
    files.sort();
    let at = usize::try_from(rng.below((files.len() + packed.len()).max(1) as u64))?;
    if let Some(replica) = at.checked_sub(files.len()).and_then(|at| packed.get(at)) {
        let (file, offset) = match rng.below(8) {
            0 => (&replica.head_file, replica.head_at + rng.below(2 * replica.head_len)),
            _ => (&replica.data_file, replica.data_at + rng.below(replica.data_len.max(1))),
        };
        return Ok(rot::flip(file, offset, u8::try_from(rng.below(8))?).is_ok());
    }
    let Some(file) = files.get(at) else { return Ok(false) };
    let len = fs::metadata(file).map_or(0, |meta| meta.len()).saturating_sub(rot::DATA_AT);
    // The workload's data is at the end of a chunk file, after a hole.
    let byte = len.saturating_sub(1 + rng.below(len.clamp(1, FILE_SECTORS * SECTOR as u64)));
    let offset = match rng.below(8) {
        0 => rot::SLOTS_AT[usize::from(rng.coin())] + rng.below(512),
        1 => rot::TABLE_AT + byte / TABLE_SECTOR_SPAN * 512 + rng.below(512),
        _ => rot::DATA_AT + byte,
    };
    Ok(rot::flip(file, offset, u8::try_from(rng.below(8))?).is_ok())
}

/// Kills two servers, and restarts each with the other's disk.
pub(super) fn swap(rig: &mut Rig) -> anyhow::Result<Bounds> {
    let (one, other) = two_holders(rig)?;
    rig.nodes.kill(one)?;
    rig.nodes.kill(other)?;
    // Only the credential that registered a disk may serve it.
    let disks = [one, other].map(|who| rig.nodes.at(who).join("disk"));
    for [a, b] in [disks, [one, other].map(|who| rig.nodes.credential_of(who))] {
        let aside = a.with_file_name("aside");
        fs::rename(&a, &aside)?;
        fs::rename(&b, &a)?;
        fs::rename(&aside, &b)?;
    }
    let took = rig.start_all()?;
    Ok(Bounds { idle: took + EXCLUDED, others: took + EXCLUDED })
}

/// Restarts a server with a copy of its disk that is some seconds old.
pub(super) fn restore_older(rig: &mut Rig) -> anyhow::Result<Bounds> {
    let who = holder(rig, 1)?;
    let disk = rig.nodes.at(who).join("disk");
    let image = disk.with_file_name("image");
    rig.nodes.kill(who)?;
    command("cp", &["-a", &disk.display().to_string(), &image.display().to_string()])?;
    rig.start_all()?;
    sleep(seconds(5));
    rig.nodes.kill(who)?;
    fs::remove_dir_all(&disk)?;
    fs::rename(&image, &disk)?;
    rig.start_all()?;
    Ok(USUAL)
}

/// Restarts a server with an empty disk.
pub(super) fn empty(rig: &mut Rig) -> anyhow::Result<Bounds> {
    let who = holder(rig, 0)?;
    rig.nodes.kill(who)?;
    fs::remove_dir_all(rig.nodes.at(who).join("disk"))?;
    rig.start_all()?;
    // The new process has another identity, so it does not prove that the old server is dead.
    sleep(EXCLUDED);
    Ok(USUAL)
}

/// Repeatedly adds and removes a replica of each chunk, while servers are killed.
pub(super) fn storm(rig: &mut Rig) -> anyhow::Result<Bounds> {
    let replicas = rig.nodes.shape().replicas;
    for _ in 0..ROUNDS {
        rig.set_goal(replicas + 1)?;
        sleep(seconds(1));
        let server = u16::try_from(rig.rng.below(u64::from(SERVERS)))?;
        rig.nodes.kill(Who::Server(server))?;
        rig.start_all()?;
        sleep(Duration::from_millis(rig.rng.below(1_000)));
        rig.set_goal(replicas)?;
        sleep(Duration::from_millis(rig.rng.below(2_000)));
    }
    let gone = clock::poll(DONE, || Ok((rig.most_members()? <= usize::from(replicas)).then_some(())))?;
    gone.context("replicas above the goal do not leave")?;
    Ok(Bounds { idle: READ_FAILOVER, others: EXCLUDED })
}

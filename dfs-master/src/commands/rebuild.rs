//! `dfs-master rebuild`: creates a new master directory from the replica headers on the chunk servers' disks. Reads the
//! output of `dfs-chunkserver headers` from standard input.
//!
//! `cluster.json` is written only once the directory is complete and verified, so no master can use an unfinished one.
//!
//! Headers record neither credentials nor the security mode. A saved CA would therefore keep no machine joined, and
//! the rebuild creates a new one. That takes over the sealing seeds of a saved one.

use std::path::Path;

use anyhow::{Context, bail};
use dfs_auth::Authority;
use dfs_disk::Disk as _;
use dfs_disk::real::RealDisk;
use dfs_master::core::rebuild::{Disk, Options, Rebuilt, RemarkKind, Report, rebuild};
use dfs_master::wal::{self, CheckpointStore, Identity};
use dfs_proto::listing::{Line, ListedDisk};
use dfs_proto::security::Blob;

use super::header_dump::{self, DiskListing};
use super::output::{print_escaped, print_json};
use super::secure::{self, Provisioned};
use super::{fsck, owner};
use crate::config::Rebuild;
use crate::driver::{clock, start};

/// The most remarks that are printed per kind. `--json` lists all.
const SHOWN: usize = 20;

pub(crate) fn run(args: &Rebuild) -> anyhow::Result<()> {
    if let Some(dir) = &args.data {
        check_empty(dir)?;
    }
    let disks: Vec<Disk> = header_dump::read(std::io::stdin().lock())?;
    let options = Options { chunk_size: args.options.chunk_size, goal: args.options.replicas };
    let rebuilt = rebuild(&disks, options, clock::now().wall)?;
    show(args, &rebuilt.report)?;
    let missing = rebuilt.report.count(RemarkKind::Missing);
    let Some(dir) = &args.data else { return Ok(()) };
    if missing > 0 && !args.options.accept_missing_replicas {
        bail!(
            "{missing} chunks have replicas missing from these disks, so nothing was written; include \
             all disks of all servers, or pass --accept-missing-replicas if the others are lost"
        );
    }
    let logged = secure::Logged::unknown(rebuilt.report.cluster);
    let saved = args.ca.as_deref().map(|file| logged.require_authority(file)).transpose()?;
    let seeds: Vec<Blob> = saved.iter().flat_map(|old| old.0.sealing_seeds()).collect();
    let written = owner::preserve(dir, || write(dir, &rebuilt, !args.options.open, &seeds));
    let provisioned = written.with_context(|| format!("{}", dir.display()))?;
    if !args.json {
        print_escaped!(
            "metadata rebuilt in {}; start the master with `dfs-master run --data {0}`",
            dir.display()
        );
        println!("Snapshots and quotas cannot be rebuilt, and the trash has its default retention.");
    }
    match provisioned {
        Some(_) if args.json => {}
        Some(provisioned) => {
            provisioned.show_files();
            println!(
                "Credentials cannot be rebuilt, so the cluster has a new CA and all machines must join again."
            );
            println!("{}", secure::REJOIN);
        }
        None => eprintln!(
            "dfs-master: warning: the rebuilt cluster is open, and its master listens on loopback unless it is given --listen"
        ),
    }
    Ok(())
}

/// Checks that the directory is missing or empty.
pub(crate) fn check_empty(dir: &Path) -> anyhow::Result<()> {
    let at = dir.display();
    let entries = match std::fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error).with_context(|| format!("{at}")),
    };
    for entry in entries {
        let name = entry.with_context(|| format!("{at}"))?.file_name();
        // The root of an empty filesystem contains this directory.
        if name != "lost+found" {
            bail!("{at} is not empty (it contains {}); choose an empty directory", name.to_string_lossy());
        }
    }
    Ok(())
}

impl DiskListing for Disk {
    fn begin(disk: ListedDisk) -> Disk {
        Disk { disk, replicas: Vec::new(), unfit: Vec::new(), damaged_slots: 0 }
    }

    fn take(&mut self, line: Line) -> bool {
        match line {
            Line::Replica(replica) => self.replicas.push(replica),
            Line::Unfit(unfit) => self.unfit.push(unfit),
            Line::End { replicas, damaged_slots } if replicas == self.replicas.len() as u64 => {
                self.damaged_slots = damaged_slots;
            }
            Line::Disk(_) | Line::Copy(_) | Line::End { .. } | Line::Done { .. } => return false,
        }
        true
    }
}

fn show(args: &Rebuild, report: &Report) -> anyhow::Result<()> {
    if args.json {
        return print_json(report);
    }
    for kind in RemarkKind::ALL {
        let remarks = report.remarks.iter().filter(|remark| remark.kind == kind);
        for remark in remarks.take(SHOWN) {
            print_escaped!("{}: {}: {}", kind.name(), remark.object, remark.what);
        }
        let more = report.count(kind).saturating_sub(SHOWN);
        if more > 0 {
            print_escaped!("{}: {more} more; use --json to list all", kind.name());
        }
    }
    let Report { cluster, generation, goal, servers, disks, replicas, .. } = report;
    print_escaped!(
        "cluster {cluster}, new generation {generation}, chunk size {} bytes, goal {goal}",
        report.chunk_size.bytes()
    );
    print_escaped!("{disks} disks of {servers} servers, {replicas} replicas");
    if report.damaged_slots > 0 {
        print_escaped!("{} header slots are corrupt; the redundant slots were used", report.damaged_slots);
    }
    let Report { files, directories, chunks, bytes, .. } = report;
    print_escaped!("{files} files in {directories} directories, {bytes} bytes in {chunks} chunks");
    Ok(())
}

fn write(
    dir: &Path,
    rebuilt: &Rebuilt,
    is_secure: bool,
    former_seeds: &[Blob],
) -> anyhow::Result<Option<Provisioned>> {
    let Rebuilt { at, checkpoint: image, report } = rebuilt;
    let Report { cluster, generation, chunk_size, goal, .. } = *report;
    let identity = Identity { cluster, generation, chunk_size, created: clock::now().wall.sec, goal };
    std::fs::create_dir_all(dir)?;
    let disk = RealDisk::new(dir)?;
    wal::prepare(&disk)?;
    if !is_secure {
        start::confine(&disk, start::LOOPBACK)?;
    }
    let store = CheckpointStore::new(disk.clone(), &identity);
    let mut writer = store.begin(*at, image.conf(), image.sections())?;
    image.write(&mut |section, block| writer.block(section, block))?;
    writer.finish()?;
    let provision = || {
        let mut authority = Authority::create(cluster)?;
        authority.0.former_seeds = former_seeds.to_vec();
        secure::provision(dir, &authority, secure::options())
    };
    let provisioned = is_secure.then(provision).transpose()?;
    wal::complete(&disk, &identity, crate::config::log_config(), *at)?;
    // Verify the directory by reading it as a start and `dfs fsck --master-dir` do.
    let findings = fsck::check_dir(dir, &disk).map(|mut checker| fsck::defects(&mut checker));
    if !matches!(&findings, Ok(0)) {
        disk.remove(wal::IDENTITY)?;
        disk.sync_dir("")?;
    }
    match findings? {
        0 => Ok(provisioned),
        count => bail!("the rebuilt metadata has {count} inconsistencies; please report this bug"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DISK: &str = r#"{"disk":{"path":"/d","cluster":"01","server":"02","disk":"03","generation":1,"max_term":1,"max_index":5,"starts":2}}"#;

    #[test]
    fn truncated_listing_is_rejected() {
        let complete = format!(
            "{DISK}\n{{\"end\":{{\"replicas\":0,\"damaged_slots\":0}}}}\n{{\"done\":{{\"disks\":1}}}}\n"
        );
        assert_eq!(header_dump::read::<Disk>(complete.as_bytes()).unwrap().len(), 1);
        for bad in [
            String::new(),
            DISK.to_owned(),
            complete.replace("s\":1", "s\":2"),
            format!("{DISK}\n{{\"end\":{{\"replicas\":1,\"damaged_slots\":0}}}}"),
            format!("{DISK}\n{DISK}"),
            "{".to_owned(),
        ] {
            assert!(header_dump::read::<Disk>(bad.as_bytes()).is_err(), "{bad}");
        }
    }
}

//! `masters.json`: the members of the master group, saved on every disk.
//!
//! With it, a server restarts even if all the masters in `--master` are gone. The file is only a hint. A server ignores
//! a corrupt one, and keeps serving if it cannot write one. A cluster that never had a group has no such file.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use dfs_disk::real::RealDisk;
use dfs_disk::{Disk, read_file, replace_file};
use dfs_proto::checksum::{Crc, crc32c};
use dfs_proto::group::MasterAddr;
use dfs_proto::ids::ClusterId;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

const PATH: &str = "masters.json";
const FORMAT: u32 = 1;
/// The most addresses that are saved or loaded. A group has at most 7 members, but the disks' lists may differ.
const MASTERS_MAX: usize = 16;
/// Enough for [`MASTERS_MAX`] host names of the maximum length.
const LEN_MAX: usize = 8192;
/// The pause after a failed write.
const RETRY: Duration = Duration::from_secs(60);

/// The members of one cluster's group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Saved {
    pub(crate) cluster: ClusterId,
    pub(crate) masters: Vec<MasterAddr>,
}

#[derive(Serialize, Deserialize)]
struct File {
    format: u32,
    group: Saved,
    /// The checksum of the file with this field set to 0.
    crc: Crc,
}

fn render(saved: &Saved) -> io::Result<Vec<u8>> {
    let text = |crc| {
        let mut text = serde_json::to_vec_pretty(&File { format: FORMAT, group: saved.clone(), crc })?;
        text.push(b'\n');
        Ok::<_, io::Error>(text)
    };
    text(crc32c(&text(Crc::default())?))
}

fn read<D: Disk>(disk: &D) -> io::Result<Option<Saved>> {
    if !disk.exists(PATH)? {
        return Ok(None);
    }
    let bytes = read_file(disk, PATH, LEN_MAX)?;
    match serde_json::from_slice::<File>(&bytes) {
        Ok(file) if render(&file.group)? == bytes => Ok(Some(file.group)),
        Ok(_) | Err(_) => {
            Err(io::Error::new(io::ErrorKind::InvalidData, "it is corrupt or has a newer format"))
        }
    }
}

/// Merges the lists of all disks, because a disk that was offline for a while has an outdated one.
pub(crate) fn load<'a, D: Disk>(disks: impl IntoIterator<Item = (&'a PathBuf, &'a D)>) -> Option<Saved> {
    let mut merged: Option<Saved> = None;
    for (path, disk) in disks {
        let saved = read(disk).unwrap_or_else(|error| {
            log::warn!(disk:% = path.display(); "ignoring {PATH}: {error}");
            None
        });
        let Some(Saved { cluster, masters }) = saved else { continue };
        let merged = merged.get_or_insert(Saved { cluster, masters: Vec::new() });
        for master in masters {
            if merged.cluster == cluster
                && merged.masters.len() < MASTERS_MAX
                && !merged.masters.contains(&master)
            {
                merged.masters.push(master);
            }
        }
    }
    merged
}

/// Updates the file, unless it is current.
fn store<D: Disk>(disk: &D, saved: &Saved) -> io::Result<()> {
    if saved.masters.is_empty() {
        return if disk.exists(PATH)? { disk.remove(PATH).and_then(|()| disk.sync_dir("")) } else { Ok(()) };
    }
    if read(disk).is_ok_and(|found| found.as_ref() == Some(saved)) {
        return Ok(());
    }
    replace_file(disk, PATH, &render(saved)?)
}

/// Saves every change of the members on one disk. Each disk has its own task, so a hung disk delays no other.
pub(crate) async fn keep_current(
    path: PathBuf,
    cluster: ClusterId,
    mut learned: watch::Receiver<Vec<MasterAddr>>,
) {
    loop {
        let masters = learned.borrow_and_update().iter().take(MASTERS_MAX).cloned().collect();
        let root = path.clone();
        let write = move || store(&RealDisk::new(&root)?, &Saved { cluster, masters });
        let Ok(written) = tokio::task::spawn_blocking(write).await else { return };
        if let Err(error) = &written {
            log::warn!(
                disk:% = path.display();
                "cannot save the masters' addresses in {PATH}: {error}; list all masters in --master"
            );
        }
        tokio::select! {
            changed = learned.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(RETRY), if written.is_err() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::NodeId;
    use dfs_sim_disk::SimDisk;

    use super::*;

    fn group(ids: impl IntoIterator<Item = u64>) -> Saved {
        let master = |id| MasterAddr { id: NodeId(id), address: format!("master{id}:9400") };
        Saved { cluster: ClusterId(77), masters: ids.into_iter().map(master).collect() }
    }

    fn disk_with(saved: &Saved) -> SimDisk {
        let disk = SimDisk::new(1, 1 << 20);
        store(&disk, saved).unwrap();
        disk
    }

    fn loaded(disks: &[SimDisk]) -> Option<Saved> {
        let path = PathBuf::from("disk");
        load(disks.iter().map(|disk| (&path, disk)))
    }

    #[test]
    fn format_is_stable_and_any_flipped_bit_is_detected() {
        let disks = [disk_with(&group(1..=3))];
        let golden = include_str!("../../tests/fixtures/masters-v1.json");
        assert_eq!(String::from_utf8(read_file(&disks[0], PATH, LEN_MAX).unwrap()).unwrap(), golden);
        for at in 0..golden.len() as u64 {
            assert!(disks[0].flip_bit(PATH, at, 1));
            assert_eq!(loaded(&disks), None, "byte {at}");
            assert!(disks[0].flip_bit(PATH, at, 1));
        }
        assert_eq!(loaded(&disks), Some(group(1..=3)));
    }

    #[test]
    fn lists_of_one_cluster_are_merged_up_to_the_bound() {
        let foreign = Saved { cluster: ClusterId(78), ..group(8..=9) };
        let disks = [group(1..=3), foreign, group(2..=4)].map(|saved| disk_with(&saved));
        assert_eq!(loaded(&disks), Some(group(1..=4)));
        let disks = [group(1..=7), group(8..=14), group(15..=21)].map(|saved| disk_with(&saved));
        assert_eq!(loaded(&disks), Some(group(1..=16)));
    }

    #[test]
    fn corrupt_file_is_replaced_and_empty_list_removes_it() {
        let disk = disk_with(&group(1..=3));
        assert!(disk.flip_bit(PATH, 40, 0));
        store(&disk, &group(1..=3)).unwrap();
        assert_eq!(read(&disk).unwrap(), Some(group(1..=3)));
        store(&disk, &group([])).unwrap();
        assert!(!disk.exists(PATH).unwrap());
    }
}

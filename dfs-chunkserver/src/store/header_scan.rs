//! Reads a disk's label and replica headers. The disk must be unused or belong to this process.
//!
//! Writes nothing and reads no data. A checksum table is read only if a crash left its header outdated.

use std::collections::BTreeSet;

use dfs_disk::read_only::ReadOnly;
use dfs_disk::{Disk, Open};

use dfs_proto::ids::ChunkId;

use super::Store;
use super::chunk::{Lifecycle, State, extent_of, read_table};
use super::error::{OpenError, StoreError, is_resource_exhaustion};
use super::fence::Fences;
use super::header::Header;
use super::index::Summaries;
use super::layout::{BLOCK, chunk_path, pack_path};
use super::pack::Packs;
use super::record::{self, Label, Mhwm};
use super::recover::take_lock;
use super::scan::{Found, Scan, ScanOptions, Unfit};
use super::table::Table;

/// A disk's identity, with the high-water mark and start counter of its server.
#[derive(Clone, Copy, Debug)]
pub struct DiskIdentity {
    pub label: Label,
    pub mhwm: Mhwm,
    /// The start counter.
    pub starts: u64,
}

/// The contents of a disk.
#[derive(Clone, Debug)]
pub struct Survey {
    pub identity: DiskIdentity,
    /// The headers of all replicas in id order, with the versions of the fence log applied.
    pub replicas: Vec<Header>,
    /// Files in the chunk directories that are not replicas, each with the reason.
    pub unfit: Vec<(String, Unfit)>,
    /// The number of corrupt header slots found.
    pub damaged_slots: u32,
}

/// Reads the identity and all replica headers of a disk.
///
/// # Errors
/// As [`super::Store::open`]: a disk that a server would refuse is refused here too.
pub fn survey<D: Disk>(disk: D) -> Result<Survey, OpenError> {
    let disk = ReadOnly(disk);
    let identity = survey_label(&disk)?;
    let fences = Fences::read(&disk)?;
    let scan = Scan { disk: &disk, cluster: identity.label.cluster, os_boot: None };
    let Found { replicas: found, strays, damaged_slots, .. } =
        scan.run(&Summaries::new(), ScanOptions::SERIAL)?;
    if strays.iter().any(|stray| stray.is_dir && stray.unfit == Unfit::Unreadable) {
        let source = std::io::Error::other("see the preceding errors");
        return Err(OpenError::Io { what: "cannot list all chunks", source });
    }
    let mut unfit: Vec<_> = strays.into_iter().map(|stray| (stray.path, stray.unfit)).collect();
    let mut replicas = Vec::with_capacity(found.len());
    for chunk in found {
        let state = chunk.read();
        replicas.push(Header { extent: extent_on(&disk, &state)?, ..state.header.clone() });
    }
    let own: BTreeSet<ChunkId> = replicas.iter().map(|header| header.chunk).collect();
    let (packs, mut packed) = Packs::load(&disk, identity.label, 0, false, &|| {})?;
    unfit.extend(packs.lost().into_iter().map(|pack| (pack_path(pack), Unfit::Unreadable)));
    packed.sort_unstable_by_key(|listed| (listed.location.pack, listed.location.at));
    // Holds the last pack open for the next record.
    let mut _pack = None;
    for listed in packed.iter().filter(|listed| !own.contains(&listed.summary.chunk())) {
        let (id, location) = (listed.summary.chunk(), listed.location);
        match packs.read(id, location) {
            Ok((record, file)) => {
                _pack = Some(file);
                replicas.push(record.header);
            }
            Err(error) if is_resource_exhaustion(&error) => {
                return Err(OpenError::io("cannot read a pack")(error));
            }
            Err(_) => unfit.push((format!("{}, chunk {id}", pack_path(location.pack)), Unfit::Header)),
        }
    }
    for header in &mut replicas {
        header.version = fences.get(&header.chunk).copied().unwrap_or_default().max(header.version);
    }
    replicas.sort_unstable_by_key(|header| header.chunk);
    Ok(Survey { identity, replicas, unfit, damaged_slots })
}

/// Reads a disk's identity. Also locks the disk, which keeps its server out until the last clone of `disk` is dropped.
///
/// # Errors
/// As [`survey`].
pub fn survey_label<D: Disk>(disk: &D) -> Result<DiskIdentity, OpenError> {
    let label = record::read_label(disk)?;
    take_lock(disk)?;
    let mhwm = Mhwm { generation: label.generation, ..Mhwm::default() }.raised_to(record::read_mhwm(disk)?);
    Ok(DiskIdentity { label, mhwm, starts: record::read_hb_ctr(disk)? })
}

impl<D: Disk> Store<D> {
    /// Returns the disk's identity, as [`survey_label`] does for a stopped server.
    #[must_use]
    pub fn identity(&self) -> DiskIdentity {
        let label = *self.label();
        let mhwm = Mhwm { generation: label.generation, ..Mhwm::default() }.raised_to(self.mhwm());
        DiskIdentity { label, mhwm, starts: self.hb_ctr() }
    }

    /// Returns the headers of up to `most` replicas that have files, in id order, and the id at which to continue.
    ///
    /// # Errors
    /// If a file cannot be opened.
    pub fn headers_from(
        &self,
        from: ChunkId,
        most: usize,
    ) -> Result<(Vec<Header>, Option<ChunkId>), OpenError> {
        let ids = self.replicas.ids(from, most + 1);
        let next = ids.get(most).copied();
        let mut headers = Vec::new();
        for id in ids.into_iter().take(most) {
            let chunk = match self.peek(id) {
                Ok(chunk) => chunk,
                Err(StoreError::Io { what, source }) if is_resource_exhaustion(&source) => {
                    return Err(OpenError::Io { what, source });
                }
                // It was removed meanwhile, or has no valid header.
                Err(_) => continue,
            };
            let state = chunk.read();
            if matches!(state.lifecycle, Lifecycle::Uncreated | Lifecycle::Unreadable | Lifecycle::Removed) {
                continue;
            }
            let mut header = state.header.clone();
            if state.body.is_none() {
                header.extent = extent_on(&self.disk, &state)?;
            }
            headers.push(header);
        }
        Ok((headers, next))
    }
}

/// Returns the end of the replica's data.
fn extent_on<D: Disk>(disk: &D, state: &State<D::File>) -> Result<u32, OpenError> {
    let header = &state.header;
    let header_blocks = header.extent.div_ceil(super::layout::small(BLOCK));
    if !header.open || state.packed.is_some() || state.blocks <= header_blocks {
        return Ok(header.extent);
    }
    let file =
        disk.open(&chunk_path(header.chunk), Open::Existing).map_err(OpenError::io("cannot open a chunk"))?;
    // Corrupt sectors count as written: extra zeros at the end of a file are better than missing bytes.
    let Ok(bytes) = read_table(&file, state.blocks) else { return Ok(header.extent) };
    let (table, _) = Table::load(&bytes, header.chunk, state.blocks);
    Ok(extent_of(header, &table))
}

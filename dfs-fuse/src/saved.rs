//! The saved state of a mount: what the next client process needs in order to serve it.
//!
//! The state is a memfd that every process maps. A store into it survives the process, so it costs no system call. Each fact is
//! stored before the reply that makes it true. `docs/design/mount-restart.md` has the layout.
//!
//! A later release reads the state of an earlier one. Any change that an earlier release would misread needs a new [`VERSION`].

mod cached;
mod changes;
mod queue;
mod records;
mod unsynced;

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use dfs_client::QueueAtRisk;
use dfs_proto::conn::resolver;
use dfs_proto::ids::SessionId;
use rustix::fs::MemfdFlags;
use rustix::mm::{Advice, MapFlags, ProtFlags};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) use cached::Cached;
pub(crate) use changes::ChangeRecords;
pub(crate) use records::{Entry, Record, flag};
pub(crate) use unsynced::UnsyncedRecords;

const MAGIC: u64 = u64::from_le_bytes(*b"dfsmount");
const VERSION: u64 = 1;

/// The byte offsets of the parts after the header. Only pages that were written take memory.
const SETUP_AT: usize = 4096;
const ADDRESSES_AT: usize = 512 << 10;
const CACHED_AT: usize = 1 << 20;
const QUEUE_AT: usize = 3 << 20;
const RECORDS_AT: usize = 4 << 20;
/// The end of the mapped parts, and the start of the handover.
const MAPPED: usize = RECORDS_AT + records::CAPACITY * records::BYTES;
/// The lowest `RLIMIT_FSIZE` that leaves space for a handover.
const SIZE_LIMIT_MIN: u64 = 512 << 20;

/// The index of each word of the header. Words that different threads write often are in different cache lines.
#[derive(Clone, Copy, Debug)]
enum Word {
    Magic = 0,
    Version = 1,
    SetupLength = 2,
    HandoverLength = 3,
    Session = 4,
    RestartAttempts = 5,
    /// 0 means two.
    Readers = 6,
    QueueAtRisk = 8,
    /// Positions in the ring of queued changes, in words since its start.
    QueueHead = 9,
    QueueTail = 10,
    /// The fields of [`dfs_client::SavedQueue`].
    QueueResolved = 11,
    QueueSent = 12,
    QueueLast = 13,
    QueueRequest = 14,
    QueueSeenTerm = 7,
    QueueSeenIndex = 15,
    LastHandle = 16,
    RecordsUsed = 17,
    TripwireRequest = 18,
    CachedNext = 24,
    OverwrittenExpire = 25,
    NamesExpire = 26,
    AddressesLength = 27,
    FirstReader = 32,
    SecondReader = 40,
}

/// A handle to the saved state.
#[derive(Clone, Debug)]
pub(crate) struct Saved(Arc<Mapping>);

#[derive(Debug)]
struct Mapping {
    file: File,
    base: NonNull<AtomicU64>,
    /// A successor may follow a crash, so the state must also cover what a handover would make needless.
    survives_crash: bool,
    records: records::Allocator,
}

// SAFETY: the mapping is accessed only through atomics.
unsafe impl Send for Mapping {}
// SAFETY: as above.
unsafe impl Sync for Mapping {}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: this is the range that was mapped, and every reference into it borrows `self`.
        _ = unsafe { rustix::mm::munmap(self.base.as_ptr().cast(), MAPPED) };
    }
}

impl AsFd for Saved {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.file.as_fd()
    }
}

impl Saved {
    /// Creates the state of a new mount.
    pub(crate) fn create(survives_crash: bool) -> io::Result<Saved> {
        let file = File::from(rustix::fs::memfd_create(c"dfs-mount-state", MemfdFlags::CLOEXEC)?);
        // The limit on file sizes also applies to this sparse file.
        let limit = getrlimit(Resource::Fsize);
        setrlimit(Resource::Fsize, Rlimit { current: limit.maximum, ..limit })?;
        if limit.maximum.is_some_and(|most| most < SIZE_LIMIT_MIN) {
            return Err(io::Error::other("the file size limit is below 512 MiB; raise it with `ulimit -f`"));
        }
        file.set_len(MAPPED as u64)?;
        let saved = Saved::map(file, survives_crash)?;
        saved.set(Word::Version, VERSION);
        saved.set(Word::Magic, MAGIC);
        Ok(saved)
    }

    /// Returns the ID of the last request that the [`Tripwire`](crate::mount::Tripwire) has read.
    pub(crate) fn tripwire_request(&self) -> u64 {
        self.get(Word::TripwireRequest)
    }

    pub(crate) fn set_tripwire_request(&self, id: u64) {
        self.set(Word::TripwireRequest, id);
    }

    /// Opens a predecessor's state.
    pub(crate) fn open(fd: OwnedFd, survives_crash: bool) -> io::Result<Saved> {
        let (file, mut header) = (File::from(fd), [[0; 8]; 2]);
        file.read_exact_at(header.as_flattened_mut(), 0)?;
        match header.map(u64::from_ne_bytes) {
            [MAGIC, VERSION] if file.metadata()?.len() >= MAPPED as u64 => Saved::map(file, survives_crash),
            [MAGIC, version] if version != VERSION => Err(io::Error::other(format!(
                "the mount's state has version {version}, and this dfs-fuse reads only version {VERSION}"
            ))),
            _ => Err(io::Error::other("the descriptor is not the state of a dfs mount")),
        }
    }

    fn map(file: File, survives_crash: bool) -> io::Result<Saved> {
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: the kernel chooses an unused range, and the file is never truncated below its length.
        let base =
            unsafe { rustix::mm::mmap(std::ptr::null_mut(), MAPPED, access, MapFlags::SHARED, &file, 0) }?;
        // SAFETY: the advice only keeps a core dump from touching every page.
        _ = unsafe { rustix::mm::madvise(base, MAPPED, Advice::LinuxDontDump) };
        let base = NonNull::new(base.cast()).ok_or(io::ErrorKind::OutOfMemory)?;
        Ok(Saved(Arc::new(Mapping { file, base, survives_crash, records: records::Allocator::default() })))
    }

    fn words(&self) -> &[AtomicU64] {
        // SAFETY: the range is mapped and aligned for as long as `self` lives, and any bits are a valid value.
        unsafe { std::slice::from_raw_parts(self.0.base.as_ptr(), MAPPED / 8) }
    }

    fn word(&self, word: Word) -> &AtomicU64 {
        &self.words()[word as usize]
    }

    fn get(&self, word: Word) -> u64 {
        self.word(word).load(Ordering::Acquire)
    }

    fn set(&self, word: Word, value: u64) {
        self.word(word).store(value, Ordering::Release);
    }

    pub(crate) fn survives_crash(&self) -> bool {
        self.0.survives_crash
    }

    /// Stores the facts that never change after the mount.
    pub(crate) fn write_setup(&self, setup: &impl Serialize) -> io::Result<()> {
        self.write(Word::SetupLength, (SETUP_AT, ADDRESSES_AT - SETUP_AT), setup)
    }

    pub(crate) fn setup<T: DeserializeOwned>(&self) -> io::Result<T> {
        self.read(Word::SetupLength, SETUP_AT)?
            .ok_or_else(|| io::Error::other("the mount's state is incomplete"))
    }

    /// Lets lookups fall back on the predecessor's addresses of host names. A crash may have torn them, and then there are none.
    pub(crate) fn assume_addresses(&self) {
        resolver::assume(self.read(Word::AddressesLength, ADDRESSES_AT).ok().flatten().unwrap_or_default());
    }

    /// Stores the addresses of host names whenever they change, so that a successor can start while the name service is down.
    pub(crate) async fn keep_addresses(self) {
        let mut known = resolver::Known::new();
        loop {
            known = resolver::changed(&known).await;
            let area = (ADDRESSES_AT, CACHED_AT - ADDRESSES_AT);
            if let Err(error) = self.write(Word::AddressesLength, area, &known) {
                log::warn!(
                    "cannot save the addresses of host names: {error}; a restart will need the name service"
                );
            }
        }
    }

    /// Stores the last state of a client that stops in order.
    pub(crate) fn write_handover(&self, handover: &impl Serialize) -> io::Result<()> {
        self.write(Word::HandoverLength, (MAPPED, usize::MAX), handover)
    }

    /// Returns the handover, or `None` if the predecessor has crashed.
    pub(crate) fn handover<T: DeserializeOwned>(&self) -> io::Result<Option<T>> {
        self.read(Word::HandoverLength, MAPPED)
    }

    /// Removes the handover. This must precede the next request that is served or sent, which outdates it.
    pub(crate) fn discard_handover(&self) {
        self.set(Word::HandoverLength, 0);
        // A failure only leaves its memory in use.
        _ = self.0.file.set_len(MAPPED as u64);
    }

    fn write(&self, length: Word, (at, most): (usize, usize), value: &impl Serialize) -> io::Result<()> {
        let text = serde_json::to_vec(value)?;
        if text.len() > most {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.0.file.write_all_at(&text, at as u64)?;
        self.set(length, text.len() as u64);
        Ok(())
    }

    fn read<T: DeserializeOwned>(&self, length: Word, at: usize) -> io::Result<Option<T>> {
        let length = self.get(length).min(self.0.file.metadata()?.len());
        if length == 0 {
            return Ok(None);
        }
        let mut text = vec![0; usize::try_from(length).map_err(io::Error::other)?];
        self.0.file.read_exact_at(&mut text, at as u64)?;
        Ok(Some(serde_json::from_slice(&text)?))
    }

    pub(crate) fn session(&self) -> SessionId {
        SessionId(self.get(Word::Session))
    }

    pub(crate) fn set_session(&self, session: SessionId) {
        self.set(Word::Session, session.0);
    }

    /// See [`dfs_client::Upcalls::queue_at_risk`].
    pub(crate) fn queue_at_risk(&self) -> QueueAtRisk {
        let bits = self.get(Word::QueueAtRisk);
        QueueAtRisk { next_change: bits & 1 != 0, next_directory_fsync: bits & 2 != 0 }
    }

    pub(crate) fn set_queue_at_risk(&self, at_risk: QueueAtRisk) {
        let bits = u64::from(at_risk.next_change) | u64::from(at_risk.next_directory_fsync) << 1;
        self.set(Word::QueueAtRisk, bits);
    }

    /// Returns a handle number that no client of this mount has used.
    pub(crate) fn new_handle(&self) -> u64 {
        self.word(Word::LastHandle).fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Returns the number of restarts that were requested.
    pub(crate) fn restart_attempts(&self) -> u64 {
        self.get(Word::RestartAttempts)
    }

    pub(crate) fn count_restart_attempt(&self) {
        self.word(Word::RestartAttempts).fetch_add(1, Ordering::AcqRel);
    }

    /// Stores the number of reader threads. It never falls, because a predecessor's requests may still be unanswered.
    pub(crate) fn set_readers(&self, readers: usize) {
        self.word(Word::Readers).fetch_max(readers as u64, Ordering::AcqRel);
    }

    /// Stores the ID of the request that a reader thread has read. The readers share two words.
    pub(crate) fn note_request(&self, reader: usize, request: u64) {
        let word = if reader.is_multiple_of(2) { Word::FirstReader } else { Word::SecondReader };
        self.word(word).fetch_max(request, Ordering::AcqRel);
    }

    /// Returns an ID that every reader has reached in [`Saved::note_request`], and the highest that any has reached.
    pub(crate) fn last_requests(&self) -> (u64, u64) {
        let [a, b] = [Word::FirstReader, Word::SecondReader].map(|reader| self.get(reader));
        (if self.get(Word::Readers) > 2 { 0 } else { a.min(b) }, a.max(b))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Maps the state again, as a successor does.
    pub(super) fn successor(saved: &Saved) -> Saved {
        Saved::open(saved.as_fd().try_clone_to_owned().unwrap(), true).unwrap()
    }

    #[test]
    fn only_two_readers_bound_the_unrecorded_requests_from_below() {
        let saved = Saved::create(true).unwrap();
        [(0, 10), (1, 30)].into_iter().for_each(|(reader, request)| saved.note_request(reader, request));
        assert_eq!(successor(&saved).last_requests(), (10, 30));
        saved.set_readers(8);
        [(6, 50), (4, 40)].into_iter().for_each(|(reader, request)| saved.note_request(reader, request));
        successor(&saved).set_readers(2);
        assert_eq!(successor(&saved).last_requests(), (0, 50));
    }

    #[test]
    fn successor_continues_the_counters_and_reads_the_handover_once() {
        let saved = Saved::create(true).unwrap();
        saved.write_setup(&"setup").unwrap();
        saved.write_handover(&[1, 2]).unwrap();
        saved.set_session(SessionId(7));
        let first = saved.new_handle();
        let next = successor(&saved);
        assert_eq!((next.setup::<String>().unwrap().as_str(), next.session()), ("setup", SessionId(7)));
        assert!(next.new_handle() > first);
        assert_eq!(next.handover().unwrap(), Some([1, 2]));
        next.discard_handover();
        assert_eq!(successor(&saved).handover::<[u8; 2]>().unwrap(), None);
    }

    #[test]
    fn later_version_and_foreign_file_are_refused() {
        let saved = Saved::create(true).unwrap();
        let error =
            || Saved::open(saved.as_fd().try_clone_to_owned().unwrap(), true).unwrap_err().to_string();
        saved.set(Word::Version, VERSION + 1);
        assert!(error().contains("has version 2"), "{}", error());
        saved.set(Word::Magic, 0);
        assert!(error().contains("not the state"), "{}", error());
    }
}

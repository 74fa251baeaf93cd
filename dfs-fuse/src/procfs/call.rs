//! Finds out which system call has caused a request, and its arguments. FUSE reports neither.
//!
//! The call is unknown if the thread is in another pid namespace, if this process may not trace it, or if it is a worker of io_uring.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use libc::c_long;
use tokio::time::timeout;

use super::blocking::{CALLERS, MEMORY};

/// The longest wait for a thread's call, and for its memory.
const LIMIT: Duration = Duration::from_secs(2);
/// Attempts before the first pause. A thread falls asleep microseconds after it has sent its request, unless it loses its processor.
const QUICK_TRIES: u32 = 4;
const PAUSE: Duration = Duration::from_millis(1);
/// A thread that has run for this long is not waiting for the request. The kernel adds up a running thread's time only every 10 ms or less.
const RUNS_ON: Duration = Duration::from_millis(25);
/// The most bytes that the kernel transfers in one call.
const CALL_BYTES_MAX: u64 = 0x7fff_f000;
const IOVECS_MAX: u64 = 1024;

/// The calls that requests need to tell apart.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// `write` and `pwrite`.
    Write,
    /// `writev` and `pwritev`.
    WriteVector,
    /// `pwritev2`.
    WriteWithFlags,
    SubmitAio,
    Ftruncate,
    Rename,
    RenameAt,
    Syncfs,
    /// `read`, `pread` and their vector forms, in 64-bit programs.
    Read,
    /// `sendfile`, `splice`, `copy_file_range` and `io_uring_enter`, in those.
    Transfer,
    /// One of [`NAME_CALLS`].
    Name,
    Other,
}

const NATIVE: &[(c_long, Kind)] = &[
    (libc::SYS_write, Kind::Write),
    (libc::SYS_pwrite64, Kind::Write),
    (libc::SYS_writev, Kind::WriteVector),
    (libc::SYS_pwritev, Kind::WriteVector),
    (libc::SYS_pwritev2, Kind::WriteWithFlags),
    (libc::SYS_io_submit, Kind::SubmitAio),
    (libc::SYS_ftruncate, Kind::Ftruncate),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_rename, Kind::Rename),
    // renameat, which the libc crate does not name on every architecture.
    (if IS_X86 { 264 } else { 38 }, Kind::RenameAt),
    (libc::SYS_renameat2, Kind::RenameAt),
    (libc::SYS_syncfs, Kind::Syncfs),
    (libc::SYS_read, Kind::Read),
    (libc::SYS_pread64, Kind::Read),
    (libc::SYS_readv, Kind::Read),
    (libc::SYS_preadv, Kind::Read),
    (if IS_X86 { 40 } else { 71 }, Kind::Transfer),
    (libc::SYS_splice, Kind::Transfer),
    (libc::SYS_copy_file_range, Kind::Transfer),
    (libc::SYS_io_uring_enter, Kind::Transfer),
];

/// The calls of 64-bit programs that open, create or remove a name, or read its link or extended attributes.
const NAME_CALLS: &[c_long] = &[
    libc::SYS_openat,
    libc::SYS_openat2,
    libc::SYS_mkdirat,
    libc::SYS_mknodat,
    libc::SYS_linkat,
    libc::SYS_symlinkat,
    libc::SYS_unlinkat,
    libc::SYS_readlinkat,
    libc::SYS_getxattr,
    libc::SYS_lgetxattr,
    libc::SYS_listxattr,
    libc::SYS_llistxattr,
];
/// Their older forms on x86-64: open, mkdir, rmdir, creat, link, unlink, symlink and readlink.
const OLD_NAME_CALLS: &[c_long] = if IS_X86 { &[2, 83, 84, 85, 86, 87, 88, 89] } else { &[] };

const IS_X86: bool = cfg!(target_arch = "x86_64");

/// The numbers of the same calls in 32-bit programs, on x86 and on Arm.
const COMPAT: &[(c_long, c_long, Kind)] = &[
    (4, 4, Kind::Write),
    (181, 181, Kind::Write),
    (146, 146, Kind::WriteVector),
    (334, 362, Kind::WriteVector),
    (379, 393, Kind::WriteWithFlags),
    (248, 246, Kind::SubmitAio),
    (93, 93, Kind::Ftruncate),
    (194, 194, Kind::Ftruncate),
    (38, 38, Kind::Rename),
    (302, 329, Kind::RenameAt),
    (353, 382, Kind::RenameAt),
    (344, 373, Kind::Syncfs),
];

/// The system call in which a thread sleeps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Call {
    pid: u32,
    kind: Kind,
    arguments: [u64; 6],
    pointer_bytes: usize,
}

/// A call that writes. All requests of one call get equal values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct WriteCall {
    pub(crate) bytes: u64,
    /// Set if the call overrides its descriptor's `O_APPEND`.
    pub(crate) appends: Option<bool>,
    call: Call,
}

#[cfg(test)]
impl WriteCall {
    pub(crate) fn of(bytes: u64) -> WriteCall {
        let call = Call { pid: 0, kind: Kind::Write, arguments: [0; 6], pointer_bytes: 8 };
        WriteCall { bytes, appends: None, call }
    }
}

impl Call {
    /// Parses a line of `/proc/PID/syscall`: the number, six arguments, the stack pointer and the program counter.
    fn parse(pid: u32, line: &str) -> Option<Call> {
        let mut fields = line.split_whitespace();
        let number: c_long = fields.next()?.parse().ok()?;
        let values = fields.map(|field| u64::from_str_radix(field.strip_prefix("0x")?, 16).ok());
        let values: Vec<u64> = values.collect::<Option<_>>()?;
        // A kernel's worker has no program counter, and shows the call of the thread that has started it.
        let (&arguments, &[stack, counter @ 1..=u64::MAX]) = values.split_first_chunk()? else { return None };
        let is_low = u32::try_from(stack | counter).is_ok();
        let compat = COMPAT.iter().find(|(x86, arm, _)| is_low && number == if IS_X86 { *x86 } else { *arm });
        let is_name = !is_low && (NAME_CALLS.contains(&number) || OLD_NAME_CALLS.contains(&number));
        let other = if is_name { Kind::Name } else { Kind::Other };
        let native = || NATIVE.iter().find(|(known, _)| *known == number).map_or(other, |(_, kind)| *kind);
        let (kind, pointer_bytes) = compat.map_or_else(|| (native(), 8), |(.., kind)| (*kind, 4));
        Some(Call { pid, kind, arguments, pointer_bytes })
    }

    /// Reads the process's memory. The result is shorter if the mapping ends.
    async fn memory(&self, address: u64, len: usize) -> Option<Vec<u8>> {
        let (path, mut bytes) = (format!("/proc/{}/mem", self.pid), vec![0; len]);
        let read = MEMORY.run(move || {
            let len = File::open(path).ok()?.read_at(&mut bytes, address).ok()?;
            bytes.truncate(len);
            Some(bytes)
        });
        timeout(LIMIT, read).await.ok()?.ok()?
    }

    /// Returns the sum of the lengths in a vector of buffers.
    async fn vector_bytes(&self, address: u64, count: u64) -> Option<u64> {
        let (word, count) = (self.pointer_bytes, usize::try_from(count.min(IOVECS_MAX)).ok()?);
        // Each has an address and a length, in little-endian order.
        let iovecs = self.memory(address, count * 2 * word).await?;
        let number = |bytes: &[u8]| bytes.iter().rfold(0, |sum, byte| sum << 8 | u64::from(*byte));
        Some(iovecs.chunks_exact(2 * word).map(|iovec| number(&iovec[word..])).fold(0, u64::saturating_add))
    }

    /// Interprets the call as the origin of a request of `len` bytes.
    async fn as_write(self, len: u64) -> Option<WriteCall> {
        let [_, address, count, _, _, flags] = self.arguments;
        let bytes = match self.kind {
            Kind::Write => count,
            Kind::WriteVector | Kind::WriteWithFlags => {
                self.vector_bytes(address, count).await.unwrap_or(len)
            }
            _ => return None,
        };
        let has =
            |flag: i32| self.kind == Kind::WriteWithFlags && flags & u64::from(flag.cast_unsigned()) != 0;
        let appends = (has(libc::RWF_APPEND) || has(libc::RWF_NOAPPEND)).then(|| has(libc::RWF_APPEND));
        (bytes >= len).then_some(WriteCall { bytes: bytes.min(CALL_BYTES_MAX), appends, call: self })
    }

    /// Returns whether the descriptor in the first argument has `O_DIRECT` and this inode number. Before Linux 5.14, any number matches.
    fn is_direct(&self, number: u64) -> bool {
        let info = super::read(self.pid, &format!("fdinfo/{}", self.arguments[0])).unwrap_or_default();
        let flags = super::field(&info, "flags:").and_then(|octal| i32::from_str_radix(octal.trim(), 8).ok());
        flags.is_some_and(|flags| flags & libc::O_DIRECT != 0)
            && super::field(&info, "ino:").is_none_or(|ino| ino.trim().parse() == Ok(number))
    }

    async fn path(&self, argument: usize) -> Option<Vec<u8>> {
        let mut bytes = self.memory(self.arguments[argument], libc::PATH_MAX as usize).await?;
        bytes.truncate(bytes.iter().position(|byte| *byte == 0)?);
        Some(bytes)
    }
}

/// Returns the thread's call, once the thread sleeps.
async fn current(pid: u32) -> Option<Call> {
    let attempts = async {
        let mut ran_before = None;
        for tries in 1.. {
            let line = CALLERS.run(move || super::read(pid, "syscall")).await.ok()??;
            if !line.starts_with("running") {
                return Call::parse(pid, &line);
            }
            if tries >= QUICK_TRIES {
                if super::time_if_running(pid)
                    .is_some_and(|ran| ran.saturating_sub(*ran_before.get_or_insert(ran)) > RUNS_ON)
                {
                    break;
                }
                tokio::time::sleep(PAUSE).await;
            }
        }
        None
    };
    if pid == 0 { None } else { timeout(LIMIT, attempts).await.ok()? }
}

pub(crate) async fn kind(pid: u32) -> Option<Kind> {
    Some(current(pid).await?.kind)
}

/// Returns whether the thread is in a call that reports no attributes, and needs them only to check permissions.
pub(crate) async fn checks_only_permissions(pid: u32) -> bool {
    matches!(kind(pid).await, Some(Kind::Name | Kind::Rename | Kind::RenameAt))
}

/// Returns the call behind a write request of `len` bytes. `direct` is the file's inode number if the request has `O_DIRECT`. It may
/// then be asynchronous, and its thread may be writing to another file by now.
pub(crate) async fn write(pid: u32, len: u64, direct: Option<u64>) -> Option<WriteCall> {
    let write = current(pid).await?.as_write(len).await?;
    direct.is_none_or(|number| write.call.is_direct(number)).then_some(write)
}

/// Returns the old and the new path if the thread is in a rename.
pub(crate) async fn rename(pid: u32) -> Option<[Vec<u8>; 2]> {
    let call = current(pid).await?;
    match call.kind {
        Kind::Rename => Some([call.path(0).await?, call.path(1).await?]),
        Kind::RenameAt => Some([call.path(1).await?, call.path(3).await?]),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(number: c_long, arguments: [u64; 6], stack: u64, counter: u64) -> Option<Call> {
        let values = arguments.into_iter().chain([stack, counter]).map(|value| format!(" {value:#x}"));
        Call::parse(std::process::id(), &format!("{number}{}\n", String::from_iter(values)))
    }

    #[tokio::test]
    async fn vector_is_summed_and_flags_override_the_descriptor() {
        super::super::blocking::start().unwrap();
        let iovecs: [u64; 4] = [0, 5, 0, 70_000];
        let write = async |number, flags: i32, len| {
            let arguments = [3, iovecs.as_ptr() as u64, 2, 0, 0, flags.cast_unsigned().into()];
            call(number, arguments, 1 << 46, 1 << 22)?
                .as_write(len)
                .await
                .map(|call| (call.bytes, call.appends))
        };
        assert_eq!(write(libc::SYS_pwritev2, libc::RWF_APPEND, 1).await, Some((70_005, Some(true))));
        assert_eq!(write(libc::SYS_pwritev2, libc::RWF_NOAPPEND, 1).await, Some((70_005, Some(false))));
        assert_eq!(write(libc::SYS_writev, libc::RWF_APPEND, 1).await, Some((70_005, None)));
        assert_eq!(write(libc::SYS_write, libc::RWF_APPEND, 2).await, Some((2, None)));
        assert_eq!(write(libc::SYS_write, 0, 3).await, None, "the request is from an earlier call");
        assert_eq!(write(libc::SYS_io_submit, 0, 1).await, None);
    }

    #[test]
    fn low_addresses_select_the_numbers_of_32_bit_programs() {
        let kind = |number, stack, counter| call(number, [0; 6], stack, counter).map(|call| call.kind);
        assert_eq!(kind(146, u32::MAX.into(), 1), Some(Kind::WriteVector));
        assert_eq!(kind(146, 1 << 32, 1), Some(Kind::Other));
        assert_eq!(kind(libc::SYS_unlinkat, 1 << 32, 1), Some(Kind::Name));
        assert_eq!(kind(libc::SYS_unlinkat, u32::MAX.into(), 1), Some(Kind::Other));
        assert_eq!(kind(libc::SYS_statx, 1 << 32, 1), Some(Kind::Other));
        assert_eq!(kind(libc::SYS_write, 0, 0), None, "a worker of io_uring");
        assert_eq!(Call::parse(1, "-1 0x7ffd 0x5555"), None);
    }
}

//! Reads the facts about a caller that FUSE does not report from `/proc`: groups, capabilities, pending signals and CPU
//! time. Files that can wait for this mount belong in [`blocking`].

pub(crate) mod blocking;
pub(crate) mod call;
mod capability;

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use dfs_client::Process;

pub(crate) use capability::{Capability, capable, capable_for};

/// Whether `/proc` belongs to this process's pid namespace. Otherwise a request's pid names an unrelated process there.
static SAME_NAMESPACE: LazyLock<bool> = LazyLock::new(|| {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    field(&status, "NSpid:").is_none_or(|pids| pids.split_whitespace().count() == 1)
});

/// Reads a file of a thread. The pid is 0 for the kernel's own requests and for callers outside our pid namespace.
fn read(pid: u32, file: &str) -> Option<String> {
    if pid == 0 || !*SAME_NAMESPACE {
        return None;
    }
    // The thread's name need not be UTF-8.
    let bytes = std::fs::read(format!("/proc/{pid}/{file}")).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns a thread's supplementary groups, or `None` if it has exited or is hidden.
pub(crate) fn groups(pid: u32) -> Option<Vec<u32>> {
    parse_groups(&status(pid)?)
}

/// Identifies the process of a thread. The `rm` processes that a tool such as `xargs` starts count as that tool.
pub(crate) fn process(pid: u32) -> Option<Process> {
    let hash = |pid: u32, program: &str| BuildHasherDefault::<DefaultHasher>::new().hash_one((pid, program));
    let text = status(pid)?;
    let number = |name| field(&text, name)?.trim().parse::<u32>().ok();
    let (leader, parent) = (number("Tgid:")?, number("PPid:")?);
    // Threads can have names of their own.
    let of_leader = (leader != pid).then(|| status(leader)).flatten();
    let program = field(of_leader.as_deref().unwrap_or(&text), "Name:")?.trim();
    let tool = matches!(program, "rm" | "rmdir" | "unlink").then(|| name(parent));
    Some(match tool.filter(|tool| matches!(tool.as_str(), "xargs" | "find" | "fd" | "parallel")) {
        Some(tool) => Process { id: hash(parent, &tool), family: hash(parent, &tool) },
        None => Process { id: hash(leader, program), family: hash(parent, program) },
    })
}

/// Returns whether the thread was killed and only waits for a reply before it dies. A thread that is exiting and
/// closing its files no longer has a pending signal.
///
/// Reading `stat` waits for a lock that an exec holds while it closes files, and thus while it waits for this process's
/// reply. `stat` is therefore read only if `status`, which never blocks, shows no file table. An exec still has its
/// table.
pub(crate) fn killed(pid: u32) -> bool {
    status(pid).is_some_and(|text| {
        parse_killed(&text) || parse_has_no_file_table(&text) && fatal_signal(pid).is_some()
    })
}

/// Returns the signal that ends an exiting thread. See [`killed`] for when this can block.
pub(crate) fn fatal_signal(pid: u32) -> Option<i32> {
    parse_fatal_signal(&read(pid, "stat")?)
}

pub(crate) fn has_name(pid: u32, name: &str) -> bool {
    status(pid).is_some_and(|text| field(&text, "Name:").is_some_and(|own| own.trim() == name))
}

/// Returns the pending signals that the thread does not block. Signal N is bit N - 1.
pub(crate) fn deliverable_signals(pid: u32) -> Option<u64> {
    status(pid).map(|text| parse_deliverable(&text))
}

/// Returns whether the thread has certainly exited. A hidden thread has not.
pub(crate) fn has_exited(pid: u32) -> bool {
    let Some(id) = i32::try_from(pid).ok().and_then(rustix::process::Pid::from_raw) else { return false };
    rustix::process::test_kill_process(id) == Err(rustix::io::Errno::SRCH)
        || status(pid).is_some_and(|text| has_state(&text, 'Z'))
}

/// Returns whether all threads of a process have exited.
pub(crate) fn is_gone(pid: u32) -> bool {
    has_exited(pid) && std::fs::read_dir(format!("/proc/{pid}/task")).map_or(0, Iterator::count) <= 1
}

/// Returns the `/proc` directory of this process's thread of that name.
pub(crate) fn own_thread(name: &str) -> Option<PathBuf> {
    let mut threads = std::fs::read_dir("/proc/self/task").ok()?.flatten().map(|entry| entry.path());
    threads.find(|dir| std::fs::read_to_string(dir.join("comm")).is_ok_and(|comm| comm.trim_end() == name))
}

/// Returns whether a thread from [`own_thread`] sleeps in read(2), waiting for input.
pub(crate) fn awaits_input(thread: &Path) -> Option<bool> {
    let read = |file| std::fs::read_to_string(thread.join(file)).ok();
    let reads = read("syscall")?.split_whitespace().next()?.parse() == Ok(libc::SYS_read);
    Some(reads && has_state(&read("status")?, 'S'))
}

/// Returns whether a child process was killed, although it cannot be reaped yet. A thread that invalidates the kernel's caches
/// can wait for a request of the mount, and then exits only once another process serves that.
pub(crate) fn is_dying(pid: u32, reader_prefix: &str) -> bool {
    let is_dying = |text: String| {
        has_state(&text, 'Z') || field(&text, "CoreDumping:").is_some_and(|is| is.trim() == "1")
    };
    // A reader that is still in its call may yet take a request from the queue.
    let is_reading = |task: PathBuf| {
        let text = std::fs::read_to_string(task.join("status")).unwrap_or_default();
        let is_reader = field(&text, "Name:").is_some_and(|name| name.trim().starts_with(reader_prefix));
        is_reader && (has_state(&text, 'R') || has_state(&text, 'S'))
    };
    status(pid).is_some_and(is_dying)
        && std::fs::read_dir(format!("/proc/{pid}/task"))
            .is_ok_and(|tasks| !tasks.flatten().any(|task| is_reading(task.path())))
}

fn has_state(status: &str, state: char) -> bool {
    field(status, "State:").is_some_and(|text| text.trim_start().starts_with(state))
}

/// Returns whether the thread waits for a lock in the kernel, or is hidden.
pub(crate) fn may_be_blocked(pid: u32) -> bool {
    status(pid).is_none_or(|text| has_state(&text, 'D'))
}

/// Returns the CPU time of a thread that is running or runnable. Returns `None` otherwise, or if that is unknown.
pub(crate) fn time_if_running(pid: u32) -> Option<Duration> {
    status(pid).filter(|text| has_state(text, 'R'))?;
    let times = read(pid, "schedstat")?;
    times.split_whitespace().next()?.parse().ok().map(Duration::from_nanos)
}

/// Returns the name of a thread's program, or an empty string if it has exited.
pub(crate) fn name(pid: u32) -> String {
    read(pid, "comm").unwrap_or_default().trim_end().to_owned()
}

/// Returns whether a thread's `status` shows no file table. The kernel detaches it from an exiting thread before it closes the files.
fn parse_has_no_file_table(text: &str) -> bool {
    field(text, "FDSize:").is_some_and(|size| size.trim() == "0")
}

/// Returns the signal because of which the thread is exiting. A thread that exits normally waits until its data is
/// written.
///
/// The ninth field holds the thread's flags. The last one holds its exit status, whose low bits name a signal. The name
/// in the second field can contain spaces and parentheses.
fn parse_fatal_signal(text: &str) -> Option<i32> {
    const PF_EXITING: u64 = 0x4;
    const SIGNAL: u64 = 0x7f;
    let fields = text.rsplit_once(')').map_or("", |(_, fields)| fields);
    let number = |nth| fields.split_whitespace().nth(nth).and_then(|field| field.parse::<u64>().ok());
    let (flags, code) = (number(6).unwrap_or(0), number(49).unwrap_or(0));
    i32::try_from(code & SIGNAL).ok().filter(|signal| flags & PF_EXITING != 0 && *signal != 0)
}

fn status(pid: u32) -> Option<String> {
    read(pid, "status")
}

fn parse_groups(text: &str) -> Option<Vec<u32>> {
    field(text, "Groups:")?.split_whitespace().map(|group| group.parse().ok()).collect()
}

/// Returns whether a thread's `status` shows a pending SIGKILL. The kernel queues one to each thread for any signal that ends a process.
fn parse_killed(text: &str) -> bool {
    const SIGKILL_BIT: u64 = 1 << (libc::SIGKILL - 1);
    pending(text) & SIGKILL_BIT != 0
}

fn parse_deliverable(text: &str) -> u64 {
    pending(text) & !signals(text, "SigBlk:")
}

/// Returns the signals that are pending for the thread or its process.
fn pending(text: &str) -> u64 {
    signals(text, "SigPnd:") | signals(text, "ShdPnd:")
}

fn signals(text: &str, name: &str) -> u64 {
    field(text, name).and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok()).unwrap_or(0)
}

fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(name))
}

/// Returns the total idle time of all CPUs since boot, with a resolution of 10 ms.
pub(crate) fn idle_time() -> Option<Duration> {
    let uptime = std::fs::read_to_string("/proc/uptime").ok()?;
    Duration::try_from_secs_f64(uptime.split_whitespace().nth(1)?.parse().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const STATUS: &str = "Name:\tcat\nFDSize:\t64\nGroups:\t4 24 1000 \nSigPnd:\t0000000000000100\nShdPnd:\t0000000000000000\n";

    #[test]
    fn reads_a_status() {
        assert_eq!(parse_groups(STATUS), Some(vec![4, 24, 1000]));
        assert!(parse_killed(STATUS));
        assert!(!parse_killed(&STATUS.replace("0100", "4000")));
        assert_eq!(parse_deliverable(STATUS), 0x100);
        let blocked = |mask| STATUS.replace("ShdPnd", &format!("SigBlk:\t{mask}\nShdPnd"));
        assert_eq!(parse_deliverable(&blocked("fffffffffffffeff")), 0x100);
        assert_eq!(parse_deliverable(&blocked("0000000000000100")), 0);
        assert!(!parse_has_no_file_table(STATUS));
        assert!(parse_has_no_file_table(&STATUS.replace("64", "0")));
        assert_eq!(parse_groups("Groups:\t \n"), Some(vec![]));
        assert_eq!(parse_groups("Name:\tcat\n"), None);
    }

    #[test]
    fn reads_a_stat() {
        let stat = |flags, code| format!("7 (a (b) c) D 1 7 7 0 -1 {flags} {}{code}", "5 ".repeat(42));
        assert_eq!(parse_fatal_signal(&stat(4_194_316, 9)), Some(9));
        assert_eq!(parse_fatal_signal(&stat(4_194_316, 256)), None, "a normal exit with code 1");
        assert_eq!(parse_fatal_signal(&stat(4_194_304, 9)), None);
        assert_eq!(parse_fatal_signal(""), None);
    }

    #[test]
    fn this_process_is_alive() {
        assert!(groups(std::process::id()).is_some());
        assert!(!killed(std::process::id()));
        assert_eq!(groups(0), None);
    }

    #[test]
    fn threads_share_their_process() {
        let own =
            || process(std::fs::read_link("/proc/thread-self").ok()?.file_name()?.to_str()?.parse().ok()?);
        let other = std::thread::Builder::new().name("other".into()).spawn(own).unwrap().join().unwrap();
        assert!(other.is_some() && other == process(std::process::id()));
        assert_eq!(process(0), None);
    }
}

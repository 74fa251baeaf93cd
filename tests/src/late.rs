//! Imitates an application on a busy machine. Its thread runs some milliseconds after the kernel has the reply to its
//! request, and only then uses the reply or sends the syscall's next request. Without this delay, another client's
//! change falls into that window only once in thousands of calls.

use std::thread;

/// Runs `work` on a thread that must wait for the processor after every wakeup.
///
/// # Panics
/// When `work` panics, or the thread cannot set its processor affinity.
pub fn late<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let in_turns = || {
        take_turns();
        thread::scope(|scope| {
            let work = scope.spawn(work);
            while !work.is_finished() {
                std::hint::spin_loop();
            }
            work.join()
        })
    };
    let done = thread::scope(|scope| scope.spawn(in_turns).join()).flatten();
    done.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Pins this thread and its children to one processor. A woken thread then waits until the running thread's time slice
/// ends.
fn take_turns() {
    // SAFETY: both structures hold only integers, and the calls read no more than their size.
    unsafe {
        let mut cpus: libc::cpu_set_t = std::mem::zeroed();
        libc::CPU_SET(usize::try_from(libc::sched_getcpu()).expect("a processor"), &mut cpus);
        assert_eq!(libc::sched_setaffinity(0, size_of_val(&cpus), &raw const cpus), 0);
        assert_eq!(libc::sched_setscheduler(0, libc::SCHED_BATCH, &std::mem::zeroed()), 0);
    }
}

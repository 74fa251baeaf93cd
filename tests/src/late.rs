//! A program on a busy machine: the kernel has the answer to its request some milliseconds before the program's thread takes it
//! in, or makes the next request of its call. What other mounts do in between is otherwise met once in thousands of calls.

use std::thread;

/// Does `work` on a thread that has to wait for the processor each time that it is woken.
///
/// # Panics
/// When `work` does, or threads may not choose their processor.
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

/// This thread, and those that it starts, share one processor, and one that is woken waits until the other's turn is over.
fn take_turns() {
    // SAFETY: both structures are plain numbers, of which the calls read as much as there is.
    unsafe {
        let mut cpus: libc::cpu_set_t = std::mem::zeroed();
        libc::CPU_SET(usize::try_from(libc::sched_getcpu()).expect("a processor"), &mut cpus);
        assert_eq!(libc::sched_setaffinity(0, size_of_val(&cpus), &raw const cpus), 0);
        assert_eq!(libc::sched_setscheduler(0, libc::SCHED_BATCH, &std::mem::zeroed()), 0);
    }
}

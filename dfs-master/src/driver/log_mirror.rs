//! Serves the log and checkpoint files to the chunk servers that mirror them.
//!
//! Reads run on blocking threads, with limits on concurrency and bytes per second. A server that is refused
//! retries, and `dfs status` shows how far its mirror lags.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use dfs_master::core::ConnId;
use dfs_master::log_transfer::LogView;
use dfs_proto::conn::{Conn, PeerSaid, Responder, Role};
use dfs_proto::control::{LOG_READ_MAX, ListLog, LogFile, ReadLog};
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;
use parking_lot::Mutex;

use super::clock;
use crate::driver::Driver;

/// The limit on concurrent reads. More would only wait for each other, while holding a megabyte each.
const READS_MAX: usize = 4;
/// The transfer limit. It lets ten servers mirror the log of 30,000 creates per second, and is a twentieth of the
/// throughput of a thread that serves requests.
const BYTES_PER_S: u64 = 64 << 20;
const SECOND: u64 = 1_000_000;

/// Limits the concurrency and the rate of log reads.
#[derive(Debug, Default)]
pub(super) struct ReadLimiter {
    running: AtomicUsize,
    /// Never held together with another lock.
    budget: Mutex<Budget>,
}

/// The bytes granted in the second that began at `since`.
#[derive(Debug, Default)]
struct Budget {
    since: Micros,
    granted: u64,
}

impl Budget {
    fn take(&mut self, now: Micros, bytes: u64) -> bool {
        if now.0.saturating_sub(self.since.0) >= SECOND {
            *self = Budget { since: now, granted: 0 };
        }
        let fits = self.granted + bytes <= BYTES_PER_S;
        if fits {
            self.granted += bytes;
        }
        fits
    }
}

/// Counts one request as running.
struct Running(Arc<Driver>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.read_limiter.running.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Driver {
    /// Serves [`ListLog`] and [`ReadLog`].
    pub(super) fn mirror_request(self: &Arc<Driver>, conn: &Conn, frame: &Frame, reply: Responder) {
        let PeerSaid::Hello(hello) = &conn.peer().said else { return };
        if !matches!(hello.role, Role::ChunkServer | Role::Tool | Role::Master) {
            return reply.fail(Status::WrongRole, "only masters, chunk servers and tools may read the log");
        }
        if !self.lock().core.may_read_log(ConnId(conn.id())) {
            return reply.fail(Status::Access, "this server is not one of the chosen log mirrors");
        }
        let header = frame.header;
        if header.op == Op::ListLog {
            match frame.decode::<ListLog>() {
                Ok(ListLog {}) => self
                    .on_thread(reply, move |driver, log| log.list(&driver.disk, &driver.identity, &header)),
                Err(error) => reply.fail(Status::Malformed, &error.to_string()),
            }
            return;
        }
        match frame.decode::<ReadLog>() {
            Ok(read) if read.len > LOG_READ_MAX => reply.fail(Status::TooLarge, "log read exceeds 1 MiB"),
            // A lagging member may be needed for a quorum, so neither the budget nor a hold applies. It verifies the file.
            Ok(read @ ReadLog { file: LogFile::Snapshot(_), .. }) if hello.role == Role::Master => {
                self.on_thread(reply, move |driver, log| log.read_for_member(&driver.disk, &header, &read));
            }
            Ok(read) => {
                let granted = self.read_limiter.budget.lock().take(clock::now().mono, u64::from(read.len));
                if granted {
                    self.on_thread(reply, move |driver, log| log.read(&driver.disk, &header, &read));
                } else {
                    reply.fail(Status::Overloaded, "log transfer limit reached");
                }
            }
            Err(error) => reply.fail(Status::Malformed, &error.to_string()),
        }
    }

    fn on_thread(
        self: &Arc<Driver>,
        reply: Responder,
        work: impl FnOnce(&Driver, LogView) -> Outgoing + Send + 'static,
    ) {
        let before = self.read_limiter.running.fetch_add(1, Ordering::Relaxed);
        let running = Running(Arc::clone(self));
        if before >= READS_MAX {
            return reply.fail(Status::Overloaded, "log transfer limit reached");
        }
        self.runtime.spawn_blocking(move || reply.send(work(&running.0, running.0.log_view())));
    }

    fn log_view(&self) -> LogView {
        let inner = self.lock();
        // After a write failure, only the next recovery can tell where the log ends.
        let copyable = if inner.failed.is_some() { Err(Status::Hold) } else { inner.core.copyable() };
        LogView::new(copyable, &inner.log)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budget_limits_bytes_per_second() {
        let mut budget = Budget::default();
        let (now, most) = (Micros(5_000_000), u64::from(LOG_READ_MAX));
        assert!((0..BYTES_PER_S / most).all(|_| budget.take(now, most)));
        assert!(!budget.take(Micros(now.0 + SECOND - 1), most));
        assert!(budget.take(Micros(now.0 + SECOND), most));
    }
}

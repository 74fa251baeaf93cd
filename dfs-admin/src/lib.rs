//! The admin port of a daemon: an HTTP server on its own thread, with `/healthz`, `/readyz`, `/metrics` and the routes
//! that the daemon adds. In a secure cluster it also serves TLS, and checks each request's ticket ([`Caller`]).
//!
//! Invariants:
//! - No route changes the cluster.
//! - Every wait for the daemon has a timeout, so a daemon that hangs is reported as such.
//! - [`Histogram`] and [`Count`] are relaxed atomics, so hot paths take no lock, allocate nothing and read no clock.
//! - No ticket appears in a log or an error message.

mod access;
mod denied;
mod pem;
mod stream;
mod ticket;
pub mod clock;
mod args;
mod count;
mod histogram;
mod ops;
mod runtime;
mod page;
mod host;
mod listen;
mod serve;

use std::future::Future;
use std::pin::Pin;

pub use access::Caller;
pub use args::{AdminArgs, BadAdmin};
pub use count::Count;
pub use denied::Denied;
pub use histogram::{Histogram, Tally};
pub use ops::{OpTimes, op_name};
pub use page::{MetricsWriter, Page, number, state};
pub use pem::certificate_pem;
pub use runtime::DaemonRuntime;
pub use serve::{Bound, secured};
pub use ticket::{Claims, Purpose, TICKET_MAX, this_process};

/// A daemon's reply, computed on its own runtime. An error is a message for people.
pub type HttpReply<T> = Pin<Box<dyn Future<Output = Result<T, String>> + Send>>;

/// The interface of a daemon to its admin port. The futures run on the daemon's own runtime, so `/healthz` also tests
/// that the runtime makes progress.
pub trait Daemon: Send + Sync + 'static {
    /// Checks that the main loop runs. An error gives the reason.
    fn alive(&self) -> HttpReply<()>;

    /// Checks that the daemon can do its work. An error gives the reason and advice.
    fn ready(&self) -> HttpReply<()>;

    /// Returns a snapshot of the daemon's metrics.
    fn metrics(&self) -> HttpReply<MetricsWriter>;
}

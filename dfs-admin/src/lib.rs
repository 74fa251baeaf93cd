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
mod inside;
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
pub use inside::Inside;
pub use ops::{OpTimes, op_name};
pub use page::{Figures, Page, number, state};
pub use pem::certificate_pem;
pub use serve::{Bound, secured};
pub use ticket::{Claims, Purpose, TICKET_MAX};

/// What a daemon answers, on its own runtime; an error is in words, for people.
pub type Answer<T> = Pin<Box<dyn Future<Output = Result<T, String>> + Send>>;

/// A daemon, as its admin port sees it. The futures run on the daemon's own runtime: that they are answered at all is
/// what `/healthz` asks.
pub trait Daemon: Send + Sync + 'static {
    /// Whether its main loop goes on; why not.
    fn alive(&self) -> Answer<()>;

    /// Whether it does its work; why not, and what to do.
    fn ready(&self) -> Answer<()>;

    /// Its figures at this moment.
    fn figures(&self) -> Answer<Figures>;
}

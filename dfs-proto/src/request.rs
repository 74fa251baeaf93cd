//! Operations, and the request and reply types that are bound to them.
//!
//! A client's request that changes the master's logged state is a *mutation*. Its frame carries the session's
//! [`RequestId`](crate::ids::RequestId). The master caches the reply under that ID until the client confirms its
//! arrival, so a repeated request takes effect once.

pub mod columns;
mod macros;
mod table;

use serde::Serialize;
use serde::de::DeserializeOwned;

use self::columns::Retry;
pub use self::table::{CommandOp, DelayedOp, InodeOp, Op, PathOp};

/// A MessagePack message with its reply.
pub trait Request: Serialize + DeserializeOwned + Send + Sync + std::fmt::Debug + 'static {
    /// Its operation.
    const OP: Op;
    /// Whether it is a mutation, and so carries a request ID.
    const MUTATION: bool = matches!(Self::OP.row().retry, Retry::Mutation);
    /// The reply's body if the status is `Ok`.
    type Reply: Serialize + DeserializeOwned + Send + std::fmt::Debug + 'static;
}

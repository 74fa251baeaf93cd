//! Operator to master: status, policy, checks and administrative commands.
//!
//! These types are also the schema of `dfs --json` and `/api/v1`, so their field names are a released interface.
//! [`InFlight`] is the exception to the direction: every process serves it.

mod cluster;
mod conflicts;
mod damage;
mod disks;
mod events;
mod fsck;
mod goal;
mod in_flight;
mod policy;
mod scrub;
mod sessions;
mod storage;
mod unknown;

pub use cluster::*;
pub use conflicts::*;
pub use damage::*;
pub use disks::*;
pub use events::*;
pub use fsck::*;
pub use goal::*;
pub use in_flight::*;
pub use policy::*;
pub use scrub::*;
pub use sessions::*;
pub use storage::*;
pub use unknown::*;

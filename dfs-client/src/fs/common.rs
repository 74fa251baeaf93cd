//! Rules that the path API shares with dfs-fuse, so that both behave alike. Not a stable interface.
//!
//! May use the public API of [`Client`](crate::Client) only.

mod errno;
mod flags;
mod permission;
mod privileges;
mod setup;
mod time;

pub use errno::{errno, link_errno};
pub use flags::{check_write, current_attr, flags_of};
pub use permission::{READ, SEARCH, WRITE, permits, permits_with};
pub use privileges::{GROUP_EXECUTE, SETGID, SETUID, prepare_write, without_privileges};
pub use setup::{client_setup, explain, lookup_failure, successor_setup};
pub use time::{to_system_time, to_timespec};

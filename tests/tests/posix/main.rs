//! POSIX and Linux semantics as one application sees them.
//!
//! Tests use the production configuration, unless they restart the master, need special options, or also run under
//! emulation (`scripts/kernel/tests.txt`), where a group starts too slowly.

mod acl;
mod blocked_proc;
mod boundaries;
mod descriptors;
mod exec;
mod linux;
mod lock_lifetime;
mod mapped_stores;
mod mounted;
mod offsets;
mod space;
mod times;

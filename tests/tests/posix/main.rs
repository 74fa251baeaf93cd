//! POSIX and Linux semantics as one application sees them.

mod acl;
mod boundaries;
mod descriptors;
mod exec;
mod linux;
mod lock_lifetime;
mod mounted;
mod space;
mod times;

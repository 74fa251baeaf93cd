//! Host integration for dfs's programs, independent of the cluster: options from a file or the command line
//! ([`settings`]), the service manager ([`notify`], [`reload`]), logging ([`logging`]), memory ([`memory`], [`memory_limit`]),
//! the allocator ([`heap`]), the kernel's features ([`kernel`]), descriptors that outlive a process ([`fd_store`]), and
//! manual pages and completions for packages ([`pages`]). It finds the disks under a directory ([`devices`]) and their
//! [`encryption`]. It also has the options that `dfs` passes on to `dfs-master` ([`master_options`]).

mod clock;
pub mod descriptors;
pub mod devices;
pub mod encryption;
pub mod fd_store;
pub mod fstab;
pub mod heap;
pub mod kernel;
pub mod logging;
pub mod master_options;
pub mod memory;
pub mod memory_limit;
pub mod mount_cache;
pub mod mount_point;
pub mod mount_status;
pub mod mountinfo;
pub mod notify;
pub mod pages;
pub mod profile;
pub mod reload;
pub mod settings;
pub mod sockets;

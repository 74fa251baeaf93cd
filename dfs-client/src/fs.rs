//! Files and directories by path, modelled on [`std::fs`] and `tokio::fs`. The [crate's root](crate) has an example.

// This module does the work that the kernel does for a mount: it resolves paths, checks the permissions that the master
// does not, and releases handles. It may use only the public API of `Client`.

#[doc(hidden)]
pub mod common;

mod access;
mod atomic;
mod cache;
mod connect;
mod credentials;
mod dir;
mod error;
mod file;
mod filesystem;
mod flags;
mod hide;
mod inspect;
mod links;
mod listing;
mod metadata;
mod open;
mod resolve;
mod session;
mod sorted;
mod space;
mod upload;
mod view;
mod xattr;

pub use std::fs::Permissions;

pub use bytes::Bytes;

pub use crate::ChunkLocation;
pub use atomic::{Condition, PublishOptions};
pub use connect::ConnectOptions;
pub use credentials::Credentials;
pub use dir::{DirBuilder, DirEntry, ReadDir};
pub use error::{Error, Result};
pub use file::File;
pub use filesystem::Filesystem;
pub use metadata::{FileType, Metadata};
pub use open::OpenOptions;
pub use sorted::{KeyPage, KeyRange};
pub use space::Space;

//! The files of a secure cluster: credentials, their default locations, and the certificate authority (CA).
//!
//! The protocol and TLS are in `dfs-proto`, which does no file I/O.

mod authority;
pub mod certificate;
mod credential_file;
pub mod dev_cluster;
mod join;
mod master_files;
pub mod paths;
pub mod secret_file;
pub mod text;

pub use authority::Authority;
pub use credential_file::{CredentialFile, NONE, keyring};
pub use join::{Joined, join};
pub use master_files::{MasterFiles, Provision};

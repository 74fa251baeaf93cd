//! Backup, and recovery from a loss of metadata.

mod backup;
mod from_servers;
mod hold;
mod rebuild;

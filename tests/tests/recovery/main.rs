//! Backup, and recovery from a loss of metadata.

mod backup;
mod from_servers;
mod group;
mod hold;
mod rebuild;

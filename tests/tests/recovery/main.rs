//! Backup, and recovery from a loss of metadata.

mod backup;
mod clean;
mod from_servers;
mod group;
mod hold;
mod rebuild;

//! Command lines, configuration, addresses and service integration.

mod addresses;
mod cli;
mod daemons;
mod dev;
mod membership;
mod master_options;
mod mount_helper;
mod service;
mod typed_files;

//! `dfs-csi`: the Container Storage Interface (CSI) driver. `docs/design/csi.md` describes the design.
//!
//! Invariants:
//! - Neither process has lasting state of its own. The controller's is in the export, and the node's in the mount table
//!   and in the export's records of writers.
//! - Each call takes effect in one atomic step, so it can be repeated after a crash.
//! - Only a directory of a dfs mount that has just responded is published.

mod capability;
mod config;
mod controller;
mod identity;
mod layout;
mod node;
mod operations;
mod probe;
mod proto;
mod registration;
mod registry;
mod server;

use std::io::Write;

use clap::Parser;
use dfs_daemon::logging;
use dfs_proto::words::printable;
use rustix::fs::Mode;

use crate::config::Command;

fn main() {
    let result = run(Command::parse());
    if let Err(error) = &result {
        drop(writeln!(std::io::stderr(), "dfs-csi: {}", printable(&format!("{error:#}"))));
    }
    // A thread that is blocked in a hung mount outlives the exit, and would keep the sockets and the stored descriptors open.
    // SAFETY: the process ends right after its descriptors are closed, without running any destructor.
    unsafe {
        libc::syscall(libc::SYS_close_range, 3, u32::MAX, 0);
        libc::_exit(result.is_err().into())
    }
}

fn run(command: Command) -> anyhow::Result<()> {
    dfs_daemon::reload::ignore_hangup();
    logging::start(&logging::Target::Stderr, "info")?;
    // The sockets have no other access control.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let result = match command {
        Command::Controller(args) => runtime.block_on(server::run_controller(args)),
        Command::Node(args) => runtime.block_on(server::run_node(args)),
        Command::Probe(args) => runtime.block_on(probe::run(args)),
    };
    // Threads may be blocked in a hung mount.
    runtime.shutdown_background();
    result
}

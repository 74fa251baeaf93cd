//! `dfs-gateway`: serves the files of a cluster over S3, WebHDFS and a web interface.
//!
//! The master trusts the user IDs that a client sends, so the gateway is the security boundary. Invariants:
//! - A request reaches user files only through [`accounts::User::fs`], which has the account's credentials and root.
//! - All lasting state is in the state directory, which that handle cannot see.
//! - An upload is acknowledged only after its data and its name are durable.

mod admin;
mod conditions;
mod config;
mod gateway;
mod metrics;
mod run;
mod s3;
mod server;
mod staging;
mod transfer;
mod web;
mod webhdfs;

use std::io::Write;
use std::process::ExitCode;

use clap::CommandFactory;
use dfs_accounts::{accounts, clock, password, secret, shares, state, tools};
use dfs_daemon::settings::Settings;
use dfs_daemon::{descriptors, logging, pages, reload};
use dfs_proto::words::printable;

use crate::config::Config;

/// The exit code of a wrong configuration, after which systemd does not restart the gateway.
const NO_RESTART: u8 = 2;
/// The most free bytes that a worker's arena keeps: the read-ahead of four downloads. Without them, page faults on those
/// buffers take a sixth of a download's processor time.
const HEAP_SPARE_MAX: i32 = 32 << 20;
/// Two buffers, which is what glibc would choose.
const HEAP_SPARE_MIN: i32 = 2 << 20;

fn main() -> ExitCode {
    reload::ignore_hangup();
    if let Some(code) = web::thumbnail::worker::run_if_named() {
        return code;
    }
    match pages::generate_if_requested(|| vec![Config::command()]) {
        Ok(false) => {}
        Ok(true) => return ExitCode::SUCCESS,
        Err(error) => return fail(&error.into()),
    }
    let read = match Settings::<Config>::read(std::env::args_os().collect(), None) {
        Ok(read) => read,
        Err(wrong) => return wrong.report("dfs-gateway"),
    };
    if let Err(error) = read.args.check() {
        _ = fail(&error);
        return ExitCode::from(NO_RESTART);
    }
    if let Some(printed) = read.printed {
        print!("{printed}");
        return ExitCode::SUCCESS;
    }
    start(read.args, read.settings).map_or_else(|error| fail(&error), |()| ExitCode::SUCCESS)
}

fn start(config: Config, settings: Settings<Config>) -> anyhow::Result<()> {
    logging::start(&logging::Target::Stderr, &config.file.log_level)?;
    dfs_daemon::kernel::Kernel::running().admit(&[])?;
    descriptors::init();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    // Together, the arenas keep no more than the cache may hold.
    let share = i32::try_from(config.cache_size / runtime.metrics().num_workers() as u64).unwrap_or(i32::MAX);
    dfs_daemon::heap::configure(share.clamp(HEAP_SPARE_MIN, HEAP_SPARE_MAX));
    reload::on_hangup(runtime.handle(), settings, str::to_owned);
    let result = runtime.block_on(run::run(config));
    runtime.shutdown_background();
    result
}

fn fail(error: &anyhow::Error) -> ExitCode {
    drop(writeln!(std::io::stderr(), "dfs-gateway: {}", printable(&format!("{error:#}"))));
    ExitCode::FAILURE
}

//! Reloads the configuration file on SIGHUP. Options that can change at run time are applied, and the log names those
//! that need a restart.

use clap::Parser;
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};

use crate::settings::{Change, Settings};
use crate::{logging, notify};

/// The option that takes effect without a restart in every program.
const LOG_LEVEL: &str = "log-level";

/// Keeps SIGHUP from ending this process and its children while they have no handler for it.
pub fn ignore_hangup() {
    // SAFETY: the call installs no handler.
    unsafe { libc::signal(libc::SIGHUP, libc::SIG_IGN) };
}

/// Handles SIGHUP until the process exits. Without a configuration file, the signal is only logged.
pub fn on_hangup<T: Parser + Send + 'static>(
    runtime: &Handle,
    settings: Settings<T>,
    level: impl Fn(&str) -> String + Send + 'static,
) {
    on_hangup_with(runtime, settings, level, (&[], drop));
}

/// Like [`on_hangup`], for a program that applies the options `keys` itself. `take` gets all options after each signal, also
/// if they are unchanged or there is no file.
pub fn on_hangup_with<T: Parser + Send + 'static>(
    runtime: &Handle,
    mut settings: Settings<T>,
    level: impl Fn(&str) -> String + Send + 'static,
    (keys, take): (&'static [&'static str], impl Fn(T) + Send + 'static),
) {
    let _inside = runtime.enter();
    let mut hangup = match signal(SignalKind::hangup()) {
        Ok(hangup) => hangup,
        Err(error) => return log::error!("cannot install the SIGHUP handler: {error}"),
    };
    runtime.spawn(async move {
        while hangup.recv().await.is_some() {
            notify::reloading();
            reload(&mut settings, &level, keys).into_iter().for_each(&take);
            notify::reloaded();
        }
    });
}

/// Returns the options, unless they are invalid.
fn reload<T: Parser>(settings: &mut Settings<T>, level: impl Fn(&str) -> String, own: &[&str]) -> Option<T> {
    let read = settings.read_again();
    let (args, changes) =
        read.inspect_err(|wrong| log::error!("SIGHUP: {wrong}; keeping the current configuration")).ok()?;
    let Some(path) = settings.path().map(|path| path.display().to_string()) else {
        log::info!("SIGHUP: no configuration file to reload (see --config)");
        return Some(args);
    };
    if changes.is_empty() {
        log::info!("SIGHUP: {path} is unchanged");
    }
    for change in changes {
        if own.contains(&change.key.as_str()) {
            log::info!("SIGHUP: {path}: applying {} = {}", change.key, change.to);
            settings.mark_applied(&change);
        } else {
            apply(settings, &change, &path, &level);
        }
    }
    Some(args)
}

fn apply<T: Parser>(settings: &mut Settings<T>, change: &Change, path: &str, level: impl Fn(&str) -> String) {
    let Change { key, from, to } = change;
    if key != LOG_LEVEL {
        return log::warn!("SIGHUP: {path}: {key} = {to} needs a restart; the current value is {from}");
    }
    match logging::change(&level(to.trim_matches('"'))) {
        Ok(true) => {
            settings.mark_applied(change);
            log::info!("SIGHUP: {path}: {key} = {to} applied; it was {from}");
        }
        Ok(false) => log::warn!("SIGHUP: {path}: {key} = {to} is overridden by RUST_LOG"),
        Err(wrong) => log::error!("SIGHUP: {path}: {wrong}"),
    }
}

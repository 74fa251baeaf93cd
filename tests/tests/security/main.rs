//! Secure clusters: commands, roles, exports, key renewal and the traffic on the network.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]
#![allow(clippy::disallowed_methods, reason = "tests write files and read the clock")]

mod cli;
mod data;
mod exports;
mod log_mirrors;
mod ops;
mod protocol;
mod renewal;
mod roles;
mod web;
mod wire;

/// Polls `is_done` for up to a minute.
fn wait_until(what: &str, mut is_done: impl FnMut() -> bool) {
    for _ in 0..2400 {
        if is_done() {
            return;
        }
        std::thread::sleep(std::time::Duration::from_millis(25));
    }
    panic!("not within a minute: {what}");
}

//! How far a command is that takes time: one line on the standard error where that is a terminal, gone when it is dropped. Who
//! reads lines from a pipe is not told.

use std::borrow::Cow;
use std::fmt::Write;
use std::path::Path;
use std::time::Duration;

use dfs_proto::words::printable;
use indicatif::{HumanDuration, ProgressBar, ProgressState, ProgressStyle};

/// As often as an eye sees it turn.
const TURN: Duration = Duration::from_millis(100);

/// Something that is waited for, without a known end.
const WAITING: &str = "{spinner} {msg} ({elapsed})";
/// Things that are counted.
const COUNTED: &str = "{spinner} {msg} [{bar:30}] {human_pos} of {human_len}{left}";
/// Bytes.
const BYTES: &str = "{spinner} {msg} [{bar:30}] {binary_bytes} of {binary_total_bytes}{left}";

#[derive(Debug)]
pub(crate) struct Progress(ProgressBar);

impl Progress {
    /// Until it is dropped.
    pub(crate) fn show(what: impl Into<Cow<'static, str>>) -> Progress {
        Progress::new(what, WAITING, 0)
    }

    /// `all` things, none of them done yet.
    pub(crate) fn of(what: impl Into<Cow<'static, str>>, all: u64) -> Progress {
        Progress::new(what, COUNTED, all)
    }

    /// The same of bytes.
    pub(crate) fn of_bytes(what: impl Into<Cow<'static, str>>, all: u64) -> Progress {
        Progress::new(what, BYTES, all)
    }

    fn new(what: impl Into<Cow<'static, str>>, template: &str, all: u64) -> Progress {
        // It draws on the standard error, and nothing where that is no terminal.
        let bar = ProgressBar::new(all);
        bar.set_style(style(template));
        bar.set_message(printable(&what.into()).into_owned());
        bar.enable_steady_tick(TURN);
        Progress(bar)
    }

    /// Whether somebody sees it.
    pub(crate) fn is_seen(&self) -> bool {
        !self.0.is_hidden()
    }

    /// So much is done.
    pub(crate) fn at(&self, done: u64) {
        self.0.set_position(done);
    }

    /// So much is done, of so much, which was not known before.
    pub(crate) fn at_of(&self, done: u64, all: u64) {
        self.0.set_style(style(COUNTED));
        self.0.set_length(all);
        self.0.set_position(done);
    }

    /// It is at something else now, or says more of it.
    pub(crate) fn say(&self, what: impl Into<Cow<'static, str>>) {
        self.0.set_message(printable(&what.into()).into_owned());
    }

    /// A line that stays, above.
    pub(crate) fn print(&self, line: &str) {
        self.0.suspend(|| println!("{line}"));
    }
}

fn style(template: &str) -> ProgressStyle {
    // A test reads the templates.
    let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    style.progress_chars("=> ").with_key("left", |state: &ProgressState, out: &mut dyn Write| {
        // Nothing is known before something is done.
        if state.pos() > 0 {
            let _ = write!(out, ", {} remaining", HumanDuration(state.eta()));
        }
    })
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

/// Bytes of the files below `dir`, as far as they are there.
pub(crate) fn bytes_in(dir: &Path) -> u64 {
    let of = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(meta) if meta.is_dir() => bytes_in(&entry.path()),
        Ok(meta) => meta.len(),
        Err(_) => 0,
    };
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(of).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_templates_are_ones() {
        for template in [WAITING, COUNTED, BYTES] {
            assert!(ProgressStyle::with_template(template).is_ok(), "{template}");
        }
    }
}

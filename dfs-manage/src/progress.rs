//! A progress line on standard error. It is drawn only on a terminal, and cleared when it is dropped.

use std::borrow::Cow;
use std::fmt::Write;
use std::time::Duration;

use dfs_proto::words::printable;
use indicatif::{HumanDuration, ProgressBar, ProgressState, ProgressStyle};

/// The spinner's redraw interval.
const TICK: Duration = Duration::from_millis(100);

/// The template for a wait of unknown length.
const WAITING: &str = "{spinner} {msg} ({elapsed})";
/// The template for a count of items.
const COUNTED: &str = "{spinner} {msg} [{bar:30}] {human_pos} of {human_len}{left}";
/// The template for a count of bytes.
const BYTES: &str = "{spinner} {msg} [{bar:30}] {binary_bytes} of {binary_total_bytes}{left}";

#[derive(Debug)]
pub struct Progress(ProgressBar);

impl Progress {
    /// Shows a spinner.
    pub fn show(message: impl Into<Cow<'static, str>>) -> Progress {
        Progress::new(message, WAITING, 0)
    }

    /// Shows a bar for `total` items.
    pub fn of(message: impl Into<Cow<'static, str>>, total: u64) -> Progress {
        Progress::new(message, COUNTED, total)
    }

    /// Shows a bar for `total` bytes.
    pub fn of_bytes(message: impl Into<Cow<'static, str>>, total: u64) -> Progress {
        Progress::new(message, BYTES, total)
    }

    fn new(message: impl Into<Cow<'static, str>>, template: &str, total: u64) -> Progress {
        // indicatif draws on standard error, and only if that is a terminal.
        let bar = ProgressBar::new(total);
        bar.set_style(style(template));
        bar.set_message(printable(&message.into()).into_owned());
        bar.enable_steady_tick(TICK);
        Progress(bar)
    }

    pub fn is_visible(&self) -> bool {
        !self.0.is_hidden()
    }

    /// Sets the amount that is done.
    pub fn at(&self, done: u64) {
        self.0.set_position(done);
    }

    /// Sets the amount that is done, and a total that was not known at the start.
    pub fn at_of(&self, done: u64, total: u64) {
        self.0.set_style(style(COUNTED));
        self.0.set_length(total);
        self.0.set_position(done);
    }

    /// Replaces the message.
    pub fn say(&self, message: impl Into<Cow<'static, str>>) {
        self.0.set_message(printable(&message.into()).into_owned());
    }

    /// Prints a permanent line above the progress line.
    pub fn print(&self, line: &str) {
        self.0.suspend(|| println!("{line}"));
    }
}

fn style(template: &str) -> ProgressStyle {
    // A test checks that the templates are valid.
    let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    style.progress_chars("=> ").with_key("left", |state: &ProgressState, out: &mut dyn Write| {
        // There is no estimate before the first progress.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn templates_are_valid() {
        for template in [WAITING, COUNTED, BYTES] {
            assert!(ProgressStyle::with_template(template).is_ok(), "{template}");
        }
    }
}

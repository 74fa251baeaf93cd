//! Parses the storage settings of a file or directory: its class and its cold layout.

use std::time::Duration;

use anyhow::ensure;
use dfs_proto::admin::{CLASS_MAX, Cold, Setting};
use dfs_proto::coding::{BadCode, Code};
use dfs_proto::values::{self, BadValue};

/// The options of `dfs goal set`. The CSI driver fills them from the parameters of a class.
#[derive(Debug, Default, clap::Args)]
#[command(about = None, long_about = None)]
pub struct Options {
    /// Prefer the chunk servers with the label class=CLASS, or `any` for no preference. If omitted, the class is kept
    #[arg(long, value_name = "CLASS|any", value_parser = class)]
    pub class: Option<Class>,
    /// Erasure-code cold chunks with K data and M parity fragments, such as 4+2, or `off` to convert them back to
    /// replicas. If omitted, the cold layout is kept
    #[arg(long, value_name = "K+M|off", value_parser = layout)]
    pub cold: Option<Layout>,
    /// Time since a file's last change after which it is cold, such as 12h; 0 means as soon as it is written
    /// [default: 7d]
    #[arg(long, value_name = "DURATION", requires = "cold", value_parser = age)]
    pub cold_after: Option<Duration>,
    /// Class of the fragments [default: the file's class]
    #[arg(long, value_name = "CLASS", requires = "cold", value_parser = class)]
    pub cold_class: Option<Class>,
}

/// A class as given. `None` is `any`.
#[derive(Clone, Debug)]
pub struct Class(pub Option<String>);

/// A cold layout as given. `None` is `off`.
#[derive(Clone, Copy, Debug)]
pub struct Layout(Option<Code>);

/// Parses a class.
///
/// # Errors
/// If it is empty, too long or a list.
pub fn class(text: &str) -> anyhow::Result<Class> {
    ensure!(!text.is_empty() && !text.contains(['=', ',']), "name one class, such as ssd, or use any");
    ensure!(text.len() <= CLASS_MAX, "a class has at most {CLASS_MAX} bytes");
    Ok(Class((!text.eq_ignore_ascii_case("any")).then(|| text.to_owned())))
}

/// Parses a cold layout.
///
/// # Errors
/// If it is neither a valid K+M nor `off`.
pub fn layout(text: &str) -> Result<Layout, BadCode> {
    if text.eq_ignore_ascii_case("off") { Ok(Layout(None)) } else { text.parse().map(Some).map(Layout) }
}

/// Parses an age. Only 0 needs no unit, because `7` is more likely to mean days than seconds.
///
/// # Errors
/// If it is not a duration with a unit.
pub fn age(text: &str) -> Result<Duration, BadValue> {
    if text.trim() == "0" { Ok(Duration::ZERO) } else { values::duration(text, None) }
}

impl Options {
    /// Returns the settings that the options name.
    ///
    /// # Errors
    /// If they contradict each other.
    pub fn changes(&self) -> anyhow::Result<Vec<Setting>> {
        let has_details = self.cold_after.is_some() || self.cold_class.is_some();
        ensure!(
            !(has_details && matches!(self.cold, Some(Layout(None)))),
            "--cold off takes neither --cold-after nor --cold-class"
        );
        let cold = |code| Cold {
            code,
            after_s: self.cold_after.map_or(Cold::DEFAULT_AFTER_S, |after| after.as_secs()),
            class: self.cold_class.clone().and_then(|class| class.0),
        };
        let class = self.class.clone().map(|class| Setting::Class(class.0));
        Ok(class.into_iter().chain(self.cold.map(|layout| Setting::Cold(layout.0.map(cold)))).collect())
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn changes(options: &str) -> Result<String, String> {
        #[derive(Parser)]
        struct Line {
            #[command(flatten)]
            options: Options,
        }
        let line = Line::try_parse_from(std::iter::once("set").chain(options.split(' ')))
            .map_err(|error| error.to_string())?;
        let changes = line.options.changes().map_err(|error| error.to_string())?;
        Ok(changes.iter().map(Setting::to_string).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn options_change_only_what_they_name() {
        for (options, expected) in [
            ("--class ssd", "--class ssd"),
            ("--class ANY --cold OFF", "--class any --cold off"),
            ("--cold 4+2", "--cold 4+2 --cold-after 7d"),
            ("--cold 8+3 --cold-after 0 --cold-class hdd", "--cold 8+3 --cold-after 0s --cold-class hdd"),
        ] {
            assert_eq!(changes(options).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn unclear_options_are_refused() {
        for (options, expected) in [
            ("--cold 4+2 --cold-after 7", "missing a unit"),
            ("--cold-after 1d", "--cold <K+M|off>"),
            ("--cold off --cold-after 1d", "takes neither"),
            ("--cold 4", "K+M, such as 4+2"),
            ("--cold 14+3", "must not exceed 16"),
            ("--class=", "name one class"),
        ] {
            assert!(changes(options).unwrap_err().contains(expected), "{options}: {:?}", changes(options));
        }
    }
}

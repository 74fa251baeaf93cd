//! Sets up the log's target, format and filter.
//!
//! The target is standard error, a file or syslog. Lines on standard error carry the journal's levels if it leads to
//! the journal, and a timestamp otherwise. A line consists of a message, `key=value` fields, and `request=` with the ID
//! of the application request that caused it. The filter can change at run time. `RUST_LOG` always overrides it.

mod syslog;

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use dfs_proto::trace;
use dfs_proto::words::printable;
use env_filter::Filter;
use env_logger::fmt::Formatter;
use env_logger::{Builder, Logger, TimestampPrecision};
use log::kv::{self, Key, Source, Value, VisitSource};
use log::{Level, LevelFilter, Log, Metadata, Record};
use parking_lot::RwLock;

pub use syslog::log_line as to_syslog;

/// Overrides all filters.
const VARIABLE: &str = "RUST_LOG";

/// Set by systemd to `DEVICE:INODE` of the stream that leads to the journal.
const JOURNAL: &str = "JOURNAL_STREAM";

/// The destination of log lines.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Target {
    /// Standard error, with the journal's levels if it leads there.
    Stderr,
    File(PathBuf),
    /// Syslog under this program name, for a process without a usable standard error. With systemd, it leads to the
    /// journal too.
    Syslog(&'static std::ffi::CStr),
}

/// A failure to configure logging.
#[derive(Debug, thiserror::Error)]
pub enum LoggingError {
    #[error("{0}")]
    Filter(String),
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("logging was started twice")]
    Twice,
}

static LOGGER: OnceLock<Switchable> = OnceLock::new();

/// A logger whose filter can be replaced.
struct Switchable {
    /// Formats and writes every record, without filtering.
    inner: RwLock<Logger>,
    filter: RwLock<Filter>,
    /// The value of `RUST_LOG` at startup.
    fixed: Option<String>,
}

impl Log for Switchable {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        self.filter.read().enabled(metadata)
    }

    fn log(&self, record: &Record<'_>) {
        if self.filter.read().matches(record) {
            // Messages contain names that users and peers chose.
            let text = record.args().to_string();
            self.inner.read().log(&record.to_builder().args(format_args!("{}", printable(&text))).build());
        }
    }

    fn flush(&self) {
        self.inner.read().flush();
    }
}

/// Starts logging. `filter` is a level, or a comma-separated list of `module=level`.
///
/// # Errors
/// If the filter is invalid, the file cannot be opened, or logging was already started.
pub fn start(target: &Target, filter: &str) -> Result<(), LoggingError> {
    let fixed = std::env::var(VARIABLE).ok().filter(|text| !text.is_empty());
    let filter = parse(fixed.as_deref().unwrap_or(filter)).map_err(LoggingError::Filter)?;
    let level = filter.filter();
    let switchable = Switchable { inner: RwLock::new(inner(target)?), filter: RwLock::new(filter), fixed };
    LOGGER.set(switchable).map_err(|_| LoggingError::Twice)?;
    log::set_logger(LOGGER.wait()).map_err(|_| LoggingError::Twice)?;
    log::set_max_level(level);
    Ok(())
}

/// Replaces the filter. Returns whether it took effect, which it does not if `RUST_LOG` overrides it.
///
/// # Errors
/// If the filter is invalid. The previous one then stays in effect.
pub fn change(filter: &str) -> Result<bool, LoggingError> {
    let filter = parse(filter).map_err(LoggingError::Filter)?;
    let Some(logger) = LOGGER.get().filter(|logger| logger.fixed.is_none()) else { return Ok(false) };
    log::set_max_level(filter.filter());
    *logger.filter.write() = filter;
    Ok(true)
}

/// Continues the log in the file that now has this path.
///
/// # Errors
/// If it cannot be opened. The previous file then stays in use.
pub fn reopen(path: &Path) -> Result<(), LoggingError> {
    let opened = inner(&Target::File(path.to_owned()))?;
    if let Some(logger) = LOGGER.get() {
        *logger.inner.write() = opened;
    }
    Ok(())
}

/// Appends one line to a log file without starting the process's logger, which a later fork can then still start.
///
/// # Errors
/// If the file cannot be opened.
pub fn to_file(path: &Path, level: Level, module: &str, line: &str) -> Result<(), LoggingError> {
    let (logger, line) = (inner(&Target::File(path.to_owned()))?, printable(line));
    logger.log(&Record::builder().level(level).target(module).args(format_args!("{line}")).build());
    Ok(())
}

/// Validates a filter for clap, and returns it unchanged.
pub(crate) fn check(text: &str) -> Result<String, String> {
    parse(text).map(|_| text.to_owned())
}

fn parse(text: &str) -> Result<Filter, String> {
    let message = |wrong: &dyn Display| {
        format!("invalid log filter {text:?} ({wrong}); use a level such as info, or info,dfs_client=debug")
    };
    // The parser would treat a misspelt level as a module name.
    let lone = text.split([',', '/']).map(str::trim).find(|word| {
        !word.is_empty() && !word.contains(['=', ':', '_']) && word.parse::<LevelFilter>().is_err()
    });
    if let Some(word) = lone {
        return Err(message(&format!("unknown level {word}")));
    }
    let mut builder = env_filter::Builder::new();
    builder.try_parse(text).map_err(|wrong| message(&wrong))?;
    Ok(builder.build())
}

fn inner(target: &Target) -> Result<Logger, LoggingError> {
    let mut builder = Builder::new();
    builder.filter_level(LevelFilter::Trace);
    match target {
        Target::Stderr => {}
        Target::File(path) => {
            let file = File::options().create(true).append(true).open(path);
            let file = file.map_err(|source| LoggingError::File { path: path.clone(), source })?;
            builder.target(env_logger::Target::Pipe(Box::new(file)));
        }
        Target::Syslog(name) => _ = builder.target(env_logger::Target::Pipe(Box::new(syslog::open(name)))),
    }
    if matches!(target, Target::Syslog(_)) || *target == Target::Stderr && leads_to_journal() {
        builder.format(with_level);
    } else {
        builder.format_timestamp(Some(TimestampPrecision::Millis)).format_key_values(fields);
    }
    Ok(builder.build())
}

/// Returns whether standard error leads to the journal. It may have been redirected since systemd set the variable.
fn leads_to_journal() -> bool {
    let Ok(stat) = rustix::fs::fstat(io::stderr().as_fd()) else { return false };
    std::env::var(JOURNAL).is_ok_and(|stream| stream == format!("{}:{}", stat.st_dev, stat.st_ino))
}

/// Returns the syslog(3) severity of a level.
fn severity(level: Level) -> u8 {
    match level {
        Level::Error => 3,
        Level::Warn => 4,
        Level::Info => 6,
        Level::Debug | Level::Trace => 7,
    }
}

/// Writes `<LEVEL>target: text key=value`, the format that the journal and [`syslog`] expect.
fn with_level(out: &mut Formatter, record: &Record<'_>) -> io::Result<()> {
    let level = severity(record.level());
    write!(out, "<{level}>{}: {}", record.target(), record.args())?;
    fields(out, record.key_values())?;
    writeln!(out)
}

/// Writes the fields that follow the message.
fn fields(out: &mut Formatter, source: &dyn Source) -> io::Result<()> {
    source.visit(&mut Fields(out)).map_err(io::Error::other)?;
    trace::current().map_or(Ok(()), |request| write!(out, " request={request}"))
}

struct Fields<'a>(&'a mut Formatter);

impl<'kvs> VisitSource<'kvs> for Fields<'_> {
    fn visit_pair(&mut self, key: Key<'kvs>, value: Value<'kvs>) -> Result<(), kv::Error> {
        let value = value.to_string();
        // Quote any other value, so that a parser can find the next field.
        let is_word = !value.is_empty() && !value.contains([' ', '"', '=']) && printable(&value) == value;
        let written =
            if is_word { write!(self.0, " {key}={value}") } else { write!(self.0, " {key}={value:?}") };
        Ok(written?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters() {
        for good in ["info", "WARN", "off", "info,fuser=error", "dfs_client::core=trace,info"] {
            assert!(parse(good).is_ok(), "{good}");
        }
        for bad in ["loud", "info,x=loud", "informative"] {
            let message = parse(bad).map(|_| ()).unwrap_err();
            assert!(message.contains(bad) && message.contains("level"), "{message}");
        }
    }
}

//! Reads a program's options from its command line and from a TOML file.
//!
//! The file's keys are the long option names from the program's own clap definition, so the two cannot diverge. The
//! file's entries become arguments in front of the typed ones, and clap validates both alike. The command line
//! overrides the environment, which overrides the file.

mod file;
mod print;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue};
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, Parser};
use dfs_proto::words::{printable, wrong_usage};

pub use file::{FileError, parse_table, read_text};

use file::Entry;

/// The arguments to flatten into the command line of a program that accepts a configuration file.
#[derive(Args, Clone, PartialEq, Eq, Debug)]
pub struct FileArgs {
    /// Read options from this TOML file, whose keys are the long option names. Flags override it; SIGHUP reloads it
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Validate the configuration, print it as TOML and exit
    #[arg(long)]
    pub print_config: bool,
    /// Log level: error, warn, info, debug or trace, optionally per module (info,dfs_client=debug). RUST_LOG overrides it
    #[arg(long, value_name = "LEVEL", default_value = "info", value_parser = crate::logging::check)]
    pub log_level: String,
}

/// The options that a file cannot set.
const ABOUT_OPTIONS: [&str; 4] = ["config", "print_config", "help", "version"];

/// An invalid command line or file, or a request for help or the version.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    /// Clap's own message, help and version included.
    #[error(transparent)]
    Usage(#[from] clap::Error),
    #[error(transparent)]
    File(#[from] FileError),
    #[error("{}: {key}: {wrong}", path.display())]
    Value { path: PathBuf, key: String, wrong: String },
}

/// The exit code for an invalid command line or file.
const USAGE: u8 = 2;

impl SettingsError {
    /// Prints the error and returns the exit code. For help or the version, prints that and exits.
    pub fn report(&self, program: &str) -> ExitCode {
        match self {
            SettingsError::Usage(wrong) if wrong.use_stderr() => wrong_usage(program, wrong),
            // Help and version.
            SettingsError::Usage(help) => help.exit(),
            SettingsError::File(_) | SettingsError::Value { .. } => {
                eprintln!("{program}: {}", printable(&self.to_string()));
                ExitCode::from(USAGE)
            }
        }
    }
}

/// The source of a program's options, for reloading them.
#[derive(Clone, Debug)]
pub struct Settings<T> {
    argv: Vec<OsString>,
    sub: Option<&'static str>,
    path: Option<PathBuf>,
    in_effect: BTreeMap<String, String>,
    /// The keys of the options that were set at startup.
    given: Vec<String>,
    of: PhantomData<fn() -> T>,
}

/// The parsed options and their source.
#[derive(Debug)]
pub struct Read<T> {
    pub args: T,
    pub settings: Settings<T>,
    /// The effective options as TOML, if `--print-config` was given.
    pub printed: Option<String>,
}

/// An option whose value in the file now differs from the one in effect.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    pub key: String,
    pub from: String,
    pub to: String,
}

impl<T: Parser> Settings<T> {
    /// Reads a command line and the file that it names. `sub` is the subcommand that accepts a file, or `None` if the
    /// program itself does.
    ///
    /// # Errors
    /// If either is invalid, with a one-line message. Help and version are returned as clap's errors.
    pub fn read(argv: Vec<OsString>, sub: Option<&'static str>) -> Result<Read<T>, SettingsError> {
        let typed = relaxed(&T::command()).try_get_matches_from(&argv);
        let path = typed.as_ref().ok().and_then(|typed| chosen(typed, sub)).and_then(config_path);
        let Some(path) = path else { return parse(argv.clone(), argv, sub, None) };
        let entries = file::read(&path, &target(&T::command(), sub))?;
        // The typed arguments parsed, or there would be no path.
        let typed = typed?;
        let missing = |entry: &Entry| !chosen(&typed, sub).is_some_and(|typed| is_given(typed, &entry.id));
        let entries: Vec<Entry> = entries.into_iter().filter(missing).collect();
        let full = with_entries(&argv, sub, &entries);
        parse(argv, full, sub, Some((path, entries)))
    }

    /// Returns the path of the file that was read.
    #[must_use]
    pub fn path(&self) -> Option<&Path> {
        self.path.as_deref()
    }

    /// Returns whether the command line, the environment or the file has set an option.
    #[must_use]
    pub fn is_given(&self, key: &str) -> bool {
        self.given.iter().any(|given| given == key)
    }

    /// Rereads the file. Returns the resulting options, and their differences from those in effect.
    ///
    /// # Errors
    /// As [`Settings::read`]. The options in effect stay unchanged.
    pub(crate) fn read_again(&self) -> Result<(T, Vec<Change>), SettingsError> {
        let again = Settings::<T>::read(self.argv.clone(), self.sub)?;
        let (old, new) = (&self.in_effect, &again.settings.in_effect);
        let change = |key: &String| {
            let [from, to] = [old, new].map(|all| all.get(key).map_or("unset", String::as_str).to_owned());
            (from != to).then(|| Change { key: key.clone(), from, to })
        };
        let keys: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
        Ok((again.args, keys.into_iter().filter_map(change).collect()))
    }

    /// Records that the process has applied this change.
    pub(crate) fn mark_applied(&mut self, change: &Change) {
        self.in_effect.insert(change.key.clone(), change.to.clone());
    }
}

fn parse<T: Parser>(
    argv: Vec<OsString>,
    full: Vec<OsString>,
    sub: Option<&'static str>,
    from: Option<(PathBuf, Vec<Entry>)>,
) -> Result<Read<T>, SettingsError> {
    let command = T::command();
    let matches =
        command.clone().try_get_matches_from(full).map_err(|wrong| attribute(wrong, from.as_ref()))?;
    let args = T::from_arg_matches(&matches).map_err(|wrong| attribute(wrong, from.as_ref()))?;
    let path = from.as_ref().map(|(path, _)| path.clone());
    let (mut in_effect, mut given, mut printed) = (BTreeMap::new(), Vec::new(), None);
    if let Some(chosen) = chosen(&matches, sub) {
        let target = target(&command, sub);
        in_effect = print::in_effect(&target, chosen);
        given = known(&target).filter(|arg| is_given(chosen, arg.get_id().as_str())).map(key_of).collect();
        if chosen.try_get_one::<bool>("print_config").ok().flatten() == Some(&true) {
            printed = Some(print::toml(&target, chosen, from.as_ref().map(|(_, entries)| &entries[..])));
        }
    }
    Ok(Read { args, settings: Settings { argv, sub, path, in_effect, given, of: PhantomData }, printed })
}

/// Returns the matches of the subcommand, if it is the one that was typed.
fn chosen<'a>(matches: &'a ArgMatches, sub: Option<&str>) -> Option<&'a ArgMatches> {
    let Some(sub) = sub else { return Some(matches) };
    matches.subcommand().filter(|(name, _)| *name == sub).map(|(_, matches)| matches)
}

/// Returns the command whose options a file sets.
fn target(command: &Command, sub: Option<&str>) -> Command {
    sub.and_then(|sub| command.find_subcommand(sub)).unwrap_or(command).clone()
}

fn config_path(matches: &ArgMatches) -> Option<PathBuf> {
    matches.try_get_one::<PathBuf>("config").ok().flatten().cloned()
}

/// Returns the command with all arguments optional, because the file may supply them.
fn relaxed(command: &Command) -> Command {
    let relaxed = command.clone().mut_args(|arg| arg.required(false));
    relaxed.mut_subcommands(|sub| sub.mut_args(|arg| arg.required(false)))
}

fn is_given(matches: &ArgMatches, id: &str) -> bool {
    matches!(matches.value_source(id), Some(ValueSource::CommandLine | ValueSource::EnvVariable))
}

/// Adds the file's entries to the arguments. Options go before the command's own, so the typed arguments keep their
/// meaning.
fn with_entries(argv: &[OsString], sub: Option<&str>, entries: &[Entry]) -> Vec<OsString> {
    let named = sub.and_then(|sub| argv.iter().position(|arg| arg == sub)).unwrap_or(0);
    let (before, after) = argv.split_at((named + 1).min(argv.len()));
    let mut full = before.to_vec();
    full.extend(entries.iter().flat_map(|entry| entry.options.iter().map(OsString::from)));
    full.extend_from_slice(after);
    full.extend(entries.iter().flat_map(|entry| entry.operands.iter().map(OsString::from)));
    full
}

/// Attributes a value that clap rejected to the file, if it came from there.
fn attribute(wrong: clap::Error, from: Option<&(PathBuf, Vec<Entry>)>) -> SettingsError {
    let Some(ContextValue::String(named)) = wrong.get(ContextKind::InvalidArg) else { return wrong.into() };
    // The name has the form `--lease-ms <LEASE_MS>` or `<MNT>`.
    let name = named.split_whitespace().next().unwrap_or_default();
    let Some((path, entries)) = from else { return wrong.into() };
    let Some(entry) = entries.iter().find(|entry| entry.shown == name) else { return wrong.into() };
    let message = wrong.to_string();
    // The first paragraph includes the list of possible values.
    let message =
        message.lines().map(str::trim).take_while(|line| !line.is_empty()).collect::<Vec<_>>().join(" ");
    let message = message.strip_prefix("error: ").unwrap_or(&message);
    SettingsError::Value { path: path.clone(), key: entry.key.clone(), wrong: message.to_owned() }
}

/// Returns an option's key in a file.
fn key_of(arg: &clap::Arg) -> String {
    arg.get_long().map_or_else(|| arg.get_id().as_str().replace('_', "-"), str::to_owned)
}

/// Returns the options that a file can set.
fn known(command: &Command) -> impl Iterator<Item = &clap::Arg> {
    command.get_arguments().filter(|arg| !ABOUT_OPTIONS.contains(&arg.get_id().as_str()))
}

#[cfg(test)]
mod tests;

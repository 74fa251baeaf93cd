//! Converts a TOML file to command-line arguments.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use clap::{Arg, ArgAction, Command};
use toml::{Table, Value};

use super::{key_of, known};

/// An unusable configuration file. Each message says how to fix it.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("cannot read {}: {source}; check the --config path, its permissions and its encoding", path.display())]
    Unreadable { path: PathBuf, source: io::Error },
    /// The first line of toml's text has the position. The others quote the file.
    #[error("{}: {}: {}", path.display(), source.to_string().lines().next().unwrap_or_default(), source.message())]
    Syntax { path: PathBuf, source: Box<toml::de::Error> },
    #[error("{}: unknown key {key:?}; valid keys: {known}", path.display())]
    Unknown { path: PathBuf, key: String, known: String },
    #[error("{}: {key}: expected {wanted}, found {found}", path.display())]
    Kind { path: PathBuf, key: String, found: &'static str, wanted: &'static str },
    #[error("{}: {first} and {second} are the same option; remove one", path.display())]
    Duplicate { path: PathBuf, first: String, second: String },
}

/// One key of a file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Entry {
    pub(super) key: String,
    /// The ID of clap's argument.
    pub(super) id: String,
    /// The argument's name in clap's errors.
    pub(super) shown: String,
    /// The value as named options or as positional arguments.
    pub(super) options: Vec<String>,
    pub(super) operands: Vec<String>,
}

/// Returns the text of a settings file, in whichever way an editor has saved it.
///
/// # Errors
/// If the file cannot be read, or is not Unicode text.
pub fn read_text(path: &Path) -> io::Result<String> {
    io::read_to_string(dfs_auth::text::decoded(File::open(path)?))
}

/// Parses a settings file. An array of masters becomes the list with commas that the option takes.
///
/// # Errors
/// If the text is not TOML.
pub fn parse_table(text: &str) -> Result<Table, toml::de::Error> {
    let mut table: Table = text.parse()?;
    if let Some(value) = table.get_mut("master")
        && let Ok(masters) = value.clone().try_into::<Vec<String>>()
    {
        *value = masters.join(",").into();
    }
    Ok(table)
}

pub(super) fn read(path: &Path, command: &Command) -> Result<Vec<Entry>, FileError> {
    let text = read_text(path).map_err(|source| FileError::Unreadable { path: path.to_owned(), source })?;
    let table = parse_table(&text)
        .map_err(|source| FileError::Syntax { path: path.to_owned(), source: source.into() })?;
    let mut entries: Vec<Entry> = Vec::new();
    for (key, value) in &table {
        let entry = entry(path, command, key, value)?;
        if let Some(first) = entries.iter().find(|first| first.id == entry.id) {
            let (first, second) = (first.key.clone(), entry.key);
            return Err(FileError::Duplicate { path: path.to_owned(), first, second });
        }
        entries.push(entry);
    }
    Ok(entries)
}

/// Returns whether `key` is the option's name or one of its aliases.
fn is_named(arg: &Arg, key: &str) -> bool {
    key_of(arg) == key || arg.get_all_aliases().is_some_and(|aliases| aliases.contains(&key))
}

/// Accepts a boolean, also as a string such as `"yes"` or `"OFF"`.
fn switch(value: &Value) -> Option<bool> {
    value.as_bool().or_else(|| match value.as_str()?.trim().to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" => Some(true),
        "false" | "no" | "off" => Some(false),
        _ => None,
    })
}

fn entry(path: &Path, command: &Command, key: &str, value: &Value) -> Result<Entry, FileError> {
    let arg = known(command).find(|arg| is_named(arg, key)).ok_or_else(|| FileError::Unknown {
        path: path.to_owned(),
        key: key.to_owned(),
        known: known(command).map(key_of).collect::<Vec<_>>().join(", "),
    })?;
    let found = name_of(value);
    let kind = |wanted| FileError::Kind { path: path.to_owned(), key: key.to_owned(), found, wanted };
    let operand = arg.get_value_names().and_then(<[_]>::first).map_or("", |name| name.as_str());
    let shown = arg.get_long().map_or_else(|| format!("<{operand}>"), |long| format!("--{long}"));
    let (mut options, mut operands) = (Vec::new(), Vec::new());
    if matches!(arg.get_action(), ArgAction::SetTrue) {
        if switch(value).ok_or_else(|| kind("true or false"))? {
            options.push(shown.clone());
        }
    } else {
        let values = texts(arg, value).map_err(kind)?;
        match arg.get_long() {
            Some(long) => options.extend(values.iter().map(|value| format!("--{long}={value}"))),
            None => operands = values,
        }
    }
    Ok(Entry { key: key.to_owned(), id: arg.get_id().as_str().to_owned(), shown, options, operands })
}

/// Converts a scalar, or an array of scalars if the option is repeatable.
fn texts(arg: &Arg, value: &Value) -> Result<Vec<String>, &'static str> {
    let several = matches!(arg.get_action(), ArgAction::Append);
    let wanted = if several { "a string, a number, or an array of them" } else { "a string or a number" };
    match value {
        Value::Array(values) if several => values.iter().map(|value| text(value).ok_or(wanted)).collect(),
        value => Ok(vec![text(value).ok_or(wanted)?]),
    }
}

fn text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Integer(number) => Some(number.to_string()),
        // Keeps the decimal point, so that `1.0` is not mistaken for 1%.
        Value::Float(number) => Some(format!("{number:?}")),
        Value::Boolean(_) | Value::Datetime(_) | Value::Array(_) | Value::Table(_) => None,
    }
}

fn name_of(value: &Value) -> &'static str {
    match value {
        Value::String(_) => "a string",
        Value::Integer(_) => "a number",
        Value::Float(_) => "a fraction",
        Value::Boolean(_) => "true or false",
        Value::Datetime(_) => "a date",
        Value::Array(_) => "an array",
        Value::Table(_) => "a section",
    }
}

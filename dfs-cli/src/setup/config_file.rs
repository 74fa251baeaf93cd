//! Writes a daemon's configuration file or a unit's drop-in, unless the administrator has edited it.
//!
//! A file is unedited if it is the packaged one, or if its last line holds the checksum of the rest.

use std::fs::Permissions;
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use dfs_daemon::encryption::Requirement;
use dfs_daemon::settings;
use dfs_proto::checksum::crc32c;
use toml::{Table, Value};

use super::Plan;
use crate::output::shown;

const MARK: &str = "# Written by `dfs setup`, which changes this file only while it is unedited: ";

#[derive(PartialEq, Eq, Debug)]
enum Origin {
    /// It is missing, or as packaged.
    Template,
    Setup,
    Edited,
}

#[derive(Debug)]
pub(super) struct ConfigFile {
    path: PathBuf,
    origin: Origin,
    text: String,
    table: Table,
    pub(super) is_changed: bool,
    /// Lines that the command line asks for, and that an edited file lacks.
    conflicts: Vec<String>,
    /// Recommended lines that an edited file lacks.
    advice: Vec<String>,
}

fn signed(text: &str) -> String {
    format!("{text}{MARK}{:08x}\n", crc32c(text.as_bytes()).0)
}

/// Returns the file's origin, and its text without the checksum.
fn read(path: &Path, template: &str) -> anyhow::Result<(Origin, String)> {
    let text = match settings::read_text(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && !path.is_symlink() => template.to_owned(),
        other => other.with_context(|| format!("cannot read {}", shown(path)))?,
    };
    Ok(match text.rsplit_once(MARK) {
        _ if text == template => (Origin::Template, text),
        Some((body, _)) if signed(body) == text => (Origin::Setup, body.to_owned()),
        Some(_) | None => (Origin::Edited, text),
    })
}

/// Replaces a file atomically. It keeps its owner and mode, and a symbolic link to it stays one.
fn replace(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let dir = dfs_auth::secret_file::parent(&path);
    create_dirs(dir)?;
    let mut file = tempfile::NamedTempFile::new_in(dir)?;
    file.as_file().set_permissions(Permissions::from_mode(0o644))?;
    if let Ok(old) = path.metadata() {
        std::os::unix::fs::fchown(file.as_file(), Some(old.uid()), Some(old.gid()))?;
        file.as_file().set_permissions(old.permissions())?;
    }
    file.write_all(bytes)?;
    file.as_file().sync_all()?;
    file.persist(&path)?;
    Ok(std::fs::File::open(dir)?.sync_all()?)
}

/// Creates a directory and its ancestors so that the services' users can enter them, whatever the umask is.
pub(super) fn create_dirs(dir: &Path) -> io::Result<()> {
    let missing: Vec<_> = dir.ancestors().take_while(|dir| !dir.exists()).collect();
    std::fs::create_dir_all(dir)?;
    missing.iter().try_for_each(|dir| std::fs::set_permissions(dir, Permissions::from_mode(0o755)))
}

/// Returns a path as a value for a configuration file.
pub(super) fn utf8(path: &Path) -> anyhow::Result<&str> {
    path.to_str().with_context(|| format!("{} is not valid UTF-8", shown(path)))
}

/// Plans a file whose whole text is given. Returns whether it changes.
pub(super) fn plan_text(path: PathBuf, text: String, plan: &mut Plan<'_>) -> anyhow::Result<bool> {
    match read(&path, "")? {
        (_, found) if text.lines().all(|line| found.lines().any(|other| other.trim() == line)) => {
            return Ok(false);
        }
        (Origin::Edited, _) => {
            bail!("{} was edited; add these lines to it: {}", shown(&path), text.trim().replace('\n', "; "))
        }
        _ => plan.step(format!("write {}", shown(&path)), move || replace(&path, signed(&text).as_bytes())),
    }
    Ok(true)
}

impl ConfigFile {
    /// `template` is the packaged text, which also stands in for a missing file.
    pub(super) fn open(path: impl Into<PathBuf>, template: &str) -> anyhow::Result<ConfigFile> {
        let path = path.into();
        let (origin, text) = read(&path, template)?;
        let table = settings::parse_table(&text).with_context(|| format!("cannot parse {}", shown(&path)))?;
        let is_changed = !path.exists();
        Ok(ConfigFile { path, origin, text, table, is_changed, conflicts: Vec::new(), advice: Vec::new() })
    }

    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.table.get(key)?.as_str()
    }

    pub(super) fn is_on(&self, key: &str) -> bool {
        self.table.get(key).and_then(Value::as_bool) == Some(true)
    }

    /// Records `--require-encryption`, if it was given. Returns the requirement that the daemon will have.
    pub(super) fn require(&mut self, given: Requirement) -> Requirement {
        const KEY: &str = "require-encryption";
        if given.require_encryption {
            self.set(KEY, true);
        }
        Requirement { require_encryption: given.require_encryption || self.is_on(KEY) }
    }

    /// Returns a list of strings, which may be written as a single one.
    pub(super) fn list(&self, key: &str) -> Vec<String> {
        let values =
            self.table.get(key).map(|value| value.as_array().cloned().unwrap_or_else(|| vec![value.clone()]));
        values.iter().flatten().filter_map(|value| Some(value.as_str()?.to_owned())).collect()
    }

    /// Sets a value that the command line gave.
    pub(super) fn set(&mut self, key: &str, value: impl Into<Value>) {
        let value = value.into();
        let line = format!("{key} = {value}");
        match self.origin {
            _ if self.table.get(key) == Some(&value) => return,
            Origin::Edited => return self.conflicts.push(line),
            Origin::Template | Origin::Setup => {}
        }
        // Unedited files have one line per key.
        let start = format!("{key} = ");
        let mut lines: Vec<&str> = self.text.lines().collect();
        match lines.iter().position(|old| old.starts_with(&start)) {
            Some(at) => lines[at] = &line,
            None => lines.push(&line),
        }
        self.text = lines.join("\n") + "\n";
        self.table.insert(key.to_owned(), value);
        self.is_changed = true;
    }

    /// Sets a value unless an earlier run or the administrator has chosen one.
    pub(super) fn set_default(&mut self, key: &str, value: impl Into<Value>) {
        match self.origin {
            Origin::Setup | Origin::Edited if self.table.contains_key(key) => {}
            Origin::Edited => self.advice.push(format!("{key} = {}", value.into())),
            Origin::Template | Origin::Setup => self.set(key, value),
        }
    }

    /// Has the daemon itself validate the file as it will be.
    pub(super) fn check(&self, program: &str) -> anyhow::Result<()> {
        if !self.conflicts.is_empty() {
            return Ok(());
        }
        let mut copy = tempfile::NamedTempFile::new()?;
        copy.write_all(self.text.as_bytes())?;
        let (name, copy) = (shown(&self.path), copy.path().to_string_lossy());
        let checked =
            super::service::run(crate::programs::find(program)?, &["--print-config", "--config", &copy]);
        checked.map(drop).map_err(|error| anyhow::anyhow!(error.to_string().replace(&*copy, &name)))
    }

    /// Plans the write, if there is one. Returns whether the file changes.
    pub(super) fn plan(self, plan: &mut Plan<'_>) -> anyhow::Result<bool> {
        let ConfigFile { path, origin, text, is_changed, conflicts, advice, .. } = self;
        let name = shown(&path);
        let edited = format!("{name} was edited, so it is left alone");
        ensure!(
            conflicts.is_empty(),
            "{edited}; set `{}` there and repeat the command",
            conflicts.join("` and `")
        );
        if !advice.is_empty() {
            plan.note(format!("{edited}; consider adding `{}`", advice.join("` and `")));
        }
        match origin {
            _ if is_changed => {
                plan.step(format!("write {name}"), move || replace(&path, signed(&text).as_bytes()))
            }
            Origin::Edited => plan.found(format!("{name} with your edits")),
            Origin::Template | Origin::Setup => plan.found(name),
        }
        Ok(is_changed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEMPLATE: &str = "# A comment.\nmaster = \"localhost\"\n";

    fn apply(path: &Path, change: impl FnOnce(&mut ConfigFile)) -> anyhow::Result<bool> {
        let (mut file, mut plan) = (ConfigFile::open(path, TEMPLATE)?, Plan::new(false));
        change(&mut file);
        let is_changed = file.plan(&mut plan)?;
        plan.run(false, false).map(|()| is_changed)
    }

    #[test]
    fn own_file_is_updated_and_keeps_earlier_choices() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etc/a.toml");
        assert!(apply(&path, |file| file.set_default("master", "m1")).unwrap());
        assert!(!apply(&path, |file| file.set_default("master", "m2")).unwrap());
        assert!(apply(&path, |file| file.set("disk", vec!["/a \"b\""])).unwrap());
        let file = ConfigFile::open(&path, TEMPLATE).unwrap();
        assert_eq!(
            (&file.origin, file.get("master"), file.list("disk")),
            (&Origin::Setup, Some("m1"), vec!["/a \"b\"".into()])
        );
    }

    #[test]
    fn edited_file_is_never_written() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.toml");
        let own = signed("master = \"m1\"\n");
        for edited in [
            format!("{own}port = 1\n"),
            format!("# Mine.\n{own}"),
            format!("\u{feff}{}", own.replace('\n', "\r\n")),
        ] {
            replace(&path, edited.as_bytes()).unwrap();
            assert!(!apply(&path, |file| file.set("master", "m1")).unwrap());
            assert!(!apply(&path, |file| file.set_default("admin", "x")).unwrap());
            let refusal = apply(&path, |file| file.set("master", "m2")).unwrap_err().to_string();
            assert!(refusal.contains("set `master = \"m2\"` there"), "{refusal}");
            assert_eq!(std::fs::read_to_string(&path).unwrap(), edited);
        }
    }
}

//! Recovers the options that mount(8) does not pass to its helper.
//!
//! mount(8) drops `suid`, `dev` and `atime` because they are the kernel's defaults. They are not dfs's defaults, so the
//! helper reads them from its parent's command line and from fstab. An overriding `nosuid`, `nodev` or `noatime` is
//! always passed on, and is applied later.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::Command;

use super::options::{is_context, split};

const DROPPED: [&str; 5] = ["suid", "dev", "atime", "norelatime", "nostrictatime"];

/// The options of mount(8) that take a value.
const SHORT_WITH_VALUE: &[u8] = b"oOtTNLU";
const LONG_WITH_VALUE: [&str; 12] = [
    "options",
    "test-opts",
    "types",
    "fstab",
    "namespace",
    "label",
    "uuid",
    "source",
    "target",
    "target-prefix",
    "options-mode",
    "options-source",
];

/// The relevant arguments of the mount(8) process that started this helper.
#[derive(Debug, Default)]
pub(super) struct MountCommand {
    lists: Vec<OsString>,
    fstabs: Vec<OsString>,
    /// Given both a source and a target, mount(8) does not read fstab unless it is forced to.
    operands: usize,
    forces_fstab: bool,
    ignores_fstab: bool,
    target_prefix: OsString,
    /// It mounts all of fstab.
    pub(super) is_all: bool,
    /// It is the command of a mount unit.
    pub(super) is_of_systemd: bool,
}

impl MountCommand {
    /// Returns `None` if the parent process is not mount(8).
    pub(super) fn of_parent() -> Option<MountCommand> {
        let parent = std::os::unix::process::parent_id();
        let line = std::fs::read(format!("/proc/{parent}/cmdline")).ok()?;
        let status = std::fs::read_to_string(format!("/proc/{parent}/status")).unwrap_or_default();
        let is_of_systemd = status.lines().any(|line| line == "PPid:\t1")
            && std::fs::read("/proc/1/comm").is_ok_and(|name| name == b"systemd\n");
        let mut args = line.strip_suffix(b"\0")?.split(|byte| *byte == 0);
        Path::new(OsStr::from_bytes(args.next()?))
            .ends_with("mount")
            .then(|| MountCommand { is_of_systemd, ..MountCommand::parse(args) })
    }

    fn parse<'a>(mut args: impl Iterator<Item = &'a [u8]>) -> MountCommand {
        let mut command = MountCommand::default();
        while let Some(arg) = args.next() {
            match arg {
                b"--" => command.operands += args.by_ref().count(),
                b"--all" => command.is_all = true,
                b"--options-source-force" => command.forces_fstab = true,
                [b'-', b'-', long @ ..] => {
                    let mut parts = long.splitn(2, |byte| *byte == b'=');
                    let typed = parts.next().unwrap_or_default();
                    // Long options may be abbreviated.
                    if let Some(name) = LONG_WITH_VALUE.iter().find(|name| name.as_bytes().starts_with(typed))
                    {
                        command.set(name.as_bytes(), parts.next().or_else(|| args.next()));
                    }
                }
                [b'-', letters @ ..] => {
                    let mut flags = letters.iter().take_while(|letter| !SHORT_WITH_VALUE.contains(letter));
                    command.is_all |= flags.any(|letter| *letter == b'a');
                    if let Some(at) = letters.iter().position(|letter| SHORT_WITH_VALUE.contains(letter)) {
                        let attached = Some(&letters[at + 1..]).filter(|value| !value.is_empty());
                        command.set(&letters[at..=at], attached.or_else(|| args.next()));
                    }
                }
                _ => command.operands += 1,
            }
        }
        command
    }

    fn set(&mut self, name: &[u8], value: Option<&[u8]>) {
        let value = OsStr::from_bytes(value.unwrap_or_default()).to_owned();
        match name {
            b"o" | b"options" => self.lists.push(value),
            b"T" | b"fstab" => self.fstabs.push(value),
            b"source" | b"target" => self.operands += 1,
            b"target-prefix" => self.target_prefix = value,
            b"options-mode" => self.ignores_fstab |= value == "ignore",
            b"options-source" => self.ignores_fstab |= !value.to_string_lossy().contains("fstab"),
            _ => {}
        }
    }

    /// Returns the dropped options, to be applied before those that were `passed`.
    pub(super) fn dropped(&self, source: &OsStr, target: &Path, passed: &[OsString]) -> Vec<OsString> {
        let fstab = self.fstab_options(source, target).unwrap_or_else(|error| {
            crate::print_error(&format!(
                "warning: ignoring any suid, dev or atime in fstab: cannot run findmnt: {error}"
            ));
            OsString::new()
        });
        let mut items = split(&[&[fstab], &self.lists[..]].concat());
        let has_context = |items: &[OsString]| items.iter().any(|item| is_context(item.as_bytes()));
        if has_context(&items) && !has_context(&split(passed)) {
            crate::print_error(
                &"warning: mount(8) dropped the context option; it needs SELinux to be enabled",
            );
        }
        items.retain(|item| DROPPED.iter().any(|name| item == name));
        items
    }

    fn fstab_options(&self, source: &OsStr, target: &Path) -> io::Result<OsString> {
        if self.ignores_fstab || self.operands >= 2 && !self.forces_fstab {
            return Ok(OsString::new());
        }
        let target = Path::new("/").join(target.strip_prefix(&self.target_prefix).unwrap_or(target));
        // findmnt matches entries with the same library as mount(8). It prints nothing if there is no entry.
        let mut findmnt = Command::new("findmnt");
        findmnt.args(["--fstab", "--first-only", "--noheadings", "--output", "OPTIONS"]);
        findmnt.arg("--source").arg(source).arg("--mountpoint").arg(target);
        for file in &self.fstabs {
            findmnt.arg("--tab-file").arg(file);
        }
        Ok(OsStr::from_bytes(findmnt.output()?.stdout.trim_ascii()).to_owned())
    }
}

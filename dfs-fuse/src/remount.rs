//! `mount -o remount`: changes the flags of an existing mount, and refuses to change any other option.
//!
//! FUSE does not tell a daemon about a remount. The client follows the mount table instead, and reading
//! [`OPTIONS_XATTR`] makes it do so at once.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use rustix::io::Errno;

use crate::adapter::OPTIONS_XATTR;
use crate::config::{Config, Flags, Options, OptionsError, Spec, Unknown, escape, split};
use crate::mount::Device;

/// The kernel's limit on an extended attribute.
const XATTR_MAX: usize = 64 << 10;

/// Options that only the kernel generates. mount(8) copies them from the mount table if fstab has no entry.
const FROM_KERNEL: [&[u8]; 4] = [b"user_id=", b"group_id=", b"blksize=", b"seclabel"];

/// A validated request to remount.
#[derive(Debug)]
pub(crate) struct Remount {
    mount_point: PathBuf,
    /// The mount options, one per element.
    lists: Vec<OsString>,
    /// The options extend those of the mount table, which omits `suid`, `dev` and `strictatime`.
    from_mount_table: bool,
    /// The flags that are not listed keep their values, because mount(8) has not added them to the options.
    pub(crate) keeps_flags: bool,
}

/// Returns the value of [`OPTIONS_XATTR`]: the client's option list.
pub(crate) fn published_options(config: &Config) -> Vec<u8> {
    let mut items: Vec<OsString> = split(&config.option_lists).iter().map(escape).collect();
    items.extend(config.options.allows_others().then(|| "allow_other".into()));
    items.join(",".as_ref()).into_vec()
}

impl Remount {
    pub(crate) fn new(
        mount_point: PathBuf,
        lists: &[OsString],
        unknown: Unknown,
    ) -> Result<Remount, OptionsError> {
        let is_generated = |item: &OsString| FROM_KERNEL.iter().any(|name| item.as_bytes().starts_with(name));
        let (generated, lists): (Vec<_>, Vec<_>) = split(lists).iter().map(escape).partition(is_generated);
        Options::parse(&lists, &Spec::default(), unknown)?;
        Ok(Remount { mount_point, lists, from_mount_table: !generated.is_empty(), keeps_flags: false })
    }

    pub(crate) fn run(&self) -> anyhow::Result<()> {
        self.apply().with_context(|| format!("cannot remount {}", self.mount_point.display()))
    }

    fn apply(&self) -> anyhow::Result<()> {
        let path = self.mount_point.canonicalize()?;
        let current = Device::at(&path).and_then(|device| device.flags(&path)).context("not mounted")?;
        let flags = self.flags(current);
        if flags.dirsync != current.dirsync {
            bail!("option dirsync cannot be changed by a remount; unmount and mount again");
        }
        self.check_fixed_options(client_options(&path)?, flags)?;
        match rustix::mount::mount_remount(&path, flags.bits(), "") {
            Ok(()) => {
                client_options(&path)?;
                flags.check_applied(Device::at(&path).and_then(|device| device.flags(&path)))
            }
            Err(Errno::BUSY) => bail!("files are open for writing; 'fuser -vm' lists the processes"),
            Err(Errno::PERM) => bail!("permission denied; run the command as root"),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the new flags. As on other filesystems, a flag that mount(8) does not list returns to its default.
    fn flags(&self, current: Flags) -> Flags {
        let mut flags =
            if self.keeps_flags { current } else { Flags { dirsync: current.dirsync, ..Flags::default() } };
        if self.from_mount_table {
            (flags.suid, flags.dev, flags.atime) = (current.suid, current.dev, current.atime);
        }
        for name in self.lists.iter().filter_map(|item| item.to_str()) {
            flags.apply(name);
        }
        flags
    }

    /// Fails if an option that is not a flag differs from the running client's.
    fn check_fixed_options(&self, running: OsString, flags: Flags) -> anyhow::Result<()> {
        let access = OsString::from(if flags.read_only { "ro" } else { "rw" });
        let (first, last) = ([running], [access]);
        let with = |more: &[OsString]| {
            let options = Options::parse(&[&first, more, &last].concat(), &Spec::default(), Unknown::Ignore);
            options.map(|options| Options { flags, remount: true, background: false, retry: None, ..options })
        };
        let before = Ok(with(&[])?);
        if with(&self.lists) == before {
            return Ok(());
        }
        let changed = self.lists.chunks(1).filter(|item| with(item) != before);
        let names: Vec<_> = changed.flatten().map(|item| item.to_string_lossy()).collect();
        bail!("option {} cannot be changed by a remount; unmount and mount again", names.join(","))
    }
}

/// Returns the client's option list, and makes it reread the mount flags.
fn client_options(path: &Path) -> anyhow::Result<OsString> {
    let mut value = vec![0; XATTR_MAX];
    match rustix::fs::getxattr(path, OPTIONS_XATTR, &mut value[..]) {
        Ok(len) => value.truncate(len),
        Err(Errno::NODATA | Errno::OPNOTSUPP) => {
            bail!("not a dfs mount; `findmnt -t fuseblk.dfs,fuse.dfs` lists them")
        }
        Err(error) => bail!("cannot query its client: {error}"),
    }
    Ok(OsString::from_vec(value))
}

//! Parses the `-o` list. An unknown option is an error: a misspelt `ro` must not give a writable mount.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;
use std::time::Duration;

use dfs_client::Queueing;
use dfs_daemon::encryption::Requirement;
use dfs_proto::security::{Export, Squash};
use dfs_proto::values::{self, BadValue};

use super::{Flags, Spec};

/// The reference in `--help` and the manual pages.
pub(super) const HELP: &str = include_str!("options.txt");

/// How long a call may wait for an unresponsive cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum RetryMode {
    /// Wait indefinitely. A killed caller is still released.
    #[default]
    Hard,
    /// After `timeo`, the call fails with ETIMEDOUT, or with EIO for buffered writes.
    Soft { timeo: Duration },
}

/// The mount options, validated. The defaults of a mount are [`Options::defaults`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Options {
    pub(crate) flags: Flags,
    /// Change an existing mount.
    pub(crate) remount: bool,
    /// SELinux labels by option name, without quotes.
    pub(crate) contexts: BTreeMap<&'static str, String>,
    /// Allow reads while the master is on hold.
    pub(crate) recover: bool,
    /// `None` allows other users only if root mounts.
    pub(crate) allow_other: Option<bool>,
    pub(crate) retry_mode: RetryMode,
    /// `timeo` was given without `soft`. Unlike on NFS, it then has no effect.
    pub(crate) timeo_ignored: bool,
    /// Bytes that the client may buffer and cache; `None` follows the memory.
    pub(crate) cache_bytes: Option<u64>,
    /// The absolute path of the disk cache.
    pub(crate) cache_dir: Option<PathBuf>,
    /// The size of that cache; `None` is the default.
    pub(crate) cache_dir_bytes: Option<u64>,
    /// Whether that cache stays off on a disk that is not encrypted.
    pub(crate) encryption: Requirement,
    /// Worker threads; `None` follows the cores.
    pub(crate) threads: Option<u8>,
    pub(crate) max_background: u16,
    /// Use an idle CPU to poll for the next request.
    pub(crate) busy_poll: bool,
    /// Locks apply across all clients, not only within this mount.
    pub(crate) locks: bool,
    /// `close` and `rename` do not wait in a directory that no other client uses.
    pub(crate) write_behind: bool,
    /// A SQLite database in WAL mode, or an LMDB database, may be written here while another mount has it open.
    pub(crate) shared_wal: bool,
    /// Other filesystems may be mounted inside this one, in namespaces that this process cannot see.
    pub(crate) submounts: bool,
    /// Never use the Unix socket of a master or a chunk server, even on this machine.
    pub(crate) tcp_only: bool,
    /// Mount only this subdirectory of the source.
    pub(crate) sub: Option<Vec<u8>>,
    /// The credential file, or `none`.
    pub(crate) credential: Option<PathBuf>,
    /// The kernel checks permissions. This is not an option: see [`Options::limited_to`].
    pub(crate) default_permissions: bool,
    /// Mount over a directory that has entries.
    pub(crate) non_empty: bool,
    /// Keep the mount if the client crashes, and start another client.
    pub(crate) supervise: bool,
    /// If the first attempt finds no cluster, return success and continue in the background.
    pub(crate) background: bool,
    /// How long to wait for the cluster. `None` leaves it to the circumstances of the mount.
    pub(crate) retry: Option<Duration>,
    pub(crate) fs_name: OsString,
    pub(crate) subtype: String,
}

/// The handling of unknown options.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Unknown {
    Refuse,
    /// mount(8) `-s`.
    Ignore,
}

/// An invalid option list.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum OptionsError {
    #[error("unknown mount option {0:?}; 'dfs-fuse --help' lists the options")]
    Unknown(String),
    #[error("mount option {0} is not supported: {1}")]
    Unsupported(String, &'static str),
    #[error("mount option {name}: {value:?} is not {wanted}")]
    Value { name: &'static str, value: String, wanted: &'static str },
    #[error("mount option {0}: {1}")]
    Syntax(&'static str, BadValue),
    #[error("mount option {0} takes no value")]
    NoValue(String),
    #[error("mount option {0} needs a value, such as {0}={1}")]
    NeedsValue(String, &'static str),
    #[error("mount option recover needs a read-only mount, because the data may be stale; use -o ro,recover")]
    RecoverWrites,
    #[error(
        "mount option cachesize needs cachedir, such as cachedir=/var/cache/dfs; cache=SIZE sets the memory"
    )]
    SizeWithoutDirectory,
    #[error("mount option {0:?} is not valid UTF-8")]
    NotText(String),
}

/// The most background requests in the kernel, mainly read-ahead. Other projects measured a streaming reader as 50%
/// faster at 64 than at fuser's default of 16, with no gain beyond that.
const MAX_BACKGROUND: u16 = 64;

/// 60 s, the default of a soft NFS mount over TCP.
const TIMEO_DECISECONDS: u64 = 600;

/// Shorter, because missing data does not come back by itself while the master is on hold.
const RECOVER_DECISECONDS: u64 = 100;

/// Below this, a streaming writer could not keep one 1 MiB request in flight per replica while it fills another.
const CACHE_MIN: u64 = 8 << 20;

/// A smaller disk cache is probably a size without its unit.
const CACHE_DIR_MIN: u64 = 16 << 20;

const CREDENTIAL_EXAMPLE: &str = "/var/lib/dfs/projects.credential";

/// SELinux options, which the kernel interprets.
const CONTEXTS: [&str; 4] = ["context", "fscontext", "defcontext", "rootcontext"];

/// Accepted without effect. These options address mount(8), systemd or other readers of fstab, or they restate fixed
/// behaviour.
const WITHOUT_EFFECT: &[&str] = &[
    "_netdev",
    "nofail",
    "defaults",
    "auto",
    "noauto",
    "user",
    "nouser",
    "users",
    "owner",
    "group",
    "acl",
    "user_xattr",
    "silent",
    "loud",
    "nomand",
    "noiversion",
    "default_permissions",
    "comment",
];

impl Options {
    /// Parses any number of `-o` arguments. A later option overrides an earlier one.
    pub(crate) fn parse(lists: &[OsString], spec: &Spec, unknown: Unknown) -> Result<Options, OptionsError> {
        let mut options = Options::defaults(spec);
        let mut timeo = None;
        let mut soft = None;
        for item in split(lists) {
            if let Some(dir) = item.as_bytes().strip_prefix(b"subdir=") {
                options.sub = Some(dir.to_vec());
                continue;
            }
            if let Some(file) = item.as_bytes().strip_prefix(b"credential=") {
                if file.is_empty() {
                    return Err(OptionsError::NeedsValue("credential".to_owned(), CREDENTIAL_EXAMPLE));
                }
                options.credential = Some(OsString::from_vec(file.to_vec()).into());
                continue;
            }
            let item = item.to_str().ok_or_else(|| OptionsError::NotText(item.display().to_string()))?;
            match item.split_once('=') {
                None if item == "soft" || item == "hard" => soft = Some(item == "soft"),
                None if options.flag(item) => {}
                None => refuse(item, unknown)?,
                Some(("timeo", value)) => timeo = unless_auto(value, timeout)?,
                Some((name, value)) => options.setting(name, value, unknown)?,
            }
        }
        if options.recover && !options.flags.read_only {
            return Err(OptionsError::RecoverWrites);
        }
        if options.cache_dir_bytes.is_some() && options.cache_dir.is_none() && !options.remount {
            return Err(OptionsError::SizeWithoutDirectory);
        }
        // The master refuses servers with newer state than its own, so a wait for data that only they have would never
        // end.
        let soft = soft.unwrap_or(options.recover);
        options.timeo_ignored = timeo.is_some() && !soft;
        let usual = if options.recover { RECOVER_DECISECONDS } else { TIMEO_DECISECONDS };
        let timeo = timeo.unwrap_or(Duration::from_millis(usual * 100));
        options.retry_mode = if soft { RetryMode::Soft { timeo } } else { RetryMode::Hard };
        Ok(options)
    }

    fn defaults(spec: &Spec) -> Options {
        Options {
            max_background: MAX_BACKGROUND,
            busy_poll: true,
            locks: true,
            default_permissions: true,
            fs_name: spec.source(),
            subtype: "dfs".to_owned(),
            ..Options::default()
        }
    }

    /// Returns the options with which an export is mounted.
    ///
    /// If the export maps all users to one, the kernel would compare the local user with the mapped owner, and refuse users
    /// their own files. The master and the client then check permissions instead. They never see the open of a device.
    pub(crate) fn limited_to(&self, export: Export) -> Options {
        let default_permissions = !matches!(export.squash, Squash::All { .. });
        let flags = Flags {
            read_only: self.flags.read_only || export.read_only,
            dev: self.flags.dev && default_permissions,
            ..self.flags
        };
        Options { flags, default_permissions, ..self.clone() }
    }

    /// Returns which changes may return before the master has them.
    pub(crate) fn queueing(&self) -> Queueing {
        match self.write_behind {
            _ if self.flags.sync || self.flags.dirsync => Queueing::Off,
            true => Queueing::WriteBehind,
            false => Queueing::Changes,
        }
    }

    /// Returns whether users other than the mount's owner have access.
    pub(crate) fn allows_others(&self) -> bool {
        self.allow_other.unwrap_or_else(|| rustix::process::geteuid().is_root())
    }

    /// Returns the SELinux options as the kernel takes them.
    pub(crate) fn context_options(&self) -> impl Iterator<Item = String> {
        self.contexts.iter().map(|(name, label)| format!("{name}=\"{label}\""))
    }

    /// Applies an option without a value. Returns whether it is known.
    fn flag(&mut self, name: &str) -> bool {
        match name {
            "remount" => self.remount = true,
            "recover" => self.recover = true,
            "allow_other" => self.allow_other = Some(true),
            "busy_poll" | "nobusy_poll" => self.busy_poll = name == "busy_poll",
            "lock" | "nolock" => self.locks = name == "lock",
            "writebehind" | "nowritebehind" => self.write_behind = name == "writebehind",
            "sharedwal" | "nosharedwal" => self.shared_wal = name == "sharedwal",
            "require-encryption" => self.encryption.require_encryption = true,
            "submounts" => self.submounts = true,
            "tcp" => self.tcp_only = true,
            "nonempty" => self.non_empty = true,
            "supervise" | "nosupervise" => self.supervise = name == "supervise",
            "bg" | "fg" => self.background = name == "bg",
            name => return self.flags.apply(name) || without_effect(name),
        }
        true
    }

    fn setting(&mut self, name: &str, value: &str, unknown: Unknown) -> Result<(), OptionsError> {
        if let Some(name) = CONTEXTS.into_iter().find(|context| *context == name) {
            self.contexts.insert(name, label(name, value)?);
            return Ok(());
        }
        match name {
            "cache" => self.cache_bytes = unless_auto(value, cache_size)?,
            "cachedir" => self.cache_dir = Some(cache_dir(value)?),
            "cachesize" => self.cache_dir_bytes = unless_auto(value, cache_dir_size)?,
            "max_background" => {
                self.max_background = unless_auto(value, background)?.unwrap_or(MAX_BACKGROUND)
            }
            "threads" => self.threads = unless_auto(value, threads)?,
            "retry" => self.retry = unless_auto(value, retry)?,
            "fsname" => self.fs_name = plain("fsname", value)?.into(),
            "acl" | "user_xattr" | "soft" | "hard" => return Err(OptionsError::NoValue(name.to_owned())),
            "subtype" => self.subtype = plain("subtype", value)?,
            name if without_effect(name) => {}
            name if self.flag(name) => return Err(OptionsError::NoValue(name.to_owned())),
            name => refuse(name, unknown)?,
        }
        Ok(())
    }
}

fn without_effect(name: &str) -> bool {
    WITHOUT_EFFECT.contains(&name) || name.starts_with("x-") || name.starts_with("X-")
}

fn refuse(name: &str, unknown: Unknown) -> Result<(), OptionsError> {
    if unknown == Unknown::Ignore {
        return Ok(());
    }
    let unsupported = |reason| OptionsError::Unsupported(name.to_owned(), reason);
    let needs = |example| OptionsError::NeedsValue(name.to_owned(), example);
    Err(match name {
        "noacl" => unsupported("every client enforces ACLs"),
        "nouser_xattr" => unsupported("extended attributes are always enabled"),
        "mand" => unsupported("locks are advisory"),
        "iversion" => unsupported("FUSE has no inode change counter"),
        "timeo" => needs("90s"),
        "retry" => needs("5m"),
        "cache" => needs("64MiB"),
        "cachedir" => needs("/var/cache/dfs"),
        "cachesize" => needs("500GiB"),
        "max_background" => needs("64"),
        "threads" => needs("8"),
        "subdir" => needs("/home"),
        "credential" => needs(CREDENTIAL_EXAMPLE),
        "fsname" | "subtype" => needs("dfs"),
        name if CONTEXTS.contains(&name) => needs("system_u:object_r:nfs_t:s0"),
        name => OptionsError::Unknown(name.to_owned()),
    })
}

/// Returns whether the item sets an SELinux label.
pub(crate) fn is_context(item: &[u8]) -> bool {
    CONTEXTS.iter().any(|name| item.strip_prefix(name.as_bytes()).is_some_and(|rest| rest.starts_with(b"=")))
}

/// Splits lists at commas, except after a backslash or inside a quoted SELinux label.
pub(crate) fn split(lists: &[OsString]) -> Vec<OsString> {
    let mut items = Vec::new();
    for list in lists {
        let (mut item, mut quoted) = (Vec::new(), false);
        let mut bytes = list.as_bytes().iter().copied();
        while let Some(byte) = bytes.next() {
            quoted ^= byte == b'"' && is_context(&item);
            match byte {
                b',' if !quoted => items.push(std::mem::take(&mut item)),
                b'\\' => item.extend(bytes.next()),
                byte => item.push(byte),
            }
        }
        items.push(item);
    }
    items.into_iter().filter(|item| !item.is_empty()).map(OsString::from_vec).collect()
}

/// Turns an item that [`split`] returned into a list of its own.
pub(crate) fn escape(item: &OsString) -> OsString {
    let escaped = |byte: &u8| b",\\".contains(byte).then_some(b'\\').into_iter().chain([*byte]);
    OsString::from_vec(item.as_bytes().iter().flat_map(escaped).collect())
}

type Parsed<T> = Result<T, OptionsError>;

/// Returns the error for a value of the option `name`. `wanted` describes a valid one to the user.
fn invalid(name: &'static str, value: &str, wanted: &'static str) -> OptionsError {
    OptionsError::Value { name, value: value.to_owned(), wanted }
}

fn unless_auto<T>(value: &str, parse: fn(&str) -> Parsed<T>) -> Parsed<Option<T>> {
    if values::is_auto(value) { Ok(None) } else { parse(value).map(Some) }
}

fn timeout(value: &str) -> Parsed<Duration> {
    const TENTH: Duration = Duration::from_millis(100);
    // Keeps every sum of deadlines far from overflow.
    const DAY: Duration = Duration::from_hours(24);
    let time = values::duration(value, Some(TENTH)).map_err(|error| OptionsError::Syntax("timeo", error))?;
    let wanted = "between 100ms and 24h; use a value such as 90s (a bare number is in tenths of a second)";
    (TENTH..=DAY).contains(&time).then_some(time).ok_or_else(|| invalid("timeo", value, wanted))
}

fn retry(value: &str) -> Parsed<Duration> {
    // Keeps the deadline far from overflow.
    const YEAR: Duration = Duration::from_hours(365 * 24);
    let time = values::duration(value, Some(Duration::from_mins(1)));
    time.map(|time| time.min(YEAR)).map_err(|error| OptionsError::Syntax("retry", error))
}

fn label(name: &'static str, value: &str) -> Parsed<String> {
    let label = value.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(value);
    if label.is_empty() || label.contains(|c: char| c.is_control() || c == '"' || c == '\\') {
        return Err(invalid(name, value, "an SELinux label such as system_u:object_r:nfs_t:s0"));
    }
    Ok(label.to_owned())
}

fn background(value: &str) -> Parsed<u16> {
    let wrong = || invalid("max_background", value, "a number from 1 to 65535, such as 64");
    value.parse().ok().filter(|number| *number > 0).ok_or_else(wrong)
}

fn threads(value: &str) -> Parsed<u8> {
    let wrong = || invalid("threads", value, "a number from 1 to 64, such as 8");
    value.parse().ok().filter(|number| (1..=64).contains(number)).ok_or_else(wrong)
}

/// Parses the size of the option `name`. `wanted` describes its minimum to the user.
fn size_at_least(min: u64, name: &'static str, value: &str, wanted: &'static str) -> Parsed<u64> {
    let bytes = values::size(value, 1).map_err(|error| OptionsError::Syntax(name, error))?;
    (bytes >= min).then_some(bytes).ok_or_else(|| invalid(name, value, wanted))
}

fn cache_size(value: &str) -> Parsed<u64> {
    let wanted = "at least 8MiB; use a value such as 64MiB (a bare number is in bytes)";
    size_at_least(CACHE_MIN, "cache", value, wanted)
}

fn cache_dir(value: &str) -> Parsed<PathBuf> {
    let wrong = || invalid("cachedir", value, "an absolute path, such as /var/cache/dfs");
    value.starts_with('/').then(|| value.into()).ok_or_else(wrong)
}

fn cache_dir_size(value: &str) -> Parsed<u64> {
    let wanted = "at least 16MiB; use a value such as 500GiB (a bare number is in bytes)";
    size_at_least(CACHE_DIR_MIN, "cachesize", value, wanted)
}

/// Validates a name for the mount table. fusermount3 would read a comma as the start of another option. Whitespace and
/// backslashes appear in /proc/mounts as escapes that break scripts.
fn plain(name: &'static str, value: &str) -> Parsed<String> {
    let bad = |char: char| char.is_control() || char.is_whitespace() || char == ',' || char == '\\';
    if value.is_empty() || value.contains(bad) {
        return Err(invalid(name, value, "a name without commas, backslashes, spaces or control characters"));
    }
    Ok(value.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(list: &str) -> Result<Options, OptionsError> {
        let spec = Spec::parse("m:1").unwrap();
        Options::parse(&[OsString::from(list)], &spec, Unknown::Refuse)
    }

    #[test]
    fn defaults() {
        let options = parse("").unwrap();
        assert_eq!(options.retry_mode, RetryMode::Hard);
        assert_eq!(options.flags, Flags::default());
        assert_eq!((options.allow_other, options.max_background), (None, 64));
        assert_eq!((options.fs_name.to_str().unwrap(), options.subtype.as_str()), ("m:1", "dfs"));
        assert!(!options.non_empty && !options.tcp_only);
    }

    #[test]
    fn later_option_overrides_earlier_one() {
        assert!(!parse("ro,rw").unwrap().flags.read_only);
        assert_eq!(parse("soft,timeo=5,hard").unwrap().retry_mode, RetryMode::Hard);
        let soft = RetryMode::Soft { timeo: Duration::from_millis(500) };
        assert_eq!(parse("timeo=5,soft").unwrap().retry_mode, soft);
        let ignored = |list| parse(list).unwrap().timeo_ignored;
        assert_eq!(["timeo=5", "timeo=5,soft", "hard"].map(ignored), [true, false, false]);
    }

    #[test]
    fn recover_requires_read_only_and_defaults_to_soft() {
        assert_eq!(parse("recover"), Err(OptionsError::RecoverWrites));
        assert_eq!(parse("ro,recover,rw"), Err(OptionsError::RecoverWrites));
        let options = parse("ro,recover").unwrap();
        let timeo = Duration::from_secs(10);
        assert_eq!((options.recover, options.retry_mode), (true, RetryMode::Soft { timeo }));
        assert_eq!(parse("hard,ro,recover").unwrap().retry_mode, RetryMode::Hard);
    }

    #[test]
    fn disk_cache_needs_an_absolute_directory_and_a_useful_size() {
        let options = parse("cachesize=16MiB,cachedir=/a=b\\,c").unwrap();
        assert_eq!((options.cache_dir, options.cache_dir_bytes), (Some("/a=b,c".into()), Some(16 << 20)));
        assert_eq!(parse("cachesize=1G"), Err(OptionsError::SizeWithoutDirectory));
        for bad in ["cachedir", "cachedir=", "cachedir=~/cache", "cachedir=/c,cachesize=16777215"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn sizes() {
        assert_eq!(parse("cache=64m").unwrap().cache_bytes, Some(64 << 20));
        assert_eq!(parse("cache=1G").unwrap().cache_bytes, Some(1 << 30));
        assert_eq!(parse("cache=8388608").unwrap().cache_bytes, Some(8 << 20));
        for bad in ["cache=", "cache=m", "cache=-1", "cache=1m", "cache=99999999999999g", "cache=1\u{20ac}"] {
            assert!(
                matches!(parse(bad), Err(OptionsError::Value { .. } | OptionsError::Syntax(..))),
                "{bad}"
            );
        }
    }

    #[test]
    fn refuses() {
        for bad in [
            "timeo=0",
            "timeo=x",
            "max_background=0",
            "threads=0",
            "threads=65",
            "max_background=70000",
            "fsname=a\\,ro",
            "subtype=",
        ] {
            assert!(
                matches!(parse(bad), Err(OptionsError::Value { .. } | OptionsError::Syntax(..))),
                "{bad}"
            );
        }
        assert_eq!(parse("ro=1"), Err(OptionsError::NoValue("ro".into())));
        assert_eq!(parse("snyc"), Err(OptionsError::Unknown("snyc".into())));
        assert_eq!(parse("timeo"), Err(OptionsError::NeedsValue("timeo".into(), "90s")));
    }

    #[test]
    fn accepts_generic_mount_and_fstab_options() {
        parse("defaults,_netdev,nofail,x-systemd.requires=network.target,rw,dev,suid,comment=a b,,user")
            .unwrap();
    }

    #[test]
    fn escaped_comma_does_not_split() {
        assert_eq!(split(&["a\\,b,c".into()]), ["a,b", "c"]);
    }

    #[test]
    fn units_equal_bare_numbers() {
        assert_eq!(
            parse("soft,timeo=1m30s,cache=1.5G").unwrap(),
            parse("soft,timeo=900,cache=1610612736").unwrap()
        );
        assert_eq!(parse("cache=1G,cache=AUTO,timeo=auto,max_background=Auto"), parse(""));
    }

    #[test]
    fn quoted_label_keeps_its_commas() {
        let options = parse(r#"context="u:r:t:s0:c1,c2",ro"#).unwrap();
        assert_eq!(options.context_options().collect::<Vec<_>>(), [r#"context="u:r:t:s0:c1,c2""#]);
        assert!(options.flags.read_only);
        assert!(parse(r#"context="u:r:t,ro"#).is_err());
    }
}

//! Parses the command line into a validated [`Config`]. The program runs as `dfs-fuse --master HOST:PORT MNT`, or as
//! mount(8)'s helper `mount.dfs SPEC MNT -o OPTIONS`.
//!
//! All usage errors are rejected here, before any work is done. Conditions that depend on the system, such as a free
//! mount point or a reachable master, are checked later.

mod flags;
mod mount_command;
mod options;
mod saved;
mod spec;

use std::ffi::OsString;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{CommandFactory, Parser};
use dfs_admin::AdminArgs;
use dfs_daemon::settings::{FileArgs, Read, Settings, SettingsError};

use crate::mount::{self, Device, MountError};
use crate::remount::Remount;
use crate::restart::Restart;
use mount_command::MountCommand;

pub(crate) use flags::{Atime, Flags};
pub(crate) use options::{Options, OptionsError, RetryMode, Unknown, escape, split};
pub(crate) use saved::SavedConfig;
pub(crate) use spec::{Spec, SpecError};

/// The name under which mount(8) runs this program for `mount -t dfs`.
const HELPER_NAME: &str = "mount.dfs";
/// The same for the types that the mount table shows.
const FUSE_HELPER_NAMES: [&str; 2] = ["mount.fuseblk.dfs", "mount.fuse.dfs"];

/// The defaults of `retry=`. The first two are those of NFS.
const WAIT_BACKGROUND: Duration = Duration::from_mins(10_000);
const WAIT_SCRIPT: Duration = Duration::from_mins(2);
/// The unit `dfs-fuse@` delays the boot for this long, and is then restarted.
const WAIT_SERVICE: Duration = Duration::from_secs(40);

/// The source, mount point and options of a mount.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Config {
    pub(crate) spec: Spec,
    pub(crate) mount_point: PathBuf,
    pub(crate) options: Options,
    /// The `-o` arguments that `options` was parsed from.
    pub(crate) option_lists: Vec<OsString>,
    /// The absolute path of the credential, or `none`, from `--credential` or the mount option.
    pub(crate) credential: Option<PathBuf>,
    pub(crate) foreground: bool,
    pub(crate) pid_file: Option<PathBuf>,
    pub(crate) log_file: Option<PathBuf>,
    pub(crate) admin: AdminArgs,
    /// The log filter.
    pub(crate) log_level: String,
    /// There is a configuration file, which SIGHUP reloads.
    pub(crate) reloads: bool,
    /// The socket of the process that keeps the mount while the supervisor is replaced.
    pub(crate) fd_store: Option<PathBuf>,
    /// How long to repeat the first attempt to connect.
    pub(crate) wait: Duration,
    /// Replace a mount whose daemon is gone, instead of refusing it.
    pub(crate) replace_dead: bool,
    /// The device of the mount to replace, if known.
    pub(crate) dead_device: Option<Device>,
    /// The session of a daemon that is known to have exited without closing it.
    pub(crate) dead_session: Option<u64>,
    /// The command is `mount -a`, which succeeds if the mount exists already.
    pub(crate) is_of_mount_all: bool,
}

impl Config {
    /// Returns the log file, unless the mount covers it. Opening that path would wait for the mount's own client.
    pub(crate) fn outside_log_file(&self) -> Option<&Path> {
        self.log_file.as_deref().filter(|file| !file.starts_with(absolute(self.mount_point.clone())))
    }
}

/// The source of the options, for reloading them.
pub(crate) type Origin = Settings<DaemonArgs>;

/// The action that the command line requests.
#[derive(Debug)]
pub(crate) enum Action {
    /// The origin is `None` if there is no configuration file to reload.
    Mount(Box<Config>, Option<Origin>),
    Remount(Remount),
    Restart(Restart),
    /// Print this text and exit.
    Print(String),
    /// mount(8) `-f`: everything but the mount itself.
    Nothing,
}

/// An invalid command line.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfigError {
    #[error(transparent)]
    Settings(#[from] SettingsError),
    #[error(transparent)]
    Spec(#[from] SpecError),
    #[error(transparent)]
    Options(#[from] OptionsError),
    #[error(transparent)]
    Mount(#[from] MountError),
    #[error("{0:#}")]
    Admin(anyhow::Error),
    #[error("--fd-store needs a supervisor in the foreground; add --foreground, and remove nosupervise")]
    StoreAlone,
}

/// Mount a dfs filesystem.
///
/// Returns when the filesystem is ready; the client keeps running in the background. Unmount with `umount MNT`, or
/// with `fusermount3 -u MNT` as an unprivileged user.
///
/// `dfs-fuse --restart MNT` switches a mount to the installed dfs-fuse without unmounting it, and `dfs-fuse --restart-all`
/// does that for all mounts. Applications see only a pause. If a restart fails, the running client continues.
#[derive(Clone, Debug, Parser)]
#[command(name = "dfs-fuse", version, max_term_width = 100, after_long_help = options::HELP)]
#[command(override_usage = "dfs-fuse [OPTIONS] --master <HOST[:PORT]> <MNT>
       dfs-fuse --restart <MNT>
       dfs-fuse --restart-all")]
pub(crate) struct DaemonArgs {
    /// Master address, or a comma-separated list (default port 9400). Append `:/DIR` to mount a subdirectory
    #[arg(long, value_name = "HOST[:PORT]", env = "DFS_MASTER")]
    master: OsString,
    /// Mount point: an empty directory
    #[arg(value_name = "MNT")]
    mount_point: PathBuf,
    /// Comma-separated mount options (listed by --help)
    #[arg(short = 'o', long = "options", value_name = "OPTIONS")]
    options: Vec<OsString>,
    /// Credential file that `dfs join` wrote, or `none` to connect without one. Defaults to this user's client credential,
    /// if that exists: /var/lib/dfs/client.credential for root, and ~/.local/state/dfs/client.credential for others
    #[arg(long, value_name = "FILE")]
    credential: Option<PathBuf>,
    /// Stay in the foreground and log to standard error
    #[arg(long, short = 'f')]
    foreground: bool,
    /// Write the client's process ID to this file when the mount is ready
    #[arg(long, value_name = "FILE")]
    pid_file: Option<PathBuf>,
    /// Log to this file instead of syslog. SIGHUP reopens it
    #[arg(long, value_name = "FILE")]
    log_file: Option<PathBuf>,
    #[command(flatten)]
    admin: AdminArgs,
    /// Replace a stale mount that a crashed client left at MNT
    #[arg(long)]
    replace_dead: bool,
    /// Keep the mount if the client crashes, and start another client for it. This is the default; -o nosupervise turns it off
    #[arg(long)]
    supervise: bool,
    /// Deposit the mount with the `dfs-csi node` that listens on this socket, and take over the mount that it holds. SIGTERM
    /// then leaves the mount to the next dfs-fuse, and SIGINT unmounts. Creates MNT if it is missing
    #[arg(long, value_name = "SOCKET")]
    fd_store: Option<PathBuf>,
    #[command(flatten)]
    file: FileArgs,
}

/// Mount a dfs filesystem from /etc/fstab or with `mount -t dfs`.
///
/// The type fuse.dfs is equivalent. The exit code is 32 if the mount fails.
#[derive(Debug, Parser)]
#[command(name = HELPER_NAME, version, max_term_width = 100, after_long_help = options::HELP)]
struct HelperArgs {
    /// Master address and optional subdirectory: `HOST[:PORT][,HOST[:PORT]...][:/DIR]`
    spec: OsString,
    /// Mount point: an empty directory
    #[arg(value_name = "MNT")]
    mount_point: PathBuf,
    /// Comma-separated mount options
    #[arg(short = 'o', value_name = "OPTIONS")]
    options: Vec<OsString>,
    /// Check the arguments without mounting
    #[arg(short = 'f')]
    fake: bool,
    /// Ignore unknown options
    #[arg(short = 's')]
    sloppy: bool,
    /// Ignored: dfs never writes /etc/mtab
    #[arg(short = 'n')]
    no_mtab: bool,
    /// Ignored: accepted for mount(8)
    #[arg(short = 'v')]
    verbose: bool,
    /// Ignored: the filesystem type, as passed by mount(8)
    #[arg(short = 't', value_name = "TYPE")]
    fs_type: Option<String>,
    /// Mount in this mount namespace: a process ID, or a file such as /proc/PID/ns/mnt
    #[arg(short = 'N', value_name = "NAMESPACE")]
    namespace: Option<PathBuf>,
}

/// Parses the process's arguments. Relative paths are resolved here, because a daemon leaves its working directory.
pub(crate) fn from_command_line(args: impl IntoIterator<Item = OsString>) -> Result<Action, ConfigError> {
    let args: Vec<OsString> = args.into_iter().collect();
    if args.first().is_some_and(is_helper) {
        return helper(args);
    }
    let is_restart = |arg: &OsString| {
        matches!(arg.to_string_lossy().split('=').next(), Some("--restart" | "--restart-all"))
    };
    if args.iter().skip(1).take_while(|arg| *arg != "--").any(is_restart) {
        return Ok(Action::Restart(Restart::try_parse_from(args).map_err(SettingsError::from)?));
    }
    daemon(args)
}

/// Reads the configuration file again after a restart, for its log level and later reloads.
pub(crate) fn reread(config: &mut Config, args: Vec<OsString>) -> Option<Origin> {
    let Read { args, settings, .. } =
        config.reloads.then(|| Settings::<DaemonArgs>::read(args, None).ok())??;
    config.log_level = args.file.log_level;
    Some(settings)
}

/// Returns whether the program name is that of a mount(8) helper.
pub(crate) fn is_helper(program: impl AsRef<Path>) -> bool {
    FUSE_HELPER_NAMES.iter().chain([&HELPER_NAME]).any(|name| program.as_ref().ends_with(name))
}

/// Returns the command definitions, for manual pages and completions.
pub(crate) fn commands() -> Vec<clap::Command> {
    vec![DaemonArgs::command(), HelperArgs::command()]
}

fn daemon(args: Vec<OsString>) -> Result<Action, ConfigError> {
    let Read { args, settings, printed } = Settings::<DaemonArgs>::read(args, None)?;
    let spec = Spec::parse(&args.master)?;
    let is_service = args.foreground && std::env::var_os("NOTIFY_SOCKET").is_some();
    // These come first, so that `nosupervise` in a configuration file overrides the unit's flag.
    let implied = ["supervise"].into_iter().chain(is_service.then_some("nonempty")).map(OsString::from);
    let lists: Vec<OsString> = implied.chain(args.options.iter().cloned()).collect();
    let options = Options::parse(&lists, &spec, Unknown::Refuse)?;
    let spec = with_subdir(spec, &options)?;
    if args.fd_store.is_some() && !(options.supervise && args.foreground) {
        return Err(ConfigError::StoreAlone);
    }
    if let Some(text) = printed {
        args.admin.check().map_err(|error| ConfigError::Admin(error.into()))?;
        return Ok(Action::Print(text));
    }
    if options.remount {
        let mut remount = Remount::new(args.mount_point, &args.options, Unknown::Refuse)?;
        remount.keeps_flags = true;
        return Ok(Action::Remount(remount));
    }
    let origin = settings.path().is_some().then_some(settings);
    let config = Box::new(Config {
        wait: wait(&options, if is_service { WAIT_SERVICE } else { Duration::ZERO }),
        spec,
        mount_point: args.mount_point,
        credential: args.credential.or_else(|| options.credential.clone()).map(credential_path),
        options,
        option_lists: lists,
        foreground: args.foreground,
        pid_file: args.pid_file.map(absolute),
        log_file: args.log_file.map(absolute),
        admin: AdminArgs { admin_port_file: args.admin.admin_port_file.map(absolute), ..args.admin },
        log_level: args.file.log_level,
        reloads: origin.is_some(),
        fd_store: args.fd_store.map(absolute),
        replace_dead: args.replace_dead,
        ..Config::default()
    });
    Ok(Action::Mount(config, origin))
}

fn helper(args: Vec<OsString>) -> Result<Action, ConfigError> {
    let args = HelperArgs::try_parse_from(args).map_err(SettingsError::from)?;
    let unknown = if args.sloppy { Unknown::Ignore } else { Unknown::Refuse };
    // Read first: the other namespace may have a different /proc.
    let parent = MountCommand::of_parent();
    if let Some(namespace) = &args.namespace {
        mount::enter_namespace(namespace)?;
    }
    let dropped = parent.as_ref().map(|parent| parent.dropped(&args.spec, &args.mount_point, &args.options));
    let lists = [dropped.unwrap_or_default(), args.options].concat();
    if split(&lists).iter().any(|item| item == "remount") {
        let remount = Remount::new(args.mount_point, &lists, unknown)?;
        return Ok(if args.fake { Action::Nothing } else { Action::Remount(remount) });
    }
    // mount(8) turns the source into a path if the working directory has an entry of that name.
    let source = Path::new(&args.spec).strip_prefix(std::env::current_dir().unwrap_or_else(|_| "/".into()));
    let spec = Spec::parse(source.map_or(&*args.spec, Path::as_os_str))?;
    // No other process would restart the client: systemd does not track the daemon of a mount unit.
    // As for any other filesystem, a stray file must not stop a boot.
    let supervised =
        ["supervise", "nonempty"].map(OsString::from).into_iter().chain(lists).collect::<Vec<_>>();
    let mut options = Options::parse(&supervised, &spec, unknown)?;
    let spec = with_subdir(spec, &options)?;
    if args.fake {
        return Ok(Action::Nothing);
    }
    let is_of_systemd = parent.as_ref().is_some_and(|parent| parent.is_of_systemd);
    let is_of_mount_all = parent.is_some_and(|parent| parent.is_all);
    let usual = if mount::is_automounted(&args.mount_point) {
        // An application is waiting, and the next access tries again.
        Duration::ZERO
    } else if is_of_systemd {
        WAIT_BACKGROUND
    } else if is_of_mount_all && !std::io::stdin().is_terminal() {
        WAIT_SCRIPT
    } else {
        Duration::ZERO
    };
    // systemd kills what a mount command leaves behind without a mount. Its unit is in the background already.
    options.background &= !is_of_systemd;
    let config = Box::new(Config {
        wait: wait(&options, usual),
        spec,
        mount_point: args.mount_point,
        credential: options.credential.clone().map(credential_path),
        options,
        option_lists: supervised,
        log_level: "info".to_owned(),
        is_of_mount_all,
        ..Config::default()
    });
    Ok(Action::Mount(config, None))
}

fn wait(options: &Options, usual: Duration) -> Duration {
    options.retry.unwrap_or(if options.background { WAIT_BACKGROUND } else { usual })
}

/// Applies the option `subdir`. The mount table still shows the source as in fstab, so that mount(8) can match its
/// entry.
fn with_subdir(spec: Spec, options: &Options) -> Result<Spec, SpecError> {
    options.sub.iter().try_fold(spec, Spec::within)
}

fn credential_path(path: PathBuf) -> PathBuf {
    if path == Path::new(dfs_auth::NONE) { path } else { absolute(path) }
}

fn absolute(path: PathBuf) -> PathBuf {
    std::path::absolute(&path).unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Action, ConfigError> {
        from_command_line(line.split(' ').map(OsString::from))
    }

    fn config(line: &str) -> Config {
        match parse(line).unwrap() {
            Action::Mount(config, _) => *config,
            Action::Print(_) | Action::Remount(_) | Action::Restart(_) | Action::Nothing => {
                panic!("nothing to mount")
            }
        }
    }

    #[test]
    fn parses_daemon_arguments() {
        let config = config("/usr/bin/dfs-fuse --master m1:9000 /mnt/a -o ro,soft -o timeo=20 --foreground");
        assert_eq!(config.spec.masters, ["m1:9000"]);
        assert_eq!(config.mount_point, Path::new("/mnt/a"));
        assert!(config.options.flags.read_only && config.foreground && config.options.supervise);
        assert_eq!(config.options.retry_mode, RetryMode::Soft { timeo: std::time::Duration::from_secs(2) });
    }

    #[test]
    fn parses_mount_helper_arguments() {
        let sub = config("mount.dfs m1:9000 /mnt/a -o subdir=/home");
        assert_eq!(
            (sub.spec.sub_names().next(), sub.options.fs_name.to_str().unwrap()),
            (Some(&b"home"[..]), "m1:9000")
        );
        let config =
            config("/sbin/mount.dfs m1:9000,m2:9000:/home /mnt/a -n -v -o rw,_netdev,x-systemd.automount");
        assert_eq!(config.spec.masters, ["m1:9000", "m2:9000"]);
        assert_eq!(config.spec.sub, b"/home");
        assert!(!config.options.flags.read_only && !config.foreground && config.options.supervise);
        assert!(matches!(parse("mount.dfs m1:9000 /mnt/a -f"), Ok(Action::Nothing)));
        let Ok(Action::Mount(config, _)) = parse("mount.dfs m1:9000 /mnt/a -o nosupervise") else { panic!() };
        assert!(!config.options.supervise);
    }

    #[test]
    fn credential_flag_overrides_the_mount_option() {
        let credential = |line| config(line).credential.unwrap();
        assert_eq!(
            credential("mount.dfs m1 /mnt/a -o credential=c"),
            std::env::current_dir().unwrap().join("c")
        );
        assert_eq!(
            credential("dfs-fuse --master m1 /mnt/a -o credential=/c --credential none"),
            Path::new("none")
        );
        for wrong in ["mount.dfs m1 /mnt/a -o credential", "mount.dfs m1 /mnt/a -o credential="] {
            assert!(parse(wrong).unwrap_err().to_string().contains("needs a value"), "{wrong}");
        }
    }

    #[test]
    fn wait_follows_bg_and_retry_as_on_nfs() {
        let wait = |options| config(&format!("mount.dfs m1 /mnt/a -o {options}")).wait.as_secs();
        assert_eq!(
            ["rw", "bg", "bg,fg", "retry=2", "bg,retry=90s", "bg,retry=0"].map(wait),
            [0, 600_000, 0, 120, 90, 0]
        );
        assert!(
            parse("mount.dfs m1 /mnt/a -o retry=soon").is_err()
                && parse("mount.dfs m1 /mnt/a -o bg=1").is_err()
        );
    }

    #[test]
    fn unknown_option_is_named() {
        let text = parse("dfs-fuse --master m1:9000 /mnt/a -o ro,bogus=1").unwrap_err().to_string();
        assert!(text.contains("bogus") && text.contains("--help"), "{text}");
        assert!(!text.contains('\n'), "{text}");
        assert!(parse("mount.dfs m1:9000 /mnt/a -s -o bogus").is_ok());
    }

    #[test]
    fn invalid_master_and_missing_mount_point_are_refused() {
        assert!(matches!(parse("dfs-fuse --master m1:x /mnt/a"), Err(ConfigError::Spec(_))));
        assert!(matches!(parse("mount.dfs m1:9000"), Err(ConfigError::Settings(SettingsError::Usage(_)))));
    }

    #[test]
    fn descriptor_store_needs_a_supervisor_in_the_foreground() {
        let line = |more| format!("dfs-fuse --master m1 /mnt/a --fd-store /s {more}");
        assert!(config(&line("-f")).options.supervise);
        for wrong in ["--supervise", "-f --supervise -o nosupervise"] {
            assert!(matches!(parse(&line(wrong)), Err(ConfigError::StoreAlone)), "{wrong}");
        }
    }

    #[test]
    fn restart_takes_one_mount_or_all() {
        for line in ["--restart /mnt/a", "--restart=/mnt/a", "--restart-all"] {
            assert!(matches!(parse(&format!("dfs-fuse {line}")), Ok(Action::Restart(_))), "{line}");
        }
        for line in ["--restart", "--restart /mnt/a --restart-all", "--master m1 --restart /mnt/a"] {
            assert!(matches!(parse(&format!("dfs-fuse {line}")), Err(ConfigError::Settings(_))), "{line}");
        }
    }

    #[test]
    fn saved_settings_restore_the_configuration() {
        let config =
            config("dfs-fuse --master m1:/a /mnt/a -o soft,subdir=b,ro --supervise --admin h:1 --pid-file p");
        let text = serde_json::to_string(&SavedConfig::of(&config)).unwrap();
        assert_eq!(serde_json::from_str::<SavedConfig>(&text).unwrap().restore().unwrap(), config);
    }
}

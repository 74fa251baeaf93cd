//! The settings of a running mount, for the binary that takes it over.
//!
//! That binary cannot read the command line again: relative paths, the configuration file and mount(8) may be gone.

use std::ffi::OsString;
use std::path::PathBuf;

use dfs_admin::AdminArgs;
use serde::{Deserialize, Serialize};

use super::{Config, Flags, Options, OptionsError, Spec, Unknown};

/// Paths are `OsString`, because a `PathBuf` is serialized only if it is UTF-8.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SavedConfig {
    masters: Vec<String>,
    sub: Vec<u8>,
    mount_point: OsString,
    option_lists: Vec<OsString>,
    flags: Flags,
    fs_name: OsString,
    credential: Option<OsString>,
    foreground: bool,
    pid_file: Option<OsString>,
    log_file: Option<OsString>,
    log_level: String,
    admin: Option<String>,
    admin_port_file: Option<OsString>,
    fd_store: Option<OsString>,
    reloads: bool,
}

impl SavedConfig {
    pub(crate) fn of(config: &Config) -> SavedConfig {
        let config = config.clone();
        let text = |path: Option<PathBuf>| path.map(OsString::from);
        SavedConfig {
            masters: config.spec.masters,
            sub: config.spec.sub,
            mount_point: config.mount_point.into(),
            option_lists: config.option_lists,
            flags: config.options.flags,
            fs_name: config.options.fs_name,
            credential: text(config.credential),
            foreground: config.foreground,
            pid_file: text(config.pid_file),
            log_file: text(config.log_file),
            log_level: config.log_level,
            admin: config.admin.admin,
            admin_port_file: text(config.admin.admin_port_file),
            fd_store: text(config.fd_store),
            reloads: config.reloads,
        }
    }

    pub(crate) fn restore(self) -> Result<Config, OptionsError> {
        let spec = Spec { masters: self.masters, sub: self.sub };
        let options = Options::parse(&self.option_lists, &spec, Unknown::Ignore)?;
        let path = |text: Option<OsString>| text.map(PathBuf::from);
        Ok(Config {
            spec,
            mount_point: self.mount_point.into(),
            options: Options { flags: self.flags, fs_name: self.fs_name, ..options },
            option_lists: self.option_lists,
            credential: path(self.credential),
            foreground: self.foreground,
            pid_file: path(self.pid_file),
            log_file: path(self.log_file),
            admin: AdminArgs { admin: self.admin, admin_port_file: path(self.admin_port_file) },
            log_level: self.log_level,
            fd_store: path(self.fd_store),
            reloads: self.reloads,
            ..Config::default()
        })
    }
}

//! The gateway of a dev cluster, and its account.
//!
//! The account is rooted at `/` and has uid 0, because that directory belongs to root. Its password and key are in
//! `DIR/gateway`, which only the cluster's owner can read.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use dfs_auth::secret_file;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

use super::{Cluster, START_TIMEOUT, words};
use crate::dev::process::{Daemon, write_atomically};
use crate::dev::{SERVERS_MAX, wait_for_targets};
use crate::output::shown;

const ACCOUNT: &str = "dev";
/// Each interface's option, the name of its port file, and its distance from `--base-port`, beyond the masters' ports.
const INTERFACES: [(&str, &str, u16); 3] = [
    ("s3", "gateway-s3", SERVERS_MAX + 6),
    ("webhdfs", "gateway-webhdfs", SERVERS_MAX + 7),
    ("http", "gateway", SERVERS_MAX + 8),
];

/// How clients reach the gateway and log in.
pub(crate) struct Access {
    /// `HOST:PORT`, like `webhdfs` and `http`.
    pub(crate) s3: String,
    pub(crate) webhdfs: String,
    pub(crate) http: String,
    pub(crate) login: Login,
    pub(crate) token_file: PathBuf,
}

/// The file `DIR/gateway/login.json`.
#[derive(Serialize, Deserialize)]
pub(crate) struct Login {
    pub(crate) user: String,
    pub(crate) password: String,
    pub(crate) key: Key,
    /// The address for which the token file was written.
    webhdfs: String,
}

/// The output of `dfs key create`.
#[derive(Serialize, Deserialize)]
pub(crate) struct Key {
    pub(crate) access_key_id: String,
    pub(crate) secret_access_key: String,
}

/// An entry of `dfs user list`.
#[derive(Deserialize)]
struct Account {
    name: String,
    keys: Vec<String>,
}

impl Cluster {
    pub(crate) fn gateway_access(&self) -> anyhow::Result<Access> {
        let missing = || {
            let dir = shown(&self.dir);
            format!("the cluster in {dir} has no gateway; run `dfs dev down`, then `dfs dev up --gateway`")
        };
        let login = self.login()?.with_context(missing)?;
        let [s3, webhdfs, http] = INTERFACES.map(|(_, name, _)| self.addr_of(name).with_context(missing));
        Ok(Access { s3: s3?, webhdfs: webhdfs?, http: http?, login, token_file: self.token_file() })
    }

    pub(super) fn start_gateway(&self, daemon: &Daemon) -> anyhow::Result<()> {
        crate::programs::find_gateway()?;
        // The account's records would otherwise start below their goal.
        wait_for_targets(&self.target()?)?;
        let url_file = self.dir.join("run/gateway.urls");
        if url_file.exists() {
            std::fs::remove_file(&url_file).with_context(|| shown(&url_file))?;
        }
        let mut args = words(&[&"--master", &self.master_addr()?, &"--url-file", &url_file]);
        for (option, name, offset) in INTERFACES {
            args.push(OsString::from(format!("--{option}={}", self.listen(name, offset)?)));
        }
        args.extend(self.admin(&daemon.name, &[]));
        let urls: BTreeMap<String, String> =
            daemon.wait_ready(daemon.spawn(&args)?, START_TIMEOUT, || {
                Ok(std::fs::read(&url_file).ok().and_then(|text| serde_json::from_slice(&text).ok()))
            })?;
        let addr = |option: &str| {
            let addr = urls.get(option).and_then(|url| url.strip_prefix("http://"));
            addr.with_context(|| format!("{} has no URL for {option}", shown(&url_file)))
        };
        for (option, name, _) in INTERFACES {
            write_atomically(&self.port_file(name), addr(option)?.as_bytes())?;
        }
        self.provide_account(addr("webhdfs")?).context("cannot set up the gateway's account")
    }

    /// Creates the account and its key, unless the stored ones still exist.
    fn provide_account(&self, webhdfs: &str) -> anyhow::Result<()> {
        let accounts: Vec<Account> = self.manage("user", &[&"list"], "")?;
        let account = accounts.into_iter().find(|account| account.name == ACCOUNT);
        let is_valid = |key: &Key| account.iter().any(|account| account.keys.contains(&key.access_key_id));
        if let Some(old) = self.login()?.filter(|old| is_valid(&old.key)) {
            if old.webhdfs == webhdfs && self.token_file().exists() {
                return Ok(());
            }
            self.manage::<IgnoredAny>("key", &[&"revoke", &old.key.access_key_id], "")?;
        }
        let password = dfs_accounts::secret::token();
        let set_password: &[&dyn AsRef<OsStr>] = match account {
            Some(_) => &[&"passwd", &ACCOUNT, &"--password-stdin"],
            None => &[&"create", &ACCOUNT, &"--password-stdin", &"--uid=0", &"--root=/"],
        };
        self.manage::<IgnoredAny>("user", set_password, &password)?;
        let token_file = self.token_file();
        let private = secret_file::parent(&token_file);
        secret_file::create_dir(private).with_context(|| format!("cannot create {}", shown(private)))?;
        let key =
            self.manage("key", &[&"create", &ACCOUNT, &"--hadoop", &token_file, &"--service", &webhdfs], "")?;
        let login = Login { user: ACCOUNT.to_owned(), password, key, webhdfs: webhdfs.to_owned() };
        secret_file::write_json(&self.login_file(), &login).with_context(|| shown(self.login_file()))
    }

    /// Runs `dfs user` or `dfs key` on this cluster, and parses its output.
    fn manage<T: DeserializeOwned>(
        &self,
        group: &str,
        args: &[&dyn AsRef<OsStr>],
        input: &str,
    ) -> anyhow::Result<T> {
        // The input is far smaller than a pipe's buffer.
        let (stdin, mut feed) = std::io::pipe()?;
        feed.write_all(input.as_bytes())?;
        drop(feed);
        let output = Command::new(std::env::current_exe()?)
            .args([group, "--json", "--master", &self.master_addr()?, "--credential"])
            .arg(self.target()?.credential()?.option())
            .args(words(args))
            .stdin(stdin)
            .stderr(Stdio::piped())
            .output()?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        let message = stderr.trim().trim_start_matches("dfs: ");
        ensure!(output.status.success(), "{message} ({})", output.status);
        serde_json::from_slice(&output.stdout).with_context(|| format!("invalid output from `dfs {group}`"))
    }

    fn login(&self) -> anyhow::Result<Option<Login>> {
        let file = self.login_file();
        secret_file::read_json(&file, "login").with_context(|| format!("cannot read {}", shown(&file)))
    }

    fn login_file(&self) -> PathBuf {
        self.dir.join("gateway/login.json")
    }

    fn token_file(&self) -> PathBuf {
        self.dir.join("gateway/hadoop.token")
    }
}

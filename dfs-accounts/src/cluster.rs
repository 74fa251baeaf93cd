//! The connection to the cluster that holds the state.

use std::path::PathBuf;

use clap::Args;
use dfs_client::fs::{ConnectOptions, Credentials, Filesystem};

use crate::accounts::Accounts;
use crate::logins;
use crate::shares::Shares;
use crate::state::State;
use crate::tools::Tools;

/// The default of [`ClusterArgs::state_dir`].
pub const STATE_DIR: &str = "/.dfs-gateway";

/// How the daemon and the commands reach the cluster and the gateways' state.
#[derive(Args, Clone, Debug)]
pub struct ClusterArgs {
    /// The master's HOST or HOST:PORT (default port 9400). For a group of masters, list any of them, separated by commas
    #[arg(long, value_name = "ADDR")]
    pub master: String,
    /// Client credential that `dfs join` wrote, or `none`. It must not squash root
    #[arg(long, value_name = "FILE")]
    pub credential: Option<PathBuf>,
    /// Directory in the cluster for accounts, keys, share links and unfinished uploads
    #[arg(long, value_name = "PATH", default_value = STATE_DIR)]
    pub state_dir: PathBuf,
}

/// A session with a cluster, and the gateways' state in it.
#[derive(Debug)]
pub struct Cluster {
    /// Acts as root on the whole cluster, except for the state directory. Never use it with a path from a request.
    pub files: Filesystem,
    pub state: State,
    pub accounts: Accounts,
    pub tools: Tools,
}

impl Cluster {
    pub async fn connect(args: &ClusterArgs, options: &mut ConnectOptions) -> anyhow::Result<Cluster> {
        if let Some(file) = &args.credential {
            options.credential(file);
        }
        let root = options.connect(&args.master).await?.with_credentials(Credentials::new(0, 0));
        let opened = Cluster::open(&root, args).await;
        if opened.is_err() {
            // Otherwise other clients would wait for the session to expire.
            drop(root.close().await);
        }
        opened
    }

    /// Deletes expired login sessions and share links, and those of removed accounts.
    pub async fn expire(&self) -> anyhow::Result<()> {
        logins::expire(self).await?;
        Ok(Shares::new(&self.state).expire(&self.accounts).await?)
    }

    /// Seals the secrets that are in clear or have the key of a replaced CA. Returns `false` if that must wait.
    pub async fn seal(&self) -> anyhow::Result<bool> {
        let (sealer, links) = (&self.state.sealer, Shares::new(&self.state).links);
        let Some(key) = sealer.current_key().await? else { return Ok(false) };
        sealer.reseal(&key, &self.accounts.keys, |it| vec![&mut it.secret]).await?;
        sealer.reseal(&key, &links, |it| it.token.iter_mut().chain(&mut it.password).collect()).await?;
        Ok(true)
    }

    async fn open(root: &Filesystem, args: &ClusterArgs) -> anyhow::Result<Cluster> {
        let tools = Tools::new(root);
        let state = State::open(root, &tools, &args.state_dir).await?;
        let files = root.hiding(&args.state_dir).await?;
        Ok(Cluster { accounts: Accounts::new(&state, files.clone()), files, state, tools })
    }
}

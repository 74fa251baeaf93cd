//! The credentials of a secure [`Nodes`] cluster. Each process joins with its own token, as in the installation guide.

use std::path::PathBuf;

use super::{Nodes, Who};

impl Nodes {
    /// Makes this a secure cluster, in which every TCP connection uses TLS. Call it before the first start.
    ///
    /// # Errors
    /// When no port is free for a master.
    pub fn make_secure(&mut self) -> anyhow::Result<()> {
        self.is_secure = true;
        std::fs::create_dir_all(self.dir.join("credentials"))?;
        self.choose_master_ports()
    }

    /// Returns the credential file of a chunk server or a client.
    #[must_use]
    pub fn credential_of(&self, who: Who) -> PathBuf {
        self.dir.join(format!("credentials/{who}.credential"))
    }

    /// Returns the admin credential. It is kept apart from the first master's disk, which faults break.
    pub(super) fn admin_credential(&self) -> PathBuf {
        self.dir.join("credentials/admin.credential")
    }

    /// Joins a chunk server or client if it has no credential yet, and returns the options that select the credential.
    pub(super) fn credential_options(&self, who: Who, role: &str) -> anyhow::Result<Vec<String>> {
        if !self.is_secure {
            return Ok(Vec::new());
        }
        let file = self.credential_of(who);
        let options = ["--credential", &file.display().to_string()];
        if !file.exists() {
            self.redeem_token(who, role, &options)?;
        }
        Ok(options.map(str::to_owned).to_vec())
    }

    /// Creates a token and runs `dfs join OPTIONS` with it on the host of `who`.
    pub(super) fn redeem_token(&self, who: Who, role: &str, options: &[&str]) -> anyhow::Result<()> {
        let token = self.dir.join(format!("credentials/{who}.token")).display().to_string();
        self.dfs(who, &["token", "create", "--role", role, "--output", &token])?;
        let join =
            ["--master", &self.master_addr(), "join", "--token-file", &token, "--name", &who.to_string()];
        self.run_on(who, "dfs", &[&join, options].concat()).map(drop)
    }
}

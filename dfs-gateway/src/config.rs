//! The daemon's options.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Parser;
use dfs_accounts::ClusterArgs;
use dfs_admin::AdminArgs;
use dfs_daemon::settings::FileArgs;
use dfs_proto::conn::{Endpoint, MasterList};
use dfs_proto::values::{self, BadValue};

/// Serve the files of a dfs cluster over S3, WebHDFS and a web interface
///
/// Without --s3, --webhdfs and --http, all three are served on loopback. Otherwise only the given ones are.
/// `dfs user`, `dfs key` and `dfs share` manage accounts, access keys and share links.
#[derive(Parser, Clone, Debug)]
#[command(name = "dfs-gateway", version)]
pub(crate) struct Config {
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    /// Address of the S3 interface. The default host is 127.0.0.1 and the default port 9000; port 0 takes a free one
    #[arg(long, value_name = "[HOST][:PORT]")]
    pub(crate) s3: Option<String>,
    /// Address of the WebHDFS interface. The default port is 9870
    #[arg(long, value_name = "[HOST][:PORT]")]
    pub(crate) webhdfs: Option<String>,
    /// Address of the file browser. The default port is 8080
    #[arg(long, value_name = "[HOST][:PORT]")]
    pub(crate) http: Option<String>,
    /// PEM file with the certificate chain for all three interfaces, required beyond loopback. Changes apply within 10 s
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    pub(crate) tls_cert: Option<PathBuf>,
    /// PEM file with the certificate's private key
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    pub(crate) tls_key: Option<PathBuf>,
    /// The file browser's URL as users see it, for share links and behind a reverse proxy
    #[arg(long, value_name = "URL")]
    pub(crate) public_url: Option<String>,
    /// Also accept S3 requests for BUCKET.DOMAIN (virtual-hosted style)
    #[arg(long, value_name = "DOMAIN")]
    pub(crate) s3_domain: Option<String>,
    /// Refuse S3 requests with signature version 2, which does not cover all of a request's parameters
    #[arg(long)]
    pub(crate) s3_refuse_signature_v2: bool,
    /// The length of a day in S3 lifecycle rules. Shorten it only to test rules: it applies to every bucket
    #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = duration)]
    pub(crate) lifecycle_day: Duration,
    /// Accept the WebHDFS parameter user.name without a token. Anyone who reaches the port can then act as any account
    #[arg(long)]
    pub(crate) webhdfs_trust_user_name: bool,
    /// WebHDFS URL of a gateway on a chunk server's host. Reads of that server's replicas are redirected to it. Repeatable
    #[arg(long, value_name = "URL")]
    pub(crate) webhdfs_peer: Vec<String>,
    /// Block size for WebHDFS file checksums; the default is the chunk size. DistCp needs that of the other filesystem
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub(crate) webhdfs_checksum_block_size: Option<u64>,
    /// Show groups and other users as numbers in WebHDFS, instead of their names
    #[arg(long)]
    pub(crate) webhdfs_numeric_ids: bool,
    /// Largest file that can be uploaded
    #[arg(long, value_name = "SIZE", default_value = "5TiB", value_parser = size)]
    pub(crate) max_file_size: u64,
    /// Most open connections. Idle ones are closed to admit new ones
    #[arg(long, value_name = "COUNT", default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) max_connections: u32,
    /// Most concurrent requests of one account. Further ones are refused with status 503
    #[arg(long, value_name = "COUNT", default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) max_requests: u32,
    /// Delete an unfinished multipart or resumable upload after this time without a new part
    #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = duration)]
    pub(crate) upload_expiry: Duration,
    /// Memory for buffered writes and read-ahead
    #[arg(long, value_name = "SIZE", default_value = "256MiB", value_parser = size)]
    pub(crate) cache_size: u64,
    /// Write the URLs of the interfaces to this file, as JSON, once they are served
    #[arg(long, value_name = "PATH")]
    pub(crate) url_file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) admin: AdminArgs,
    #[command(flatten)]
    pub(crate) file: FileArgs,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Interface {
    S3,
    WebHdfs,
    Http,
}

impl Interface {
    pub(crate) const ALL: [Interface; 3] = [Interface::S3, Interface::WebHdfs, Interface::Http];

    /// Returns the name of its option, which is also its label in metrics and its key in the URL file.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Interface::S3 => "s3",
            Interface::WebHdfs => "webhdfs",
            Interface::Http => "http",
        }
    }

    fn endpoint(self, text: &str) -> anyhow::Result<Endpoint> {
        let port = match self {
            Interface::S3 => 9000,
            Interface::WebHdfs => 9870,
            Interface::Http => 8080,
        };
        let lacks_host = text.is_empty() || (text.starts_with(':') && !text.starts_with("::"));
        let full = if lacks_host { format!("127.0.0.1{text}") } else { text.to_owned() };
        Endpoint::parse(&full, port).ok().filter(|endpoint| endpoint.port().is_some()).with_context(|| {
            format!("--{} {text}: expected [HOST][:PORT], such as :{port} or 0.0.0.0:{port}", self.name())
        })
    }
}

impl Config {
    /// Returns the interfaces to serve, with their addresses.
    pub(crate) fn endpoints(&self) -> anyhow::Result<Vec<(Interface, Endpoint)>> {
        let given = [&self.s3, &self.webhdfs, &self.http].map(Option::as_deref);
        let given = if given == [None; 3] { [Some(""); 3] } else { given };
        let chosen = Interface::ALL.into_iter().zip(given).filter_map(|(which, text)| Some((which, text?)));
        chosen.map(|(which, text)| Ok((which, which.endpoint(text)?))).collect()
    }

    /// Makes the checks that clap cannot, without using the network.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        for (interface, endpoint) in self.endpoints()? {
            // Names are checked when they are bound.
            if let Endpoint::Literal(_) = endpoint {
                check_exposure(interface, &endpoint, self.tls_cert.is_some())?;
            }
        }
        MasterList::parse(&self.cluster.master).context("--master")?;
        self.admin.check()?;
        ensure!(!self.upload_expiry.is_zero(), "--upload-expiry must be above zero");
        ensure!(
            self.webhdfs_checksum_block_size.is_none_or(|size| size > 0 && size.is_multiple_of(512)),
            "--webhdfs-checksum-block-size must be a positive multiple of 512 bytes, such as 128MiB"
        );
        let day_s = self.lifecycle_day.as_secs();
        ensure!((1..=86_400).contains(&day_s), "--lifecycle-day must be from 1s to 1d");
        self.public_url.iter().try_for_each(|url| check_url("public-url", url))?;
        self.webhdfs_peer.iter().try_for_each(|url| check_url("webhdfs-peer", url))
    }
}

/// Fails if an interface would be reachable from other hosts without TLS.
pub(crate) fn check_exposure(interface: Interface, endpoint: &Endpoint, tls: bool) -> anyhow::Result<()> {
    let option = format!("--{} {endpoint}", interface.name());
    let addrs = endpoint.socket_addrs().with_context(|| format!("{option}: cannot resolve it"))?;
    ensure!(
        tls || addrs.iter().all(|addr| addr.ip().to_canonical().is_loopback()),
        "{option}: TLS is required beyond loopback; pass --tls-cert and --tls-key, or listen on 127.0.0.1"
    );
    Ok(())
}

fn check_url(option: &str, text: &str) -> anyhow::Result<()> {
    let is_origin = text.parse::<axum::http::Uri>().is_ok_and(|url| {
        matches!(url.scheme_str(), Some("http" | "https"))
            && url.path_and_query().is_none_or(|rest| rest == "/")
    });
    ensure!(is_origin, "--{option} {text}: expected a URL without a path, such as https://files.example.com");
    Ok(())
}

fn size(text: &str) -> Result<u64, BadValue> {
    values::size(text, 1)
}

fn duration(text: &str) -> Result<Duration, BadValue> {
    values::duration(text, None)
}

//! The command line.

use std::path::PathBuf;

/// The longest driver name that CSI allows.
const NAME_MAX: usize = 63;
/// The longest node ID that CSI allows.
const NODE_ID_MAX: usize = 256;

/// Container Storage Interface driver for the dfs distributed filesystem
///
/// The Helm chart runs it; see Kubernetes in the manual. `RUST_LOG` sets the log level.
#[derive(Debug, clap::Parser)]
#[command(name = "dfs-csi", version)]
pub(crate) enum Command {
    /// Create, expand, snapshot, clone and delete volumes
    Controller(ControllerArgs),
    /// Publish volumes to the pods of this node
    Node(NodeArgs),
    /// Exit with 0 if a running controller or node plugin responds
    Probe(ProbeArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct ProbeArgs {
    /// Socket on which it serves CSI
    #[arg(long, value_name = "unix:///PATH", value_parser = endpoint)]
    pub(crate) endpoint: PathBuf,
    /// Also require that it can serve: a controller must be connected to a master
    #[arg(long)]
    pub(crate) ready: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Common {
    /// Socket on which to serve CSI
    #[arg(long, value_name = "unix:///PATH", value_parser = endpoint)]
    pub(crate) endpoint: PathBuf,
    /// Name of the driver, as in the storage class
    #[arg(long, value_name = "DRIVER", default_value = "dfs.csi", value_parser = driver_name)]
    pub(crate) name: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ControllerArgs {
    #[command(flatten)]
    pub(crate) common: Common,
    /// Addresses of the masters, separated by commas
    #[arg(long, value_name = "HOSTS")]
    pub(crate) master: String,
    /// Client credential from `dfs join`, or `none` for an open cluster. Its export holds the volumes, and must not
    /// squash root. Renewals replace the file, so its directory must be writable
    #[arg(long, value_name = "FILE")]
    pub(crate) credential: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct NodeArgs {
    #[command(flatten)]
    pub(crate) common: Common,
    /// Name of this node
    #[arg(long, value_name = "ID", value_parser = node_id)]
    pub(crate) node_id: String,
    /// This node's dfs mount of the export. It may be mounted later
    #[arg(long, value_name = "DIR")]
    pub(crate) mount: PathBuf,
    /// Socket to create in the kubelet's plugins_registry directory. Its name must contain an `@`, as in
    /// dfs.csi@reg.sock, or the kubelet's calls are rejected
    #[arg(long, value_name = "PATH", requires = "kubelet_endpoint")]
    pub(crate) registration_socket: Option<PathBuf>,
    /// Path at which the kubelet sees the socket of --endpoint
    #[arg(long, value_name = "PATH", requires = "registration_socket")]
    pub(crate) kubelet_endpoint: Option<String>,
    /// Socket on which to keep the descriptors of `dfs-fuse --fd-store`, so that the mount survives its replacement
    #[arg(long, value_name = "SOCKET")]
    pub(crate) fd_store: Option<PathBuf>,
}

fn endpoint(text: &str) -> Result<PathBuf, &'static str> {
    let path = text.strip_prefix("unix://").filter(|path| path.starts_with('/'));
    path.map(PathBuf::from).ok_or("use unix:// and an absolute path, such as unix:///csi/csi.sock")
}

fn driver_name(text: &str) -> Result<String, String> {
    let is_inner = |c: char| matches!(c, '-' | '.');
    let is_valid = (1..=NAME_MAX).contains(&text.len())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || is_inner(c))
        && text.trim_matches(is_inner) == text;
    is_valid.then(|| text.to_owned()).ok_or_else(|| {
        format!("use 1 to {NAME_MAX} letters, digits, dots and dashes, with a letter or digit at each end")
    })
}

fn node_id(text: &str) -> Result<String, String> {
    let is_valid = (1..=NODE_ID_MAX).contains(&text.len());
    is_valid.then(|| text.to_owned()).ok_or_else(|| format!("use 1 to {NODE_ID_MAX} bytes"))
}

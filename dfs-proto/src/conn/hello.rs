//! The handshake messages, in which the two ends describe themselves.

use serde::{Deserialize, Serialize};

use crate::conn::Keyring;
use crate::ids::{BootId, ClusterId, ServerNum};
use crate::meta::{Creds, request};
use crate::previous;
use crate::relay::Relayed;

/// The protocol level of this build. A release that changes the protocol raises it.
pub const LEVEL: u16 = 6;
/// The lowest level of a peer, which is that of the previous release. Of two different builds, the newer one checks it.
pub const OLDEST_LEVEL: u16 = 5;
const OLDEST_RELEASE: &str = "0.5.0";
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Explains the refusal of a peer below [`OLDEST_LEVEL`].
pub(crate) fn too_old(peer: &str, version: Option<&str>) -> String {
    let version = version.unwrap_or(previous::UNNAMED).escape_debug();
    format!(
        "{peer} runs dfs {version}, which is too old for dfs {VERSION}; upgrade the whole cluster to {OLDEST_RELEASE} first, or \
         stop it and upgrade all machines at once"
    )
}

/// A process's role in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub enum Role {
    /// A mount, or a library user.
    Client,
    /// A chunk server.
    ChunkServer,
    /// A master.
    Master,
    /// A command-line tool.
    Tool,
}

impl Role {
    /// Returns the role's name for display.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Role::Client => "mount",
            Role::ChunkServer => "chunk server",
            Role::Master => "master",
            Role::Tool => "tool",
        }
    }
}

/// The roles that a listener admits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RoleSet(u8);

impl RoleSet {
    /// Every role.
    pub const ALL: RoleSet = RoleSet::of(&[Role::Client, Role::ChunkServer, Role::Master, Role::Tool]);

    /// Returns the set of these roles.
    #[must_use]
    pub const fn of(roles: &[Role]) -> RoleSet {
        let mut bits = 0;
        let mut at = 0;
        while at < roles.len() {
            bits |= RoleSet::bit(roles[at]);
            at += 1;
        }
        RoleSet(bits)
    }

    #[must_use]
    pub const fn contains(self, role: Role) -> bool {
        self.0 & RoleSet::bit(role) != 0
    }

    const fn bit(role: Role) -> u8 {
        1 << role as u8
    }
}

/// The kind of peer that a dialler expects. In a secure cluster, the peer's certificate must match it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Target {
    #[default]
    Master,
    /// A chunk server, for a tool. The connection is always encrypted, because it can carry metadata.
    ChunkServer,
    /// A chunk server, for file data.
    DataPath,
}

/// The dialler's description of itself, and its authentication settings.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Hello {
    /// Its [`LEVEL`]. Release 0.5.0 sends none.
    pub level: Option<u16>,
    #[serde(flatten, skip_deserializing)]
    pub previous: previous::Handshake,
    /// Its cluster; `None` if it is joining one and does not know the ID yet.
    pub cluster: Option<ClusterId>,
    pub role: Role,
    /// Its name for display, such as a host name or a mount point.
    pub name: String,
    /// A chunk server's number, once it has one.
    pub server: Option<ServerNum>,
    /// The incarnation of its process.
    pub boot: Option<BootId>,
    /// Its release, for display.
    pub version: Option<String>,
    /// The user who runs a tool. Commands on a path are checked against it, unless the tool is an admin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<Creds>,
    /// Set by a mount that connects for `user`. The master then checks that user's rights whatever the credential's role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub relayed: Option<Relayed>,
    /// It offers to drop TLS after the handshake. The handshake sets this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub plain: bool,
    /// Its credential. Not sent.
    #[serde(skip)]
    pub keyring: Keyring,
    /// Not sent.
    #[serde(skip)]
    pub target: Target,
}
request!(Hello => Welcome);

impl Hello {
    /// Returns a HELLO with this build's level and version.
    #[must_use]
    pub fn new(role: Role, name: impl Into<String>, cluster: Option<ClusterId>) -> Hello {
        Hello {
            level: Some(LEVEL),
            previous: previous::Handshake::default(),
            version: Some(VERSION.to_owned()),
            cluster,
            role,
            name: name.into(),
            server: None,
            boot: None,
            user: None,
            relayed: None,
            plain: false,
            keyring: Keyring::default(),
            target: Target::Master,
        }
    }

    /// Authenticates with the keyring's credential, once it has one.
    #[must_use]
    pub fn with_keyring(self, keyring: &Keyring) -> Hello {
        Hello { keyring: keyring.clone(), ..self }
    }

    #[must_use]
    pub fn with_target(self, target: Target) -> Hello {
        Hello { target, ..self }
    }
}

/// The listener's description of itself.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Welcome {
    /// As in [`Hello`].
    pub level: Option<u16>,
    #[serde(flatten, skip_deserializing)]
    pub previous: previous::Handshake,
    /// Its release, for display.
    pub version: Option<String>,
    pub cluster: ClusterId,
    /// Its name for display.
    pub name: String,
    /// A chunk server's number, once it has one.
    pub server: Option<ServerNum>,
    /// The incarnation of its process.
    pub boot: BootId,
    /// The path of a Unix socket at which it also listens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unix: Option<String>,
    /// It accepts [`Hello::plain`]. The handshake sets this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub plain: bool,
    /// Its credential, and the settings by which it admits peers. Not sent.
    #[serde(skip)]
    pub keyring: Keyring,
}

impl Welcome {
    /// Returns a WELCOME with this build's level and version.
    #[must_use]
    pub fn new(name: impl Into<String>, cluster: ClusterId, boot: BootId) -> Welcome {
        Welcome {
            level: Some(LEVEL),
            previous: previous::Handshake::default(),
            version: Some(VERSION.to_owned()),
            cluster,
            name: name.into(),
            server: None,
            boot,
            unix: None,
            plain: false,
            keyring: Keyring::default(),
        }
    }
}

/// Returns this machine's host name, from which processes derive the names that they announce.
#[must_use]
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

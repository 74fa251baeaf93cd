//! Validates a volume capability, and translates it into the flags of a bind mount.

use rustix::mount::MountFlags;
use tonic::Status;

use crate::proto::csi::VolumeCapability;
use crate::proto::csi::volume_capability::AccessType;
use crate::proto::csi::volume_capability::access_mode::Mode;

/// The flags in which a bind mount can differ from its source. Each one only adds a restriction.
const FLAGS: [(&str, u64, MountFlags); 6] = [
    ("ro", libc::MOUNT_ATTR_RDONLY, MountFlags::RDONLY),
    ("nosuid", libc::MOUNT_ATTR_NOSUID, MountFlags::NOSUID),
    ("nodev", libc::MOUNT_ATTR_NODEV, MountFlags::NODEV),
    ("noexec", libc::MOUNT_ATTR_NOEXEC, MountFlags::NOEXEC),
    ("noatime", libc::MOUNT_ATTR_NOATIME, MountFlags::NOATIME),
    ("nosymfollow", libc::MOUNT_ATTR_NOSYMFOLLOW, MountFlags::NOSYMFOLLOW),
];

/// A supported capability.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Access {
    /// `MOUNT_ATTR_*` bits.
    pub(crate) flags: u64,
    /// The volume may be published at one target only.
    pub(crate) is_exclusive: bool,
    /// Only one node at a time may write the volume.
    pub(crate) has_one_writer: bool,
}

#[derive(Debug)]
pub(crate) enum Refusal {
    /// A required field is missing.
    Incomplete(&'static str),
    /// The status for this depends on the call.
    Unsupported(String),
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Status {
        match refusal {
            Refusal::Incomplete(field) => crate::proto::missing(field),
            Refusal::Unsupported(why) => Status::invalid_argument(why),
        }
    }
}

impl Access {
    pub(crate) fn of(capability: &VolumeCapability) -> Result<Access, Refusal> {
        let mode = capability.access_mode.map(|access| access.mode()).filter(|mode| *mode != Mode::Unknown);
        let mode = mode.ok_or(Refusal::Incomplete("known access mode"))?;
        let AccessType::Mount(mount) =
            capability.access_type.as_ref().ok_or(Refusal::Incomplete("access type"))?
        else {
            let why = "dfs has no block volumes; use volumeMode Filesystem";
            return Err(Refusal::Unsupported(why.to_owned()));
        };
        if !matches!(mount.fs_type.as_str(), "" | "dfs" | "fuse.dfs") {
            let why = format!("the filesystem type {:?} is not supported; use dfs or none", mount.fs_type);
            return Err(Refusal::Unsupported(why));
        }
        let is_read_only = matches!(mode, Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly);
        let mut flags = if is_read_only { libc::MOUNT_ATTR_RDONLY } else { 0 };
        let options = mount.mount_flags.iter().flat_map(|options| options.split(','));
        for option in options.filter(|option| !matches!(*option, "" | "rw")) {
            flags |= flag(option).ok_or_else(|| unsupported(option))?;
        }
        Ok(Access {
            flags,
            is_exclusive: mode == Mode::SingleNodeSingleWriter,
            has_one_writer: mode != Mode::MultiNodeMultiWriter,
        })
    }
}

/// Returns the `MOUNT_ATTR_*` bits of the options in the mount table.
pub(crate) fn flags_of(options: &str) -> u64 {
    options.split(',').filter_map(flag).fold(0, |all, flag| all | flag)
}

/// Converts `MOUNT_ATTR_*` bits to the flags of mount(2).
pub(crate) fn legacy_flags(bits: u64) -> MountFlags {
    FLAGS.iter().filter(|(_, bit, _)| bits & bit != 0).map(|(.., flag)| *flag).collect()
}

fn flag(option: &str) -> Option<u64> {
    FLAGS.iter().find(|(name, ..)| *name == option).map(|(_, bit, _)| *bit)
}

fn unsupported(option: &str) -> Refusal {
    // The value may be a secret.
    let (name, known) =
        (option.split('=').next().unwrap_or_default(), FLAGS.map(|(name, ..)| name).join(", "));
    Refusal::Unsupported(format!(
        "the mount option {name:?} is not supported for a volume; use {known}, or set it on the node's dfs mount"
    ))
}

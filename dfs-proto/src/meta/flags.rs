//! Inode flags as `chattr` sets them.

/// A set of inode flags, with the bit values of Linux's `FS_*_FL`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct InodeFlags(u32);

impl InodeFlags {
    /// The unlisted extended attribute that holds the flags: four bytes, little-endian, absent if no flag is set.
    pub const XATTR: &[u8] = b"dfs.flags";

    /// `chattr +i`: nothing may change.
    pub const IMMUTABLE: InodeFlags = InodeFlags(0x10);
    /// `chattr +a`: a file may only be appended to, and a directory may only gain entries.
    pub const APPEND: InodeFlags = InodeFlags(0x20);
    /// `chattr +d`: a hint for backup programs.
    pub const NODUMP: InodeFlags = InodeFlags(0x40);
    /// The flags that forbid deleting an inode and changing its attributes.
    pub const PROTECTED: InodeFlags = InodeFlags(Self::IMMUTABLE.0 | Self::APPEND.0);

    /// Returns `None` if an unsupported bit is set.
    #[must_use]
    pub fn from_bits(bits: u32) -> Option<InodeFlags> {
        (bits & !(Self::PROTECTED.0 | Self::NODUMP.0) == 0).then_some(InodeFlags(bits))
    }

    /// Parses the value of [`InodeFlags::XATTR`].
    #[must_use]
    pub fn from_value(value: &[u8]) -> Option<InodeFlags> {
        InodeFlags::from_bits(u32::from_le_bytes(value.try_into().ok()?))
    }

    /// Returns the value for [`InodeFlags::XATTR`].
    #[must_use]
    pub fn to_value(self) -> [u8; 4] {
        self.0.to_le_bytes()
    }

    #[must_use]
    pub fn bits(self) -> u32 {
        self.0
    }

    /// Returns whether any of `flags` is set.
    #[must_use]
    pub fn intersects(self, flags: InodeFlags) -> bool {
        self.0 & flags.0 != 0
    }
}

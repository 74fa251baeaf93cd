//! Defines the extended attribute that records the space which fallocate(2) has reserved for a file.

/// The unlisted extended attribute with the length up to which a file may be written without needing more space: eight bytes,
/// little-endian, in whole blocks. The file counts as having at least that many bytes.
///
/// Setting it can only raise it. With [`SetxattrMode::Replace`](super::SetxattrMode::Replace), it can only lower it.
pub const ALLOCATED_XATTR: &[u8] = b"dfs.allocated";

/// Parses the value of [`ALLOCATED_XATTR`].
#[must_use]
pub fn allocated_length(value: &[u8]) -> Option<u64> {
    let length = u64::from_le_bytes(value.try_into().ok()?);
    (length.is_multiple_of(crate::units::BLOCK_SIZE.into()) && length <= 1 << 63).then_some(length)
}

//! The extended attributes that decide what a call on an inode may do. A client caches them under the lease of the inode's
//! attributes, so that an ACL costs no request.

use serde::{Deserialize, Serialize};

use crate::acl::{ACCESS, Acl, DEFAULT};
use crate::meta::{InodeFlags, Name};

/// The attribute for file capabilities. A change of the data or of the owner removes it.
pub const CAPABILITY: &[u8] = b"security.capability";

/// An inode's ACLs and flags, and whether it has other extended attributes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct XattrSummary {
    /// The encoded access ACL.
    pub access: Option<Name>,
    /// The encoded default ACL.
    pub default: Option<Name>,
    /// The value of [`InodeFlags::XATTR`].
    pub flags: Option<Name>,
    pub has_capability: bool,
    /// It has an attribute whose value is not given above. [`CAPABILITY`] counts as one.
    pub has_others: bool,
}

impl XattrSummary {
    /// Summarizes names with their values. Only the values of the names that [`XattrSummary::keeps`] matter.
    pub fn of<'a>(all: impl IntoIterator<Item = (&'a [u8], &'a [u8])>) -> XattrSummary {
        let mut summary = XattrSummary::default();
        for (name, value) in all {
            match name {
                ACCESS => summary.access = Some(Name::from(value)),
                DEFAULT => summary.default = Some(Name::from(value)),
                InodeFlags::XATTR => summary.flags = Some(Name::from(value)),
                _ => summary.has_others = true,
            }
            summary.has_capability |= name == CAPABILITY;
        }
        summary
    }

    /// Returns whether a summary includes the value of this attribute.
    #[must_use]
    pub fn keeps(name: &[u8]) -> bool {
        matches!(name, ACCESS | DEFAULT | InodeFlags::XATTR)
    }

    /// Returns an attribute's value or its absence, if the summary tells.
    #[must_use]
    pub fn value(&self, name: &[u8]) -> Option<Option<&[u8]>> {
        match name {
            ACCESS => Some(self.access.as_deref()),
            DEFAULT => Some(self.default.as_deref()),
            InodeFlags::XATTR => Some(self.flags.as_deref()),
            CAPABILITY => (!self.has_capability).then_some(None),
            _ => (!self.has_others).then_some(None),
        }
    }

    /// Returns the names that listxattr shows, if the summary has all of them.
    #[must_use]
    pub fn names(&self) -> Option<Vec<Vec<u8>>> {
        let acls = [(ACCESS, &self.access), (DEFAULT, &self.default)].into_iter();
        (!self.has_others)
            .then(|| acls.filter(|(_, acl)| acl.is_some()).map(|(name, _)| name.to_vec()).collect())
    }

    #[must_use]
    pub fn access_acl(&self) -> Option<Acl> {
        Acl::read(self.access.as_ref()?).ok()
    }

    #[must_use]
    pub fn default_acl(&self) -> Option<Acl> {
        Acl::read(self.default.as_ref()?).ok()
    }

    /// Returns whether a flag may forbid changes. An unknown flag counts as one that does.
    #[must_use]
    pub fn is_protected(&self) -> bool {
        let protects = |flags: InodeFlags| flags.intersects(InodeFlags::PROTECTED);
        self.flags.as_ref().is_some_and(|value| InodeFlags::from_value(value).is_none_or(protects))
    }

    /// Returns the length of both ACLs.
    #[must_use]
    pub fn acl_bytes(&self) -> usize {
        self.access.iter().chain(&self.default).map(|acl| acl.len()).sum()
    }
}

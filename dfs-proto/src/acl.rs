//! Linux's POSIX access control lists (acl(5)): their encoding in extended attributes, the effect of chmod, and
//! inheritance. [`crate::permission`] evaluates them.
//!
//! Invariant: every [`Acl`] is valid by the kernel's rules. The type guarantees this, except for the range of the
//! permission bits.

use crate::status::Status;

/// The extended attribute that holds an inode's access ACL.
pub const ACCESS: &[u8] = b"system.posix_acl_access";
/// The extended attribute that holds a directory's default ACL, which new inodes inherit.
pub const DEFAULT: &[u8] = b"system.posix_acl_default";

/// The largest encoded ACL. The kernel reads one page from a mount, which holds 511 entries.
pub const VALUE_MAX: usize = 4096;

/// The format version in the attribute's header.
const VERSION: u32 = 2;
/// The ID of an entry that names no user or group.
const UNDEFINED_ID: u32 = u32::MAX;
/// All permission bits of an entry, as in one octal digit of a mode.
pub const ALL: u16 = 0o7;
/// The bits of a mode that an ACL replaces.
pub const MODE: u16 = 0o777;

const USER_OBJ: u16 = 0x01;
const USER: u16 = 0x02;
const GROUP_OBJ: u16 = 0x04;
const GROUP: u16 = 0x08;
const MASK: u16 = 0x10;
const OTHER: u16 = 0x20;

/// An entry for a specific user or group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Named {
    pub id: u32,
    pub rights: u16,
}

/// An ACL. Permissions use the bits of one octal digit of a mode.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Acl {
    pub owner: u16,
    pub users: Vec<Named>,
    pub group: u16,
    pub groups: Vec<Named>,
    /// Limits the permissions of all entries except `owner` and `other`. It is present if `users` or `groups` has
    /// entries.
    pub mask: Option<u16>,
    pub other: u16,
}

impl Acl {
    /// Parses the attribute's value.
    ///
    /// # Errors
    /// `Invalid`, or `NotSupported` for another format version, as in the kernel. `ValueTooBig` above [`VALUE_MAX`].
    pub fn read(value: &[u8]) -> Result<Acl, Status> {
        if value.len() > VALUE_MAX {
            return Err(Status::ValueTooBig);
        }
        let (version, rest) = value.split_first_chunk::<4>().ok_or(Status::Invalid)?;
        if u32::from_le_bytes(*version) != VERSION {
            return Err(Status::NotSupported);
        }
        let (entries, []) = rest.as_chunks::<8>() else { return Err(Status::Invalid) };
        let mut entries = entries
            .iter()
            .map(|&[t0, t1, r0, r1, id @ ..]| {
                let named = Named { id: u32::from_le_bytes(id), rights: u16::from_le_bytes([r0, r1]) };
                (u16::from_le_bytes([t0, t1]), named)
            })
            .peekable();
        // The order of the tags is fixed, so they are consumed in sequence.
        let mut next = |tag| entries.next_if(|entry| entry.0 == tag).map(|(_, named)| named);
        let owner = next(USER_OBJ);
        let users: Vec<Named> = std::iter::from_fn(|| next(USER)).collect();
        let group = next(GROUP_OBJ);
        let groups: Vec<Named> = std::iter::from_fn(|| next(GROUP)).collect();
        let (mask, other) = (next(MASK), next(OTHER));
        let (Some(owner), Some(group), Some(other), None) = (owner, group, other, entries.next()) else {
            return Err(Status::Invalid);
        };
        let mut named = users.iter().chain(&groups);
        let unmasked = mask.is_none() && named.clone().next().is_some();
        let all = [owner, group, other].into_iter().chain(mask).chain(named.clone().copied());
        if unmasked
            || named.any(|entry| entry.id == UNDEFINED_ID)
            || all.into_iter().any(|e| e.rights & !ALL != 0)
        {
            return Err(Status::Invalid);
        }
        let (owner, group, other) = (owner.rights, group.rights, other.rights);
        Ok(Acl { owner, users, group, groups, mask: mask.map(|mask| mask.rights), other })
    }

    /// Encodes the ACL as the attribute's value.
    #[must_use]
    pub fn to_value(&self) -> Vec<u8> {
        let one = |tag, rights| (tag, Named { id: UNDEFINED_ID, rights });
        let entries = [one(USER_OBJ, self.owner)]
            .into_iter()
            .chain(self.users.iter().map(|user| (USER, *user)))
            .chain([one(GROUP_OBJ, self.group)])
            .chain(self.groups.iter().map(|group| (GROUP, *group)))
            .chain(self.mask.map(|mask| one(MASK, mask)))
            .chain([one(OTHER, self.other)]);
        let mut value = VERSION.to_le_bytes().to_vec();
        for (tag, Named { id, rights }) in entries {
            value.extend(tag.to_le_bytes());
            value.extend(rights.to_le_bytes());
            value.extend(id.to_le_bytes());
        }
        value
    }

    /// Returns the permission bits of a file with this ACL.
    #[must_use]
    pub fn mode(&self) -> u16 {
        self.owner << 6 | self.mask.unwrap_or(self.group) << 3 | self.other
    }

    /// Returns whether the ACL is equivalent to its permission bits, and so need not be stored.
    #[must_use]
    pub fn is_mode(&self) -> bool {
        self.users.is_empty() && self.groups.is_empty() && self.mask.is_none()
    }

    /// Returns the value under which an access ACL is stored, unless the mode alone expresses it.
    #[must_use]
    pub fn stored_value(&self) -> Option<Vec<u8>> {
        (!self.is_mode()).then(|| self.to_value())
    }

    /// Applies a chmod. The group bits go to the mask if there is one.
    pub fn set_mode(&mut self, mode: u16) {
        self.owner = mode >> 6 & ALL;
        *self.mask.as_mut().unwrap_or(&mut self.group) = mode >> 3 & ALL;
        self.other = mode & ALL;
    }

    /// Returns the access ACL of an inode that is created with `mode` under this default ACL.
    #[must_use]
    pub fn inherited(mut self, mode: u16) -> Acl {
        self.set_mode(self.mode() & mode);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes the entries in the given order, whether or not it is valid.
    fn value(entries: &[(u16, u16, u32)]) -> Vec<u8> {
        let entries = entries.iter().flat_map(|(tag, rights, id)| {
            [&tag.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat()
        });
        VERSION.to_le_bytes().into_iter().chain(entries).collect()
    }

    #[test]
    fn setfacl_value_round_trips() {
        // `setfacl -m u:5:rw,g:7:r` on a file of mode 640.
        let bytes = value(&[
            (USER_OBJ, 6, UNDEFINED_ID),
            (USER, 6, 5),
            (GROUP_OBJ, 4, UNDEFINED_ID),
            (GROUP, 4, 7),
            (MASK, 6, UNDEFINED_ID),
            (OTHER, 0, UNDEFINED_ID),
        ]);
        let acl = Acl {
            owner: 6,
            users: vec![Named { id: 5, rights: 6 }],
            group: 4,
            groups: vec![Named { id: 7, rights: 4 }],
            mask: Some(6),
            other: 0,
        };
        assert_eq!(Acl::read(&bytes).as_ref(), Ok(&acl));
        assert_eq!(acl.to_value(), bytes);
        assert_eq!(bytes[..12], [2, 0, 0, 0, 1, 0, 6, 0, 0xFF, 0xFF, 0xFF, 0xFF]);
        assert_eq!((acl.mode(), acl.is_mode()), (0o660, false));
    }

    /// Compares the parser with the rules of acl(5), on every sequence of up to five tags.
    #[test]
    fn validation_matches_kernel_rules() {
        fn valid(tags: &[u16]) -> bool {
            let count = |tag| tags.iter().filter(|other| **other == tag).count();
            let named = count(USER) + count(GROUP);
            [USER_OBJ, GROUP_OBJ, OTHER].into_iter().all(|tag| count(tag) == 1)
                && (count(MASK) == 1 || count(MASK) == 0 && named == 0)
                && tags.len() == 3 + named + count(MASK)
                && tags.is_sorted()
        }
        let tags = [USER_OBJ, USER, GROUP_OBJ, GROUP, MASK, OTHER, 0x40];
        let mut sequences = vec![Vec::new()];
        let mut good = 0;
        for _ in 0..=5 {
            for sequence in &sequences {
                let entries: Vec<_> = sequence.iter().map(|tag| (*tag, 5, 9)).collect();
                let read = Acl::read(&value(&entries));
                assert_eq!(read.is_ok(), valid(sequence), "{sequence:?}");
                good += usize::from(read.is_ok());
            }
            sequences = sequences
                .iter()
                .flat_map(|sequence| tags.map(|tag| [sequence.as_slice(), &[tag]].concat()))
                .collect();
        }
        assert_eq!(good, 4, "with 3 to 5 entries");
    }

    #[test]
    fn malformed_values_are_refused() {
        let entries = [(USER_OBJ, 7, 0), (GROUP_OBJ, 5, 0), (OTHER, 5, 0)];
        let good = value(&entries);
        assert!(Acl::read(&good).is_ok());
        assert_eq!(Acl::read(&good[..good.len() - 1]), Err(Status::Invalid));
        assert_eq!(Acl::read(&[]), Err(Status::Invalid));
        assert_eq!(Acl::read(&[&[1], &good[1..]].concat()), Err(Status::NotSupported));
        assert_eq!(Acl::read(&value(&[(USER_OBJ, 8, 0), entries[1], entries[2]])), Err(Status::Invalid));
        let undefined = [entries[0], (USER, 7, UNDEFINED_ID), entries[1], (MASK, 7, 0), entries[2]];
        assert_eq!(Acl::read(&value(&undefined)), Err(Status::Invalid));
        let many: Vec<_> = [entries[0]].into_iter().chain((0..600).map(|id| (USER, 7, id))).collect();
        assert_eq!(Acl::read(&value(&many)), Err(Status::ValueTooBig));
    }

    #[test]
    fn chmod_changes_mask_instead_of_group() {
        let minimal = Acl { owner: 7, users: Vec::new(), group: 5, groups: Vec::new(), mask: None, other: 1 };
        assert_eq!((minimal.mode(), minimal.is_mode()), (0o751, true));
        let masked = Acl { mask: Some(4), ..minimal.clone() };
        assert_eq!((masked.mode(), masked.is_mode()), (0o741, false));
        let mut changed = (minimal.clone(), masked.clone());
        changed.0.set_mode(0o6620);
        changed.1.set_mode(0o6620);
        assert_eq!(changed.0, Acl { owner: 6, group: 2, other: 0, ..minimal.clone() });
        assert_eq!(changed.1, Acl { owner: 6, mask: Some(2), other: 0, ..masked.clone() });
        // A file created with mode 666 gets no further permissions from the default ACL.
        assert_eq!(minimal.clone().inherited(0o666), Acl { owner: 6, group: 4, other: 0, ..minimal });
        assert_eq!(masked.clone().inherited(0o666), Acl { owner: 6, mask: Some(4), other: 0, ..masked });
    }
}

//! The inodes and names that a request reaches. The master recalls other clients' directory grants on them, and a client
//! orders the request behind its own queued changes.

use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::frame::decode_message;
use crate::ids::Ino;
use crate::meta::{Access, Name};
use crate::request::{InodeOp, Op};

/// The effect of a request on its subjects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reach {
    /// The request depends on its subjects and changes none.
    Reads,
    /// The request changes at most its subjects' data, sizes and timestamps.
    Writes,
    /// The request can also change its subjects' names, owners, modes and extended attributes.
    Changes,
}

/// The subjects of one request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Subjects {
    pub reach: Reach,
    /// The inodes that it names by number, apart from the directories in `names`.
    pub inos: Vec<Ino>,
    /// The directory entries that it names.
    pub names: Vec<(Ino, Name)>,
}

/// The fields that requests on inodes have in common.
#[derive(Deserialize)]
struct Fields {
    ino: Option<Ino>,
    dir: Option<Ino>,
    parent: Option<Ino>,
    name: Option<Name>,
    new_parent: Option<Ino>,
    new_name: Option<Name>,
    access: Option<Access>,
    #[serde(default)]
    truncate: bool,
    size_at_least: Option<IgnoredAny>,
    mtime: Option<IgnoredAny>,
    atime: Option<IgnoredAny>,
    set: Option<IgnoredAny>,
}

impl Fields {
    fn reach(&self, op: InodeOp) -> Reach {
        let commits = self.size_at_least.or(self.mtime).or(self.atime).is_some();
        match op {
            InodeOp::Commit if self.set.is_some() => Reach::Changes,
            InodeOp::Commit if commits => Reach::Writes,
            InodeOp::Open if self.truncate || self.access.is_some_and(|access| access.write) => Reach::Writes,
            _ => Reach::Reads,
        }
    }
}

impl Subjects {
    /// Returns the subjects of a request. Returns `None` if it is malformed or independent of queued changes.
    #[must_use]
    pub fn of(op: Op, body: &[u8]) -> Option<Subjects> {
        use InodeOp as O;
        let op = InodeOp::of(op)?;
        let reach = match op {
            // The first of these belong to the data path, for which a queued commit may be waiting.
            O::MapRead | O::MapWrite | O::OpenChunks | O::Reserve | O::TellSize => return None,
            O::Release | O::GrantBack | O::StatfsAt | O::ApplyChanges | O::FinalizeWritten => return None,
            O::SetLock | O::TestLock | O::CancelLock => return None,
            O::Open | O::Commit => None,
            O::Lookup | O::Getattr | O::Readlink | O::Getxattr | O::Listxattr | O::PathOf => {
                Some(Reach::Reads)
            }
            O::Readdir | O::ReaddirXattr | O::ListKeys | O::LeaseDir | O::GrantDir => Some(Reach::Reads),
            O::CreateUnnamed | O::CreateStaged | O::ChargeUpload | O::JoinUpload => Some(Reach::Reads),
            O::DropHoles | O::ShareChunk => Some(Reach::Writes),
            O::Setattr | O::Setxattr | O::Removexattr | O::Create | O::Publish => Some(Reach::Changes),
            O::Mkdir | O::Mknod | O::Symlink | O::Link | O::LinkUnnamed => Some(Reach::Changes),
            O::Unlink | O::UnlinkIf | O::Rmdir | O::Rename | O::RenameWhiteout => Some(Reach::Changes),
        };
        let fields: Fields = decode_message(body).ok()?;
        let reach = reach.unwrap_or_else(|| fields.reach(op));
        // In the other requests with a `dir` or an `ino`, the name is that of an extended attribute.
        let parent = if op == O::LeaseDir { fields.dir } else { fields.parent };
        let (mut inos, mut names) = (Vec::from_iter(fields.ino.or(fields.dir)), Vec::new());
        for (dir, name) in [(parent, fields.name), (fields.new_parent, fields.new_name)] {
            match (dir, name) {
                (Some(dir), Some(name)) => names.push((dir, name)),
                (dir, _) => inos.extend(dir),
            }
        }
        Some(Subjects { reach, inos, names })
    }

    /// Returns all inodes that the request names by number.
    pub fn all_inos(&self) -> impl Iterator<Item = Ino> + '_ {
        self.inos.iter().copied().chain(self.names.iter().map(|(dir, _)| *dir))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::Outgoing;
    use crate::ids::{Handle, SizeEpoch};
    use crate::meta::{Commit, Creds, Getxattr, Link, Open, Rename, RenameMode};
    use crate::request::Request;

    fn of<R: Request>(request: &R) -> Subjects {
        Subjects::of(R::OP, &Outgoing::request(request).unwrap().meta).unwrap()
    }

    #[test]
    fn names_are_paired_with_their_directories() {
        let (name, new_name, creds) = (Name::from("a"), Name::from("b"), Creds::default());
        let link = Link { ino: Ino(5), parent: Ino(2), name: name.clone(), creds: creds.clone() };
        let expected =
            Subjects { reach: Reach::Changes, inos: vec![Ino(5)], names: vec![(Ino(2), name.clone())] };
        assert_eq!(of(&link), expected);
        let names = vec![(Ino(2), name.clone()), (Ino(3), new_name.clone())];
        let mode = RenameMode::Replace;
        let rename = Rename { parent: Ino(2), name: name.clone(), new_parent: Ino(3), new_name, mode, creds };
        assert_eq!(of(&rename).names, names);
        assert_eq!(of(&Getxattr { ino: Ino(5), name }).names, []);
    }

    #[test]
    fn opens_and_commits_are_classified_by_their_fields() {
        let nothing = Commit::nothing(Ino(5), SizeEpoch(0));
        assert_eq!(of(&nothing).reach, Reach::Reads);
        assert_eq!(of(&Commit { size_at_least: Some(1), ..nothing }).reach, Reach::Writes);
        let open = |write, truncate| {
            let access = Access { read: true, write };
            of(&Open { ino: Ino(5), handle: Handle(1), access, truncate, creds: Creds::default() }).reach
        };
        assert_eq!(
            [open(false, false), open(true, false), open(false, true)],
            [Reach::Reads, Reach::Writes, Reach::Writes]
        );
    }
}

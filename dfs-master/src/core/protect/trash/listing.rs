//! Lists the trash at or below a path, in pages of bounded work and size.
//!
//! A listing discloses no more than the live tree would. The user needs search permission on every directory on the
//! way, and read permission for each name that the request does not contain.

use std::collections::BTreeMap;

use dfs_proto::ids::Ino;
use dfs_proto::meta::Name;
use dfs_proto::protect::{ListTrash, REPORTED_PATH_MAX, TrashEntry, TrashList};
use dfs_proto::status::Status;

use super::reach::Reach;
use crate::core::Core;
use crate::core::protect::paths::Paths;
use crate::core::protect::{Refusal, Request};
use crate::core::state::namespace::{Label, Namespace, READ, Trashed, check_name};

/// Trash entries that one request examines.
const SCAN_MAX: usize = 16_384;
/// A page ends once it has examined this many directories, or would search this many of their entries for names.
const DIRS_MAX: usize = 32_768;
const SEARCHED_MAX: u64 = 2_000_000;
/// A page ends once its paths have this many bytes.
const PAGE_BYTES: usize = 1 << 20;

/// A directory on the way to the requested path, or at or below it.
#[derive(Clone, Copy)]
struct Position<'a> {
    /// Levels below the request's directory.
    level: usize,
    parent: Ino,
    name: &'a [u8],
    /// The length of its path from the requested one, with a final slash.
    length: usize,
    /// The last directory of that path that a report spells out.
    last_shown: Ino,
}

struct Walk<'a> {
    ns: &'a Namespace,
    rest: &'a [Name],
    uid: u32,
    reach: Reach<'a>,
    paths: Paths<'a>,
    /// `None` for directories elsewhere, and for those that the user may not see.
    positions: BTreeMap<Ino, Option<Position<'a>>>,
}

impl<'a> Walk<'a> {
    /// Returns the entries that the request may use, and where the next page starts.
    fn scan(&mut self, from: u64) -> (Vec<(u64, &'a Trashed)>, Option<u64>) {
        let mut usable = Vec::new();
        for (count, (id, entry)) in self.ns.trash().iter_from(from).enumerate() {
            let (names, searched) = self.paths.cost();
            if count == SCAN_MAX || (count > 0 && self.reach.cost().max(names) > DIRS_MAX) {
                return (usable, Some(id));
            }
            if !self.reach.may_use(entry) {
                continue;
            }
            self.paths.want_path(entry.parent, usize::MAX);
            if let Label::VersionOf(file) = entry.label {
                self.paths.want_name(entry.parent, file);
            }
            if !usable.is_empty() && self.paths.cost().1 > searched.max(SEARCHED_MAX) {
                return (usable, Some(id));
            }
            usable.push((id, entry));
        }
        (usable, None)
    }

    fn position(&mut self, dir: Ino) -> Option<Position<'a>> {
        let ns = self.ns;
        let unknown: Vec<Ino> =
            ns.charged_dirs(dir).take_while(|at| !self.positions.contains_key(at)).collect();
        for at in unknown.into_iter().rev() {
            let position = self.step_down(at);
            self.positions.insert(at, position);
        }
        self.positions.get(&dir).copied().flatten()
    }

    /// Returns a directory's position, given that of its parent.
    fn step_down(&mut self, dir: Ino) -> Option<Position<'a>> {
        let parent = self.ns.inode(dir).ok()?.parent;
        let above = self.positions.get(&parent).copied().flatten()?;
        let level = above.level + 1;
        if let Some(name) = self.rest.get(above.level) {
            let is_named = if self.ns.is_trashed(dir) {
                self.paths.name_in(parent, dir) == Some(name)
            } else {
                self.ns.child(parent, name).is_some_and(|(found, _)| found == dir)
            };
            return is_named.then_some(Position { level, parent, name, length: 0, last_shown: dir });
        }
        let name = self.reach.may(parent, READ).then(|| self.paths.name_in(parent, dir)).flatten()?;
        let length = above.length + name.len() + 1;
        let last_shown = if length <= REPORTED_PATH_MAX { dir } else { above.last_shown };
        Some(Position { level, parent, name, length, last_shown })
    }

    /// Returns the entry's path from the requested one, and whether it is abbreviated.
    fn path_of(&mut self, entry: &Trashed) -> Option<(Vec<u8>, bool)> {
        let dir = self.position(entry.parent)?;
        let name = match &entry.label {
            Label::Name(name) => name.to_vec(),
            // The file may have moved to another directory since.
            Label::VersionOf(file) => match self.paths.name_in(entry.parent, *file) {
                Some(name) => name.to_vec(),
                None => format!("inode-{file}").into_bytes(),
            },
        };
        if let Some(rest @ [_, ..]) = self.rest.get(dir.level..) {
            return matches!(rest, [last] if **last == name).then_some((Vec::new(), false));
        }
        let knows_name = entry.deleted_by == self.uid && matches!(entry.label, Label::Name(_));
        if !knows_name && !self.reach.may(entry.parent, READ) {
            return None;
        }
        let is_abbreviated = dir.last_shown != entry.parent;
        let omitted = format!("inode-{}", entry.parent);
        let mut names = vec![&name[..]];
        names.extend(is_abbreviated.then_some(omitted.as_bytes()));
        let at = |dir| self.positions.get(&dir).copied().flatten().filter(|it| it.level > self.rest.len());
        names.extend(std::iter::successors(at(dir.last_shown), |it| at(it.parent)).map(|it| it.name));
        names.reverse();
        Some((names.join(&b'/'), is_abbreviated))
    }
}

impl Core {
    pub(crate) fn list_trash(&mut self, request: &Request, list: &ListTrash) -> Result<(), Refusal> {
        self.check_visible(request, list.dir)?;
        let ns = &self.state.ns;
        ns.live_dir(list.dir)?;
        list.rest.iter().try_for_each(|name| check_name(name))?;
        let start = Position { level: 0, parent: Ino(0), name: b"", length: 0, last_shown: list.dir };
        let mut walk = Walk {
            ns,
            rest: &list.rest,
            uid: request.user.uid,
            reach: Reach::new(ns, request),
            paths: Paths::new(ns, []),
            positions: BTreeMap::from([(list.dir, Some(start))]),
        };
        walk.reach.start_at(list.dir);
        let (usable, next) = walk.scan(list.from);
        let mut reply = TrashList {
            keep_s: ns.retention(list.dir),
            is_inherited: list.dir != Ino::ROOT && !ns.trash().retention.contains_key(&list.dir),
            now: self.now.wall,
            entries: Vec::new(),
            next,
        };
        let mut bytes = 0;
        for (id, entry) in usable {
            if bytes >= PAGE_BYTES {
                reply.next = Some(id);
                break;
            }
            if let Some((path, is_abbreviated)) = walk.path_of(entry) {
                bytes += path.len();
                reply.entries.push(self.describe_entry(id, entry, path, is_abbreviated)?);
            }
        }
        self.respond(request.caller, &reply)
    }

    fn describe_entry(
        &self,
        id: u64,
        entry: &Trashed,
        path: Vec<u8>,
        is_abbreviated: bool,
    ) -> Result<TrashEntry, Status> {
        let inode = self.state.ns.inode(entry.ino)?;
        Ok(TrashEntry {
            id,
            path: path.into(),
            ino: entry.ino,
            parent: entry.parent,
            kind: inode.kind,
            mode: inode.mode,
            uid: inode.uid,
            gid: inode.gid,
            size: inode.size,
            mtime: inode.mtime,
            deleted: entry.deleted,
            deleted_by: entry.deleted_by,
            cause: entry.cause,
            expires_in_s: self.time_left_s(id, entry),
            created: Some(inode.btime),
            remover: entry.remover,
            client: entry.client.as_deref().map(str::to_owned),
            is_abbreviated,
        })
    }
}

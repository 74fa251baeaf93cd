//! Lists live directories and those in snapshots in [key order](ListKeys).

use std::iter::Peekable;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{
    DirEntry, KeyEntry, KeyListing, ListKeys, Name, READDIR_MAX, common_prefix, key_after,
};
use dfs_proto::status::Status;

use super::directory::{Key, Sorted, cookies_of};
use super::snapshots::is_snapshots_dir;
use super::{Directory, NameEntry, Namespace, Space};

/// The most keys that one page examines. A snapshot passes over those that were created after it.
const EXAMINED_MAX: usize = 4 * READDIR_MAX as usize;
/// A page ends once its values add up to this.
pub(crate) const PAGE_VALUES_MAX: usize = 1 << 20;

/// Takes the lowest key from sorted sequences. A key that several have is returned once.
fn take_lowest<'a>(
    heads: &mut [Peekable<impl Iterator<Item = (Key<'a>, NameEntry<'a>)>>],
) -> Option<(Key<'a>, NameEntry<'a>)> {
    let lowest = heads.iter_mut().filter_map(|head| head.peek().copied()).min_by(|a, b| a.0.compare(b.0))?;
    for head in heads {
        head.next_if(|(key, _)| key.compare(lowest.0).is_eq());
    }
    Some(lowest)
}

impl Namespace {
    /// Builds the indexes of the large directories of a checkpoint.
    pub(super) fn index_directories(&mut self) {
        let large = self.directories.iter().filter(|(_, entries)| entries.lacks_index());
        for dir in large.map(|(dir, _)| dir).collect::<Vec<_>>() {
            self.entries_mut(Ino(dir), Directory::build_index);
        }
    }

    /// Returns a page of a directory. The caller is responsible for checking permissions.
    ///
    /// # Errors
    /// `NotDir`, `Stale`; `NotSupported`, `Range` or `Invalid` for an invalid attribute name.
    pub fn list_keys(&self, request: &ListKeys) -> Result<KeyListing, Status> {
        self.dir(request.dir)?;
        request.xattr.as_deref().map(Space::of).transpose()?;
        let live = request.dir.live();
        if is_snapshots_dir(request.dir) {
            // A directory cannot hold the inode numbers of snapshots, so it holds their positions.
            let (all, mut names) = (Vec::from_iter(self.entries(request.dir, 0)), Directory::default());
            (0..).zip(&all).for_each(|(at, entry)| names.insert(entry.name, Ino(at), entry.kind));
            return self
                .page(request, &[&names], |found| all.get(usize::try_from(found.ino.0).ok()?).copied());
        }
        let mut sources = Vec::from_iter(self.directories.get(live.0));
        let Some(snapshot) = self.snapshots.of_inode(request.dir) else {
            return self.page(request, &sources, Some);
        };
        sources.extend(self.history.pasts.get(live.0).and_then(|past| past.names.as_deref()));
        self.page(request, &sources, |NameEntry { name, .. }| {
            self.old_entries(snapshot, live, cookies_of(name)).find(|entry| entry.name == name)
        })
    }

    /// Merges the keys of `sources`. `shown` returns the entry that the listed directory has under the name of one of theirs.
    fn page<'a>(
        &self,
        request: &ListKeys,
        sources: &[&'a Directory],
        shown: impl Fn(NameEntry<'a>) -> Option<NameEntry<'a>>,
    ) -> Result<KeyListing, Status> {
        let ListKeys { from, prefix, delimiter, max, xattr, .. } = request;
        let sorted: Vec<_> = sources.iter().copied().map(Sorted::new).collect();
        let seek = |from: &[u8]| sorted.iter().map(|dir| dir.from(from).peekable()).collect::<Vec<_>>();
        let (mut heads, max) =
            (seek(from.as_slice().max(prefix.as_slice())), (*max).clamp(1, READDIR_MAX) as usize);
        let (mut entries, mut examined, mut bytes) = (Vec::new(), 0, 0);
        while let Some((key, found)) = take_lowest(&mut heads) {
            let (has_slash, key) = (key.has_slash, key.to_vec());
            if !key.starts_with(prefix) {
                break;
            }
            if entries.len() == max || examined == EXAMINED_MAX || bytes >= PAGE_VALUES_MAX {
                return Ok(KeyListing { entries, next: Some(key.into()) });
            }
            examined += 1;
            let found = shown(found).filter(|entry| entry.kind.key_slashes().contains(&has_slash));
            let Some(NameEntry { cookie, ino, kind, name }) = found else { continue };
            let value = xattr.as_deref().and_then(|name| self.xattrs_of(ino)?.get(name));
            bytes += value.map_or(0, |value| value.len());
            let entry = DirEntry { name: name.into(), ino, kind, cookie, attr: Some(self.getattr(ino)?) };
            entries.push(KeyEntry { entry, has_slash, value: value.map(|value| Name::from(&value[..])) });
            if let Some(common) = common_prefix(&key, prefix, delimiter) {
                heads = key_after(common).map_or_else(Vec::new, |after| seek(&after));
            }
        }
        Ok(KeyListing { entries, next: None })
    }
}

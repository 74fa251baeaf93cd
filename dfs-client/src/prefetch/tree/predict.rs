//! Predicts which directories a tree walk lists next, and which of their files it opens.
//!
//! Tree walks (find, grep -r, rm -r) are depth-first. A directory that is listed in its predicted turn confirms the
//! walk.

use std::collections::BTreeMap;

use dfs_proto::ids::Ino;

/// The most directories that are predicted ahead. One would suffice if each took a round trip to the master to process.
const AHEAD_MAX: usize = 8;
/// The most files that are predicted in those directories, in batches.
const FILES_AHEAD: usize = 64;
/// The most tracked levels. In deeper trees, the upper ones are dropped.
const DEPTH_MAX: usize = 32;
/// The most prefetched directories that the application has not reached. Beyond that, the distant ones are dropped.
const SEEN_MAX: usize = 8 * AHEAD_MAX;

/// A directory that the walk has listed and not left.
#[derive(Debug)]
struct Level {
    dir: Ino,
    /// Its subdirectories, in order.
    dirs: Vec<Ino>,
    /// The index of the next subdirectory.
    next: usize,
}

/// The contents of a prefetched directory that the application has not reached.
#[derive(Debug)]
struct Seen {
    dirs: Vec<Ino>,
    files: Vec<Ino>,
    /// The number of `files` that were predicted.
    predicted: usize,
}

/// The position of a tree walk.
#[derive(Debug, Default)]
pub(crate) struct Walk {
    levels: Vec<Level>,
    seen: BTreeMap<Ino, Seen>,
    /// The number of consecutive directories that were listed in their predicted turn.
    run: usize,
    /// Nothing has changed since [`Walk::files`] was called.
    is_predicted: bool,
}

impl Walk {
    /// Records that the application lists `dir`, which has the subdirectories `dirs`.
    pub(crate) fn listed(&mut self, dir: Ino, dirs: Vec<Ino>) {
        self.levels.pop_if(|level| level.dir == dir);
        self.run = if self.in_levels().next() == Some(dir) { self.run + 1 } else { 0 };
        while let Some(level) = self.levels.last_mut() {
            if let Some(at) = level.dirs.iter().position(|found| *found == dir) {
                level.next = at + 1;
                break;
            }
            self.levels.pop();
        }
        if self.levels.len() >= DEPTH_MAX {
            self.levels.remove(0);
        }
        self.levels.push(Level { dir, dirs, next: 0 });
        self.seen.retain(|seen, _| self.run > 0 && *seen != dir);
        self.is_predicted = false;
    }

    /// Records the contents of a directory from [`Walk::dirs`].
    pub(crate) fn seen(&mut self, dir: Ino, dirs: Vec<Ino>, mut files: Vec<Ino>) {
        if self.seen.len() >= SEEN_MAX {
            let near = self.dirs();
            self.seen.retain(|seen, _| near.contains(seen));
        }
        files.truncate(FILES_AHEAD);
        self.seen.insert(dir, Seen { dirs, files, predicted: 0 });
        self.is_predicted = false;
    }

    pub(crate) fn is_seen(&self, dir: Ino) -> bool {
        self.seen.contains_key(&dir)
    }

    /// Returns the directories that the application is expected to list next.
    pub(crate) fn dirs(&self) -> Vec<Ino> {
        let (mut coming, mut outer) = (Vec::new(), self.in_levels());
        // A stack: the last entry is visited first.
        let mut below = Vec::new();
        while coming.len() < self.run.min(AHEAD_MAX)
            && let Some(dir) = below.pop().or_else(|| outer.next())
        {
            coming.push(dir);
            let inside =
                self.seen.get(&dir).into_iter().flat_map(|seen| seen.dirs.iter().take(AHEAD_MAX).rev());
            below.extend(inside);
        }
        coming
    }

    /// Returns the files of those directories to open now, for an application that reads every file. Each is returned
    /// once.
    pub(crate) fn files(&mut self) -> Vec<Ino> {
        if std::mem::replace(&mut self.is_predicted, true) {
            return Vec::new();
        }
        let (mut files, mut capacity) = (Vec::new(), FILES_AHEAD);
        for dir in self.dirs() {
            let Some(seen) = self.seen.get_mut(&dir) else { continue };
            // Predict in batches, so that the requests are sent together.
            if files.is_empty() && capacity <= FILES_AHEAD / 2 {
                break;
            }
            let to = seen.files.len().min(capacity);
            files.extend(seen.files.get(seen.predicted..to).unwrap_or_default());
            seen.predicted = seen.predicted.max(to);
            capacity -= to;
        }
        files
    }

    fn in_levels(&self) -> impl Iterator<Item = Ino> {
        self.levels.iter().rev().flat_map(|level| &level.dirs[level.next..]).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed(walk: &mut Walk, dir: u64, dirs: &[u64]) -> Vec<u64> {
        walk.listed(Ino(dir), inos(dirs.iter().copied()));
        walk.dirs().into_iter().map(|dir| dir.0).collect()
    }

    fn inos(numbers: impl IntoIterator<Item = u64>) -> Vec<Ino> {
        numbers.into_iter().map(Ino).collect()
    }

    #[test]
    fn prefetched_subdirectories_come_first_and_files_are_predicted_once() {
        let walk = &mut Walk::default();
        listed(walk, 1, &[2, 3, 4, 5, 6, 7, 8]);
        (2..6).for_each(|dir| drop(listed(walk, dir, &[])));
        walk.seen(Ino(6), inos([60, 61]), inos(100..110));
        walk.seen(Ino(7), Vec::new(), inos(200..300));
        walk.seen(Ino(60), Vec::new(), inos(300..330));
        assert_eq!(walk.dirs(), inos([6, 60, 61, 7]));
        assert_eq!(walk.files(), inos((100..110).chain(300..330).chain(200..224)));
        assert_eq!(walk.files(), []);
        assert_eq!(listed(walk, 6, &[60, 61]), [60, 61, 7, 8]);
        listed(walk, 60, &[]);
        assert_eq!(walk.files(), inos(224..264), "the rest once the walk is closer");
        listed(walk, 99, &[]);
        assert!(walk.seen.is_empty() && walk.files().is_empty(), "another walk");
    }

    #[test]
    fn prediction_is_depth_first() {
        let walk = &mut Walk::default();
        assert!(listed(walk, 1, &[2, 3, 4, 5, 6]).is_empty());
        assert_eq!(listed(walk, 2, &[20, 21]), [20]);
        assert_eq!(listed(walk, 20, &[]), [21, 3]);
        assert_eq!(listed(walk, 21, &[]), [3, 4, 5]);
        assert_eq!(listed(walk, 3, &[30]), [30, 4, 5, 6]);
        assert!(listed(walk, 5, &[]).is_empty(), "it leaves some out");
        assert_eq!(listed(walk, 6, &[]), [0; 0]);
        assert!(listed(walk, 99, &[100]).is_empty());
        assert!(listed(walk, 3, &[]).is_empty(), "another walk");
    }

    #[test]
    fn relisting_a_directory_keeps_the_position() {
        let walk = &mut Walk::default();
        listed(walk, 1, &[2, 3]);
        assert_eq!(listed(walk, 2, &[]), [3]);
        assert!(listed(walk, 2, &[]).is_empty());
        assert_eq!(listed(walk, 3, &[7]), [7]);
    }

    #[test]
    fn state_of_a_deep_tree_is_bounded() {
        let walk = &mut Walk::default();
        for dir in 1..1000 {
            assert_eq!(listed(walk, dir, &[dir + 1]), if dir == 1 { vec![] } else { vec![dir + 1] });
        }
        assert_eq!(walk.levels.len(), DEPTH_MAX);
        (2000..3000).for_each(|dir| walk.seen(Ino(dir), Vec::new(), Vec::new()));
        assert!(walk.seen.len() <= SEEN_MAX);
    }
}

//! Resolves a path that need not exist, like `realpath --canonicalize-missing`.

use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Component, Path, PathBuf};

/// Linux's limit for one lookup.
const SYMLINKS_MAX: usize = 40;

/// Makes a path absolute without accessing it. The working directory may have been deleted.
pub(super) fn absolute(path: &Path) -> io::Result<PathBuf> {
    match std::path::absolute(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let link = std::fs::read_link("/proc/self/cwd")?;
            let former = link.as_os_str().as_bytes().strip_suffix(b" (deleted)").ok_or(error)?;
            Ok(PathBuf::from(OsString::from_vec(former.to_vec())).join(path))
        }
        other => other,
    }
}

/// Splits an absolute path into its deepest existing directory and the names below it.
///
/// `follows` decides about a symbolic link in the last component, given the link's directory.
pub(super) fn split(path: &Path, follows: impl Fn(&Path) -> bool) -> io::Result<(PathBuf, Vec<OsString>)> {
    let reversed = |path: &Path| -> Vec<OsString> {
        let parts = path.components().filter(|part| *part != Component::CurDir);
        parts.rev().map(|part| part.as_os_str().to_owned()).collect()
    };
    let (mut dir, mut rest, mut pending, mut links) = (PathBuf::new(), Vec::new(), reversed(path), 0);
    while let Some(name) = pending.pop() {
        if name == ".." && !rest.is_empty() {
            rest.pop();
            continue;
        }
        // The text of a link such as /proc/PID/root does not say where it leads, so the kernel must follow it.
        let is_in_proc = dir.starts_with("/proc");
        if name == ".." && !is_in_proc {
            dir.pop();
            continue;
        }
        let next = dir.join(&name);
        match rest.is_empty().then(|| next.symlink_metadata()) {
            Some(Ok(found)) if found.is_dir() || (is_in_proc && next.is_dir()) => dir = next,
            Some(Ok(found)) if found.is_symlink() && (!pending.is_empty() || follows(&dir)) => {
                links += 1;
                if links > SYMLINKS_MAX {
                    return Err(io::Error::from_raw_os_error(libc::ELOOP));
                }
                pending.extend(reversed(&next.read_link()?));
            }
            Some(Err(error)) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => rest.push(name),
        }
    }
    Ok((dir, rest))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn paths_split_at_the_deepest_directory() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path().canonicalize().unwrap();
        std::fs::create_dir_all(root.join("a/b")).unwrap();
        std::fs::File::create(root.join("a/file")).unwrap();
        symlink("a/b", root.join("link")).unwrap();
        symlink(root.join("a/gone"), root.join("dangling")).unwrap();
        symlink("loop", root.join("loop")).unwrap();
        for (path, follows, dir, rest) in [
            ("a/./b/", false, "a/b", ""),
            ("a/file", false, "a", "file"),
            ("a/file/x", false, "a", "file/x"),
            ("a/gone/x/../y", false, "a", "gone/y"),
            ("a/gone/../b", false, "a/b", ""),
            ("link", false, "", "link"),
            ("link", true, "a/b", ""),
            ("link/../x", false, "a", "x"),
            ("dangling/x", false, "a", "gone/x"),
        ] {
            let found = split(&root.join(path), |_| follows).unwrap();
            assert_eq!((found.0, PathBuf::from_iter(found.1)), (root.join(dir), rest.into()), "{path}");
        }
        assert_eq!(split(&root.join("loop"), |_| true).unwrap_err().raw_os_error(), Some(libc::ELOOP));
    }
}

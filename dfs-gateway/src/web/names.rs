//! Converts file names to and from the API's strings, and finds free names.
//!
//! A name need not be UTF-8, but JSON must be. Each byte that is not part of a character therefore becomes a
//! private-use character from U+10FF80 to U+10FFFF. Such characters in a name are escaped byte by byte, so the mapping
//! is reversible.

use std::ffi::{OsStr, OsString};
use std::ops::Deref;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use dfs_client::fs::Filesystem;
use dfs_proto::protect::SNAPSHOTS_DIR;
use dfs_proto::units::NAME_MAX;
use serde::{Deserialize, Serialize};

use super::error::{Error, Result};
use crate::state::if_exists;

const ESCAPE_BASE: u32 = 0x10_FF00;
/// The most names that are tried for a second file of the same name.
const ALTERNATIVES_MAX: u32 = 1000;

fn escaped_byte(character: char) -> Option<u8> {
    u8::try_from(u32::from(character).checked_sub(ESCAPE_BASE)?).ok().filter(|byte| !byte.is_ascii())
}

pub(super) fn encode(name: impl AsRef<OsStr>) -> String {
    let escape = |byte: u8| char::from_u32(ESCAPE_BASE + u32::from(byte));
    let mut text = String::new();
    for chunk in name.as_ref().as_bytes().utf8_chunks() {
        if chunk.valid().is_ascii() {
            text.push_str(chunk.valid());
        } else {
            for character in chunk.valid().chars() {
                match escaped_byte(character) {
                    Some(_) => text.extend(character.to_string().bytes().filter_map(escape)),
                    None => text.push(character),
                }
            }
        }
        text.extend(chunk.invalid().iter().copied().filter_map(escape));
    }
    text
}

pub(super) fn decode(text: &str) -> OsString {
    let mut bytes = Vec::with_capacity(text.len());
    for character in text.chars() {
        match escaped_byte(character) {
            Some(byte) => bytes.push(byte),
            None => bytes.extend(character.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    OsString::from_vec(bytes)
}

/// A path from a request: absolute, and without `.`, `..`, NUL or a trailing slash.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(super) struct WebPath(PathBuf);

impl TryFrom<String> for WebPath {
    type Error = &'static str;

    fn try_from(text: String) -> Result<WebPath, &'static str> {
        let mut path = PathBuf::from("/");
        for name in text.split('/').filter(|name| !name.is_empty()) {
            if matches!(name, "." | "..") || name.contains('\0') {
                return Err("a path must not contain `.`, `..` or NUL");
            }
            path.push(decode(name));
        }
        Ok(WebPath(path))
    }
}

impl From<WebPath> for String {
    fn from(path: WebPath) -> String {
        encode(path.0)
    }
}

impl Deref for WebPath {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.0
    }
}

/// A request that consists of a path.
#[derive(Debug, Deserialize)]
pub(super) struct At {
    pub(super) path: WebPath,
}

/// Returns the directory and the name. Fails for the root.
pub(super) fn split(path: &Path) -> Result<(&Path, &OsStr)> {
    path.parent()
        .zip(path.file_name())
        .ok_or_else(|| Error::invalid("this is not possible for the top folder"))
}

pub(super) fn is_snapshots_dir(name: &OsStr) -> bool {
    name.as_bytes() == SNAPSHOTS_DIR
}

/// Returns `path` with ` (label)` before a file's extension. Shortens the stem if the name would be too long.
fn labelled(path: &Path, is_dir: bool, label: &str) -> PathBuf {
    let name = path.file_name().unwrap_or_default();
    let mut stem = name;
    if !is_dir && path.extension().is_some_and(|extension| extension.len() <= 16) {
        stem = path.file_stem().unwrap_or_default();
        if Path::new(stem).extension().is_some_and(|inner| inner.eq_ignore_ascii_case("tar")) {
            stem = Path::new(stem).file_stem().unwrap_or_default();
        }
    }
    let suffix = [format!(" ({label})").as_bytes(), &name.as_bytes()[stem.len()..]].concat();
    let mut stem = encode(stem);
    while decode(&stem).len() + suffix.len() > NAME_MAX && stem.pop().is_some() {}
    let mut name = decode(&stem);
    name.push(OsStr::from_bytes(&suffix));
    path.with_file_name(name)
}

/// Returns a free variant of `path`: `a (2).txt` and so on, or `a (label).txt`, `a (label 2).txt` and so on.
/// Another client can take it meanwhile, so the caller must still not overwrite.
pub(super) async fn free_variant(fs: &Filesystem, path: &Path, label: Option<&str>) -> Result<PathBuf> {
    let is_dir = if_exists(fs.symlink_metadata(path).await)?.is_some_and(|found| found.is_dir());
    for number in 1..=ALTERNATIVES_MAX {
        let candidate = match label {
            Some(label) if number == 1 => labelled(path, is_dir, label),
            Some(label) => labelled(path, is_dir, &format!("{label} {number}")),
            None => labelled(path, is_dir, &(number + 1).to_string()),
        };
        if if_exists(fs.symlink_metadata(&candidate).await)?.is_none() {
            return Ok(candidate);
        }
    }
    Err(Error::conflict(format!("{} has {ALTERNATIVES_MAX} copies; choose another name", path.display())))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_bytes_survive_encoding(bytes: Vec<u8>, text in "[a\u{e9}\u{10FF70}-\u{10FFFF}]*") {
            for name in [OsStr::from_bytes(&bytes), OsStr::new(&text)] {
                prop_assert_eq!(decode(&encode(name)), name);
            }
        }
    }

    #[test]
    fn labels_keep_the_extension_and_the_length_limit() {
        let name =
            |name: &str| encode(labelled(&Path::new("/d").join(name), false, "2").file_name().unwrap());
        assert_eq!(name("a.txt"), "a (2).txt");
        assert_eq!(name(".profile"), ".profile (2)");
        assert_eq!(
            name(&format!("{}.txt", "\u{e9}".repeat(125))),
            format!("{} (2).txt", "\u{e9}".repeat(123))
        );
    }
}

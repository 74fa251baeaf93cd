//! The mount source: `HOST[:PORT][,HOST[:PORT]...][:/DIR]`.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

use dfs_proto::conn::{Endpoint, port};

/// The master addresses, and the directory that becomes the mount's root.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Spec {
    /// As given, `HOST[:PORT]` each; never empty once parsed. Names are resolved later, on each attempt to connect.
    pub(crate) masters: Vec<String>,
    /// An absolute path within the filesystem. Empty or `/` selects the root.
    pub(crate) sub: Vec<u8>,
}

/// An invalid mount source.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum SpecError {
    #[error("{0:?} is not a valid master address; use HOST[:PORT], such as master1 or master1:9400")]
    Address(String),
    #[error("{0:?} has no master address before the path; use HOST[:PORT]:/DIR")]
    NoMaster(String),
    #[error("{0:?}: the directory to mount must not contain '..'")]
    Upward(String),
}

impl Spec {
    /// Parses a mount source. The directory need not be UTF-8.
    pub(crate) fn parse(text: impl AsRef<OsStr>) -> Result<Spec, SpecError> {
        let bytes = text.as_ref().as_bytes();
        let (masters, sub) = match bytes.windows(2).position(|pair| pair == b":/") {
            Some(at) => (&bytes[..at], &bytes[at + 1..]),
            // The mount table shows `HOST:/` without its slash.
            None => (bytes.strip_suffix(b":").unwrap_or(bytes), &[][..]),
        };
        if masters.is_empty() {
            return Err(SpecError::NoMaster(text.as_ref().display().to_string()));
        }
        check_downward(sub)?;
        let masters = String::from_utf8_lossy(masters).split(',').map(address).collect::<Result<_, _>>()?;
        Ok(Spec { masters, sub: sub.to_vec() })
    }

    /// Appends the directory of the option `subdir`.
    pub(crate) fn within(mut self, dir: impl AsRef<[u8]>) -> Result<Spec, SpecError> {
        check_downward(dir.as_ref())?;
        if !dir.as_ref().starts_with(b"/") {
            self.sub.push(b'/');
        }
        self.sub.extend_from_slice(dir.as_ref());
        Ok(self)
    }

    /// Returns the path components of the directory to mount.
    pub(crate) fn sub_names(&self) -> impl Iterator<Item = &[u8]> {
        self.sub.split(|byte| *byte == b'/').filter(|name| !name.is_empty() && *name != b".")
    }

    /// Returns the source for the mount table. It equals the one in fstab, so that mount(8) can match its entry.
    pub(crate) fn source(&self) -> OsString {
        let mut source = OsString::from(self.masters.join(","));
        if !self.sub.is_empty() {
            source.push(":");
            source.push(OsStr::from_bytes(&self.sub));
        }
        source
    }
}

fn check_downward(dir: &[u8]) -> Result<(), SpecError> {
    if dir.split(|byte| *byte == b'/').any(|name| name == b"..") {
        return Err(SpecError::Upward(String::from_utf8_lossy(dir).into_owned()));
    }
    Ok(())
}

fn address(text: &str) -> Result<String, SpecError> {
    let text = text.trim_end_matches('/');
    // `unix:/PATH` would read as a directory on the host "unix", and `::1:9000` as either of two addresses.
    let ambiguous = text == "unix" || (text.matches(':').count() > 1 && !text.starts_with('['));
    match Endpoint::parse(text, port::MASTER).map(|master| master.port()) {
        Ok(Some(1..)) if !ambiguous => Ok(text.to_owned()),
        Ok(_) | Err(_) => Err(SpecError::Address(text.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses() {
        let spec = Spec::parse("a:1,[::1]:2:/x//y/").unwrap();
        assert_eq!(spec.masters, ["a:1", "[::1]:2"]);
        assert_eq!(spec.sub_names().collect::<Vec<_>>(), [b"x", b"y"]);
        assert_eq!(spec.source(), "a:1,[::1]:2:/x//y/");
        assert_eq!(Spec::parse("10.0.0.1:9000").unwrap().source(), "10.0.0.1:9000");
        assert_eq!(Spec::parse("h:").unwrap().masters, ["h"]);
        assert_eq!(Spec::parse("h:1:/").unwrap().source(), "h:1:/");
        assert_eq!(Spec::parse("h,[::1]:/x").unwrap().masters, ["h", "[::1]"]);
    }

    #[test]
    fn subdir_is_relative_to_the_source_directory() {
        let within = |spec: &str, dir| Spec::parse(spec).unwrap().within(dir);
        let names =
            |spec, dir| within(spec, dir).unwrap().sub_names().map(<[u8]>::to_vec).collect::<Vec<_>>();
        assert_eq!(names("a:1", "/x/y"), [b"x", b"y"]);
        assert_eq!(names("a:1:/x", "y"), [b"x", b"y"]);
        assert!(matches!(within("a:1:/x", "../y"), Err(SpecError::Upward(_))));
    }

    #[test]
    fn refuses() {
        for text in ["", "unix:/run/x", "a::", "a:0", "a:70000", ":1", "::1:9000", "a:1,", "[x]:1", "a b:1"] {
            assert!(
                matches!(Spec::parse(text), Err(SpecError::Address(_) | SpecError::NoMaster(_))),
                "{text:?}"
            );
        }
        assert!(matches!(Spec::parse(":/x"), Err(SpecError::NoMaster(_))));
        assert!(matches!(Spec::parse("a:1:/x/../y"), Err(SpecError::Upward(_))));
    }
}

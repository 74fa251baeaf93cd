//! Parses and validates the path and the parameters of a request.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use percent_encoding::percent_decode_str;

use super::error::{Error, Result, bail, error};

pub(super) const PREFIX: &str = "/webhdfs/v1";
/// As `PATH_MAX` on a mount, without its final NUL.
const PATH_MAX: usize = 4095;

/// Returns the path of the file that a URL names.
pub(super) fn path_of_url(url_path: &str) -> Result<PathBuf> {
    let rest = url_path.strip_prefix(PREFIX).filter(|rest| rest.is_empty() || rest.starts_with('/'));
    let rest = rest.ok_or_else(|| error!(NotFound, "WebHDFS URLs start with {PREFIX}/"))?;
    normalized(&Vec::from_iter(percent_decode_str(rest)))
}

/// Returns an absolute path without a trailing slash. Only "/" then names the root, because any other path ends in an
/// entry of a directory.
fn normalized(text: &[u8]) -> Result<PathBuf> {
    let mut path = PathBuf::from("/");
    for name in text.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
        if matches!(name, b"." | b"..") || name.contains(&0) {
            let shown = String::from_utf8_lossy(text);
            bail!(Invalid, "invalid path {shown:?}: it contains ., .. or NUL");
        }
        path.push(OsStr::from_bytes(name));
    }
    if path.as_os_str().len() > PATH_MAX {
        bail!(Invalid, "invalid path: it is longer than {PATH_MAX} bytes");
    }
    Ok(path)
}

/// Decodes one `NAME=VALUE` of a query string. Names are case-insensitive, and returned in lower case.
pub(super) fn parameter(pair: &str) -> (String, Vec<u8>) {
    let decoded = |text: &str| Vec::from_iter(percent_decode_str(&text.replace('+', " ")));
    let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
    (String::from_utf8_lossy(&decoded(name)).to_ascii_lowercase(), decoded(value))
}

/// The parameters. As in HDFS, unknown ones are ignored, and the first of a name counts. Not `Debug`: it holds secrets.
pub(super) struct Query(HashMap<String, Vec<Vec<u8>>>);

impl Query {
    pub(super) fn parse(text: &str) -> Query {
        let mut all: HashMap<_, Vec<_>> = HashMap::new();
        for (name, value) in text.split('&').map(parameter) {
            all.entry(name).or_default().push(value);
        }
        Query(all)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Returns a value. An empty one counts as absent.
    pub(super) fn bytes(&self, name: &str) -> Option<&[u8]> {
        self.all(name).first().map(Vec::as_slice).filter(|value| !value.is_empty())
    }

    /// Returns every value of a parameter that may be repeated.
    pub(super) fn all(&self, name: &str) -> &[Vec<u8>] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }

    /// Converts a value, or fails with a message that names the `expected` form.
    pub(super) fn get<'a, T>(
        &'a self,
        name: &str,
        expected: &str,
        convert: impl FnOnce(&'a str) -> Option<T>,
    ) -> Result<Option<T>> {
        let Some(value) = self.bytes(name) else { return Ok(None) };
        let converted = str::from_utf8(value).ok().and_then(convert);
        converted.map(Some).ok_or_else(|| invalid(name, expected))
    }

    pub(super) fn text(&self, name: &str) -> Result<Option<&str>> {
        self.get(name, "UTF-8 text", Some)
    }

    pub(super) fn flag(&self, name: &str) -> Result<Option<bool>> {
        self.get(name, "true or false", |text| text.to_ascii_lowercase().parse().ok())
    }

    /// Returns an offset or a length, which fits Java's `long`.
    pub(super) fn size(&self, name: &str) -> Result<Option<u64>> {
        self.get(name, "a number of bytes", |text| text.parse::<i64>().ok()?.try_into().ok())
    }

    pub(super) fn mode(&self, name: &str) -> Result<Option<u32>> {
        let convert = |text| u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o1777);
        self.get(name, "an octal mode up to 1777", convert)
    }

    pub(super) fn replication(&self) -> Result<Option<u8>> {
        let convert = |text: &str| text.parse::<i16>().ok().filter(|count| *count > 0);
        let count = self.get("replication", "a number from 1 to 32767", convert)?;
        Ok(count.map(|count| u8::try_from(count).unwrap_or(u8::MAX)))
    }

    /// Returns the members of a comma-separated set, which must be among `known`.
    pub(super) fn set(&self, name: &str, known: &[&'static str]) -> Result<Vec<&'static str>> {
        let member = |word: &str| known.iter().copied().find(|known| known.eq_ignore_ascii_case(word.trim()));
        let members = self
            .get(name, &format!("any of {}", known.join(", ")), |text| text.split(',').map(member).collect());
        Ok(members?.unwrap_or_default())
    }

    pub(super) fn destination(&self) -> Result<PathBuf> {
        absolute("destination", self.bytes("destination").unwrap_or_default())
    }

    pub(super) fn sources(&self) -> Result<Vec<PathBuf>> {
        let paths = self.bytes("sources").unwrap_or_default().split(|byte| *byte == b',');
        paths.map(|path| absolute("sources", path)).collect()
    }
}

fn absolute(name: &str, text: &[u8]) -> Result<PathBuf> {
    if text.starts_with(b"/") { normalized(text) } else { Err(invalid(name, "an absolute path")) }
}

pub(super) fn invalid(name: &str, expected: &str) -> Error {
    error!(Invalid, "Invalid value for webhdfs parameter \"{name}\": expected {expected}")
}

#[cfg(test)]
mod tests {
    use super::super::error::Kind;
    use super::*;

    #[test]
    fn paths_are_decoded_once_and_normalized() {
        let path =
            |text| path_of_url(text).map(|path| path.display().to_string()).map_err(|error| error.kind);
        assert_eq!(path("/webhdfs/v1").as_deref(), Ok("/"));
        assert_eq!(path("/webhdfs/v1//a+b/%252e%20c//").as_deref(), Ok("/a+b/%2e c"));
        assert_eq!(path("/webhdfs/v10"), Err(Kind::NotFound));
        for bad in ["/webhdfs/v1/..", "/webhdfs/v1/a/.", "/webhdfs/v1/a%2f%2E%2e", "/webhdfs/v1/a%00"] {
            assert_eq!(path(bad), Err(Kind::Invalid), "{bad}");
        }
        assert!(normalized(&[b'a'; PATH_MAX - 1]).is_ok() && normalized(&[b'a'; PATH_MAX]).is_err());
    }

    #[test]
    fn parameters_follow_hadoop() {
        let query =
            Query::parse("startAfter=a+b%2B&Overwrite=True&offset=1&offset=2&length=&replication=300");
        assert_eq!(query.text("startafter").unwrap(), Some("a b+"));
        assert_eq!(query.flag("overwrite").unwrap(), Some(true));
        assert_eq!((query.size("offset").unwrap(), query.size("length").unwrap()), (Some(1), None));
        assert_eq!(query.replication().unwrap(), Some(u8::MAX));
    }
}

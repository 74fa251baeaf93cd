//! A byte string for names, stored inline if it is short.

use std::fmt;
use std::ops::Deref;

use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smallvec::SmallVec;

/// The longest name that needs no allocation. Most file names fit, and a listing copies each name three times.
const INLINE: usize = 24;

/// The name of a directory entry, a symlink's target, or the name or value of an extended attribute.
///
/// The master checks that an entry's name has 1 to 255 bytes, contains neither `/` nor NUL, and is not `.` or `..`.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name(SmallVec<u8, INLINE>);

impl Name {
    #[must_use]
    pub fn as_slice(&self) -> &[u8] {
        &self.0
    }

    #[must_use]
    pub fn into_vec(self) -> Vec<u8> {
        self.0.into_vec()
    }
}

// A derived `Clone` would copy byte by byte.
impl Clone for Name {
    fn clone(&self) -> Name {
        Name::from(&self[..])
    }
}

impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self[..].fmt(f)
    }
}

impl Deref for Name {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl AsRef<[u8]> for Name {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl From<&[u8]> for Name {
    fn from(bytes: &[u8]) -> Name {
        Name(bytes.into())
    }
}

impl From<Vec<u8>> for Name {
    fn from(bytes: Vec<u8>) -> Name {
        Name(bytes.into())
    }
}

impl From<&str> for Name {
    fn from(text: &str) -> Name {
        Name::from(text.as_bytes())
    }
}

impl From<String> for Name {
    fn from(text: String) -> Name {
        Name::from(text.into_bytes())
    }
}

impl Serialize for Name {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self)
    }
}

impl<'de> Deserialize<'de> for Name {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Name, D::Error> {
        deserializer.deserialize_bytes(NameVisitor)
    }
}

/// Accepts the same input as [`serde_bytes::ByteBuf`].
struct NameVisitor;

impl<'de> Visitor<'de> for NameVisitor {
    type Value = Name;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("byte array")
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Name, E> {
        Ok(Name::from(bytes))
    }

    fn visit_str<E>(self, text: &str) -> Result<Name, E> {
        Ok(Name::from(text))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut bytes: A) -> Result<Name, A::Error> {
        std::iter::from_fn(|| bytes.next_element::<u8>().transpose()).collect::<Result<_, _>>().map(Name)
    }
}

#[cfg(test)]
mod tests {
    use serde_bytes::ByteBuf;

    use super::*;

    #[test]
    fn name_encodes_like_byte_buf_at_any_length() {
        for len in [0, 1, INLINE, INLINE + 1, 255, 65_536] {
            let bytes: Vec<u8> = (0..=255).rev().cycle().take(len).collect();
            let (name, plain) = (Name::from(&bytes[..]), ByteBuf::from(bytes.clone()));
            let packed = rmp_serde::to_vec(&plain).unwrap();
            assert_eq!(rmp_serde::to_vec(&name).unwrap(), packed);
            assert_eq!(rmp_serde::from_slice::<Name>(&packed).unwrap(), name);
            let json = serde_json::to_value(&plain).unwrap();
            assert_eq!(serde_json::to_value(&name).unwrap(), json);
            assert_eq!(serde_json::from_value::<Name>(json).unwrap().into_vec(), bytes);
        }
    }
}

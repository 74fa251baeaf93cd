//! The extended attribute that holds the S3-only metadata of a file or directory.
//!
//! Its value is a version byte and a [`Record`] in postcard's format, so fields and variants must keep their order.
//! The tags and the public flag follow the record unless both are unset. The MAC of that flag follows them if there is one.
//! Users can set it on a mount. It is therefore untrusted, and an unreadable one counts as absent.

use std::time::{Duration, SystemTime};

use axum::http::header::{
    CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_ENCODING, CONTENT_LANGUAGE, CONTENT_TYPE, EXPIRES,
};
use axum::http::{HeaderMap, HeaderName, HeaderValue, header::IntoHeaderName};
use dfs_client::fs::Metadata;
use s3s::dto::ETag;
use serde::{Deserialize, Serialize};

use super::checksum::{Checksum, Digests, Hasher};
use super::error::{Result, bail, ensure};
use super::guard::header;
use super::{acl, tagging};
use crate::transfer;

pub(super) const XATTR: &str = "user.dfs.s3";
const VERSION: u8 = 1;
/// The value for a directory that is neither a key nor pruned: [`Record::Implicit`] and one more byte. It is no variant of its
/// own, because release 0.3.0 must decode it as implicit.
pub(super) const RETAINED: &[u8] = &[VERSION, 1, 1];
/// The limit on the names and values of user metadata, as in S3.
const METADATA_MAX: usize = 2048;
/// The limit on the values of the content headers.
const CONTENT_HEADERS_MAX: usize = 4096;
const METADATA_PREFIX: &str = "x-amz-meta-";
/// In the order in which records store them.
pub(super) const CONTENT_HEADERS: [HeaderName; 6] =
    [CONTENT_TYPE, CONTENT_ENCODING, CONTENT_DISPOSITION, CONTENT_LANGUAGE, CACHE_CONTROL, EXPIRES];

#[derive(PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Record {
    /// `content` applies only while the file has this size, and the contents that were published with this mtime, in nanoseconds.
    File {
        size: u64,
        modified: i128,
        content: Content,
        #[serde(with = "inline_headers")]
        headers: Headers,
    },
    /// A directory that was created for the keys below it.
    Implicit,
    /// A directory that is an object itself.
    Marker(#[serde(with = "inline_headers")] Headers),
}

/// Serializes the fields of [`Headers`] that are inside a record.
mod inline_headers {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::Headers;

    pub(super) fn serialize<S: Serializer>(headers: &Headers, to: S) -> Result<S::Ok, S::Error> {
        (&headers.content, &headers.metadata).serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Headers, D::Error> {
        let (content, metadata) = Deserialize::deserialize(from)?;
        Ok(Headers { content, metadata, ..Headers::default() })
    }
}

impl Record {
    pub(super) fn encode(&self) -> Vec<u8> {
        let encoded = match self {
            Record::File { headers: Headers { tags, is_public, acl_mac: Some(mac), .. }, .. } => {
                postcard::to_vec(&(VERSION, self, tags, is_public, mac))
            }
            Record::File { headers, .. } | Record::Marker(headers)
                if headers.is_public.is_some() || !headers.tags.is_empty() =>
            {
                postcard::to_vec(&(VERSION, self, &headers.tags, headers.is_public))
            }
            _ => postcard::to_vec(&(VERSION, self)),
        };
        encoded.expect("a vector accepts any record")
    }

    pub(super) fn decode(bytes: Option<&[u8]>) -> Option<Record> {
        let (mut record, rest) =
            postcard::take_from_bytes::<Record>(bytes?.strip_prefix(&[VERSION])?).ok()?;
        if let Record::File { headers, .. } | Record::Marker(headers) = &mut record {
            let mac: &[u8];
            ((headers.tags, headers.is_public), mac) = postcard::take_from_bytes(rest).unwrap_or_default();
            headers.acl_mac = mac.try_into().ok();
        }
        Some(record)
    }

    /// Returns the attribute's description of a file. It has no digests if the contents have changed since.
    pub(super) fn of_file(bytes: Option<&[u8]>, file: &Metadata) -> Option<(Content, Headers)> {
        match Record::decode(bytes)? {
            Record::File { size, modified, content, headers } => {
                let is_current =
                    size == file.len() && time(modified).is_some_and(|at| file.has_contents_of(at));
                Some((if is_current { content } else { Content::default() }, headers))
            }
            Record::Implicit | Record::Marker(_) => None,
        }
    }
}

/// Converts the nanoseconds since 1970 of an upload.
fn time(nanos: i128) -> Option<SystemTime> {
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_nanos(u64::try_from(nanos).ok()?))
}

/// The properties of an object's data.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Content {
    /// Of the data, or of the MD5s of the parts. Unknown if the data did not arrive through S3.
    pub(super) md5: Option<[u8; 16]>,
    pub(super) checksum: Option<Checksum>,
    pub(super) multipart: Option<Box<Multipart>>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Multipart {
    pub(super) parts: u16,
    /// The count and size of consecutive parts of equal size. Empty if there were too many different ones.
    pub(super) runs: Vec<(u16, u64)>,
    /// A digest of the completion that created the object, by which a repeated completion is recognised.
    pub(super) completion: [u8; 8],
}

impl From<Digests> for Content {
    fn from(digests: Digests) -> Content {
        Content { md5: Some(digests.md5), checksum: digests.checksum, multipart: None }
    }
}

impl Content {
    /// Returns the content of a directory marker.
    pub(super) fn empty() -> Content {
        Hasher::new(None).finish().into()
    }

    /// Returns the entity tag of the file with this content.
    pub(super) fn etag(&self, file: &Metadata) -> ETag {
        ETag::Strong(match (self.md5, &self.multipart) {
            (Some(md5), None) => hex::encode(md5),
            (Some(md5), Some(multipart)) => format!("{}-{}", hex::encode(md5), multipart.parts),
            // The suffix keeps clients from taking it for an MD5.
            (None, _) => format!("{}-1", transfer::version_tag(file)),
        })
    }
}

/// The headers that an object is stored and served with.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Headers {
    /// The values of [`CONTENT_HEADERS`].
    content: [Option<String>; 6],
    /// Without the prefix.
    metadata: Vec<(String, String)>,
    #[serde(default)]
    pub(super) tags: Vec<(String, String)>,
    /// Whether the object's ACL is `public-read` or `private`. Without an ACL, it is private.
    #[serde(default)]
    pub(super) is_public: Option<bool>,
    /// Proves that a gateway gave this file the ACL `public-read`.
    #[serde(skip)]
    pub(super) acl_mac: Option<acl::Mac>,
}

impl Headers {
    pub(super) fn of_request(request: &HeaderMap) -> Result<Headers> {
        let mut content = CONTENT_HEADERS.map(|name| header(request, name).map(str::to_owned));
        // `aws-chunked` describes the request, not the object.
        if let [_, Some(encoding), ..] = &content
            && encoding.contains("aws-chunked")
        {
            let rest: Vec<_> =
                encoding.split(',').map(str::trim).filter(|name| *name != "aws-chunked").collect();
            content[1] = (!rest.is_empty()).then(|| rest.join(", "));
        }
        let metadata = request.iter().filter_map(|(name, value)| {
            let name = name.as_str().strip_prefix(METADATA_PREFIX)?;
            Some((name.to_owned(), String::from_utf8_lossy(value.as_bytes()).into_owned()))
        });
        let (tags, is_public) = (tagging::of_request(request)?, acl::of_request(request)?);
        let headers = Headers { content, metadata: metadata.collect(), tags, is_public, acl_mac: None };
        let len: usize = headers.metadata.iter().map(|(name, value)| name.len() + value.len()).sum();
        ensure!(len <= METADATA_MAX, MetadataTooLarge, "the user metadata exceeds {METADATA_MAX} bytes");
        let len: usize = headers.content.iter().flatten().map(String::len).sum();
        if len > CONTENT_HEADERS_MAX {
            bail!(MetadataTooLarge, "the content headers exceed {CONTENT_HEADERS_MAX} bytes");
        }
        Ok(headers)
    }

    /// Returns the headers of a file that has no record.
    pub(super) fn guessed(key: &str) -> Headers {
        let kind = mime_guess::from_path(key).first_raw().map(str::to_owned);
        Headers { content: [kind, None, None, None, None, None], ..Headers::default() }
    }

    pub(super) fn add_to(&self, response: &mut HeaderMap) {
        let content = CONTENT_HEADERS.into_iter().zip(&self.content);
        let content = content.filter_map(|(name, value)| Some((name, value.as_ref()?)));
        let metadata = self.metadata.iter().take(METADATA_MAX).filter_map(|(name, value)| {
            Some((HeaderName::try_from(format!("{METADATA_PREFIX}{name}")).ok()?, value))
        });
        content.chain(metadata).for_each(|(name, value)| set(response, name, value));
        if !self.tags.is_empty() {
            response.insert("x-amz-tagging-count", self.tags.len().into());
        }
    }
}

pub(super) fn set(headers: &mut HeaderMap, name: impl IntoHeaderName, value: impl AsRef<[u8]>) {
    if let Ok(value) = HeaderValue::from_bytes(value.as_ref()) {
        headers.insert(name, value);
    }
}

#[cfg(test)]
mod tests {
    use super::super::checksum::Algorithm;
    use super::*;

    #[test]
    fn stored_format_is_stable() {
        let content = Content {
            md5: Some([0xaa; 16]),
            checksum: Some(Checksum { algorithm: Algorithm::Crc32c, value: vec![1, 2, 3, 4], parts: 2 }),
            multipart: Some(Box::new(Multipart { parts: 2, runs: vec![(2, 3)], completion: [0xbb; 8] })),
        };
        let headers = Headers { metadata: vec![("k".into(), "v".into())], ..Headers::guessed("a.png") };
        let file = "01 00 06 0e 01aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa 01 01 0401020304 02 01 02 010203 bbbbbbbbbbbbbbbb \
                    0109696d6167652f706e67 0000000000 01 016b 0176";
        let golden = [
            (Record::File { size: 6, modified: 7, content, headers }, file),
            (Record::Implicit, "01 01"),
            (Record::Marker(Headers::default()), "01 02 000000000000 00"),
        ];
        for (record, bytes) in golden {
            let bytes = hex::decode(bytes.replace(' ', "")).unwrap();
            assert_eq!(record.encode(), bytes);
            assert_eq!(Record::decode(Some(&bytes)), Some(record));
            assert!((0..bytes.len()).all(|len| Record::decode(Some(&bytes[..len])).is_none()));
        }
    }

    #[test]
    fn mac_follows_the_public_flag() {
        let headers = Headers { is_public: Some(true), acl_mac: Some([0xcc; 32]), ..Headers::default() };
        let record = Record::File { size: 6, modified: 7, content: Content::default(), headers };
        let bytes = format!("01 00 06 0e 000000 000000000000 00 00 0101 {}", "cc".repeat(32));
        let bytes = hex::decode(bytes.replace(' ', "")).unwrap();
        assert_eq!(record.encode(), bytes);
        assert_eq!(Record::decode(Some(&bytes)), Some(record));
    }

    #[test]
    fn tags_and_public_flag_follow_the_released_format() {
        let headers =
            Headers { tags: vec![("k".into(), "v".into())], is_public: Some(true), ..Headers::default() };
        let bytes = hex::decode("01 02 000000000000 00 01 016b 0176 0101".replace(' ', "")).unwrap();
        assert_eq!(Record::Marker(headers.clone()).encode(), bytes);
        assert_eq!(Record::decode(Some(&bytes)), Some(Record::Marker(headers)));
        assert_eq!(postcard::from_bytes(&bytes[1..]), Ok(Record::Marker(Headers::default())));
    }
}

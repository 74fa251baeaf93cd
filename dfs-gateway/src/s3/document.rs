//! Parses the XML documents of requests without losing any of their contents.
//!
//! The parser of `s3s` silently drops CDATA sections, text between elements, attributes, unknown elements in a root or a
//! list, and whatever follows a number's digits. A lifecycle rule that loses its prefix expires the whole bucket.
//! Operations therefore never use the document that `s3s` has parsed, and call [`of_request`] instead.

use std::fmt::Display;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use quick_xml::Reader;
use quick_xml::escape::{partial_escape, unescape};
use quick_xml::events::{BytesStart, Event};
use s3s::xml::Deserialize;

use super::error::{Error, Result, ensure, error};
use super::service::Call;
use super::settings::from_xml;

const LIFECYCLE: &str = "LifecycleConfiguration";
/// The elements in which `s3s` skips unknown children, with their known ones. They cannot contain text.
const ROOTS_AND_LISTS: &[(&str, &[&str])] = &[
    ("AccessControlList", &["Grant"]),
    ("AccessControlPolicy", &["AccessControlList", "Owner"]),
    ("CORSConfiguration", &["CORSRule"]),
    ("CompleteMultipartUpload", &["Part"]),
    ("Delete", &["Object", "Quiet"]),
    (LIFECYCLE, &["Rule"]),
    (
        "PublicAccessBlockConfiguration",
        &["BlockPublicAcls", "BlockPublicPolicy", "IgnorePublicAcls", "RestrictPublicBuckets"],
    ),
    ("TagSet", &["Tag"]),
    ("Tagging", &["TagSet"]),
];
/// The other elements that cannot contain text. `s3s` refuses unknown and repeated children in them.
const STRUCTURES: &[&str] = &[
    "AbortIncompleteMultipartUpload",
    "And",
    "CORSRule",
    "Expiration",
    "Filter",
    "Grant",
    "Grantee",
    "NoncurrentVersionExpiration",
    "NoncurrentVersionTransition",
    "Object",
    "Owner",
    "Part",
    "Rule",
    "Tag",
    "Transition",
];
const NUMBERS: &[&str] = &[
    "Days",
    "DaysAfterInitiation",
    "MaxAgeSeconds",
    "NewerNoncurrentVersions",
    "NoncurrentDays",
    "ObjectSizeGreaterThan",
    "ObjectSizeLessThan",
    "PartNumber",
    "Size",
];

/// An extension that receives a request's document once its digests have been verified.
#[derive(Clone, Debug, Default)]
pub(super) struct Document(pub(super) Arc<OnceLock<Bytes>>);

/// Parses the body of a request that has one.
pub(super) fn of_request<T: for<'xml> Deserialize<'xml>>(call: &Call) -> Result<T> {
    match call.document.0.get() {
        Some(document) => parse(document),
        None => Err(error!(InvalidRequest, "an XML document cannot be aws-chunked; send it as a plain body")),
    }
}

/// Parses a document, or refuses it if a part of it would be ignored.
pub(super) fn parse<T: for<'xml> Deserialize<'xml>>(document: &[u8]) -> Result<T> {
    from_xml(&normalize(document)?)
        .ok_or_else(|| malformed("an element is missing, unknown or repeated, or has an invalid value"))
}

fn malformed(cause: impl Display) -> Error {
    error!(MalformedXML, "cannot read the XML document: {cause}")
}

/// Rewrites a document with only elements and escaped text, which `s3s` reads correctly.
///
/// Line breaks stay as they are, because some clients do not escape a carriage return in a key.
fn normalize(document: &[u8]) -> Result<String> {
    let mut reader = Reader::from_reader(document);
    reader.config_mut().expand_empty_elements = true;
    let (mut normalized, mut open) = (String::new(), Vec::<Element>::new());
    loop {
        let text = match reader.read_event().map_err(malformed)? {
            Event::Start(start) => {
                let element = Element::new(&start, &open)?;
                normalized.push_str(&format!("<{}>", &*start));
                open.push(element);
                continue;
            }
            Event::End(_) => {
                let element = open.pop().ok_or_else(|| malformed("an end tag has no start tag"))?;
                element.check_text()?;
                normalized.push_str(&format!("{}</{}>", partial_escape(element.text.as_str()), element.name));
                continue;
            }
            Event::Text(text) => text.into_inner().into_owned(),
            Event::CData(text) => text.into_inner().into_owned(),
            Event::GeneralRef(name) => {
                let reference = format!("&{};", &*name);
                unescape(&reference).map_err(malformed)?.into_owned()
            }
            Event::Comment(_) | Event::Decl(_) | Event::PI(_) | Event::DocType(_) => continue,
            Event::Empty(_) => unreachable!("the reader expands empty elements"),
            Event::Eof => return Ok(normalized),
        };
        if let Some(element) = open.last_mut() {
            element.text.push_str(&text);
        }
    }
}

/// An element whose end tag has not been read yet.
struct Element {
    name: String,
    /// Its own text so far, without that of its children.
    text: String,
}

impl Element {
    /// Checks that an element may start within its `ancestors`, of which the root is the first.
    fn new(start: &BytesStart<'_>, ancestors: &[Element]) -> Result<Element> {
        let name = start.name().into_inner().to_owned();
        if let Some(parent) = ancestors.last()
            && let Some(known) = parent.known_children()
        {
            ensure!(
                known.contains(&name.as_str()),
                MalformedXML,
                "the element {} cannot contain {name:?}, only {}",
                parent.name,
                known.join(", ")
            );
        }
        let root = ancestors.first().map_or(name.as_str(), |root| root.name.as_str());
        ensure!(
            root != LIFECYCLE || !has_data_attribute(start),
            MalformedXML,
            "the element {name:?} cannot have attributes; write a rule's conditions as elements"
        );
        Ok(Element { name, text: String::new() })
    }

    fn known_children(&self) -> Option<&'static [&'static str]> {
        ROOTS_AND_LISTS.iter().find(|(name, _)| *name == self.name).map(|(_, children)| *children)
    }

    fn check_text(&self) -> Result<()> {
        let (name, text) = (self.name.as_str(), self.text.trim_ascii());
        ensure!(
            text.is_empty() || (self.known_children().is_none() && !STRUCTURES.contains(&name)),
            MalformedXML,
            "the element {name} can contain only other elements, but has text"
        );
        ensure!(
            !NUMBERS.contains(&name) || text.parse::<i64>().is_ok(),
            MalformedXML,
            "the element {name} must be a whole number, without a unit or separators"
        );
        Ok(())
    }
}

/// Returns whether a tag has an attribute that is not about namespaces or schemas.
fn has_data_attribute(start: &BytesStart<'_>) -> bool {
    let mut attributes = start.attributes();
    attributes.with_checks(false);
    attributes.any(|attribute| {
        let name = attribute.map(|attribute| attribute.key.into_inner()).unwrap_or_default();
        !name.starts_with("xml") && !name.starts_with("xsi:")
    })
}

#[cfg(test)]
mod tests {
    use s3s::{S3ErrorCode, dto};

    use super::*;

    fn rules(before: &str, conditions: &str) -> Result<dto::BucketLifecycleConfiguration> {
        let document = format!(
            "\u{feff}<?xml version=\"1.0\"?>\n<LifecycleConfiguration xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">\n\
             {before}<Rule>\r\n\t{conditions}<Status>Enabled</Status><Expiration><Days>1</Days></Expiration></Rule>\n\
             </LifecycleConfiguration>\n"
        );
        parse(document.as_bytes())
    }

    fn is_malformed<T>(result: Result<T>) -> bool {
        result.is_err_and(|error| *error.code() == S3ErrorCode::MalformedXML)
    }

    #[test]
    fn every_form_of_text_is_kept() {
        for (written, meant) in [
            ("<![CDATA[tmp/]]>", "tmp/"),
            ("a<![CDATA[<b>&amp;]]]]><![CDATA[>]]>c", "a<b>&amp;]]>c"),
            ("t<!-- comment -->m<?target data?>p/", "tmp/"),
            ("&#116;&#x6d;p&lt;&amp;lt;&quot;", "tmp<&lt;\""),
            (" a\r\n&#13;<![CDATA[ ]]>", " a\r\n\r "),
            ("", ""),
        ] {
            let mut parsed = rules("", &format!("<Filter> <Prefix>{written}</Prefix> </Filter>")).unwrap();
            assert_eq!(parsed.rules.remove(0).filter.unwrap().prefix.unwrap(), meant, "{written}");
        }
        assert!(rules("<!-- all objects -->", "<Filter/>").is_ok());
    }

    #[test]
    fn condition_that_would_be_ignored_is_refused() {
        for conditions in [
            "tmp/",
            "<Filter>tmp/</Filter>",
            "<Filter>&#116;</Filter>",
            "<Filter><![CDATA[<Prefix>tmp/</Prefix>]]></Filter>",
            "<Filter><Prefix/>tmp/</Filter>",
            "<Filter><And>tmp/</And></Filter>",
            "<Filter><Tag>k=v</Tag></Filter>",
            "<Filter Prefix=\"tmp/\"/>",
            "<Filter tmp/>",
            "<Filter><prefix>tmp/</prefix></Filter>",
            "<Filter><Prefix><Value>tmp/</Value></Prefix></Filter>",
            "<Filter><Prefix>&undefined;</Prefix></Filter>",
            "<Filter><Prefix>tmp/</Prefix></Filter><Filter/>",
            "<Filter><ObjectSizeGreaterThan>10MB</ObjectSizeGreaterThan></Filter>",
            "<Filter><ObjectSizeGreaterThan>1,000</ObjectSizeGreaterThan></Filter>",
        ] {
            assert!(is_malformed(rules("", conditions)), "{conditions}");
        }
        for before in ["tmp/", "<Prefix>tmp/</Prefix>", "<Filter><Prefix>tmp/</Prefix></Filter>", "<rule/>"] {
            assert!(is_malformed(rules(before, "")), "{before}");
        }
    }

    #[test]
    fn other_documents_lose_nothing() {
        let delete = |rest: &str| {
            let document = format!("<Delete><Object><Key>a<![CDATA[.tmp]]></Key></Object>{rest}</Delete>");
            parse::<dto::Delete>(document.as_bytes())
        };
        assert_eq!(delete("<Quiet>true</Quiet>").unwrap().objects[0].key, "a.tmp");
        assert!(is_malformed(delete("<ETag>tag</ETag>")));
        assert!(is_malformed(parse::<dto::Tagging>(b"<Tagging><TagSet>k=v</TagSet></Tagging>")));
        assert!(is_malformed(parse::<dto::Tagging>(b"<Tagging><TagSet/>")));
        assert!(is_malformed(parse::<dto::CompletedMultipartUpload>(
            b"<CompleteMultipartUpload><part/></CompleteMultipartUpload>"
        )));
        assert!(is_malformed(parse::<dto::PublicAccessBlockConfiguration>(
            b"<PublicAccessBlockConfiguration><BlockPublicAcl>true</BlockPublicAcl></PublicAccessBlockConfiguration>"
        )));
    }
}

//! Parses the bucket policies that dfs can enforce in full: those that let anyone read or list keys with a prefix.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::error::{Error, Result, ensure, error};

/// As in S3.
const POLICY_MAX: usize = 20 << 10;
const ARN: &str = "arn:aws:s3:::";

/// A policy, with what it allows anyone.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Policy {
    /// The policy document as the client sent it.
    pub(super) text: String,
    /// The keys that may be read.
    pub(super) readable: Vec<Pattern>,
    /// The values of the parameter `prefix` with which the bucket may be listed.
    pub(super) listable: Vec<Pattern>,
}

/// One string, or all that start with it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Pattern {
    start: String,
    is_prefix: bool,
}

impl Pattern {
    fn parse(text: &str) -> Result<Pattern> {
        let start = text.trim_end_matches('*');
        if start.contains(['*', '?']) || start.contains("${") {
            return Err(unsupported(&format!("a variable, or a wildcard before the end, in {text:?}")));
        }
        Ok(Pattern { start: start.to_owned(), is_prefix: start != text })
    }
}

/// Returns how many directories the widest pattern that matches `text` names, the last one perhaps only by its start.
pub(super) fn depth(patterns: &[Pattern], text: &str) -> Option<usize> {
    let matches = |pattern: &&Pattern| {
        if pattern.is_prefix { text.starts_with(&pattern.start) } else { text == pattern.start }
    };
    patterns.iter().filter(matches).map(|pattern| pattern.start.split_terminator('/').count()).min()
}

fn malformed(reason: impl std::fmt::Display) -> Error {
    error!(MalformedPolicy, "the policy is invalid: {reason}")
}

fn unsupported(what: &str) -> Error {
    error!(
        NotImplemented,
        "the policy was not applied, because it has {what}; a policy can only allow the principal \"*\" s3:GetObject, \
         s3:ListBucket and s3:GetBucketLocation, on the bucket or a prefix"
    )
}

// Structs refuse a repeated field, which a map would drop silently.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Document {
    version: Option<String>,
    #[serde(rename = "Id", alias = "ID")]
    _id: Option<String>,
    statement: Statements,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "a statement or a list of statements, each with one Effect")]
enum Statements {
    Many(Vec<Statement>),
    One(Box<Statement>),
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Statement {
    #[serde(rename = "Sid")]
    _sid: Option<String>,
    effect: String,
    principal: Option<Value>,
    action: Option<Value>,
    resource: Option<Value>,
    condition: Option<Map<String, Value>>,
    #[serde(flatten)]
    others: Map<String, Value>,
}

/// Reads an element that is a string or a list of strings.
fn strings<'a>(name: &str, value: Option<&'a Value>) -> Result<Vec<&'a str>> {
    let strings = match value {
        Some(Value::Array(values)) if !values.is_empty() => values.iter().map(Value::as_str).collect(),
        value => value.and_then(Value::as_str).map(|text| vec![text]),
    };
    strings.ok_or_else(|| malformed(format!("{name} must be a string or a list of strings")))
}

impl Policy {
    pub(super) fn parse(bucket: &str, text: String) -> Result<Policy> {
        ensure!(text.len() <= POLICY_MAX, MalformedPolicy, "the policy exceeds {POLICY_MAX} bytes");
        let text = text.trim_start_matches('\u{feff}').to_owned();
        let document: Document = serde_json::from_str(&text).map_err(malformed)?;
        if !matches!(document.version.as_deref(), None | Some("2012-10-17" | "2008-10-17")) {
            return Err(malformed("Version must be 2012-10-17"));
        }
        let statements = match document.statement {
            Statements::Many(statements) => statements,
            Statements::One(statement) => vec![*statement],
        };
        let mut policy = Policy { text, ..Policy::default() };
        statements.iter().try_for_each(|statement| policy.add(bucket, statement))?;
        Ok(policy)
    }

    pub(super) fn is_public(&self) -> bool {
        !self.readable.is_empty() || !self.listable.is_empty()
    }

    fn add(&mut self, bucket: &str, statement: &Statement) -> Result<()> {
        statement.check_allows_anyone()?;
        let (mut names_bucket, mut keys) = (false, Vec::new());
        for resource in strings("Resource", statement.resource.as_ref())? {
            match resource.strip_prefix(ARN).and_then(|rest| rest.strip_prefix(bucket)) {
                Some("") => names_bucket = true,
                Some(rest) if rest.starts_with('/') => keys.push(Pattern::parse(&rest[1..])?),
                _ => {
                    return Err(malformed(format!(
                        "the resource {resource:?} is not {ARN}{bucket} or below it"
                    )));
                }
            }
        }
        let prefixes = statement.prefixes()?;
        for action in strings("Action", statement.action.as_ref())? {
            match (action.to_ascii_lowercase().as_str(), &prefixes) {
                ("s3:listbucket", _) if names_bucket => {
                    let all = || vec![Pattern { start: String::new(), is_prefix: true }];
                    self.listable.extend(prefixes.clone().unwrap_or_else(all));
                }
                // An object's only version is the object.
                ("s3:getobject" | "s3:getobjectversion", None) if !keys.is_empty() => {
                    self.readable.extend(keys.iter().cloned());
                }
                // Anyone may ask for the region of a public bucket.
                ("s3:getbucketlocation", None) if names_bucket => {}
                ("s3:listbucket", _)
                | ("s3:getobject" | "s3:getobjectversion" | "s3:getbucketlocation", None) => {
                    return Err(malformed(format!(
                        "the action {action} applies to no resource of its statement"
                    )));
                }
                (_, None) => return Err(unsupported(&format!("the action {action:?}"))),
                (_, Some(_)) => return Err(unsupported(&format!("a condition on the action {action:?}"))),
            }
        }
        Ok(())
    }
}

impl Statement {
    fn check_allows_anyone(&self) -> Result<()> {
        if let Some(name) = self.others.keys().next() {
            return Err(unsupported(&format!("the element {name:?}")));
        }
        match self.effect.as_str() {
            "Allow" => {}
            "Deny" => return Err(unsupported("the effect Deny")),
            _ => return Err(malformed("Effect must be Allow or Deny")),
        }
        let principals = match &self.principal {
            Some(Value::Object(kinds)) if kinds.len() == 1 && kinds.contains_key("AWS") => kinds.get("AWS"),
            Some(Value::Object(_)) => return Err(unsupported("a principal other than \"*\"")),
            principal => principal.as_ref(),
        };
        match strings("Principal", principals)?.into_iter().find(|principal| *principal != "*") {
            Some(principal) => Err(unsupported(&format!("the principal {principal:?}"))),
            None => Ok(()),
        }
    }

    /// Returns the values of `s3:prefix` that the condition allows, or `None` without a condition.
    fn prefixes(&self) -> Result<Option<Vec<Pattern>>> {
        let Some(condition) = self.condition.as_ref().filter(|condition| !condition.is_empty()) else {
            return Ok(None);
        };
        let (is_like, test) = match (condition.get("StringEquals"), condition.get("StringLike")) {
            (Some(test), _) => (false, test.as_object()),
            (None, test) => (true, test.and_then(Value::as_object)),
        };
        let values = test
            .filter(|test| condition.len() == 1 && test.len() == 1)
            .and_then(|test| test.get("s3:prefix"));
        let values = values.ok_or_else(|| {
            unsupported("a condition other than one StringEquals or StringLike on s3:prefix")
        })?;
        let parse = |text: &str| {
            if is_like || text.contains("${") {
                Pattern::parse(text)
            } else {
                Ok(Pattern { start: text.to_owned(), is_prefix: false })
            }
        };
        strings("s3:prefix", Some(values))?.into_iter().map(parse).collect::<Result<_>>().map(Some)
    }
}

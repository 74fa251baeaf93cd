//! Cross-origin resource sharing: a bucket's rules, preflight requests, and the headers of other responses.

use axum::http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE,
    ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD, ORIGIN, VARY,
};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use s3s::dto::{self, CORSRule};

use super::document;
use super::error::{Error, Result, bail, ensure, error};
use super::guard::header;
use super::service::Call;
use super::settings::{self, Settings, Store, Xml};

/// As in S3.
const RULES_MAX: usize = 100;
const METHODS: [&str; 5] = ["GET", "HEAD", "PUT", "POST", "DELETE"];

pub(super) async fn get(call: &Call) -> Result<dto::GetBucketCorsOutput> {
    match &settings::read(call).await?.cors {
        Some(Xml(cors)) => Ok(dto::GetBucketCorsOutput { cors_rules: Some(cors.cors_rules.clone()) }),
        None => Err(error!(NoSuchCORSConfiguration, "the bucket {} has no CORS rules", call.bucket)),
    }
}

pub(super) async fn put(call: &Call) -> Result<()> {
    let configuration: dto::CORSConfiguration = document::of_request(call)?;
    let rules = &configuration.cors_rules;
    ensure!(rules.len() <= RULES_MAX, InvalidRequest, "a bucket can have at most {RULES_MAX} CORS rules");
    rules.iter().try_for_each(check)?;
    let cors = Xml::new(configuration)?;
    settings::change(call, |settings| settings.cors = Some(cors.clone())).await
}

pub(super) async fn delete(call: &Call) -> Result<()> {
    settings::change(call, |settings| settings.cors = None).await
}

fn check(rule: &CORSRule) -> Result<()> {
    for method in &rule.allowed_methods {
        if !METHODS.contains(&method.as_str()) {
            bail!(InvalidRequest, "the method {method:?} is not one of {}", METHODS.join(", "));
        }
    }
    for pattern in rule.allowed_origins.iter().chain(rule.allowed_headers.iter().flatten()) {
        ensure!(pattern.matches('*').count() <= 1, InvalidRequest, "{pattern:?} has more than one wildcard");
    }
    for name in rule.expose_headers.iter().flatten() {
        let is_header = name.parse::<axum::http::HeaderName>().is_ok();
        ensure!(is_header, InvalidRequest, "{name:?} is not the name of a header");
    }
    if rule.max_age_seconds.is_some_and(|seconds| seconds < 0) {
        bail!(InvalidRequest, "MaxAgeSeconds must not be negative");
    }
    Ok(())
}

/// Compares without regard to case. The pattern can have one `*`.
fn matches(pattern: &str, text: &str) -> bool {
    let (pattern, text) = (pattern.to_ascii_lowercase(), text.to_ascii_lowercase());
    match pattern.split_once('*') {
        Some((start, end)) => text.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => pattern == text,
    }
}

/// What a page of another origin asks for.
#[derive(Debug)]
pub(super) struct CrossOrigin {
    origin: String,
    method: String,
    /// The headers that a preflight request announces.
    headers: Vec<String>,
}

impl CrossOrigin {
    /// Returns `None` for a request without the header `Origin`.
    pub(super) fn of(head: &Parts) -> Option<CrossOrigin> {
        let origin = header(&head.headers, ORIGIN)?.to_owned();
        let method = header(&head.headers, ACCESS_CONTROL_REQUEST_METHOD).unwrap_or(head.method.as_str());
        let lists = head.headers.get_all(ACCESS_CONTROL_REQUEST_HEADERS).iter();
        let names =
            lists.filter_map(|list| list.to_str().ok()).flat_map(|list| list.split(',')).map(str::trim);
        let headers = names.filter(|name| !name.is_empty()).map(str::to_ascii_lowercase).collect();
        (head.method != Method::OPTIONS || head.headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD))
            .then(|| CrossOrigin { origin, method: method.to_owned(), headers })
    }

    /// Returns the response headers of the first rule that allows the request.
    pub(super) fn allowed_by(&self, settings: &Settings) -> Option<HeaderMap> {
        let any = |patterns: &[String], text: &str| patterns.iter().any(|pattern| matches(pattern, text));
        let rule = settings.cors.as_ref()?.0.cors_rules.iter().find(|rule| {
            let allowed_headers = rule.allowed_headers.as_deref().unwrap_or_default();
            any(&rule.allowed_origins, &self.origin)
                && rule.allowed_methods.contains(&self.method)
                && self.headers.iter().all(|name| any(allowed_headers, name))
        })?;
        let is_open = rule.allowed_origins.iter().any(|pattern| pattern == "*");
        let max_age = rule.max_age_seconds.map(|seconds| seconds.to_string());
        let values = [
            (ACCESS_CONTROL_ALLOW_ORIGIN, if is_open { "*" } else { &self.origin }.to_owned()),
            (ACCESS_CONTROL_ALLOW_CREDENTIALS, if is_open { "" } else { "true" }.to_owned()),
            (ACCESS_CONTROL_ALLOW_METHODS, rule.allowed_methods.join(", ")),
            (ACCESS_CONTROL_ALLOW_HEADERS, self.headers.join(", ")),
            (ACCESS_CONTROL_EXPOSE_HEADERS, rule.expose_headers.as_deref().unwrap_or_default().join(", ")),
            (ACCESS_CONTROL_MAX_AGE, max_age.unwrap_or_default()),
        ];
        let values = values.into_iter().filter(|(_, value)| !value.is_empty());
        Some(values.filter_map(|(name, value)| Some((name, HeaderValue::try_from(value).ok()?))).collect())
    }

    /// Tries the rules of every account's bucket with this name. This is for requests whose account is unknown, and whose
    /// responses have no data: preflight requests, and those that fail authentication.
    pub(super) async fn allowed_by_name(&self, store: &Store, bucket: &str) -> Result<Option<HeaderMap>> {
        for ino in store.inodes(bucket).await? {
            if let Some(headers) = self.allowed_by(&*store.get(bucket, ino).await?) {
                return Ok(Some(headers));
            }
        }
        Ok(None)
    }
}

/// Keeps a cache from giving the response for one origin, or for none, to another.
pub(super) fn vary(response: &mut HeaderMap) {
    let names = "Origin, Access-Control-Request-Headers, Access-Control-Request-Method";
    response.insert(VARY, HeaderValue::from_static(names));
}

/// Answers an `OPTIONS` request with the headers that allow it.
pub(super) async fn preflight(store: &Store, head: &Parts, bucket: Option<&str>) -> Result<HeaderMap> {
    let Some((request, bucket)) = CrossOrigin::of(head).zip(bucket) else {
        let message = "OPTIONS needs a bucket, and the headers Origin and Access-Control-Request-Method";
        return Err(Error::custom("BadRequest", StatusCode::BAD_REQUEST, message.to_owned()));
    };
    request.allowed_by_name(store, bucket).await?.ok_or_else(|| {
        let message =
            format!("no CORS rule of the bucket {bucket} allows this origin, method and set of headers");
        Error::custom("AccessForbidden", StatusCode::FORBIDDEN, message)
    })
}

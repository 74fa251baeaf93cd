//! Lifecycle rules: their validation, and the time at which they let an object or an upload expire.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use dfs_client::fs::Metadata;
use s3s::dto::{self, ExpirationStatus, LifecycleRule, Timestamp, TimestampFormat};

use super::document;
use super::error::{Result, bail, ensure};
use super::list::Encoding;
use super::object::{printable, size};
use super::service::Call;
use super::settings::{self, Lifecycle, Xml};
use super::tagging::Tags;
use crate::{clock, secret};

// As in S3.
const RULES_MAX: usize = 1000;
const ID_MAX: usize = 255;
pub(super) const DAY: Duration = Duration::from_secs(86_400);

pub(super) async fn get(call: &Call) -> Result<dto::GetBucketLifecycleConfigurationOutput> {
    let rules =
        settings::read(call).await?.lifecycle.as_ref().map(|found| found.configuration.0.rules.clone());
    if rules.is_none() {
        bail!(NoSuchLifecycleConfiguration, "the bucket {} has no lifecycle rules", call.bucket);
    }
    Ok(dto::GetBucketLifecycleConfigurationOutput { rules, ..Default::default() })
}

pub(super) async fn put(call: &Call, input: dto::PutBucketLifecycleConfigurationInput) -> Result<()> {
    ensure!(input.lifecycle_configuration.is_some(), MalformedXML, "the request has no rules");
    let mut configuration: dto::BucketLifecycleConfiguration = document::of_request(call)?;
    if configuration.rules.len() > RULES_MAX {
        bail!(InvalidRequest, "a bucket can have at most {RULES_MAX} lifecycle rules");
    }
    let mut ids = BTreeSet::new();
    for rule in &mut configuration.rules {
        let id = rule.id.take().filter(|id| !id.is_empty()).unwrap_or_else(secret::token);
        ensure!(id.chars().count() <= ID_MAX, InvalidArgument, "a rule's ID exceeds {ID_MAX} characters");
        ensure!(ids.insert(id.clone()), InvalidArgument, "two rules have the ID {id:?}");
        check_filter(rule, &id)?;
        check_actions(rule, &id)?;
        rule.id = Some(id);
    }
    let lifecycle = Lifecycle { owner: call.user.account.owner(), configuration: Xml::new(configuration)? };
    settings::change(call, |settings| settings.lifecycle = Some(lifecycle.clone())).await?;
    call.service.changed_rules.add(&call.bucket);
    Ok(())
}

pub(super) async fn delete(call: &Call) -> Result<()> {
    settings::change(call, |settings| settings.lifecycle = None).await
}

fn check_filter(rule: &LifecycleRule, id: &str) -> Result<()> {
    let has_status = matches!(rule.status.as_str(), ExpirationStatus::ENABLED | ExpirationStatus::DISABLED);
    ensure!(has_status, MalformedXML, "the status of the rule {id:?} must be Enabled or Disabled");
    let filter = Filter::of(rule);
    let has_one_prefix = filter.prefixes.windows(2).all(|pair| pair[0] == pair[1]);
    ensure!(has_one_prefix, MalformedXML, "the rule {id:?} has more than one prefix");
    let has_tag_keys = filter.tags.iter().all(|tag| tag.key.as_ref().is_some_and(|key| !key.is_empty()));
    ensure!(has_tag_keys, InvalidArgument, "a tag of the rule {id:?} has no key");
    ensure!(
        filter.above.is_none_or(|above| above >= 0)
            && filter.below.is_none_or(|below| below > filter.above.unwrap_or(0)),
        InvalidArgument,
        "the sizes in the rule {id:?} are negative, or no size is between them"
    );
    ensure!(
        rule.abort_incomplete_multipart_upload.is_none()
            || (filter.tags.is_empty() && filter.above.or(filter.below).is_none()),
        InvalidRequest,
        "the rule {id:?} aborts uploads, so it cannot filter by tag or size"
    );
    Ok(())
}

fn check_actions(rule: &LifecycleRule, id: &str) -> Result<()> {
    let date = rule.expiration.as_ref().and_then(|expiration| expiration.date.as_ref());
    let days = rule.expiration.as_ref().and_then(|expiration| expiration.days);
    let upload_days =
        rule.abort_incomplete_multipart_upload.as_ref().map(|abort| abort.days_after_initiation.unwrap_or(0));
    ensure!(
        rule.transitions.is_none() && rule.noncurrent_version_transitions.is_none(),
        NotImplemented,
        "no rule was applied, because the rule {id:?} has a transition; use `dfs goal set --cold` for cold data"
    );
    // Actions on old versions and on delete markers hold trivially, because there are none.
    let has_action =
        rule.expiration.is_some() || upload_days.is_some() || rule.noncurrent_version_expiration.is_some();
    ensure!(has_action, InvalidRequest, "the rule {id:?} has no action");
    let has_one_time = rule.expiration.as_ref().is_none_or(|expiration| match (days, date) {
        (None, None) => expiration.expired_object_delete_marker.is_some(),
        (Some(_), Some(_)) => false,
        _ => true,
    });
    ensure!(has_one_time, MalformedXML, "the expiration of the rule {id:?} needs either Days or Date");
    let are_positive = days.into_iter().chain(upload_days).all(|days| days > 0);
    ensure!(are_positive, InvalidArgument, "the days of the rule {id:?} must be above zero");
    ensure!(
        date.is_none_or(|date| seconds(date).is_some_and(|seconds| seconds % DAY.as_secs() == 0)),
        InvalidArgument,
        "the date of the rule {id:?} must be midnight UTC, in 1970 or later"
    );
    Ok(())
}

/// Returns the whole seconds since 1970, or `None` for an earlier time.
pub(super) fn seconds(time: &Timestamp) -> Option<u64> {
    let mut text = Vec::new();
    time.format(TimestampFormat::EpochSeconds, &mut text).ok()?;
    str::from_utf8(&text).ok()?.split('.').next()?.parse().ok()
}

/// The conditions of a rule, wherever its document has them. All of them must hold.
struct Filter<'a> {
    prefixes: Vec<&'a str>,
    tags: Vec<&'a dto::Tag>,
    above: Option<i64>,
    below: Option<i64>,
}

impl<'a> Filter<'a> {
    fn of(rule: &'a LifecycleRule) -> Filter<'a> {
        let filter = rule.filter.as_ref();
        let and = filter.and_then(|filter| filter.and.as_ref());
        let prefixes = [Some(&rule.prefix), filter.map(|filter| &filter.prefix), and.map(|and| &and.prefix)];
        let above = filter.and_then(|filter| filter.object_size_greater_than);
        let below = filter.and_then(|filter| filter.object_size_less_than);
        let prefixes = prefixes.into_iter().filter_map(|prefix| prefix?.as_deref());
        let tags = and.and_then(|and| and.tags.as_ref()).into_iter().flatten();
        Filter {
            prefixes: prefixes.filter(|prefix| !prefix.is_empty()).collect(),
            tags: tags.chain(filter.and_then(|filter| filter.tag.as_ref())).collect(),
            above: above.into_iter().chain(and.and_then(|and| and.object_size_greater_than)).max(),
            below: below.into_iter().chain(and.and_then(|and| and.object_size_less_than)).min(),
        }
    }

    fn matches(&self, key: &str, size: u64, tags: &Tags) -> bool {
        let has = |tag: &&dto::Tag| {
            let wanted = (tag.key.as_deref().unwrap_or_default(), tag.value.as_deref().unwrap_or_default());
            tags.iter().any(|(key, value)| (key.as_str(), value.as_str()) == wanted)
        };
        self.prefixes.iter().all(|prefix| key.starts_with(prefix))
            && self.tags.iter().all(has)
            && self.above.is_none_or(|above| i128::from(size) > above.into())
            && self.below.is_none_or(|below| i128::from(size) < below.into())
    }
}

/// What the rules test of an object.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate<'a> {
    pub(super) key: &'a str,
    pub(super) size: u64,
    /// The time from which its age counts.
    pub(super) arrived: SystemTime,
    pub(super) tags: &'a Tags,
}

impl<'a> Candidate<'a> {
    /// Counts the age from the latest time at which the file can have got its contents and its name. `cp -p` and `mv` keep only the mtime.
    pub(super) fn new(key: &'a str, file: &Metadata, tags: &'a Tags) -> Candidate<'a> {
        Candidate { key, size: size(file), arrived: printable(file.modified().max(file.changed())), tags }
    }
}

/// Returns the first midnight after `days` have passed, in seconds since 1970.
fn after(start: SystemTime, days: i32, day: Duration) -> Option<u64> {
    let day = day.as_secs();
    (clock::unix(start) / day + 1).checked_add(u64::try_from(days).ok()?)?.checked_mul(day)
}

impl Lifecycle {
    fn enabled(&self) -> impl Iterator<Item = &LifecycleRule> {
        self.configuration.0.rules.iter().filter(|rule| rule.status.as_str() == ExpirationStatus::ENABLED)
    }

    /// Returns the earliest time at which a rule deletes the object, with that rule's ID.
    pub(super) fn expiry(&self, object: Candidate<'_>, day: Duration) -> Option<(u64, &str)> {
        let times = self.enabled().filter_map(|rule| {
            let time = match rule.expiration.as_ref()? {
                dto::LifecycleExpiration { days: Some(days), .. } => after(object.arrived, *days, day)?,
                expiration => seconds(expiration.date.as_ref()?)?,
            };
            Filter::of(rule)
                .matches(object.key, object.size, object.tags)
                .then_some((time, rule.id.as_deref()?))
        });
        times.min()
    }

    /// Returns whether a key below this directory, whose own key ends with a slash, can expire.
    pub(super) fn reaches(&self, dir: &str) -> bool {
        let expires = |rule: &&LifecycleRule| {
            rule.expiration.as_ref().is_some_and(|it| it.days.is_some() || it.date.is_some())
        };
        let overlaps = |prefix: &&str| dir.starts_with(prefix) || prefix.starts_with(dir);
        self.enabled().filter(expires).any(|rule| Filter::of(rule).prefixes.iter().all(overlaps))
    }

    /// Returns the earliest time at which a rule aborts an upload.
    pub(super) fn upload_expiry(&self, key: &str, initiated: SystemTime, day: Duration) -> Option<u64> {
        let rules = self.enabled().filter(|rule| Filter::of(rule).matches(key, 0, &Tags::new()));
        let days =
            rules.filter_map(|rule| rule.abort_incomplete_multipart_upload.as_ref()?.days_after_initiation);
        days.filter_map(|days| after(initiated, days, day)).min()
    }
}

/// Returns the value of the header `x-amz-expiration` for an object in the request's bucket.
pub(super) fn header(call: &Call, object: Candidate<'_>) -> Option<String> {
    let (time, id) = call.settings.lifecycle.as_ref()?.expiry(object, DAY)?;
    let date =
        httpdate::fmt_http_date(printable(SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(time))?));
    Some(format!("expiry-date=\"{date}\", rule-id=\"{}\"", Encoding::URL.apply(id)))
}

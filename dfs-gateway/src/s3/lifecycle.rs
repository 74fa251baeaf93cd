//! Lifecycle rules: their validation, and the time at which they let an object or an upload expire.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use dfs_client::fs::Metadata;
use s3s::dto::{self, ExpirationStatus, LifecycleRule, Timestamp, TimestampFormat};

use super::document;
use super::error::{Result, ensure};
use super::list::Encoding;
use super::object::printable;
use super::service::Call;
use super::settings::{self, Lifecycle, Xml};
use super::tagging::Tags;
use crate::{clock, secret};

// As in S3.
const RULES_MAX: usize = 1000;
const ID_MAX: usize = 255;
pub(super) const DAY: Duration = Duration::from_secs(86_400);

pub(super) async fn get(
    call: &Call<'_>,
    _: dto::GetBucketLifecycleConfigurationInput,
) -> Result<dto::GetBucketLifecycleConfigurationOutput> {
    let rules =
        settings::read(call).await?.lifecycle.as_ref().map(|found| found.configuration.0.rules.clone());
    ensure!(
        rules.is_some(),
        NoSuchLifecycleConfiguration,
        "the bucket {} has no lifecycle rules",
        call.bucket
    );
    Ok(dto::GetBucketLifecycleConfigurationOutput { rules, ..Default::default() })
}

pub(super) async fn put(
    call: &Call<'_>,
    input: dto::PutBucketLifecycleConfigurationInput,
) -> Result<dto::PutBucketLifecycleConfigurationOutput> {
    ensure!(input.lifecycle_configuration.is_some(), MalformedXML, "the request has no rules");
    let mut configuration: dto::BucketLifecycleConfiguration = document::of_request(call)?;
    ensure!(
        configuration.rules.len() <= RULES_MAX,
        InvalidRequest,
        "a bucket can have at most {RULES_MAX} lifecycle rules"
    );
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
    Ok(dto::PutBucketLifecycleConfigurationOutput::default())
}

pub(super) async fn delete(
    call: &Call<'_>,
    _: dto::DeleteBucketLifecycleInput,
) -> Result<dto::DeleteBucketLifecycleOutput> {
    settings::change(call, |settings| settings.lifecycle = None).await?;
    Ok(dto::DeleteBucketLifecycleOutput::default())
}

fn check_filter(rule: &LifecycleRule, id: &str) -> Result<()> {
    ensure!(
        matches!(rule.status.as_str(), ExpirationStatus::ENABLED | ExpirationStatus::DISABLED),
        MalformedXML,
        "the status of the rule {id:?} must be Enabled or Disabled"
    );
    let filter = Filter::of(rule);
    ensure!(
        filter.prefixes.windows(2).all(|pair| pair[0] == pair[1]),
        MalformedXML,
        "the rule {id:?} has more than one prefix"
    );
    ensure!(
        filter.tags.iter().all(|tag| tag.key.as_ref().is_some_and(|key| !key.is_empty())),
        InvalidArgument,
        "a tag of the rule {id:?} has no key"
    );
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
    ensure!(
        rule.expiration.is_some() || upload_days.is_some() || rule.noncurrent_version_expiration.is_some(),
        InvalidRequest,
        "the rule {id:?} has no action"
    );
    ensure!(
        rule.expiration.as_ref().is_none_or(|expiration| match (days, date) {
            (None, None) => expiration.expired_object_delete_marker.is_some(),
            (Some(_), Some(_)) => false,
            _ => true,
        }),
        MalformedXML,
        "the expiration of the rule {id:?} needs either Days or Date"
    );
    ensure!(
        days.into_iter().chain(upload_days).all(|days| days > 0),
        InvalidArgument,
        "the days of the rule {id:?} must be above zero"
    );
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
        let above = [
            filter.map(|filter| filter.object_size_greater_than),
            and.map(|and| and.object_size_greater_than),
        ];
        let below =
            [filter.map(|filter| filter.object_size_less_than), and.map(|and| and.object_size_less_than)];
        let tags = and.and_then(|and| and.tags.as_ref()).into_iter().flatten();
        Filter {
            prefixes: prefixes
                .into_iter()
                .filter_map(|prefix| prefix?.as_deref())
                .filter(|prefix| !prefix.is_empty())
                .collect(),
            tags: tags.chain(filter.and_then(|filter| filter.tag.as_ref())).collect(),
            above: above.into_iter().flatten().flatten().max(),
            below: below.into_iter().flatten().flatten().min(),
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

/// Returns the latest time at which a file can have got its contents and its name. `cp -p` and `mv` keep only the mtime.
pub(super) fn arrival(file: &Metadata) -> SystemTime {
    printable(file.modified().max(file.changed()))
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
        rules
            .filter_map(|rule| {
                after(initiated, rule.abort_incomplete_multipart_upload.as_ref()?.days_after_initiation?, day)
            })
            .min()
    }
}

/// Returns the value of the header `x-amz-expiration` for an object in the request's bucket.
pub(super) fn header(call: &Call<'_>, object: Candidate<'_>) -> Option<String> {
    let (time, id) = call.settings.lifecycle.as_ref()?.expiry(object, DAY)?;
    let date =
        httpdate::fmt_http_date(printable(SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(time))?));
    Some(format!("expiry-date=\"{date}\", rule-id=\"{}\"", Encoding::URL.apply(id)))
}

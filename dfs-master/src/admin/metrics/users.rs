//! Metrics of the busiest users. Clients and jobs are never labels, because their number has no useful bound.

use std::fmt;

use dfs_admin::{Page, number};
use dfs_proto::users::{Activity, ActivityReport, GroupBy, ShowActivity};

pub(super) const REQUEST: ShowActivity = ShowActivity { by: GroupBy::User, most: 64 };

pub(super) fn write(page: &mut Page<'_>, report: &ActivityReport) -> fmt::Result {
    let users = report
        .rows
        .iter()
        .map(|row| (row.uid.map_or("unknown".to_owned(), |uid| uid.to_string()), row.activity));
    let users = Vec::from_iter(users.chain(report.other.map(|other| ("other".to_owned(), other))));
    let mut gauges = |name, help, value: fn(&Activity) -> f64| {
        page.gauges(
            name,
            help,
            users.iter().map(|(uid, activity)| (vec![("uid", uid.clone())], value(activity))),
        )
    };
    gauges(
        "dfs_master_user_operations_per_second",
        "Metadata operations of each of the 64 busiest users",
        |it| number(it.ops_per_s),
    )?;
    gauges("dfs_master_user_read_bytes_per_second", "Bytes that each of those users reads", |it| {
        number(it.read_bytes_per_s)
    })?;
    gauges("dfs_master_user_written_bytes_per_second", "Bytes that each of those users writes", |it| {
        number(it.written_bytes_per_s)
    })?;
    gauges(
        "dfs_master_user_waiting_calls",
        "Mean number of each user's calls that wait for their turn or a rate limit",
        |it| number(it.waited_us_per_s) / 1e6,
    )
}

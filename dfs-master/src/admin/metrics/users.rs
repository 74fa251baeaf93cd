//! Metrics of the busiest users. Clients and jobs are never labels, because their number has no useful bound.

use std::fmt;

use dfs_admin::{Page, number};
use dfs_proto::users::{Activity, ActivityReport, GroupBy, ShowActivity};

pub(super) const REQUEST: ShowActivity = ShowActivity { by: GroupBy::User, most: 64 };

pub(super) fn write(page: &mut Page<'_>, report: &ActivityReport) -> fmt::Result {
    let label = |uid: Option<u32>| uid.map_or("unknown".to_owned(), |uid| uid.to_string());
    let users = report.rows.iter().map(|row| (label(row.uid), row.activity));
    let users = Vec::from_iter(users.chain(report.other.map(|other| ("other".to_owned(), other))));
    let each = |value: fn(&Activity) -> f64| {
        users.iter().map(move |(uid, it)| (vec![("uid", uid.clone())], value(it)))
    };
    let help = "Metadata operations of each of the 64 busiest users";
    page.gauges("dfs_master_user_operations_per_second", help, each(|it| number(it.ops_per_s)))?;
    let help = "Bytes that each of those users reads";
    page.gauges("dfs_master_user_read_bytes_per_second", help, each(|it| number(it.read_bytes_per_s)))?;
    let help = "Bytes that each of those users writes";
    page.gauges("dfs_master_user_written_bytes_per_second", help, each(|it| number(it.written_bytes_per_s)))?;
    let help = "Mean number of each user's calls that wait for their turn or a rate limit";
    page.gauges("dfs_master_user_waiting_calls", help, each(|it| number(it.waited_us_per_s) / 1e6))
}

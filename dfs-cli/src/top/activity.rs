//! Shows the busiest users, clients or jobs.

use dfs_proto::users::{Activity, ActivityReport, ActivityRow, GroupBy};

use super::rate;
use crate::accounts::user_name;
use crate::output::{Table, say};

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(super) enum By {
    User,
    Client,
    Job,
}

impl From<By> for GroupBy {
    fn from(by: By) -> GroupBy {
        match by {
            By::User => GroupBy::User,
            By::Client => GroupBy::Client,
            By::Job => GroupBy::Job,
        }
    }
}

pub(super) fn print(report: &ActivityReport) {
    if report.rows.is_empty() && report.other.is_none() {
        return say!("No client was active in the last {} s.", report.window_ms / 1000);
    }
    let names: &[&str] = match report.by {
        GroupBy::User => &["USER"],
        GroupBy::Client => &["SESSION", "CLIENT"],
        GroupBy::Job => &["JOB", "USER"],
    };
    let numbers =
        ["OPS/S", "LOOKUPS", "LISTINGS", "OPENS", "CHANGES", "MASTER", "READ", "WRITTEN", "WAITING"];
    let mut table = Table::new(&[names, &numbers].concat());
    for row in &report.rows {
        table.plain_row(labels(report.by, row).into_iter().chain(cells(&row.activity)));
    }
    if let Some(other) = &report.other {
        let labels = ["(others)", "-"].map(str::to_owned).into_iter().take(names.len());
        table.plain_row(labels.chain(cells(other)));
    }
    table.print();
}

fn labels(by: GroupBy, row: &ActivityRow) -> Vec<String> {
    let or = |text: Option<String>, absent: &str| text.unwrap_or_else(|| absent.to_owned());
    let user = || or(row.uid.map(user_name), "(unknown)");
    match by {
        GroupBy::User => vec![user()],
        GroupBy::Client => {
            vec![or(row.session.map(|id| id.to_string()), "-"), or(row.client.clone(), "(unknown)")]
        }
        GroupBy::Job => vec![or(row.job.clone(), "(none)"), user()],
    }
}

fn cells(it: &Activity) -> impl Iterator<Item = String> {
    let ops = [it.ops_per_s, it.lookups_per_s, it.listings_per_s, it.opens_per_s, it.changes_per_s];
    ops.map(|count| count.to_string()).into_iter().chain([
        format!("{} %", (it.master_permille + 5) / 10),
        rate(it.read_bytes_per_s),
        rate(it.written_bytes_per_s),
        format!("{} ms/s", it.waited_us_per_s / 1000),
    ])
}

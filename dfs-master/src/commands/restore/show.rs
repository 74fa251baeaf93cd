//! Prints the findings of a restore, as text or JSON.

use dfs_proto::ids::Generation;

use super::{CaState, Found, Report, State};
use crate::commands::output::{print_escaped, print_json};
use crate::config::Restore;

pub(super) fn show(args: &Restore, report: &Report) -> anyhow::Result<()> {
    if args.json {
        return print_json(report);
    }
    print_escaped!("cluster {}", report.cluster);
    report.copies.iter().for_each(|found| print_escaped!("{}", line(found)));
    let Some(best) = &report.best else { return Ok(()) };
    print_escaped!("selected: {best}");
    print_escaped!("{}", describe_loss(report));
    match report.ca {
        Some(CaState::Included) => {
            println!("the CA is included, so all credentials in this metadata stay valid")
        }
        Some(CaState::Missing) => println!(
            "the cluster's CA is not included, so the master will need `dfs secure restore` or `dfs secure reset`"
        ),
        Some(CaState::Unneeded) | None => {}
    }
    Ok(())
}

fn line(found: &Found) -> String {
    let about = &found.copy.about;
    let what = match &found.state {
        State::Usable { index, term, checkpoint, group } => {
            let checkpoint = match checkpoint.0 {
                0 => "no checkpoint".to_owned(),
                _ => format!("checkpoint at {checkpoint}"),
            };
            let incomplete = if about.whole { "" } else { ", initial sync incomplete" };
            let term = if *group { format!(" of term {term}") } else { String::new() };
            let written = utc(found.copy.written);
            format!("up to record {index}{term}, {checkpoint}, last written {written}{incomplete}")
        }
        State::Unusable { why } => format!("unusable: {why}"),
    };
    let of = found.server.map_or_else(String::new, |server| format!(" of server {server}"));
    format!("{}{of}, generation {}: {what}", found.copy.path, about.generation)
}

fn describe_loss(report: &Report) -> String {
    let on_hold = "the restored master will be on hold (run `dfs recover` after starting it)";
    let Some(remembered) = report.remembered else {
        if report.copies.iter().any(Found::is_of_group) {
            return format!("this is the backup of a group: {on_hold}");
        }
        return format!("if a chunk server has seen later records, {on_hold}");
    };
    let (Generation(generation), index) = (remembered.generation, remembered.index);
    let seen = format!("these servers have seen record {index} of generation {generation}");
    match report.missing {
        Some(0) => "none of these servers has seen a later record".to_owned(),
        Some(missing) => format!("{seen}: {missing} records are missing; {on_hold}"),
        None => format!("{seen}, but have no usable mirror of that generation; {on_hold}"),
    }
}

/// Formats seconds since 1970 as `YYYY-MM-DD HH:MM:SS UTC`. Times outside the years 1970 to 9999 are clamped.
fn utc(seconds: i64) -> String {
    dfs_proto::words::date(seconds).replace('T', " ").replace('Z', " UTC")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utc_formats_leap_days_and_clamps_extreme_times() {
        assert_eq!((utc(i64::MIN), utc(i64::MAX)), (utc(0), "9999-12-31 23:59:59 UTC".to_owned()));
        assert_eq!(utc(0), "1970-01-01 00:00:00 UTC");
        assert_eq!(utc(951_827_696), "2000-02-29 12:34:56 UTC");
        assert_eq!(utc(1_767_225_599), "2025-12-31 23:59:59 UTC");
    }
}

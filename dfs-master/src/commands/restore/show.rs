//! Prints the findings of a restore, as text or JSON.

use dfs_proto::ids::Generation;

use super::{CaState, Found, Report, State};
use crate::commands::output::print_escaped;
use crate::config::Restore;

pub(super) fn show(args: &Restore, report: &Report) -> anyhow::Result<()> {
    if args.json {
        println!("{}", serde_json::to_string_pretty(report)?);
        return Ok(());
    }
    print_escaped!("cluster {}", report.cluster);
    report.copies.iter().for_each(|found| print_escaped!("{}", line(found)));
    let Some(best) = &report.best else { return Ok(()) };
    print_escaped!("selected: {best}");
    print_escaped!("{}", lacks(report));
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
            let checkpoint = if checkpoint.0 == 0 {
                "no checkpoint".into()
            } else {
                format!("checkpoint at {checkpoint}")
            };
            let early = if about.whole { "" } else { ", initial sync incomplete" };
            let term = if *group { format!(" of term {term}") } else { String::new() };
            format!(
                "up to record {index}{term}, {checkpoint}, last written {}{early}",
                utc(found.copy.written)
            )
        }
        State::Unusable { why } => format!("unusable: {why}"),
    };
    let of = found.server.map_or_else(String::new, |server| format!(" of server {server}"));
    format!("{}{of}, generation {}: {what}", found.copy.path, about.generation)
}

fn lacks(report: &Report) -> String {
    let on_hold = "the restored master will be on hold (run `dfs recover` after starting it)";
    let Some(remembered) = report.remembered else {
        if report.copies.iter().any(Found::is_of_group) {
            return format!("this is the backup of a group: {on_hold}");
        }
        return format!("if a chunk server has seen later records, {on_hold}");
    };
    let (Generation(generation), index) = (remembered.generation, remembered.index);
    let heard = format!("these servers have seen record {index} of generation {generation}");
    match report.missing {
        Some(0) => "none of these servers has seen a later record".to_owned(),
        Some(missing) => format!("{heard}: {missing} records are missing; {on_hold}"),
        None => format!("{heard}, but have no usable mirror of that generation; {on_hold}"),
    }
}

/// `YYYY-MM-DD HH:MM:SS UTC` of seconds since 1970.
fn utc(seconds: i64) -> String {
    let (days, of_day) = (seconds.div_euclid(86_400), seconds.rem_euclid(86_400));
    // Days are counted from 1 March of the year 0, so that the leap day is a year's last.
    let days = days + 719_468;
    let (era, of_era) = (days.div_euclid(146_097), days.rem_euclid(146_097));
    let year_of_era = (of_era - of_era / 1460 + of_era / 36_524 - of_era / 146_096) / 365;
    let of_year = of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let from_march = (5 * of_year + 2) / 153;
    let day = of_year - (153 * from_march + 2) / 5 + 1;
    let month = if from_march < 10 { from_march + 3 } else { from_march - 9 };
    let year = year_of_era + era * 400 + i64::from(month <= 2);
    let (hour, minute, second) = (of_day / 3600, of_day / 60 % 60, of_day % 60);
    format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02} UTC")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_are_days() {
        assert_eq!(utc(0), "1970-01-01 00:00:00 UTC");
        assert_eq!(utc(951_827_696), "2000-02-29 12:34:56 UTC");
        assert_eq!(utc(1_767_225_599), "2025-12-31 23:59:59 UTC");
    }
}

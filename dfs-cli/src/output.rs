//! Terminal output: tables, sizes, durations and colour. Everything printed through this module is escaped, so that
//! a name cannot add lines or escape sequences.

use std::io::{BufRead, Write};

pub(crate) use dfs_manage::output::{
    Table, Tone, bytes, colour, counted, date, escape_json, on_terminal, paint, shown, warn,
};
use dfs_proto::words::{in_words, printable, printable_bytes};

/// Prints exactly one line, with control characters escaped.
macro_rules! say {
    ($($format:tt)+) => {
        println!("{}", dfs_proto::words::printable(&format!($($format)+)))
    };
}
pub(crate) use say;

/// Formats a path from the master for display. The master sends an empty one for an inode without a name.
pub(crate) fn from_root(path: &[u8]) -> String {
    if path.is_empty() {
        return "(deleted)".to_owned();
    }
    format!("/{}", printable_bytes(path).trim_start_matches('/'))
}

/// Prints indented JSON.
pub(crate) fn print_json(value: &(impl serde::Serialize + ?Sized)) -> anyhow::Result<()> {
    println!("{}", escape_json(&serde_json::to_string_pretty(value)?));
    Ok(())
}

/// Prints `value` if `json` is set, and otherwise calls `text`.
pub(crate) fn json_or(json: bool, value: &impl serde::Serialize, text: impl FnOnce()) -> anyhow::Result<()> {
    if json {
        return print_json(value);
    }
    text();
    Ok(())
}

/// Prints an error on one line.
pub(crate) fn complain(error: &anyhow::Error) {
    eprintln!("dfs: {}", in_words(error.as_ref()));
}

/// Prints the text, and returns the next line of input without its end.
fn prompt(text: &str) -> std::io::Result<Vec<u8>> {
    print!("{text}");
    std::io::stdout().flush()?;
    let mut input = Vec::new();
    std::io::stdin().lock().read_until(b'\n', &mut input)?;
    while input.pop_if(|byte| b"\r\n".contains(byte)).is_some() {}
    Ok(input)
}

/// Makes the user type the name of the object that will change, because "yes" is typed too easily.
pub(crate) fn confirm(label: &str, name: &str) -> anyhow::Result<()> {
    let name = printable(name);
    if printable_bytes(&prompt(&format!("To continue, type {label} ({name}): "))?) == name {
        return Ok(());
    }
    println!();
    anyhow::bail!("nothing was changed: the input does not match {label}; --yes skips this question");
}

/// Asks a question whose default is no. Without a terminal, nobody is asked.
pub(crate) fn agrees(question: &str) -> anyhow::Result<bool> {
    if !std::io::IsTerminal::is_terminal(&std::io::stdin()) || !on_terminal() {
        return Ok(false);
    }
    let input = prompt(&format!("{} [y/N] ", printable(question)))?;
    Ok([&b"y"[..], b"yes"].iter().any(|yes| input.trim_ascii().eq_ignore_ascii_case(yes)))
}

/// A report with a label and a value per line.
#[derive(Default)]
pub(crate) struct Pairs(pub(crate) Vec<(&'static str, String, Tone)>);

impl Pairs {
    pub(crate) fn toned(&mut self, label: &'static str, value: impl ToString, tone: Tone) {
        self.0.push((label, value.to_string(), tone));
    }

    pub(crate) fn plain(&mut self, label: &'static str, value: impl ToString) {
        self.toned(label, value, Tone::Plain);
    }

    /// Prints the lines that have a value.
    pub(crate) fn print_non_empty(mut self) {
        self.0.retain(|(_, value, _)| !value.is_empty());
        self.print();
    }

    pub(crate) fn print(self) {
        let colour = colour();
        let width = self.0.iter().map(|(label, ..)| label.len()).max().unwrap_or(0);
        for (label, value, tone) in self.0 {
            let label = paint(&format!("{label:<width$}"), Tone::Faint, colour);
            println!("{label}  {}", paint(&value, tone, colour));
        }
    }
}

/// Formats a value for a table, or a dash in its absence.
pub(crate) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Formats a load, given in thousandths of a cost unit per second.
pub(crate) fn cost(milli: u64) -> String {
    match milli {
        1..10_000 => format!("{}.{}/s", milli / 1000, milli % 1000 / 100),
        _ => format!("{}/s", milli / 1000),
    }
}

/// Formats a throughput in MB/s, the unit of load thresholds, unless that would round it to zero.
pub(crate) fn throughput(bytes_per_s: u64) -> String {
    match bytes_per_s {
        1..1_000 => format!("{bytes_per_s} B/s"),
        1_000..100_000 => format!("{} kB/s", bytes_per_s / 1_000),
        _ => format!("{:.1} MB/s", bytes_per_s as f64 / 1e6),
    }
}

pub(crate) fn utilisation(permille: u16, is_unknown: bool) -> String {
    if is_unknown { "unknown".to_owned() } else { format!("{} %", permille / 10) }
}

/// Formats microseconds in a suitable unit.
pub(crate) fn micros(us: u64) -> String {
    match us {
        0..1_000 => format!("{us} us"),
        1_000..100_000 => format!("{}.{} ms", us / 1_000, us % 1_000 / 100),
        100_000..10_000_000 => format!("{} ms", us / 1_000),
        _ => format!("{} s", us / 1_000_000),
    }
}

/// Formats milliseconds in the two largest units.
pub(crate) fn span(ms: u64) -> String {
    let s = ms / 1000;
    match s {
        0 => format!("{ms} ms"),
        1..60 => format!("{s} s"),
        60..3600 => format!("{} min {} s", s / 60, s % 60),
        3600..86400 => format!("{} h {} min", s / 3600, s % 3600 / 60),
        _ => format!("{} d {} h", s / 86400, s % 86400 / 3600),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_use_a_suitable_unit() {
        assert_eq!(
            [999, 1_050, 99_999, 100_000, 12_345_678].map(micros),
            ["999 us", "1.0 ms", "99.9 ms", "100 ms", "12 s"]
        );
    }

    #[test]
    fn sizes_and_spans() {
        assert_eq!(bytes(0), "0 B");
        assert_eq!(bytes(1536), "1.5 KiB");
        assert_eq!(bytes(200 << 30), "200 GiB");
        assert_eq!(span(12), "12 ms");
        assert_eq!(span(61_000), "1 min 1 s");
        assert_eq!(span(90_000_000), "1 d 1 h");
    }
}

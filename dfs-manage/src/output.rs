//! Formats tables, JSON, sizes and dates. Text is escaped, so that a name cannot add lines or escape sequences.

use std::ffi::OsStr;
use std::io::IsTerminal;
use std::os::unix::ffi::OsStrExt;

pub use dfs_proto::words::date;
pub use dfs_proto::words::escape_json;
use dfs_proto::words::{printable, printable_bytes};
use unicode_width::UnicodeWidthStr;

/// The meaning of a cell, which selects its colour.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tone {
    Plain,
    Good,
    Bad,
    Faint,
}

impl Tone {
    /// Highlights a cell if it shows a problem.
    pub fn bad_if(is_bad: bool) -> Tone {
        if is_bad { Tone::Bad } else { Tone::Plain }
    }
}

/// A table whose columns are as wide as they need to be.
#[derive(Debug, Default)]
pub struct Table {
    rows: Vec<Vec<(String, Tone)>>,
}

impl Table {
    pub fn new(head: &[&str]) -> Table {
        Table { rows: vec![head.iter().map(|text| ((*text).to_owned(), Tone::Faint)).collect()] }
    }

    /// Starts a table with a row for each item.
    pub fn of<T>(items: &[T]) -> Columns<'_, T> {
        Columns { items, table: Table { rows: vec![Vec::new(); items.len() + 1] } }
    }

    pub fn row(&mut self, cells: Vec<(String, Tone)>) {
        // Escaped here, because column widths count the escapes.
        self.rows.push(cells.into_iter().map(|(text, tone)| (printable(&text).into_owned(), tone)).collect());
    }

    pub fn plain_row(&mut self, cells: impl IntoIterator<Item = String>) {
        self.row(cells.into_iter().map(|text| (text, Tone::Plain)).collect());
    }

    pub fn print(&self) {
        self.lines(colour()).for_each(|line| println!("{line}"));
    }

    pub fn lines(&self, colour: bool) -> impl Iterator<Item = String> {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or(0);
        let width =
            |column| self.rows.iter().filter_map(|row| Some(row.get::<usize>(column)?.0.width())).max();
        let widths: Vec<usize> = (0..columns).filter_map(width).collect();
        self.rows.iter().map(move |row| {
            let mut line = String::new();
            for ((text, tone), width) in row.iter().zip(&widths) {
                line.push_str(&paint(text, *tone, colour));
                line.extend(std::iter::repeat_n(' ', width - text.width() + 2));
            }
            line.trim_end().to_owned()
        })
    }
}

/// A table that is built column by column, so that each heading stands beside the code for its cells.
#[derive(Debug)]
#[must_use]
pub struct Columns<'a, T> {
    items: &'a [T],
    table: Table,
}

impl<'a, T> Columns<'a, T> {
    pub fn toned<D: ToString>(mut self, head: &str, mut cell: impl FnMut(&'a T) -> (D, Tone)) -> Self {
        self.table.rows[0].push((head.to_owned(), Tone::Faint));
        for (row, (text, tone)) in self.table.rows[1..].iter_mut().zip(self.items.iter().map(&mut cell)) {
            row.push((printable(&text.to_string()).into_owned(), tone));
        }
        self
    }

    pub fn plain<D: ToString>(self, head: &str, mut cell: impl FnMut(&'a T) -> D) -> Self {
        self.toned(head, |item| (cell(item), Tone::Plain))
    }

    pub fn print(self) {
        self.table.print();
    }
}

/// Returns whether to use colour: on a terminal, unless `NO_COLOR` is set.
pub fn colour() -> bool {
    on_terminal() && std::env::var_os("NO_COLOR").is_none()
}

/// Escapes `text` and applies the colour of its tone.
pub fn paint(text: &str, tone: Tone, colour: bool) -> String {
    let text = printable(text);
    let code = match tone {
        Tone::Plain => return text.into_owned(),
        Tone::Good => 32,
        Tone::Bad => 31,
        Tone::Faint => 2,
    };
    if colour { format!("\x1b[{code}m{text}\x1b[0m") } else { text.into_owned() }
}

/// Returns whether standard output is a terminal.
pub fn on_terminal() -> bool {
    std::io::stdout().is_terminal()
}

/// Prints one escaped line to standard error.
pub fn warn(line: &str) {
    eprintln!("{}", printable(line));
}

/// Formats a local path for display.
pub fn shown(path: impl AsRef<OsStr>) -> String {
    printable_bytes(path.as_ref().as_bytes())
}

/// Formats a size in binary units, with about three digits.
pub fn bytes(count: u64) -> String {
    const UNITS: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    let (mut unit, mut whole, mut tenths) = (0, count, 0);
    while whole >= 1024 && unit + 1 < UNITS.len() {
        tenths = whole % 1024 * 10 / 1024;
        whole /= 1024;
        unit += 1;
    }
    if unit > 0 && whole < 100 {
        format!("{whole}.{tenths} {}", UNITS[unit])
    } else {
        format!("{whole} {}", UNITS[unit])
    }
}

/// Formats a count with the matching form of its noun.
pub fn counted(count: u64, one: &str, many: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { many })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_align_after_wide_and_combining_characters() {
        let mut table = Table::new(&["NAME", "N"]);
        for name in ["日本語", "e\u{301}"] {
            table.plain_row([name.to_owned(), "1".to_owned()]);
        }
        assert_eq!(Vec::from_iter(table.lines(false)), ["NAME    N", "日本語  1", "e\u{301}       1"]);
    }
}

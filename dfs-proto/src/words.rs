//! Formats errors, times and untrusted names for terminals and logs.

use std::borrow::Cow;
use std::error::Error;
use std::fmt::Display;
use std::process::ExitCode;
use std::time::Duration;

use jiff::civil::{DateTime, datetime};

/// The exit code for an invalid command line.
const USAGE: u8 = 2;

/// Formats an error and its causes as one printable line. Skips causes that the text already includes.
#[must_use]
pub fn in_words(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |cause| (*cause).source()) {
        let words = cause.to_string();
        if !text.contains(&words) {
            text.push_str(": ");
            text.push_str(&words);
        }
    }
    printable(&text).into_owned()
}

/// Returns the date and time in UTC that is this long after 1970, and at most the end of the year 9999.
#[must_use]
pub fn utc(since_1970: Duration) -> DateTime {
    datetime(1970, 1, 1, 0, 0, 0, 0).saturating_add(since_1970)
}

/// Formats seconds since 1970 as RFC 3339 in UTC. A negative number counts as 0.
pub fn date(unix_s: impl TryInto<u64>) -> String {
    format!("{:.0}Z", utc(Duration::from_secs(unix_s.try_into().unwrap_or(0))))
}

/// Returns `text` with control characters, line separators and bidirectional overrides escaped, for a terminal or a log.
#[must_use]
pub fn printable(text: &str) -> Cow<'_, str> {
    let is_unsafe =
        |c: char| c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    if !text.contains(is_unsafe) {
        return Cow::Borrowed(text);
    }
    text.chars().map(|c| if is_unsafe(c) { c.escape_default().to_string() } else { c.to_string() }).collect()
}

/// Like [`printable`], for a name that may not be UTF-8. Invalid bytes are shown as `\xNN`.
#[must_use]
pub fn printable_bytes(name: &[u8]) -> String {
    let escape = |part: std::str::Utf8Chunk<'_>| {
        format!("{}{}", printable(part.valid()), part.invalid().escape_ascii())
    };
    name.utf8_chunks().map(escape).collect()
}

/// Formats a path for a suggested command: [`printable`], and quoted if a shell would split or expand it.
#[must_use]
pub fn shell_word(path: &std::path::Path) -> String {
    let text = printable(&path.to_string_lossy()).into_owned();
    let is_plain = !text.is_empty() && text.chars().all(|c| c.is_alphanumeric() || "/._-+:,@=".contains(c));
    if is_plain { text } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

/// Converts a path from the master to an absolute one for JSON. Invalid UTF-8 becomes U+FFFD; nothing is escaped.
/// An empty path, which an inode without a name has, stays empty.
#[must_use]
pub fn path_in_words(path: &[u8]) -> String {
    if path.is_empty() {
        return String::new();
    }
    format!("/{}", String::from_utf8_lossy(path).trim_start_matches('/'))
}

/// Prints a command-line parser's error on one line, and returns the exit code for it.
pub fn wrong_usage(program: &str, wrong: &dyn Display) -> ExitCode {
    eprintln!("{}", usage(program, &wrong.to_string()));
    ExitCode::from(USAGE)
}

/// Reduces a parser's message to its first paragraph. The rest is usage and hints, which `--help` also shows.
fn usage(program: &str, message: &str) -> String {
    // A call without arguments produces the help text, which is shown in full.
    let Some(wrong) = message.strip_prefix("error: ") else { return message.to_owned() };
    let lines: Vec<&str> = wrong.lines().map(str::trim).take_while(|line| !line.is_empty()).collect();
    format!("{program}: {}; see --help", printable(&lines.join(" ")))
}

/// Formats a duration as options take it, such as `7d` or `1h30m`.
#[must_use]
pub fn duration_in_words(duration: std::time::Duration) -> String {
    let (mut left, mut text) = (duration.as_secs(), String::new());
    for (unit, seconds) in [("d", 86_400), ("h", 3_600), ("m", 60), ("s", 1)] {
        if left >= seconds {
            text += &format!("{}{unit}", left / seconds);
            left %= seconds;
        }
    }
    if text.is_empty() { "0s".to_owned() } else { text }
}

/// Escapes the control characters that JSON allows in strings. The result parses to the same value.
#[must_use]
pub fn escape_json(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    for c in json.chars() {
        if c > '~' && printable(c.encode_utf8(&mut [0; 4])).starts_with('\\') {
            escaped.push_str(&format!("\\u{:04x}", u32::from(c)));
        } else {
            escaped.push(c);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    const ENOENT: i32 = 2;

    #[derive(Debug, thiserror::Error)]
    enum Outer {
        #[error("disk d: {source}")]
        Names { source: io::Error },
        #[error("no start")]
        Hides(#[source] io::Error),
    }

    #[test]
    fn control_characters_are_escaped_once() {
        let escaped = printable("é\n\x1b[2J\u{9b}\u{202e}");
        assert_eq!(escaped, r"é\n\u{1b}[2J\u{9b}\u{202e}");
        assert_eq!(printable(&escaped), escaped);
        assert_eq!(printable_bytes(b"a\xff\n"), r"a\xff\n");
        assert_eq!(in_words(&io::Error::other("a\nb")), r"a\nb");
    }

    #[test]
    fn each_error_cause_is_printed_once() {
        let cause = || io::Error::from_raw_os_error(ENOENT);
        let words = cause().to_string();
        assert_eq!(in_words(&Outer::Names { source: cause() }), format!("disk d: {words}"));
        assert_eq!(in_words(&Outer::Hides(cause())), format!("no start: {words}"));
    }

    #[test]
    fn wrong_usage_is_one_line() {
        let message = "error: these were not provided:\n  --data <DATA>\n\nUsage: x --data <DATA>\n\nFor more, try '--help'.\n";
        assert_eq!(usage("x", message), "x: these were not provided: --data <DATA>; see --help");
        assert_eq!(usage("x", "What it is\n\nUsage: x\n"), "What it is\n\nUsage: x\n");
    }
}

//! Reads a new password from a terminal or from standard input. Other users could see it on a command line.

use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};

use anyhow::{Context, ensure};
use dfs_auth::text::decoded;
use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, tcgetattr, tcsetattr};

use crate::password::LENGTH_MAX;

/// The shortest password, in characters.
const LENGTH_MIN: usize = 8;
/// The most bytes read. A terminal's line has at most this many.
const LINE_MAX: u16 = 4096;

/// Returns a valid password. A terminal is asked twice, without echo; other input is accepted only with `from_stdin`.
pub(super) fn password(from_stdin: bool) -> anyhow::Result<String> {
    if io::stdin().is_terminal() {
        let first = checked(ask("New password: ")?)?;
        ensure!(checked(ask("Repeat it: ")?).is_ok_and(|second| second == first), "the passwords differ");
        return Ok(first);
    }
    ensure!(from_stdin, "cannot ask for a password without a terminal; pipe it in and use --password-stdin");
    let mut line = Vec::new();
    BufReader::new(decoded(io::stdin()).take(LINE_MAX.into()))
        .read_until(b'\n', &mut line)
        .context("cannot read the password")?;
    let password = checked(line)?;
    if password.trim() != password {
        super::output::note("warning: the password begins or ends with a space, which must be typed too");
    }
    Ok(password)
}

fn ask(question: &str) -> anyhow::Result<Vec<u8>> {
    let terminal = io::stdin();
    let saved = tcgetattr(&terminal).context("cannot read the terminal's settings")?;
    let interrupt = saved.special_codes[SpecialCodeIndex::VINTR];
    // Ctrl-C ends the line instead of the process, so that echo is restored and the session is closed.
    let mut hidden = saved.clone();
    hidden.local_modes = (saved.local_modes | LocalModes::ICANON) - LocalModes::ECHO - LocalModes::ISIG;
    hidden.special_codes[SpecialCodeIndex::VEOL] = interrupt;
    tcsetattr(&terminal, OptionalActions::Flush, &hidden).context("cannot turn off the terminal's echo")?;
    drop(write!(io::stderr(), "{question}"));
    let mut line = vec![0; LINE_MAX.into()];
    let read = rustix::io::read(&terminal, &mut line[..]);
    tcsetattr(&terminal, OptionalActions::Now, &saved).context("cannot restore the terminal's echo")?;
    drop(writeln!(io::stderr()));
    line.truncate(read.context("cannot read the password")?);
    ensure!(line.ends_with(b"\n"), "cancelled; nothing was changed");
    Ok(line)
}

fn checked(mut line: Vec<u8>) -> anyhow::Result<String> {
    while line.pop_if(|byte| b"\r\n".contains(byte)).is_some() {}
    ensure!(line.len() <= LENGTH_MAX, "the password is too long; use at most {LENGTH_MAX} bytes");
    let password = String::from_utf8(line).ok().filter(|text| !text.contains(char::is_control));
    let password = password.context("the password must be UTF-8 text without control characters")?;
    ensure!(
        password.chars().count() >= LENGTH_MIN,
        "the password is too short; use at least {LENGTH_MIN} characters"
    );
    Ok(password)
}

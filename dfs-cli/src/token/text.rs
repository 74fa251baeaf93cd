//! Finds a token in a file as people save it, and on a command line, where it must not be. No message quotes the text.

use std::ffi::OsString;
use std::io::{BufRead, IsTerminal, Read};
use std::path::Path;

use anyhow::{Context, bail, ensure};
use dfs_auth::text::decoded;
use dfs_proto::ids::PrincipalId;
use dfs_proto::security::{BadToken, Token};

use crate::output::shown;

/// The largest token file, in bytes.
const FILE_MAX: usize = 64 << 10;
const PREFIX: &str = "dfs1-";
/// A word of this length with the prefix is a token or a part of one. A label of a host name is shorter.
const WORD_MIN: usize = 64;
/// The most lines over which a wrapped token is followed.
const LINES_MAX: usize = 64;

/// Reads the token in a file, or with `-` on standard input.
pub(crate) fn read(path: &Path) -> anyhow::Result<Token> {
    let (mut bytes, limit) = (Vec::new(), FILE_MAX as u64 + 1);
    let is_stdin = path == Path::new("-");
    let read = if !is_stdin {
        std::fs::File::open(path).and_then(|file| decoded(file).take(limit).read_to_end(&mut bytes))
    } else if std::io::stdin().is_terminal() {
        eprint!("Paste the token, and press Enter: ");
        std::io::stdin().lock().take(limit).read_until(b'\n', &mut bytes)
    } else {
        decoded(std::io::stdin()).take(limit).read_to_end(&mut bytes)
    };
    let source = if is_stdin { "standard input".to_owned() } else { shown(path) };
    read.map_err(anyhow::Error::new)
        .and_then(|_| parse(&bytes))
        .with_context(|| format!("cannot read a token from {source}"))
}

fn parse(bytes: &[u8]) -> anyhow::Result<Token> {
    ensure!(bytes.len() <= FILE_MAX, "it is larger than {} KiB; a token is one line", FILE_MAX >> 10);
    let text = String::from_utf8_lossy(bytes);
    let found: Vec<_> = candidates(&text).collect();
    let mut tokens = found.iter().flatten();
    match tokens.next() {
        Some(first) if tokens.all(|other| other == first) => Ok(first.clone()),
        Some(_) => bail!("it holds several tokens; keep only one"),
        None if found.is_empty() => Err(BadToken::NotAToken.into()),
        None => Err(BadToken::Damaged.into()),
    }
}

/// Decodes the text at each prefix. Quotes and notes around a token are ignored, and its checksum shows where it ends.
fn candidates(text: &str) -> impl Iterator<Item = Option<Token>> {
    text.match_indices(PREFIX).map(|(at, _)| {
        let mut joined = String::new();
        words(&text[at..]).take(LINES_MAX).find_map(|word| {
            joined.push_str(word);
            Token::decode(&joined).ok()
        })
    })
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '-' && c != '_').filter(|word| !word.is_empty())
}

/// Returns the message for a command line that contains a token. Usage errors would repeat the argument.
pub(crate) fn in_arguments(args: impl Iterator<Item = OsString>) -> Option<String> {
    let is_token = |word: &&str| word.starts_with(PREFIX) && word.len() >= WORD_MIN;
    let word =
        args.filter_map(|arg| words(&arg.to_string_lossy()).find(is_token).map(str::to_owned)).next()?;
    let id = Token::decode(&word).map(|token| PrincipalId(token.secret.hash().short()).to_string());
    Some(format!(
        "a token must not be an argument, which other users can see; give `dfs join` a file with --token-file FILE, or \
         standard input with --token-file -, and revoke the exposed token with `dfs token revoke {}`",
        id.as_deref().unwrap_or("ID")
    ))
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::ClusterId;
    use dfs_proto::security::{Fingerprint, PrincipalRole, TokenSecret};

    use super::*;

    fn token(secret: u8) -> Token {
        Token {
            role: PrincipalRole::Client,
            cluster: ClusterId(1),
            authority: Fingerprint([2; 32]),
            secret: TokenSecret([secret; 32]),
            masters: vec!["dfs1-master:9400".to_owned()],
        }
    }

    #[test]
    fn token_is_found_however_it_was_saved() {
        let text = token(3).encode();
        for saved in [
            format!("\u{feff}{text}\r\n"),
            format!("# for dfs1-client\nTOKEN=\"{text}\"\n"),
            format!("{{\"id\": \"00\", \"token\": \"{text}\"}}"),
            format!("> {}\n> {}\n\nRegards", &text[..70], &text[70..]),
            format!("{text}\ncreated client token\n{text}"),
        ] {
            assert_eq!(parse(saved.as_bytes()).unwrap(), token(3), "{saved}");
        }
        let utf16: Vec<u8> =
            format!("\u{feff}{text}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
        let mut file = tempfile::NamedTempFile::new().unwrap();
        std::io::Write::write_all(&mut file, &utf16).unwrap();
        assert_eq!(read(file.path()).unwrap(), token(3));
    }

    #[test]
    fn other_contents_are_refused() {
        let text = token(3).encode();
        for (saved, expected) in [
            (String::new(), "not a join token"),
            (text[..100].to_owned(), "incomplete"),
            (format!("{text}\n{}", token(4).encode()), "several tokens"),
            (text.repeat(1000), "larger than 64 KiB"),
        ] {
            let error = parse(saved.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains(&text[..20]), "{error}");
        }
    }

    #[test]
    fn host_names_are_not_taken_for_tokens() {
        let check = |arg: &str| in_arguments([OsString::from(arg)].into_iter());
        assert_eq!(
            check("--master=dfs1-a.example.com,dfs1-b.example.com,dfs1-c.example.com,dfs1-d.example.com"),
            None
        );
        assert!(check(&format!("--token-file={}", token(3).encode())).is_some());
    }
}

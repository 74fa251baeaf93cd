//! `dfs token create`. The secret is drawn here, and the master receives only its hash.

use std::io::{IsTerminal, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use dfs_auth::secret_file;
use dfs_manage::progress::Progress;
use dfs_proto::conn::{Endpoint, PeerAddr, host_name, port};
use dfs_proto::group::ListMasters;
use dfs_proto::ids::PrincipalId;
use dfs_proto::security::{
    CREDENTIALS_MAX, CreateToken, Fingerprint, ListCredentials, PrincipalRole, Squash, SquashGroups,
    TOKEN_LIFETIME_MAX_S, Token, TokenCreated, TokenSecret,
};
use rustix::fs::FileType;
use tempfile::NamedTempFile;

use crate::connect::{Connection, Target};
use crate::output::{counted, date, print_json, shown, warn};
use crate::secure::admin_connection;
use crate::values;

/// The pause between requests while the master marks an export.
const MARKING_PAUSE: Duration = Duration::from_millis(5);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Role of the credentials: master, chunkserver, client, admin or monitor (reports and the status page)
    #[arg(long)]
    role: PrincipalRole,
    /// Name of the credentials in reports (default: each machine gives its own)
    #[arg(long, value_parser = values::credential_name)]
    name: Option<String>,
    /// Limit a client to this directory, given from the root of the filesystem. Renames and hard links across its
    /// boundary then fail with EXDEV, for all clients
    #[arg(long, value_name = "DIR")]
    path: Option<PathBuf>,
    /// Make a client read-only
    #[arg(long)]
    ro: bool,
    /// Map a client's root user to nobody, no user, or all users to one. Further GIDs, up to 32, are that user's supplementary
    /// groups (default: root with --path, otherwise none)
    #[arg(long, value_name = "root|none|UID:GID[,GID...]", value_parser = squash)]
    squash: Option<(Squash, SquashGroups)>,
    /// Number of machines that can join with the token
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(CREDENTIALS_MAX)))]
    uses: u32,
    /// Lifetime of the token, up to 366d. It does not limit the credentials. A bare number is seconds
    #[arg(long = "for", value_name = "DURATION", default_value = "1h", value_parser = lifetime)]
    lifetime_s: u64,
    /// Write the token to a new file that only its owner can read, instead of standard output
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
}

fn squash(text: &str) -> anyhow::Result<(Squash, SquashGroups)> {
    // The largest value is no ID, but "unchanged" in `chown`.
    let id = |text: &str| text.parse().ok().filter(|id| *id != u32::MAX);
    let all = |(uid, gids): (&str, &str)| {
        let mut gids: Vec<u32> = gids.split(',').map(id).collect::<Option<_>>()?;
        Some((Squash::All { uid: id(uid)?, gid: gids.remove(0) }, gids))
    };
    let (squash, groups) = match text.to_ascii_lowercase().as_str() {
        "root" => (Squash::Root, Vec::new()),
        "none" => (Squash::None, Vec::new()),
        ids => ids
            .split_once(':')
            .and_then(all)
            .context("use root, none, or numeric IDs such as 1000:1000 or 1000:1000,5000")?,
    };
    Ok((squash, groups.try_into().map_err(anyhow::Error::msg)?))
}

fn lifetime(text: &str) -> anyhow::Result<u64> {
    let seconds = values::seconds(text)?.as_secs();
    ensure!((1..=TOKEN_LIFETIME_MAX_S).contains(&seconds), "use a lifetime from 1s to 366d, such as 24h");
    Ok(seconds)
}

impl Args {
    fn request(&self, hash: Fingerprint) -> anyhow::Result<CreateToken> {
        ensure!(
            self.role == PrincipalRole::Client || (self.path.is_none() && !self.ro && self.squash.is_none()),
            "--path, --ro and --squash need --role client; for reports only, use --role monitor"
        );
        ensure!(
            self.path.as_ref().is_none_or(|path| path.is_absolute()),
            "--path must start at the root of the filesystem, such as /projects/a"
        );
        let default = if self.path.is_some() { Squash::Root } else { Squash::None };
        let (squash, squash_groups) = self.squash.unwrap_or((default, SquashGroups::default()));
        Ok(CreateToken {
            hash,
            role: self.role,
            name: self.name.clone(),
            uses: self.uses,
            lifetime_s: self.lifetime_s,
            path: self.path.as_ref().map(|path| path.as_os_str().as_bytes().into()),
            read_only: self.ro,
            squash,
            squash_groups,
        })
    }
}

pub(super) fn run(target: &Target, args: &Args) -> anyhow::Result<()> {
    let secret = TokenSecret::generate()?;
    let request = args.request(secret.hash())?;
    let path = args.output.as_deref().filter(|path| *path != Path::new("-"));
    let output = path.map(|path| reserve(path).with_context(|| format!("cannot create {}", shown(path))));
    let output = output.transpose()?;

    let conn = admin_connection(target)?;
    let created = log(&conn, &request)?;
    let token = assemble(target, &conn, (args.role, secret), &created)?;
    let id = PrincipalId(request.hash.short());
    if let Some((file, path)) = output.zip(path) {
        let lost = format!("token {id} is lost, and `dfs token revoke {id}` removes it");
        store(file, path, &token).with_context(|| format!("{lost}: cannot write {}", shown(path)))?;
    }
    if target.json {
        return print_json(&serde_json::json!({
            "id": id,
            "token": path.is_none().then(|| token.encode()),
            "role": token.role,
            "uses": args.uses,
            "expires_unix_s": created.expires_unix_s,
            "masters": token.masters,
        }));
    }
    if path.is_none() {
        println!("{}", token.encode());
    }
    // The command at the other end of a pipe reports the rest.
    let is_piped = rustix::fs::fstat(std::io::stdout())
        .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Fifo);
    let uses = counted(args.uses.into(), "use", "uses");
    warn(&format!("created {} token {id}: {uses}, until {}", token.role, date(created.expires_unix_s)));
    if path.is_none() && is_piped && std::io::stderr().is_terminal() {
        return Ok(());
    }
    warn(&format!("masters: {}{}", token.masters.join(", "), address_advice(&token.masters)));
    let command = match token.role {
        PrincipalRole::Admin | PrincipalRole::Monitor => "join".to_owned(),
        role => format!("setup {role}"),
    };
    warn(&format!("Keep it secret. On the new machine, give it to `dfs {command} --token-file FILE`."));
    Ok(())
}

fn assemble(
    target: &Target,
    conn: &Connection,
    (role, secret): (PrincipalRole, TokenSecret),
    created: &TokenCreated,
) -> anyhow::Result<Token> {
    let masters = addresses(created, &conn.addr(), &target.credential()?.advertised(), &host_name());
    Ok(Token { role, cluster: created.cluster, authority: created.authority, secret, masters })
}

/// Returns the request for a token with one use, no name and no export.
pub(crate) fn single_use(secret: &TokenSecret, role: PrincipalRole, lifetime_s: u64) -> CreateToken {
    CreateToken {
        hash: secret.hash(),
        role,
        name: None,
        uses: 1,
        lifetime_s,
        path: None,
        read_only: false,
        squash: Squash::None,
        squash_groups: SquashGroups::default(),
    }
}

/// Creates a token that this process redeems at once.
pub(crate) fn for_this_machine(target: &Target, role: PrincipalRole) -> anyhow::Result<Token> {
    const LIFETIME_S: u64 = 300;
    let (secret, conn) = (TokenSecret::generate()?, admin_connection(target)?);
    let created = log(&conn, &single_use(&secret, role, LIFETIME_S))?;
    assemble(target, &conn, (role, secret), &created)
}

/// Returns the addresses that a token would have. Fails unless the caller may create one.
pub(crate) fn addresses_for_others(target: &Target, conn: &Connection) -> anyhow::Result<Vec<String>> {
    conn.call(&ListCredentials { from: Some(PrincipalId(u64::MAX)) })?;
    let members = conn.call(&ListMasters {})?.masters.into_iter().map(|member| member.address);
    let port = if let PeerAddr::Tcp(addr) = conn.addr() { Some(addr.port()) } else { None };
    let masters = members.filter(|address| !address.is_empty()).collect();
    let known = TokenCreated { masters, port, ..TokenCreated::default() };
    Ok(addresses(&known, &conn.addr(), &target.credential()?.advertised(), &host_name()))
}

/// Has the master log a token, and waits until it has marked the export.
pub(crate) fn log(conn: &Connection, request: &CreateToken) -> anyhow::Result<TokenCreated> {
    let progress = Progress::show("creating the token");
    loop {
        let created = conn.call(request)?;
        match (&created.refused, created.marking) {
            (Some(why), _) => bail!("cannot create the token: {why}"),
            (None, Some(count)) => progress.say(format!("marking the export: {count} files and directories")),
            (None, None) => return Ok(created),
        }
        std::thread::sleep(MARKING_PAUSE);
    }
}

/// Returns the addresses for another machine. A single master that listens on a wildcard address knows only its port.
fn addresses(created: &TokenCreated, reached: &PeerAddr, advertised: &[String], host: &str) -> Vec<String> {
    if !created.masters.is_empty() && !created.masters.iter().all(|address| is_loopback(address)) {
        return created.masters.clone();
    }
    // Advertised addresses come next, because they also work for a master behind NAT or a proxy.
    if !advertised.is_empty() {
        return advertised.to_vec();
    }
    match reached {
        _ if !created.masters.is_empty() => created.masters.clone(),
        PeerAddr::Tcp(_) if !is_loopback(&reached.to_string()) => vec![reached.to_string()],
        PeerAddr::Tcp(_) | PeerAddr::Unix(_) => {
            vec![format!("{host}:{}", created.port.unwrap_or(port::MASTER))]
        }
    }
}

fn address_advice(masters: &[String]) -> &'static str {
    if masters.iter().all(|address| is_loopback(address)) {
        " (reachable from the master's machine only)"
    } else {
        " (`dfs join --master` overrides this)"
    }
}

/// Returns whether an address leads to the machine that dials it.
fn is_loopback(address: &str) -> bool {
    match Endpoint::parse(address, port::MASTER) {
        Ok(Endpoint::Literal(PeerAddr::Tcp(addr))) => {
            addr.ip().to_canonical().is_loopback() || addr.ip().is_unspecified()
        }
        Ok(Endpoint::Literal(PeerAddr::Unix(_))) => true,
        Ok(Endpoint::Name(host, _)) => host == "localhost",
        Err(_) => false,
    }
}

/// Creates a temporary file of mode 0600 beside `path`, so that a bad path is noticed before the token is logged.
fn reserve(path: &Path) -> anyhow::Result<NamedTempFile> {
    ensure!(path.symlink_metadata().is_err(), "it exists; delete it or choose another name");
    let dir = secret_file::parent(path);
    // tempfile's errors name its random path, and lose the system's text.
    rustix::fs::access(dir, rustix::fs::Access::WRITE_OK).map_err(std::io::Error::from)?;
    NamedTempFile::new_in(dir).map_err(|error| std::io::Error::from(error.kind()).into())
}

fn store(mut file: NamedTempFile, path: &Path, token: &Token) -> std::io::Result<()> {
    writeln!(file, "{}", token.encode())?;
    file.as_file().sync_all()?;
    Ok(file.persist_noclobber(path).map(drop)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_usable_from_another_machine() {
        let list = |text: &str| text.split_terminator(',').map(str::to_owned).collect::<Vec<_>>();
        for (known, reached, advertised, expected) in [
            ("", "127.0.0.1:7", "", "host:7"),
            ("", "unix:/run/socket", "", "host:7"),
            ("", "10.0.0.1:7", "", "10.0.0.1:7"),
            ("", "127.0.0.1:7", "nat:9", "nat:9"),
            ("127.0.0.1:7", "127.0.0.1:7", "", "127.0.0.1:7"),
            ("a:1,b:1", "127.0.0.1:7", "nat:9", "a:1,b:1"),
        ] {
            let created = TokenCreated { masters: list(known), port: Some(7), ..TokenCreated::default() };
            assert_eq!(
                addresses(&created, &reached.parse().unwrap(), &list(advertised), "host"),
                list(expected)
            );
        }
    }

    #[test]
    fn squash_values_are_parsed() {
        assert_eq!(squash("Root").unwrap().0, Squash::Root);
        assert_eq!(squash("10:20").unwrap(), (Squash::All { uid: 10, gid: 20 }, SquashGroups::default()));
        assert_eq!(squash("10:20,30,40").unwrap().1.as_slice(), [30, 40]);
        assert_eq!(
            [32, 33].map(|count| squash(&format!("1:2{}", ",3".repeat(count))).is_ok()),
            [true, false]
        );
        assert!(squash("10:20,").is_err() && squash("root,5").is_err());
        for bad in ["", "all", "10", "a:b", "-1:0", "4294967295:0"] {
            assert!(squash(bad).is_err(), "{bad}");
        }
    }
}

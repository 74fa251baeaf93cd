//! Selects a credential when the command line names none.
//!
//! Only facts about this machine decide: files, running masters and mounts. A reply from the network never causes a
//! fall-back to plaintext.

use std::path::{Path, PathBuf};

use dfs_auth::paths::{MASTER_DATA, default_credential};
use dfs_auth::{MasterFiles, NONE};
use dfs_proto::conn::{Endpoint, MasterList, PeerAddr, port};
use dfs_proto::security::PrincipalRole;
use rustix::process::geteuid;

use super::relay::Way;
use super::{Credential, Needs, Route, Survey, Until};
use crate::discover::{LocalMaster, is_local};
use crate::mounts::Mount;

/// Returns the credential of this user's default locations with the most rights.
pub(super) fn default() -> anyhow::Result<Credential> {
    Ok(defaults()?.into_iter().next().unwrap_or_default())
}

/// Returns the way to the cluster at `masters`. `mount` holds the command's path, if it has one.
pub(super) fn route(
    masters: MasterList,
    mount: Option<(&Mount, &Path)>,
    needs: Needs,
) -> anyhow::Result<Route> {
    let of_mount = mount.and_then(|(mount, _)| mount.credential());
    let is_secure_mount = of_mount.as_deref().is_some_and(|path| path != Path::new(NONE));
    let needs_files = matches!(needs, Needs::Files | Needs::Root);
    let mut route = direct_route(masters.clone(), of_mount, mount.is_some(), needs_files)?;
    let lacks_rights = match route.credential.role() {
        // Other addresses than the given ones are the socket of a local leader, on which this user is an admin.
        None => route.masters == masters,
        Some(role) => role == PrincipalRole::Monitor && needs == Needs::User,
    };
    if let Some((mount, path)) = mount.filter(|_| is_secure_mount && lacks_rights) {
        route.relay = Some(Way { mount: mount.clone(), path: path.to_owned() });
    }
    Ok(route)
}

/// Chooses the connection and credential for reaching `masters`. `of_mount` is the mount's `credential` option. `needs_files` rules out the
/// master's socket, which gives no access to chunk servers.
fn direct_route(
    masters: MasterList,
    of_mount: Option<PathBuf>,
    has_path: bool,
    needs_files: bool,
) -> anyhow::Result<Route> {
    let defaults = defaults();
    let is_plain_mount = of_mount.as_deref() == Some(Path::new(NONE));
    let of_mount = of_mount.filter(|_| !is_plain_mount).and_then(|path| Credential::borrowed(&path));
    let plaintext = |masters| Ok(Route::direct(masters, Credential::default()));
    let has_files = of_mount.is_some() || !defaults.as_ref().is_ok_and(Vec::is_empty);
    // Spares commands on an open cluster's mount the scan of all processes.
    if !has_files && is_plain_mount {
        return plaintext(masters);
    }
    let mut local = LocalMaster::all();
    // Spares open clusters the name lookups below.
    if !has_files && local.iter().all(|master| master.dir.is_open()) {
        return plaintext(masters);
    }

    local.retain(|master| masters.endpoints().iter().any(|endpoint| master.listens_at(endpoint)));
    let authority = local.iter().find_map(|master| master.dir.authority());
    let is_open =
        || local.iter().any(|master| master.dir.is_open()) && masters.endpoints().iter().all(is_local);
    if authority.is_none() && (is_plain_mount || is_open()) {
        return plaintext(masters);
    }

    let mut found = defaults?;
    let authority = authority
        .or_else(|| of_mount.as_ref()?.authority())
        .or_else(|| found.iter().find(|credential| was_joined_through(credential, &masters))?.authority());
    found.extend(local.iter().flat_map(admin_credentials));
    found.splice(0..0, of_mount);
    found.retain(|credential| authority.is_none() || credential.authority() == authority);
    let best = found.into_iter().min_by_key(|it| rank(it, has_path || needs_files)).unwrap_or_default();

    let names_socket = masters.endpoints().iter().all(|endpoint| endpoint.port().is_none());
    if !needs_files
        && (names_socket || best.role() != Some(PrincipalRole::Admin))
        && let Some(socket) = local.iter().find_map(leaders_socket)
    {
        return plaintext(socket);
    }
    Ok(Route::direct(masters, best))
}

/// Orders credentials by their rights for a command. Only admins and clients may change a path's settings.
fn rank(credential: &Credential, has_path: bool) -> u8 {
    match credential.role() {
        Some(PrincipalRole::Admin) => 0,
        Some(PrincipalRole::Client) if has_path => 1,
        Some(PrincipalRole::Monitor) => 2,
        Some(_) | None => 3,
    }
}

fn defaults() -> anyhow::Result<Vec<Credential>> {
    let paths = [
        default_credential(PrincipalRole::Admin),
        MasterFiles::new(Path::new(MASTER_DATA)).admin_credential(),
        default_credential(PrincipalRole::Monitor),
        default_credential(PrincipalRole::Client),
    ];
    let own = paths.iter().filter_map(|path| Credential::at_default(path).transpose());
    // The gateway renews its own key.
    own.chain(Credential::borrowed(Path::new(crate::programs::GATEWAY_CREDENTIAL)).map(Ok)).collect()
}

fn was_joined_through(credential: &Credential, masters: &MasterList) -> bool {
    let is_listed = |text: &String| {
        Endpoint::parse(text, port::MASTER).is_ok_and(|own| masters.endpoints().contains(&own))
    };
    credential.masters().iter().any(is_listed)
}

/// Returns the readable admin credentials in a master's directory, or in the dev cluster that it belongs to.
fn admin_credentials(master: &LocalMaster) -> Vec<Credential> {
    let mut paths = vec![master.dir.files().admin_credential()];
    paths.extend(master.dir.0.parent().and_then(crate::dev_dir::admin_credential));
    let open = |path: &Path| {
        if master.uid == geteuid().as_raw() {
            Credential::at_default(path).ok().flatten()
        } else {
            Credential::borrowed(path)
        }
    };
    paths.iter().filter_map(|path| open(path)).collect()
}

/// Returns the master's Unix socket if it leads and the caller is an admin there, which needs no credential.
fn leaders_socket(master: &LocalMaster) -> Option<MasterList> {
    let is_admin = geteuid().is_root() || master.uid == geteuid().as_raw();
    let socket = Endpoint::Literal(PeerAddr::Unix(master.unix.clone().filter(|_| is_admin)?));
    master.dir.authority()?;
    let route = Route::direct(socket.into(), Credential::default());
    let survey = Survey::run(&route, Until::Leader).ok()?;
    let leads = survey.replies().next()?.report.serving;
    leads.then_some(route.masters)
}

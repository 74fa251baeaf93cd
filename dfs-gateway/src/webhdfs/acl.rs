//! GETACLSTATUS and the operations that edit ACLs. HDFS's ACLs are POSIX ACLs, so they are those of a mount.
//!
//! An edit reads, changes and writes the ACLs, as setfacl(1) does. Its request holds a lock that orders it across gateways.

use std::collections::BTreeMap;

use axum::response::Response;
use dfs_client::fs::Metadata;
use dfs_proto::acl::{ALL, Acl, Named, VALUE_MAX};
use serde_json::json;

use super::error::{Result, bail, error};
use super::names::acknowledge;
use super::principals::Class;
use super::query::invalid;
use super::{Call, reply};

const ACCESS: &str = "system.posix_acl_access";
const DEFAULT: &str = "system.posix_acl_default";
/// The most entries of one ACL, each of which takes 8 bytes after a header of 4.
const ENTRIES_MAX: usize = (VALUE_MAX - 4) / 8;

/// The subject of an entry, in the order of an ACL.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Subject {
    Owner,
    User(u32),
    OwningGroup,
    Group(u32),
    Mask,
    Other,
}

/// The subjects that every ACL has.
const BASE: [Subject; 3] = [Subject::Owner, Subject::OwningGroup, Subject::Other];

/// The rights of each subject. A missing default ACL has none.
type Entries = BTreeMap<Subject, u16>;

#[derive(Default)]
struct Acls {
    access: Entries,
    default: Entries,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Edit {
    Replace,
    Merge,
    Remove,
}

fn entries_of(acl: &Acl) -> Entries {
    let users = acl.users.iter().map(|user| (Subject::User(user.id), user.rights));
    let groups = acl.groups.iter().map(|group| (Subject::Group(group.id), group.rights));
    let mask = acl.mask.map(|mask| (Subject::Mask, mask));
    BASE.into_iter().zip([acl.owner, acl.group, acl.other]).chain(users).chain(groups).chain(mask).collect()
}

/// Returns the value of the extended attribute, or an error unless the entries form an ACL.
fn encode(entries: &Entries) -> Result<Vec<u8>> {
    let [Some(owner), Some(group), Some(other)] = BASE.map(|subject| entries.get(&subject).copied()) else {
        bail!(Acl, "Invalid ACL: the user, group and other entries are required");
    };
    let mask = entries.get(&Subject::Mask).copied();
    let mut acl = Acl { owner, users: Vec::new(), group, groups: Vec::new(), mask, other };
    for (subject, &rights) in entries {
        match *subject {
            Subject::User(id) => acl.users.push(Named { id, rights }),
            Subject::Group(id) => acl.groups.push(Named { id, rights }),
            _ => {}
        }
    }
    if mask.is_none() && !acl.is_mode() {
        bail!(Acl, "Invalid ACL: the mask is required while there are named entries");
    }
    if entries.len() > ENTRIES_MAX {
        bail!(Acl, "Invalid ACL: it has more than {ENTRIES_MAX} entries");
    }
    Ok(acl.to_value())
}

async fn load(call: &Call) -> Result<(Metadata, Acls)> {
    let stored = async |name: &str| -> Result<Entries> {
        let Some(value) = call.user.fs.xattr(&call.path, name).await? else { return Ok(Entries::new()) };
        let unreadable = |_| error!(Failed, "the ACL of {} is unreadable", call.path.display());
        Ok(entries_of(&Acl::read(&value).map_err(unreadable)?))
    };
    let file = call.user.fs.metadata(&call.path).await?;
    let default = if file.is_dir() { stored(DEFAULT).await? } else { Entries::new() };
    let mut access = stored(ACCESS).await?;
    if access.is_empty() {
        access.extend(BASE.into_iter().zip([6, 3, 0].map(|shift| (file.mode() >> shift & 0o7) as u16)));
    }
    Ok((file, Acls { access, default }))
}

pub(super) async fn status(call: &Call) -> Result<Response> {
    let (file, Acls { mut access, default }) = load(call).await?;
    // Clients take the other entries from the permission bits.
    let has_mask = access.contains_key(&Subject::Mask);
    access
        .retain(|subject, _| has_mask && !matches!(subject, Subject::Owner | Subject::Mask | Subject::Other));
    let mut entries = Vec::new();
    for (scope, acl) in [("", access), ("default:", default)] {
        for (subject, rights) in acl {
            entries.push(format!("{scope}{}:{}", subject_text(call, subject).await, rights_text(rights)));
        }
    }
    Ok(reply(&json!({ "AclStatus": {
        "owner": call.name_of(Class::User, file.uid()).await,
        "group": call.name_of(Class::Group, file.gid()).await,
        "permission": format!("{:o}", file.mode() & 0o1777),
        "stickyBit": file.mode() & 0o1000 != 0,
        "aclBit": !entries.is_empty(),
        "entries": entries,
    }})))
}

async fn subject_text(call: &Call, subject: Subject) -> String {
    match subject {
        Subject::Owner => "user:".to_owned(),
        Subject::User(uid) => format!("user:{}", call.name_of(Class::User, uid).await),
        Subject::OwningGroup => "group:".to_owned(),
        Subject::Group(gid) => format!("group:{}", call.name_of(Class::Group, gid).await),
        Subject::Mask => "mask:".to_owned(),
        Subject::Other => "other:".to_owned(),
    }
}

fn rights_text(rights: u16) -> String {
    let shown = |(bit, letter): (u16, char)| if rights & bit == 0 { '-' } else { letter };
    [(4, 'r'), (2, 'w'), (1, 'x')].into_iter().map(shown).collect()
}

/// Parses a form such as `rw-`.
pub(super) fn parse_rights(text: &str) -> Option<u16> {
    (0..=ALL).find(|rights| rights_text(*rights) == text)
}

/// Parses `aclspec`: entries of the form `[default:]TYPE:[NAME]:RIGHTS`, with commas. A removal needs no rights.
async fn parse_spec(call: &Call, edit: Edit) -> Result<Acls> {
    let malformed = || invalid("aclspec", "entries such as user:alice:rw-,default:group::r-x");
    let text = call.query.text("aclspec")?.ok_or_else(malformed)?;
    if text.split(',').count() > 2 * ENTRIES_MAX {
        bail!(Acl, "Invalid ACL: it has more than {ENTRIES_MAX} entries");
    }
    let mut spec = Acls::default();
    for entry in text.split(',') {
        let (entries, rest) = match entry.strip_prefix("default:") {
            Some(rest) => (&mut spec.default, rest),
            None => (&mut spec.access, entry),
        };
        let mut fields = rest.splitn(3, ':');
        let [kind, name, rights] = [(); 3].map(|()| fields.next().unwrap_or_default());
        let subject = match (kind, name) {
            ("user", "") => Subject::Owner,
            ("user", _) => Subject::User(call.id_of(Class::User, name, "aclspec").await?),
            ("group", "") => Subject::OwningGroup,
            ("group", _) => Subject::Group(call.id_of(Class::Group, name, "aclspec").await?),
            ("mask", "") => Subject::Mask,
            ("other", "") => Subject::Other,
            _ => return Err(malformed()),
        };
        let rights = if edit == Edit::Remove && rights.is_empty() { Some(0) } else { parse_rights(rights) };
        if entries.insert(subject, rights.ok_or_else(malformed)?).is_some() {
            bail!(Acl, "Invalid ACL: {entry} repeats an earlier entry");
        }
    }
    Ok(spec)
}

/// Applies the entries of a request to an ACL. `inherited` has the base entries for a default ACL that lacks them.
fn apply(acl: &mut Entries, edit: Edit, spec: &Entries, inherited: Option<&Entries>) {
    match edit {
        Edit::Replace => acl.clone_from(spec),
        Edit::Merge => acl.extend(spec),
        Edit::Remove => acl.retain(|subject, _| !spec.contains_key(subject)),
    }
    if let Some(inherited) = inherited.filter(|_| !acl.is_empty()) {
        for (subject, rights) in inherited.iter().filter(|(subject, _)| BASE.contains(subject)) {
            acl.entry(*subject).or_insert(*rights);
        }
    }
    // Unless the request names the mask, it becomes the union of the rights that it limits.
    if !spec.contains_key(&Subject::Mask) && acl.keys().any(|subject| !BASE.contains(subject)) {
        let limited = acl.range(Subject::User(0)..Subject::Mask);
        let mask = limited.fold(0, |mask, (_, rights)| mask | rights);
        acl.insert(Subject::Mask, mask);
    }
}

/// Serves SETACL, MODIFYACLENTRIES and REMOVEACLENTRIES. The access or default ACL is unchanged if the request has no entry for it.
pub(super) async fn edit(call: &Call, edit: Edit) -> Result<Response> {
    let (fs, path, spec) = (&call.user.fs, &call.path, parse_spec(call, edit).await?);
    let (file, Acls { mut access, mut default }) = load(call).await?;
    // Both are validated before either is written.
    let mut changes = Vec::new();
    if !spec.access.is_empty() {
        apply(&mut access, edit, &spec.access, None);
        changes.push((ACCESS, Some(encode(&access)?)));
    }
    if !spec.default.is_empty() && file.is_dir() {
        apply(&mut default, edit, &spec.default, Some(&access));
        changes.push((DEFAULT, (!default.is_empty()).then(|| encode(&default)).transpose()?));
    } else if !spec.default.is_empty() && edit != Edit::Remove {
        bail!(Acl, "Invalid ACL: only directories may have a default ACL: {}", path.display());
    }
    for (name, value) in changes {
        match value {
            Some(value) => fs.set_xattr(path, name, &value).await?,
            None => fs.remove_xattr(path, name).await?,
        }
    }
    acknowledge(call).await
}

pub(super) async fn remove_default(call: &Call) -> Result<Response> {
    if call.user.fs.metadata(&call.path).await?.is_dir() {
        call.user.fs.remove_xattr(&call.path, DEFAULT).await?;
    }
    acknowledge(call).await
}

/// Serves REMOVEACL. The mode's group bits, which showed the ACL's mask, show the owning group's entry again.
pub(super) async fn remove_all(call: &Call) -> Result<Response> {
    let mut access = load(call).await?.1.access;
    access.retain(|subject, _| BASE.contains(subject));
    call.user.fs.set_xattr(&call.path, ACCESS, &encode(&access)?).await?;
    remove_default(call).await
}

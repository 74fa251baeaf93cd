//! Selects the cluster when the command line names none.

use anyhow::bail;
use dfs_proto::conn::{Endpoint, MasterList, endpoint_of};

use super::survey::{Reply, Survey, Until};
use super::{Target, parse_masters};
use crate::discover;

/// Returns the masters of the only cluster that this machine uses, or else those in the credential.
pub(super) fn masters(target: &Target) -> anyhow::Result<MasterList> {
    let found = Vec::from_iter(discover::masters()?);
    let lists = found.iter().map(|text| parse_masters(text)).collect::<anyhow::Result<Vec<_>>>()?;
    let addresses: Vec<String> = match &lists[..] {
        [only] => return Ok(only.clone()),
        [] => target.own_credential()?.masters(),
        several if is_one_cluster(target, several)? => {
            several.iter().flat_map(MasterList::endpoints).map(Endpoint::to_string).collect()
        }
        // A default credential does not show which of the clusters is meant.
        _ if target.credential.is_some() => target.own_credential()?.masters(),
        _ => Vec::new(),
    };
    match (&addresses[..], &found[..]) {
        ([], []) => bail!(
            "no cluster found: this machine has no dfs mount and no running master; use --master HOST[:PORT] or set DFS_MASTER"
        ),
        ([], _) => {
            bail!("found several masters ({}); select one with --master or DFS_MASTER", found.join("; "))
        }
        _ => Ok(MasterList::of(addresses.iter().map(String::as_str))?),
    }
}

/// Returns whether all lists lead to the same master or group. Two mounts may name one master differently.
fn is_one_cluster(target: &Target, lists: &[MasterList]) -> anyhow::Result<bool> {
    let survey = |list: &MasterList| Survey::run(&target.route(list.clone(), None)?, Until::Leader);
    let surveys: Vec<Survey> = super::in_parallel(lists, survey).into_iter().collect::<Result<_, _>>()?;
    let names_any = |list: &MasterList, members: &[Endpoint]| {
        list.endpoints().iter().any(|endpoint| members.contains(endpoint))
    };
    let Some(first) = surveys.iter().find_map(|survey| survey.replies().next()) else {
        // A user without a credential gets no reply.
        return Ok(lists.iter().all(|list| names_any(list, lists[0].endpoints())));
    };
    let members = group_members(first);
    // A restored copy shares the cluster ID, so compare processes and members.
    let is_related = |other: &Reply| {
        (other.boot.is_some() && other.boot == first.boot)
            || (other.cluster == first.cluster
                && group_members(other).iter().any(|member| members.contains(member)))
    };
    let mut surveyed = lists.iter().zip(&surveys);
    Ok(surveyed.all(|(list, survey)| survey.replies().any(is_related) || names_any(list, &members)))
}

/// Returns the members' addresses, or none for a single master.
fn group_members(reply: &Reply) -> Vec<Endpoint> {
    match &reply.report.masters[..] {
        [_] => Vec::new(),
        members => members.iter().filter_map(|member| endpoint_of(&member.address)).collect(),
    }
}

//! Builds the capabilities in chunk locations, each with a MAC for the server that checks it.

use dfs_proto::chunk::{Capability, LanePlace, Member, Rights};
use dfs_proto::coding::{FragmentPlace, StripePlace};
use dfs_proto::control::FRAGMENT_VERSION;
use dfs_proto::ids::{ChunkId, ContentId, Ino, KeyId, PrincipalId, SessionId};
use dfs_proto::key::Seal;
use dfs_proto::meta::{ChunkPlace, GrantKind};
use dfs_proto::planted;
use dfs_proto::security::{Mode, Squash};
use dfs_proto::units::MasterMs;

use super::context::Context;
use crate::core::replication::fragments::{Health, PieceState};
use crate::core::state::chunks::{ChunkMeta, ChunkSlot, Fragment, Stripe};
use crate::core::state::namespace::READ;

/// Returns the lanes of a finalized chunk, if the reader's grant excludes all writers (R6).
pub(super) fn lane_locations(cx: &Context<'_>, capability: &Capability, meta: &ChunkMeta) -> Vec<LanePlace> {
    assert!(!meta.open && !capability.rights.write, "R6: lanes of the writable chunk {}", capability.chunk);
    let grant = cx.coherence.grants().held(capability.ino, capability.session);
    let holder = capability_holder(cx, capability.session);
    let locate = |(server, lane)| {
        let servers = cx.cluster.servers();
        let learner = Member { server, boot: servers.get(server)?.boot? };
        let capability = capability.sealed(mac_for(cx, capability, learner, holder)?);
        let serves = meta.learners.contains(&server) && servers.is_up(server, cx.now.mono);
        let place = LanePlace { lane, learner, capability, grant: grant.id };
        (serves && grant.kind == GrantKind::Read).then_some(place)
    };
    cx.replication.backfills().lanes(capability.chunk).filter_map(locate).collect()
}

/// Returns the fragments that serve now, each with a capability like that of its chunk's location.
pub(super) fn stripe_location(
    cx: &Context<'_>,
    place: &ChunkPlace,
    stripe: &Stripe,
    health: &Health,
) -> StripePlace {
    let holder = capability_holder(cx, place.capability.session);
    let fragment = |(fragment, state): (&Option<Fragment>, &PieceState)| {
        let (chunk, member) = (fragment.as_ref()?.id, state.member()?);
        let capability = Capability { chunk, version: FRAGMENT_VERSION, ..place.capability };
        let capability = capability.sealed(mac_for(cx, &capability, member, holder)?);
        Some(FragmentPlace { member, capability })
    };
    let fragments = stripe.fragments.iter().zip(&health.fragments).map(fragment).collect();
    StripePlace { shape: stripe.shape, fragments, is_lost: health.is_lost() }
}

/// Returns the key under which clients may cache a chunk that `place` serves.
pub(super) fn content_id(cx: &Context<'_>, place: &ChunkPlace, meta: &ChunkMeta) -> Option<ContentId> {
    // Only a server that has confirmed its piece shows that this log is not older than the data.
    let is_served = !place.members.is_empty() || place.stripe.as_ref().is_some_and(|stripe| !stripe.is_lost);
    let is_durable = cx.replication.finalizer().is_durably_finalized(place.chunk(), cx.engine.log().durable);
    let may_name =
        is_served && (is_durable || planted!(ContentIdBeforeDurable)) && !cx.engine.hold().is_active();
    may_name.then(|| cx.state.content_id(place.chunk(), meta))?
}

/// Returns a capability's MAC for a member. One that serves has registered, so it has a key.
fn mac_for(
    cx: &Context<'_>,
    capability: &Capability,
    member: Member,
    holder: Option<PrincipalId>,
) -> Option<Seal> {
    let key = cx.cluster.servers().get(member.server)?.key?;
    let sealed = capability.sealed(key.seal(capability));
    Some(Seal { key: key.id, mac: holder.map_or(sealed, |holder| key.bind(&sealed, holder)).mac })
}

/// Returns the principal to which a session's capabilities are bound (S3). In the mixed mode there is none, because a
/// client reaches some servers in plaintext.
fn capability_holder(cx: &Context<'_>, session: SessionId) -> Option<PrincipalId> {
    if cx.state.security.settings.mode != Mode::Secure {
        return None;
    }
    // A session that reads on hold is not logged.
    let of_link = || cx.engine.link(cx.coherence.sessions().get(session)?.conn?)?.peer.authn.principal();
    cx.state.session_owners.get(&session).copied().or_else(of_link)
}

/// Returns whether the session has opened the file for reading, or some user of its export could.
fn may_read(cx: &Context<'_>, session: SessionId, ino: Ino) -> bool {
    let link = cx.coherence.sessions().get(session).and_then(|live| cx.engine.link(live.conn?));
    link.is_some_and(|link| {
        link.squash == Squash::None
            || cx.coherence.grants().is_open_to_read(ino, session)
            || cx.state.ns.allows_squashed((link.squash, &link.squash_groups), ino, READ)
    })
}

/// Returns a location with a capability for each of these members. The caller fills in the optional parts.
pub(super) fn build_location(
    cx: &Context<'_>,
    session: SessionId,
    at: ChunkSlot,
    chunk: ChunkId,
    meta: &ChunkMeta,
    members: Vec<Member>,
    write: bool,
) -> ChunkPlace {
    assert!(members.is_empty() || meta.is_active(), "I7: a location names members of the recovering {chunk}");
    assert!(
        members.iter().all(|member| meta.leaving != Some(member.server)),
        "I7: a location of {chunk} names a member that is being removed"
    );
    let size_epoch = cx.state.ns.getattr(at.ino).map(|attr| attr.size_epoch).unwrap_or_default();
    let heard = cx.coherence.sessions().get(session).map_or(cx.now.mono, |live| live.heard);
    let capability = Capability {
        chunk,
        session,
        ino: at.ino,
        index: at.index,
        // The client counts its lease from when it sent that message, so its lease ends first.
        expires: MasterMs(heard.ms_since(cx.started) + cx.config.session_lease_ms),
        version: meta.version,
        config: meta.config,
        open_num: meta.open_num,
        size_epoch,
        rights: Rights { read: may_read(cx, session, at.ino), write },
        key: KeyId(0),
        mac: [0; 16],
    };
    let holder = capability_holder(cx, session);
    let seal =
        |member: &Member| mac_for(cx, &capability, *member, holder).expect("a serving member has a key");
    let seals = members.iter().map(seal).collect();
    ChunkPlace {
        index: at.index,
        members,
        capability,
        seals,
        new: false,
        note: None,
        under_quota: false,
        stripe: None,
        lanes: Vec::new(),
        content: None,
        lost: cx.state.durability.lost_range(chunk),
    }
}

//! Idle replicas in packed form, about 35 bytes each.
//!
//! Packing preserves everything that decides a reply, including the op table (I23), so the core may pack a replica between
//! any two steps. Only the list of recent writes is dropped; a read that spans one of them starts again (R3).

use dfs_proto::chunk::Member;
use dfs_proto::ids::{ChunkId, ChunkVersion, ConfigNum, Ino, OpId, OpenNum, Seq, SessionId, SizeEpoch, Term};
use dfs_proto::units::ChunkIndex;

use crate::core::io::DiskIx;
use crate::core::replica::blocks::Begun;
use crate::core::replica::dedup::{Done, OpTable};
use crate::core::replica::interner::Interner;
use crate::core::replica::pages::{Pages, Record};
use crate::core::replica::primary_state::PrimaryState;
use crate::core::replica::seq_window::SeqWindow;
use crate::core::replica::{MemberState, Origin, Replica};

/// The words of a record before its members. The op table follows the members.
const FIXED_WORDS: usize = 18;
/// The words of a session before its operations, and of each operation.
const SESSION_WORDS: usize = 3;
const OP_WORDS: usize = 3;
const FLAG_BITS: usize = 9;

const STATES: [MemberState; 7] = [
    MemberState::Unconfirmed,
    MemberState::Reconfirming,
    MemberState::Active,
    MemberState::Learner,
    MemberState::Fenced,
    MemberState::Removed,
    MemberState::Failed,
];

#[derive(Debug, Default)]
pub(super) struct Packed {
    pages: Pages,
    members: Interner<Member>,
    sessions: Interner<SessionId>,
    /// Counts registrations. A replica that was packed as active under an earlier one needs a new confirmation.
    registration: u64,
}

/// Returns whether the replica has no work in progress and no state that a record cannot hold.
pub(super) fn can_pack(replica: &Replica) -> bool {
    replica.disk_ops == 0
        && replica.pending.is_empty()
        && replica.applying.is_empty()
        && replica.learner_state.is_none()
        && replica.note.is_none()
        && replica.epoch_before_truncation.is_none()
        && replica.verified().is_none()
        && replica.applied.is_gapless()
        && replica.primary.as_deref().is_none_or(PrimaryState::is_idle)
}

impl Packed {
    pub(super) fn get(&self, chunk: ChunkId) -> Option<Replica> {
        self.pages.get(chunk).map(|record| self.unpack(chunk, &record))
    }

    /// Adds or replaces a replica.
    pub(super) fn insert(&mut self, replica: &Replica) {
        assert!(can_pack(replica), "chunk {} is packed while it is in use", replica.chunk);
        let record = self.pack(replica);
        if let Some(old) = self.pages.insert(replica.chunk, &record) {
            self.release(&old);
        }
    }

    pub(super) fn remove(&mut self, chunk: ChunkId) {
        if let Some(old) = self.pages.remove(chunk) {
            self.release(&old);
        }
    }

    pub(super) fn ascending(&self, first: ChunkId) -> impl Iterator<Item = Replica> {
        self.pages.ascending(first).map(|(chunk, record)| self.unpack(chunk, &record))
    }

    pub(super) fn descending(&self, last: ChunkId) -> impl Iterator<Item = Replica> {
        self.pages.descending(last).map(|(chunk, record)| self.unpack(chunk, &record))
    }

    /// Turns every active replica into a reconfirming one, without visiting it.
    pub(super) fn require_confirmation(&mut self) {
        self.registration += 1;
    }

    /// Removes a session from every op table, without visiting it.
    pub(super) fn end_session(&mut self, session: SessionId) {
        self.sessions.revoke(session);
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.pages.bytes()
    }

    fn pack(&mut self, replica: &Replica) -> Record {
        // No `..`: a new field must be either packed here or excluded by `can_pack`.
        #[rustfmt::skip]
        let Replica {
            chunk: _, disk, has_file, version, config, open_num, finalized, finalized_in, digest, header_due, lossy, size_epoch,
            epoch_before_truncation: _, ino, index, note: _, members, origin, state, withdrawn, learner, suspect_base, goal, is_coded, applied,
            committed, ops, pending: _, applying: _, begun, disk_ops: _, primary, learner_state: _,
        } = replica;
        let (found, same_kernel) = match *origin {
            Origin::Held => (false, false),
            Origin::Found { same_kernel, .. } => (true, same_kernel),
        };
        let flags: [bool; FLAG_BITS] = [
            primary.is_some(),
            found,
            same_kernel,
            *finalized,
            *has_file,
            *header_due,
            *learner,
            *suspect_base,
            *is_coded,
        ];
        let seq = applied.highest().0;
        // The other sequence numbers nearly always equal `seq`.
        let relative = |other: Seq| other.0.wrapping_sub(seq);
        let (last, sent_commit) = primary
            .as_ref()
            .map_or((0, 0), |primary| (relative(primary.last), relative(primary.sent_commit)));
        let state_word = match STATES.iter().position(|known| known == state) {
            Some(_) if *state == MemberState::Active => STATES.len() as u64 + self.registration,
            at => at.expect("every state is listed") as u64,
        };
        let fixed: [u64; FIXED_WORDS] = [
            flags.iter().rev().fold(0, |bits, flag| bits << 1 | u64::from(*flag)),
            state_word,
            disk.0.into(),
            version.0.into(),
            config.0.into(),
            open_num.0.into(),
            finalized_in.0,
            lossy.0.into(),
            size_epoch.0.into(),
            ino.0,
            index.0,
            withdrawn.0.into(),
            seq,
            relative(*committed),
            last,
            sent_commit,
            begun.count(),
            (members.len() as u64) << 8 | u64::from(*goal),
        ];
        let mut words = Vec::with_capacity(2 * FIXED_WORDS);
        words.extend(fixed);
        words.extend(members.iter().map(|member| self.members.acquire(*member)));
        for (session, done, applied) in ops.parts() {
            words.extend([self.sessions.acquire(session), done.0, applied.len() as u64]);
            for (op, at) in applied {
                words.extend([op.0.wrapping_sub(done.0), relative(at.seq), at.size_epoch.0.into()]);
            }
        }
        Record { words, digest: *digest }
    }

    fn unpack(&self, chunk: ChunkId, record: &Record) -> Replica {
        let (fixed, members, sessions) = split(record);
        #[rustfmt::skip]
        let [
            flags, state, disk, version, config, open_num, finalized_in, lossy, size_epoch, ino, index, withdrawn, seq,
            committed, last, sent_commit, begun, goal,
        ] = fixed;
        let flags: [bool; FLAG_BITS] = std::array::from_fn(|bit| flags >> bit & 1 == 1);
        let [
            has_primary_state,
            found,
            same_kernel,
            finalized,
            has_file,
            header_due,
            learner,
            suspect_base,
            is_coded,
        ] = flags;
        let absolute = |relative: u64| Seq(seq.wrapping_add(relative));
        let mut ops = OpTable::default();
        for ([session, done, _], applied) in sessions {
            let Some(session) = self.sessions.get(session) else { continue };
            let op = |&[op, at, epoch]: &[u64; OP_WORDS]| {
                (
                    OpId(done.wrapping_add(op)),
                    Done { seq: absolute(at), size_epoch: SizeEpoch(narrow(epoch)) },
                )
            };
            ops.restore(session, OpId(done), applied.iter().map(op).collect());
        }
        let member = |number: &u64| self.members.get(*number).expect("members are never revoked");
        Replica {
            has_file,
            version: ChunkVersion(narrow(version)),
            config: ConfigNum(narrow(config)),
            open_num: OpenNum(narrow(open_num)),
            finalized,
            finalized_in: Term(finalized_in),
            digest: record.digest,
            header_due,
            lossy: ChunkVersion(narrow(lossy)),
            size_epoch: SizeEpoch(narrow(size_epoch)),
            ino: Ino(ino),
            index: ChunkIndex(index),
            members: members.iter().map(member).collect(),
            origin: if found { Origin::Found { same_kernel, verified: None } } else { Origin::Held },
            state: match state.checked_sub(STATES.len() as u64) {
                Some(registration) if registration == self.registration => MemberState::Active,
                Some(_) => MemberState::Reconfirming,
                None => STATES[narrow::<usize>(state)],
            },
            withdrawn: ConfigNum(narrow(withdrawn)),
            learner,
            suspect_base,
            is_coded,
            goal: narrow(goal & 0xff),
            applied: SeqWindow::starting_at(Seq(seq)),
            committed: absolute(committed),
            ops,
            begun: Begun::after(begun),
            primary: has_primary_state.then(|| {
                Box::new(PrimaryState {
                    sent_commit: absolute(sent_commit),
                    ..PrimaryState::starting_at(absolute(last))
                })
            }),
            ..Replica::empty(chunk, DiskIx(narrow(disk)))
        }
    }

    fn release(&mut self, record: &Record) {
        let (_, members, sessions) = split(record);
        members.iter().for_each(|number| self.members.release(*number));
        sessions.for_each(|([session, ..], _)| self.sessions.release(session));
    }
}

/// A session's number, `done` and count of operations, and those operations.
type SessionWords<'a> = ([u64; SESSION_WORDS], &'a [[u64; OP_WORDS]]);

/// Splits a record into its fixed words, members and sessions.
fn split(record: &Record) -> ([u64; FIXED_WORDS], &[u64], impl Iterator<Item = SessionWords<'_>>) {
    let (fixed, rest) = record.words.split_first_chunk::<FIXED_WORDS>().expect("`pack` wrote them");
    let (members, mut rest) = rest.split_at(narrow(fixed[FIXED_WORDS - 1] >> 8));
    let sessions = std::iter::from_fn(move || {
        let (head, tail) = rest.split_first_chunk::<SESSION_WORDS>()?;
        let ops;
        (ops, rest) = tail.split_at(OP_WORDS * narrow::<usize>(head[2]));
        Some((*head, ops.as_chunks().0))
    });
    (*fixed, members, sessions)
}

fn narrow<T: TryFrom<u64, Error: std::fmt::Debug>>(word: u64) -> T {
    T::try_from(word).expect("`pack` widened it from this type")
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::{BootId, ServerNum};

    use super::*;

    /// Returns a replica whose numbers all differ, with the flags of `bits`.
    fn replica(bits: u32, state: MemberState) -> Replica {
        let flag = |bit: u32| bits >> bit & 1 == 1;
        let mut ops = OpTable::default();
        for (session, op) in [(1, 70), (1, 72), (u64::MAX, u64::MAX - 1)] {
            let done = Done { seq: Seq(op % 23), size_epoch: SizeEpoch(14) };
            ops.insert(SessionId(session), OpId(op), OpId(op - op % 5), done);
        }
        let member = |server: u16| Member { server: ServerNum(server), boot: BootId(u64::MAX - 3) };
        Replica {
            has_file: flag(0),
            finalized: flag(1),
            header_due: flag(2),
            learner: flag(3),
            suspect_base: flag(4),
            digest: flag(5).then_some(u128::MAX - 1),
            origin: if flag(6) {
                Origin::Found { same_kernel: flag(7), verified: None }
            } else {
                Origin::Held
            },
            primary: flag(8).then(|| {
                Box::new(PrimaryState { sent_commit: Seq(0), ..PrimaryState::starting_at(Seq(33)) })
            }),
            version: ChunkVersion(u32::MAX),
            config: ConfigNum(3),
            open_num: OpenNum(4),
            finalized_in: Term(5),
            lossy: ChunkVersion(6),
            size_epoch: SizeEpoch(7),
            ino: Ino(u64::MAX),
            index: ChunkIndex(9),
            members: [2, 9, 1].map(member).into(),
            state,
            withdrawn: ConfigNum(10),
            goal: 255,
            applied: SeqWindow::starting_at(Seq(31)),
            committed: Seq(30),
            ops,
            begun: Begun::after(12),
            ..Replica::empty(ChunkId(bits.into()), DiskIx(13))
        }
    }

    #[test]
    fn every_field_survives_packing() {
        let mut packed = Packed::default();
        for state in STATES {
            for bits in 0..512 {
                let replica = replica(bits, state);
                packed.insert(&replica);
                assert_eq!(format!("{:?}", packed.get(replica.chunk).unwrap()), format!("{replica:?}"));
            }
        }
    }

    #[test]
    fn registrations_and_ended_sessions_reach_packed_replicas() {
        let mut packed = Packed::default();
        packed.insert(&replica(1, MemberState::Active));
        packed.insert(&replica(2, MemberState::Fenced));
        packed.require_confirmation();
        packed.end_session(SessionId(1));
        packed.insert(&replica(3, MemberState::Active));
        let states: Vec<_> = packed.ascending(ChunkId(0)).map(|replica| replica.state).collect();
        assert_eq!(states, [MemberState::Reconfirming, MemberState::Fenced, MemberState::Active]);
        assert!(packed.get(ChunkId(1)).unwrap().ops.sessions().eq([SessionId(u64::MAX)]));
    }
}

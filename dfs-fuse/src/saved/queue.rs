//! A ring of the changes that have returned to their applications, and that the master has not applied yet.
//!
//! A record is the change's number, its length in bytes, and those bytes padded to whole words. The head moves only after a record is
//! complete. The client's queue serializes all calls.

use std::sync::atomic::{AtomicU64, Ordering};

use dfs_client::SavedQueue;
use dfs_proto::ids::{LogIndex, RequestId, Term};

use super::{QUEUE_AT, RECORDS_AT, Saved, Word};

/// The size of the ring, in words.
const RING: u64 = ((RECORDS_AT - QUEUE_AT) / 8) as u64;
const HEADER_WORDS: u64 = 2;

impl Saved {
    fn queue_word(&self, position: u64) -> &AtomicU64 {
        &self.words()[QUEUE_AT / 8 + usize::try_from(position % RING).unwrap_or(0)]
    }

    /// Returns the number and the length of the record at `position`, and the position of the next one.
    fn queue_record(&self, position: u64) -> (u64, u64, u64) {
        let [number, len] = [0, 1].map(|nth| self.queue_word(position + nth).load(Ordering::Relaxed));
        (number, len, position + HEADER_WORDS + len.div_ceil(8))
    }

    fn queue_words_used(&self) -> u64 {
        self.get(Word::QueueHead) - self.get(Word::QueueTail)
    }

    /// Returns whether the ring is under half full. The rest is for changes that are already admitted, and for new versions of records.
    fn queue_has_room(&self) -> bool {
        self.queue_words_used() < RING / 2
    }

    /// See [`dfs_client::Upcalls::change_queued`].
    pub(crate) fn queue_change(&self, number: u64, bytes: &[u8]) -> bool {
        let len = bytes.len() as u64;
        if self.queue_words_used() + HEADER_WORDS + len.div_ceil(8) <= RING {
            let word_of = |part: &[u8]| {
                let mut word = [0; 8];
                word[..part.len()].copy_from_slice(part);
                u64::from_le_bytes(word)
            };
            let head = self.get(Word::QueueHead);
            let words = [number, len].into_iter().chain(bytes.chunks(8).map(word_of));
            for (position, word) in (head..).zip(words) {
                self.queue_word(position).store(word, Ordering::Relaxed);
            }
            self.set(Word::QueueHead, self.queue_record(head).2);
        }
        self.word(Word::QueueLast).fetch_max(number, Ordering::AcqRel);
        self.queue_has_room()
    }

    /// See [`dfs_client::Upcalls::changes_sent`].
    pub(crate) fn note_changes_sent(&self, number: u64, request: RequestId) {
        if (self.get(Word::QueueSent), self.get(Word::QueueRequest)) == (number, request.0) {
            return;
        }
        // In this order, a crash never leaves a batch under the id of another.
        self.set(Word::QueueSent, 0);
        self.set(Word::QueueRequest, request.0);
        self.set(Word::QueueSent, number);
    }

    /// See [`dfs_client::Upcalls::changes_follow`].
    pub(crate) fn note_log_seen(&self, term: Term, index: LogIndex) {
        // With the earlier term, the new index would look as if it had been replaced.
        self.set(Word::QueueSeenTerm, term.0);
        self.set(Word::QueueSeenIndex, index.0);
    }

    /// See [`dfs_client::Upcalls::changes_resolved`].
    pub(crate) fn resolve_changes(&self, number: u64) -> bool {
        self.set(Word::QueueResolved, number);
        let (mut tail, head) = (self.get(Word::QueueTail), self.get(Word::QueueHead));
        while tail < head && self.queue_record(tail).0 <= number {
            tail = self.queue_record(tail).2;
        }
        self.set(Word::QueueTail, tail);
        self.queue_has_room()
    }

    /// Returns a predecessor's queue.
    pub(crate) fn queue(&self) -> SavedQueue {
        let (mut position, mut changes) = (self.get(Word::QueueTail), Vec::new());
        while position < self.get(Word::QueueHead) {
            let (number, len, next) = self.queue_record(position);
            let words = (position + HEADER_WORDS..next).map(|at| self.queue_word(at).load(Ordering::Relaxed));
            let bytes = (0..len).zip(words.flat_map(u64::to_le_bytes)).map(|(_, byte)| byte);
            changes.push((number, bytes.collect()));
            position = next;
        }
        SavedQueue {
            resolved: self.get(Word::QueueResolved),
            sent: self.get(Word::QueueSent),
            last: self.get(Word::QueueLast),
            request: RequestId(self.get(Word::QueueRequest)),
            seen: (Term(self.get(Word::QueueSeenTerm)), LogIndex(self.get(Word::QueueSeenIndex))),
            changes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::successor;
    use super::*;

    #[test]
    fn successor_finds_the_unresolved_changes_after_the_ring_has_wrapped() {
        let saved = Saved::create(true).unwrap();
        let bytes = |number: u64| vec![number.to_le_bytes()[0]; 1000 + usize::try_from(number % 9).unwrap()];
        for number in 1..=5000 {
            assert!(saved.queue_change(number, &bytes(number)));
            saved.resolve_changes(number.saturating_sub(2));
        }
        saved.note_changes_sent(4999, RequestId(7));
        let seen = (Term(2), LogIndex(9));
        saved.note_log_seen(seen.0, seen.1);
        let changes = vec![(4999, bytes(4999)), (5000, bytes(5000))];
        let expected =
            SavedQueue { resolved: 4998, sent: 4999, last: 5000, request: RequestId(7), seen, changes };
        assert_eq!(successor(&saved).queue(), expected);
    }

    #[test]
    fn full_ring_overwrites_nothing_and_shows_what_is_missing() {
        let saved = Saved::create(true).unwrap();
        let has_room = [1, 2, 3].map(|number| saved.queue_change(number, &vec![1; 400 << 10]));
        assert_eq!(has_room, [true, false, false]);
        let queue = successor(&saved).queue();
        assert_eq!((queue.changes.len(), queue.last), (2, 3));
        assert!(saved.resolve_changes(1));
    }
}

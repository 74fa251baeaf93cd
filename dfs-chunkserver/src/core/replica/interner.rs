//! Small numbers for the values that many packed replicas share: members and sessions.
//!
//! Numbers are reference-counted and reused, so the table holds only values that some replica names.

use std::collections::BTreeMap;

#[derive(Debug)]
pub(super) struct Interner<T> {
    numbers: BTreeMap<T, usize>,
    /// The value of each number, unless it was revoked, and the references to it.
    slots: Vec<(Option<T>, u64)>,
    free: Vec<usize>,
}

impl<T> Default for Interner<T> {
    fn default() -> Interner<T> {
        Interner { numbers: BTreeMap::new(), slots: Vec::new(), free: Vec::new() }
    }
}

impl<T: Copy + Ord> Interner<T> {
    /// Adds a reference to the value, and returns its number.
    pub(super) fn acquire(&mut self, value: T) -> u64 {
        let number = *self.numbers.entry(value).or_insert_with(|| {
            self.free.pop().unwrap_or_else(|| {
                self.slots.push((None, 0));
                self.slots.len() - 1
            })
        });
        let slot = &mut self.slots[number];
        *slot = (Some(value), slot.1 + 1);
        number as u64
    }

    pub(super) fn release(&mut self, number: u64) {
        let (value, references) = &mut self.slots[index(number)];
        *references = references.checked_sub(1).expect("each release follows an acquire");
        if *references == 0 {
            if let Some(value) = value.take() {
                self.numbers.remove(&value);
            }
            self.free.push(index(number));
        }
    }

    /// Returns the value of a number, or `None` if it was revoked.
    pub(super) fn get(&self, number: u64) -> Option<T> {
        self.slots[index(number)].0
    }

    /// Makes all existing references to the value resolve to `None`.
    pub(super) fn revoke(&mut self, value: T) {
        if let Some(number) = self.numbers.remove(&value) {
            self.slots[number].0 = None;
        }
    }
}

fn index(number: u64) -> usize {
    usize::try_from(number).expect("it was made from a usize")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_is_reused_only_after_its_last_release() {
        let mut names = Interner::default();
        assert_eq!(['a', 'a', 'b'].map(|value| names.acquire(value)), [0, 0, 1]);
        names.revoke('a');
        names.release(0);
        assert_eq!((names.acquire('a'), names.get(0), names.get(2)), (2, None, Some('a')));
        names.release(0);
        assert_eq!((names.acquire('c'), names.get(0), names.get(2)), (0, Some('c'), Some('a')));
    }
}

//! The snapshot oracle: a snapshot shows all programs' files as they were at one instant between its request and its reply.
//!
//! Each program changes the files of its own directory, one atomic step at a time, so the directory passes through a known
//! sequence of states. A single instant implies causal order: no step is included without all steps that returned before it
//! began, on whichever client.
//!
//! A step is confirmed by a later fsync. The fault model allows the loss of unconfirmed steps, so a directory is not judged
//! from the first of them on.

use std::collections::BTreeMap;
use std::ops::Range;

use super::Tick;
use super::stamp::Stamp;

const NEVER: Tick = Tick(u64::MAX);

/// A file whose sectors are numbered records or zeros.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Contents {
    pub sectors: u64,
    pub records: BTreeMap<u64, Stamp>,
}

/// A directory's files by name.
pub type Files = BTreeMap<String, Contents>;

#[derive(Debug)]
struct Step {
    during: Range<Tick>,
    after: Files,
}

/// The history of one program's directory, which starts empty.
#[derive(Debug, Default)]
pub struct Track {
    steps: Vec<Step>,
    confirmed: usize,
}

impl Track {
    /// Records the start of a step that leads to `after`.
    pub fn begin(&mut self, at: Tick, after: Files) {
        self.steps.push(Step { during: at..NEVER, after });
    }

    /// Records that the last step succeeded.
    pub fn returned(&mut self, at: Tick) {
        if let Some(step) = self.steps.last_mut() {
            step.during.end = at;
        }
    }

    /// Records that no step so far was lost.
    pub fn confirm(&mut self) {
        self.confirmed = self.steps.len();
    }

    #[must_use]
    pub fn is_confirmed(&self) -> bool {
        self.confirmed == self.steps.len()
    }

    /// Returns the periods in which the directory may have held `found`.
    fn periods(&self, found: &Files) -> Vec<Range<Tick>> {
        let empty = Files::new();
        let states = self.steps[..self.confirmed].iter().map(|step| (step.during.start, &step.after));
        let states = [(Tick(0), &empty)].into_iter().chain(states);
        let ends = self.steps.iter().map(|step| step.during.end).chain([NEVER]);
        let matching = states.zip(ends).filter(|((_, state), _)| *state == found);
        let unjudged = self.steps.get(self.confirmed).map(|step| step.during.start..NEVER);
        matching.map(|((start, _), end)| start..end).chain(unjudged).collect()
    }
}

/// Checks a snapshot that was requested and acknowledged at the ends of `during`. `found` has each directory's name,
/// its history and its files in the snapshot. Describes the violation, if any.
#[must_use]
pub fn check(during: &Range<Tick>, found: &[(&str, &Track, Files)]) -> Option<String> {
    let mut all = Vec::new();
    for (name, track, files) in found {
        let periods = track.periods(files);
        if !periods.iter().any(|period| period.start < during.end && during.start < period.end) {
            return Some(format!("taken during {during:?}, {name} has its state of {periods:?}: {files:?}"));
        }
        all.push((name, periods));
    }
    let starts = all.iter().flat_map(|(_, periods)| periods.iter().map(|period| period.start));
    let mut instants = starts.chain([during.start]).filter(|instant| during.contains(instant));
    let fits = |at: Tick| all.iter().all(|(_, periods)| periods.iter().any(|period| period.contains(&at)));
    (!instants.any(fits)).then(|| format!("taken during {during:?}, it shows no single instant: {all:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sized(sectors: u64) -> Files {
        [("f".to_owned(), Contents { sectors, ..Contents::default() })].into()
    }

    /// Returns a confirmed track whose nth step gives its file n sectors.
    fn track(steps: &[Range<u64>]) -> Track {
        let mut track = Track::default();
        for (sectors, step) in (1..).zip(steps) {
            track.begin(Tick(step.start), sized(sectors));
            track.returned(Tick(step.end));
        }
        track.confirm();
        track
    }

    #[test]
    fn snapshot_has_earlier_steps_may_have_concurrent_ones_and_lacks_later_ones() {
        let track = track(&[1..2, 3..4, 6..7, 9..10]);
        let fits = |sectors| check(&(Tick(5)..Tick(8)), &[("a", &track, sized(sectors))]).is_none();
        assert_eq!([1, 2, 3, 4, 5].map(fits), [false, true, true, false, false]);
    }

    #[test]
    fn effect_needs_its_cause_on_another_client() {
        let (cause, effect) = (track(&[1..2, 6..7]), track(&[3..4, 8..9]));
        let fits = |(a, b)| {
            check(&(Tick(5)..Tick(10)), &[("a", &cause, sized(a)), ("b", &effect, sized(b))]).is_none()
        };
        assert_eq!([(1, 1), (2, 1), (2, 2), (1, 2)].map(fits), [true, true, true, false]);
    }

    #[test]
    fn only_snapshots_before_an_unconfirmed_step_are_judged() {
        let mut track = track(&[1..2, 3..4]);
        track.begin(Tick(7), sized(3));
        assert!(check(&(Tick(5)..Tick(6)), &[("a", &track, sized(9))]).is_some());
        assert!(check(&(Tick(5)..Tick(8)), &[("a", &track, sized(9))]).is_none());
    }
}

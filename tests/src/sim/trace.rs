//! The trace of a run. A hash over all events lets runs be compared. When a run is repeated to explain a violation, the
//! trace also keeps the last events as text.

use std::collections::VecDeque;

/// The number of lines kept, enough to show the cause of a violation.
const LINES_MAX: usize = 20_000;

/// The trace of one run.
#[derive(Debug, Default)]
pub struct Trace {
    hash: u64,
    events: u64,
    lines: Option<VecDeque<(u64, String)>>,
    /// Print each line at once as well.
    echo: bool,
}

impl Trace {
    /// Creates a trace. Text is optional, because formatting it costs more than the simulation.
    #[must_use]
    pub fn new(text: bool, echo: bool) -> Trace {
        Trace { hash: 0x6a09_e667_f3bc_c908, events: 0, lines: text.then(VecDeque::new), echo }
    }

    /// Records an event. `numbers` identify it in the hash.
    pub fn event(&mut self, now_us: u64, numbers: [u64; 3], text: impl FnOnce() -> String) {
        self.events += 1;
        for number in [now_us, numbers[0], numbers[1], numbers[2]] {
            self.hash = (self.hash ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
        }
        if let Some(lines) = &mut self.lines {
            let text = text();
            if self.echo {
                println!("{:>10.3} ms  {text}", micros_as_ms(now_us));
            }
            if lines.len() == LINES_MAX {
                lines.pop_front();
            }
            lines.push_back((now_us, text));
        }
    }

    /// Returns whether the trace keeps text.
    #[must_use]
    pub fn has_text(&self) -> bool {
        self.lines.is_some()
    }

    #[must_use]
    pub fn hash(&self) -> u64 {
        self.hash ^ self.events
    }

    #[must_use]
    pub fn events(&self) -> u64 {
        self.events
    }

    /// Returns up to `most` of the last lines.
    #[must_use]
    pub fn tail(&self, most: usize) -> Vec<String> {
        let Some(lines) = &self.lines else { return Vec::new() };
        let from = lines.len().saturating_sub(most);
        lines.range(from..).map(|(at, text)| format!("{:>10.3} ms  {text}", micros_as_ms(*at))).collect()
    }
}

fn micros_as_ms(us: u64) -> f64 {
    // An f64 is exact for times far longer than any run.
    std::time::Duration::from_micros(us).as_secs_f64() * 1000.0
}

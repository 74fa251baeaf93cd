//! Hashes passwords with Argon2id, and limits the rate of guesses.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use argon2::Argon2;
use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher, PasswordVerifier};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use unicode_normalization::UnicodeNormalization;

use crate::secret;

pub const LENGTH_MAX: usize = 1024;
/// Failed attempts within [`WINDOW`] after which one account or link refuses further ones.
const FAILURES_PER_SUBJECT: u32 = 10;
/// Failed attempts within `WINDOW` after which one client address is refused. Several users can share an address.
const FAILURES_PER_ADDRESS: u32 = 50;
const WINDOW: Duration = Duration::from_secs(60);
const COUNTERS_MAX: usize = 65_536;
/// Each hash takes 19 MiB and a core.
const HASHING_MAX: usize = 2;
/// Attempts that may wait for their turn.
const WAITING_MAX: usize = 64;

/// Returns a salted hash in PHC format. Blocks for tens of milliseconds.
pub fn hash(password: &str) -> String {
    hash_exactly(&composed(password))
}

/// Returns the form NFC, because keyboards and editors differ in how they encode an accented letter.
fn composed(password: &str) -> String {
    password.nfc().collect()
}

fn hash_exactly(password: &str) -> String {
    Argon2::default()
        .hash_password_with_salt(password.as_bytes(), &secret::random::<16>())
        .expect("the default parameters and a salt of 16 bytes are valid")
        .to_string()
}

fn matches(password: &str, stored: Option<&str>) -> bool {
    let composed = composed(password);
    // Hashes of 0.5.0 and earlier are of the password as it was given.
    matches_exactly(&composed, stored) || (composed != password && matches_exactly(password, stored))
}

fn matches_exactly(password: &str, stored: Option<&str>) -> bool {
    match stored.and_then(|stored| PasswordHash::new(stored).ok()) {
        Some(stored) => Argon2::default().verify_password(password.as_bytes(), &stored).is_ok(),
        None => {
            // Takes as long as a check, so that the delay does not reveal which accounts exist.
            std::hint::black_box(hash_exactly(password));
            false
        }
    }
}

/// Too many attempts. Holds the time after which to retry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Throttled(pub Duration);

/// Runs Argon2 for requests, within the limits of one gateway.
#[derive(Debug)]
pub struct Passwords {
    /// The end of the window and the attempts in it, by subject and by address.
    attempts: Mutex<HashMap<String, (Instant, u32)>>,
    waiting: Semaphore,
    hashing: Arc<Semaphore>,
}

impl Default for Passwords {
    fn default() -> Passwords {
        Passwords::new()
    }
}

impl Passwords {
    pub fn new() -> Passwords {
        Passwords {
            attempts: Mutex::default(),
            waiting: Semaphore::new(WAITING_MAX),
            hashing: Arc::new(Semaphore::new(HASHING_MAX)),
        }
    }

    /// Checks a password against a stored hash. `subject` names the account or link, whether or not it exists.
    pub async fn verify(
        &self,
        subject: &str,
        from: IpAddr,
        password: &str,
        stored: Option<&str>,
    ) -> Result<bool, Throttled> {
        let counters =
            [(secret::digest(subject), FAILURES_PER_SUBJECT), (from.to_string(), FAILURES_PER_ADDRESS)];
        // Counted in advance, so that concurrent guesses cannot exceed the limit.
        self.count(&counters)?;
        if password.len() > LENGTH_MAX {
            return Ok(false);
        }
        let (password, stored) = (password.to_owned(), stored.map(str::to_owned));
        let is_right = self.run(move || matches(&password, stored.as_deref())).await;
        if is_right != Ok(false) {
            let mut attempts = self.attempts.lock();
            for (key, _) in &counters {
                attempts.entry(key.clone()).and_modify(|(_, count)| *count = count.saturating_sub(1));
            }
        }
        is_right
    }

    /// Like [`hash`], but does not block the runtime.
    pub async fn hash(&self, password: &str) -> Result<String, Throttled> {
        let password = password.to_owned();
        self.run(move || hash(&password)).await
    }

    fn count(&self, counters: &[(String, u32)]) -> Result<(), Throttled> {
        let (now, mut attempts) = (Instant::now(), self.attempts.lock());
        if attempts.len() >= COUNTERS_MAX {
            attempts.retain(|_, (end, _)| now < *end);
            if attempts.len() >= COUNTERS_MAX {
                return Err(Throttled(WINDOW));
            }
        }
        for (key, limit) in counters {
            match attempts.get(key) {
                Some((end, _)) if *end <= now => drop(attempts.remove(key)),
                Some((end, count)) if count >= limit => return Err(Throttled(*end - now)),
                _ => {}
            }
        }
        for (key, _) in counters {
            attempts.entry(key.clone()).or_insert((now + WINDOW, 0)).1 += 1;
        }
        Ok(())
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Throttled> {
        let busy = Throttled(Duration::from_secs(1));
        let _waiting = self.waiting.try_acquire().map_err(|_| busy)?;
        let turn = Arc::clone(&self.hashing).acquire_owned().await.map_err(|_| busy)?;
        // The thread keeps the turn even if the request is cancelled.
        tokio::task::spawn_blocking(move || (work(), turn).0).await.map_err(|_| busy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_hash_of_a_decomposed_password_still_matches() {
        let stored = hash_exactly("cafe\u{301}");
        assert!(matches("cafe\u{301}", Some(&stored)) && !matches("cafe", Some(&stored)));
    }

    #[tokio::test(start_paused = true)]
    async fn failures_block_one_subject_until_the_window_ends() {
        let (passwords, from, stored) = (Passwords::new(), IpAddr::from([127, 0, 0, 1]), hash("right"));
        let check = |subject, password| passwords.verify(subject, from, password, Some(&stored));
        for _ in 1..FAILURES_PER_SUBJECT {
            assert_eq!(check("a", "wrong").await, Ok(false));
        }
        assert_eq!(check("a", "right").await, Ok(true));
        assert_eq!(check("a", "wrong").await, Ok(false));
        assert!(check("a", "right").await.is_err());
        assert_eq!(check("b", "right").await, Ok(true));
        tokio::time::advance(WINDOW).await;
        assert_eq!(check("a", "right").await, Ok(true));
    }
}

//! Converts between the policy's thresholds and their operator-facing option syntax.

use std::str::FromStr;

use dfs_proto::admin::Policy;

use super::{BadThreshold, CopyBudget, Thresholds};

/// Parses an option, or returns `old` if it is not given.
fn parse_or<T: FromStr<Err = BadThreshold>>(text: Option<&str>, old: T) -> Result<T, String> {
    text.map_or(Ok(old), str::parse).map_err(|bad| bad.to_string())
}

impl Thresholds {
    /// Returns the thresholds with an operator's changes applied.
    ///
    /// # Errors
    /// A message, if a value is invalid or the values contradict each other.
    pub fn changed_by(self, change: &Policy) -> Result<Thresholds, String> {
        let replicas = |wanted: u64| usize::try_from(wanted).unwrap_or(usize::MAX);
        let new = Thresholds {
            max: parse_or(change.max_threshold.as_deref(), self.max)?,
            min: parse_or(change.min_threshold.as_deref(), self.min)?,
            max_replicas: change.max_replicas.map_or(self.max_replicas, replicas),
            raise_after_ms: change.raise_after_ms.unwrap_or(self.raise_after_ms),
            lower_after_ms: change.lower_after_ms.unwrap_or(self.lower_after_ms),
            cooldown_ms: change.cooldown_ms.unwrap_or(self.cooldown_ms),
            budget: parse_or(change.replication_budget.as_deref(), self.budget)?,
            surplus_permille: change.surplus_permille.unwrap_or(self.surplus_permille),
        };
        new.check().map_err(|bad| bad.to_string())?;
        Ok(new)
    }

    /// Returns every option in the syntax that an operator uses.
    #[must_use]
    pub fn as_written(&self) -> Policy {
        let budget = match self.budget {
            CopyBudget::Auto => "auto".to_owned(),
            CopyBudget::PerSecond(bytes) => bytes.to_string(),
        };
        Policy {
            max_threshold: Some(self.max.to_string()),
            min_threshold: Some(self.min.to_string()),
            max_replicas: Some(self.max_replicas as u64),
            replication_budget: Some(budget),
            raise_after_ms: Some(self.raise_after_ms),
            lower_after_ms: Some(self.lower_after_ms),
            cooldown_ms: Some(self.cooldown_ms),
            surplus_permille: Some(self.surplus_permille),
            hot_class: None,
        }
    }
}

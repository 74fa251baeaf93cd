//! Validates the storage settings that an operator or a file's owner sets.

use std::collections::BTreeSet;

use dfs_proto::admin::{SetStorage, Setting, Settings};

use crate::core::{Core, placement};

impl Core {
    /// Returns why the settings are refused. A recursive change is checked against the servers only at its start.
    pub(super) fn refuse_settings(&self, request: &SetStorage) -> Option<String> {
        let changed = Settings::default().changed_by(&request.changes);
        let classes = changed.class.iter().chain(changed.cold.iter().flat_map(|cold| &cold.class));
        if let Some(why) = classes.filter_map(|class| self.refuse_class(class)).next() {
            return Some(why);
        }
        if let Some(cold) = &changed.cold {
            if let Err(why) = cold.code.check() {
                return Some(format!("{} is invalid: {why}", cold.code));
            }
            if let Some(why) = self.lacks_hosts(cold.code).filter(|_| request.below.is_none()) {
                return Some(why);
            }
        }
        let code = self.state.settings_at(request.ino).changed_by(&request.changes).cold?.code;
        let goal = self.goal_after(request);
        let is_changed =
            request.goal.is_some() || request.changes.iter().any(|change| matches!(change, Setting::Cold(_)));
        (is_changed && request.below.is_none() && !code.protects_like(goal)).then(|| {
            let m = code.parity;
            format!(
                "{code} survives {m} lost {}, and a goal of {goal} survives {}; use a goal of at most {}, more parity, or --cold off",
                if m == 1 { "server" } else { "servers" },
                goal - 1,
                m + 1
            )
        })
    }

    fn goal_after(&self, request: &SetStorage) -> usize {
        let own = |goal: dfs_proto::admin::Goal| goal.goal.map_or(self.state.goal(), usize::from);
        request.goal.map_or_else(|| self.state.goal_at(request.ino), own)
    }

    /// Returns notes on the consequences of accepted settings.
    pub(super) fn notes_on_settings(&self, request: &SetStorage) -> Vec<String> {
        let changed = Settings::default().changed_by(&request.changes);
        let hosts_of = |class: &str| {
            let of_class = self.cluster.candidates().iter().filter(|it| it.class.as_deref() == Some(class));
            of_class.map(|candidate| &candidate.host).collect::<BTreeSet<_>>().len()
        };
        let too_small = |class: &str, needed: usize, pieces: &str| {
            let hosts = hosts_of(class);
            (hosts < needed).then(|| format!("class {class} is on {hosts} of the {needed} hosts needed, so some {pieces} will be outside it"))
        };
        let mut notes = Vec::new();
        notes.extend(
            changed.class.as_deref().and_then(|class| too_small(class, self.goal_after(request), "replicas")),
        );
        if let Some(cold) = &changed.cold {
            let (code, width) = (cold.code, usize::from(cold.code.width()));
            notes.extend(cold.class.as_deref().and_then(|class| too_small(class, width, "fragments")));
            if placement::takers(self.cluster.candidates()).1 == width {
                notes.push(format!("{code} uses all {width} hosts, so a lost host's fragments cannot be repaired until it is replaced"));
            }
            if !placement::survives_a_rack(self.cluster.candidates(), code) {
                notes.push(format!("{code} puts more than {} fragments into one rack, so cold data is unavailable while that rack is down", code.parity));
            }
        }
        notes
    }
}

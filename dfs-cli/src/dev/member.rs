//! The names of a dev cluster's processes.

use std::fmt;
use std::str::FromStr;

/// A process of a dev cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Member {
    /// The master of a cluster that has only one.
    Master,
    /// A master of a group, counted from 1.
    GroupMaster(u16),
    Server(u16),
    Mount,
    Gateway,
}

/// A process as the command line names it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Selector {
    Named(Member),
    /// The master that currently leads.
    Leader,
}

impl Member {
    pub(crate) fn is_master(self) -> bool {
        matches!(self, Member::Master | Member::GroupMaster(_))
    }
}

impl FromStr for Selector {
    type Err = String;

    fn from_str(text: &str) -> Result<Selector, String> {
        let number = |prefix| text.strip_prefix(prefix).and_then(|n: &str| n.parse().ok()).filter(|n| *n > 0);
        let member = match text {
            "leader" => return Ok(Selector::Leader),
            "master" => Some(Member::Master),
            "mount" => Some(Member::Mount),
            "gateway" => Some(Member::Gateway),
            _ => number("cs").map(Member::Server).or_else(|| number("master").map(Member::GroupMaster)),
        };
        member.map(Selector::Named).ok_or_else(|| {
            format!("{text:?}: expected master, master1, master2, ..., leader, mount, gateway, cs1, cs2, ...")
        })
    }
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Member::Master => f.write_str("master"),
            Member::GroupMaster(n) => write!(f, "master{n}"),
            Member::Server(n) => write!(f, "cs{n}"),
            Member::Mount => f.write_str("mount"),
            Member::Gateway => f.write_str("gateway"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_have_names() {
        for text in ["master", "master1", "master5", "cs1", "cs12", "mount", "gateway"] {
            assert!(
                matches!(text.parse(), Ok(Selector::Named(member)) if member.to_string() == text),
                "{text}"
            );
        }
        assert_eq!("leader".parse(), Ok(Selector::Leader));
        for text in ["", "cs", "cs0", "csx", "Master", "master0", "leader1"] {
            assert!(text.parse::<Selector>().is_err(), "{text}");
        }
    }
}

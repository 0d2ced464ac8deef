//! `[recovery]`: the parts that an operator leaves out, because a bug stops them at every start.

use warren_broker::ids::{GroupId, METADATA_GROUP};

use super::ConfigError;
use super::section::{Section, TextForm};

const QUEUE: TextForm<String> = TextForm {
    allowed: "a queue and its vhost such as \"orders@/\"",
    parse: |text| text.contains('@').then(|| text.to_owned()),
};

const GROUP: TextForm<GroupId> = TextForm {
    allowed: "the number of a Raft group as a string, such as \"3\"",
    parse: |text| text.parse().ok().filter(|group| *group != METADATA_GROUP),
};

const ENTRY: TextForm<(GroupId, u64)> = TextForm {
    allowed: "a Raft group and the index of a log entry, such as \"3:1207\"",
    parse: |text| text.split_once(':').and_then(|(group, index)| group.parse().ok().zip(index.parse().ok())),
};

/// Queues, groups and entries that the node starts without.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovery {
    without_queues: Vec<String>,
    without_groups: Vec<GroupId>,
    skip_entries: Vec<(GroupId, u64)>,
}

impl Recovery {
    pub(super) fn read(section: &Section<'_>) -> Result<Self, ConfigError> {
        Ok(Self {
            without_queues: section.parse_list("without_queues", &QUEUE)?,
            without_groups: section.parse_list("without_groups", &GROUP)?,
            skip_entries: section.parse_list("skip_entries", &ENTRY)?,
        })
    }

    #[must_use]
    pub fn is_without_queue(&self, vhost: &str, name: &str) -> bool {
        self.without_queues.iter().any(|text| names_queue(text, vhost, name))
    }

    /// Returns the items of `without_queues` that name none of these queues, which are given by vhost and name.
    #[must_use]
    pub fn unknown_queues<'q>(
        &self,
        queues: &(impl Iterator<Item = (&'q str, &'q str)> + Clone),
    ) -> Vec<&str> {
        let is_unknown = |text: &&str| !queues.clone().any(|(vhost, name)| names_queue(text, vhost, name));
        self.without_queues.iter().map(String::as_str).filter(is_unknown).collect()
    }

    #[must_use]
    pub fn is_without_group(&self, group: GroupId) -> bool {
        self.without_groups.contains(&group)
    }

    /// Returns the indexes of the entries that count as empty.
    #[must_use]
    pub fn skipped_entries(&self, group: GroupId) -> Vec<u64> {
        self.skip_entries.iter().filter(|(other, _)| *other == group).map(|(_, index)| *index).collect()
    }
}

fn names_queue(text: &str, vhost: &str, name: &str) -> bool {
    text.strip_prefix(name).and_then(|rest| rest.strip_prefix('@')) == Some(vhost)
}

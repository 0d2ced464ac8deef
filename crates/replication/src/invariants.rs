//! The invariants of a member, which hold whenever it has handed out its work. Only builds with debug assertions check
//! them, as the simulation does.

use raft::StateRole;

use super::damage::Damage;
use super::group::{Group, Role};
use super::work::Work;

impl Work {
    pub(super) fn check_invariants(&self, group: &Group) {
        let (raft, entries) = (&group.raw.raft, &group.raw.store().entries);
        entries.check_invariants();
        group.log_writer.check_invariants();
        assert_eq!(raft.raft_log.last_index(), entries.last_index(), "each entry must have its record");
        assert!(group.commit() <= entries.last_index(), "a committed entry must not be removed");
        // See `Group::emit_diverged_entries`.
        let emitted_max =
            if group.damage() == Damage::Diverged { entries.last_index() } else { group.commit() };
        assert!(group.emitter.emittable() <= emitted_max, "only committed entries may be emitted");
        assert!(group.log_writer.has_written_vote(raft.term, raft.vote), "term and vote must be written");
        if let Role::Leader { term } = group.role {
            assert_eq!((raft.state, raft.term), (StateRole::Leader, term), "a former leader must not serve");
            assert_eq!(entries.term(group.commit()), Some(term), "a leader must have a commit in its term");
        }
        assert!(self.appends.is_sorted_by(|a, b| a.index < b.index), "records must be appended in order");
        assert!(self.committed.is_sorted_by(|a, b| a.index + 1 == b.index), "no entry may be skipped");
        let last = self.committed.last().map_or(0, |entry| entry.index);
        assert!(last <= emitted_max, "only committed entries may be applied");
    }
}

"""Disk-loss detection: keeps a voter whose disk was emptied or rolled back out of every quorum.

Raft assumes that a server never forgets a vote or an acknowledged entry. A server that has lost its
disk, or runs on an older copy of it, breaks that assumption and could make the cluster lose
committed entries. hashicorp/raft does not detect this.

- `incarnations` stores the identity and history of data directories. `Core` holds this state.
- `readmission_proof` shows that a rebuilt voter was added again, to servers that missed that.
- `voters` is the leader's side: it decides which voters count toward a quorum.
- `leader_records` is a follower's side of AppendEntries, and `votes` has the checks in elections.
- `rollback_check` is the affected server's side: it learns from its peers that it was rolled back.
- `startup_probe` makes a sole voter ask the configured servers before it leads alone.
- `first_election` keeps servers that were wiped and bootstrapped again from outvoting a survivor.
- `commit_history` and `lost_writes` handle a rollback that was not detected in time: a server that
  still has the lost entries saves them and reports the loss.
"""

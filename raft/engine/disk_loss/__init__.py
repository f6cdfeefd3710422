"""Disk-loss detection: a voter whose disk was emptied or rolled back must not count.

Raft assumes that a server never forgets a vote or an acknowledged entry. A server that has lost its
disk, or runs on an older copy of it, breaks that assumption and could make the cluster lose
committed entries. hashicorp/raft does not detect this.

- `incarnations` has the stored records, which `Core` holds.
- `voters` is the leader's side: it decides which voters count towards a quorum.
- `rollback_check` is the affected server's side: it learns from its peers that it was rolled back.
- `startup_probe` covers a sole voter, which asks the configured servers before it leads alone.
"""

"""The paragraphs that end the commands' `--help`: facts that concern only one command."""

_REFUSALS = (
    "The leader refuses a change that would stop the cluster, or if the wrong server answers at the"
    " address. It also refuses a new address for a server that still runs at its old one. A refusal"
    " changes nothing. `raft doctor` lists the changes that wait for a server to answer."
)

DETAILS = {
    "status": "LAST CONTACT is the time since a server last answered the leader. PROBLEM labels a"
    " finding at the end of the output. A voter with a failed disk or a blocked port does not count"
    " as a spare. Most values come from the leader, and are unknown (null in JSON) if this host"
    " reaches none, or if the leader serves no socket. Above ten servers, non-voters are summed up,"
    " except with --json, where each of `servers` also has is_ready, version, uptime and"
    " clock_offset.",
    "doctor": "If writes are slow, this times each stage of one write. It also reports an"
    " unfinished deployment, because nothing else would report a stuck one. Forecasts include a"
    " snapshot, restore or digest that is slow enough to risk an election, or to keep commands"
    " waiting for 2.5 s. Different timeouts show only if you compare several nodes. Forward the"
    " other hosts' sockets, as with `ssh -N -L /tmp/n2.sock:/run/shop/raft.sock shop@n2`, and pass"
    " them all.",
    "serve": "The node uses MEMBERS to find the others only when it has no data, when it is the"
    " only voter, and in a recovery. It exits with 0 on SIGTERM or Ctrl-C, once the application's"
    " own non-daemon threads have ended. It does so even if the state machine hangs, whose open"
    " files are then not flushed. --reload also works with the only server of a cluster.",
    "web": "To keep the page running, make this command a service, with RAFT_WEB_TOKEN in an"
    " EnvironmentFile that only root can read.",
    "add": _REFUSALS,
    "move": _REFUSALS,
    "remove": "The command refuses unless a majority of the remaining servers answers.",
    "log": "The outcome is `returned` (`ok` in a terminal), `raised`, `skipped` or `unknown`. A"
    " skipped command was not applied, for example because it was a retry. The outcome is unknown"
    " if the entry is older than the recorded results, or if this server received a snapshot"
    " instead of applying it. The log holds no results. The library's own entries, such as timers,"
    " are in parentheses, and appear only in a range or with --all.",
    "backup": "A backup is an uncompressed zip archive of a snapshot (state.bin) and its metadata"
    " (meta.json). It overwrites an existing file only if that is a backup or is empty, and follows"
    " only symbolic links that belong to you or root. A piped backup needs room for a copy in"
    " TMPDIR. SIGTERM leaves no partial file. For --before, a time without a zone is local, and a"
    " plain number is always an index.",
    "restore": "Nothing changes if the file is damaged, or if the leader's state machine cannot"
    " load it. The cluster accepts writes during the upload, and refuses them while the leader"
    " saves the old state and loads the new one. Once the upload has finished, the restore"
    " completes even after SIGTERM. The old state is saved beside the backup, or for a pipe in the"
    " working directory. It has every acknowledged write, unless the command says what it lacks."
    " A pipe or a SQLite file needs room for a copy in TMPDIR.",
    "export": "An existing file is never overwritten. The database has mode 0600, a rollback"
    " journal and auto_vacuum=FULL. If the command is killed, delete its temporary"
    " raft-export-*.tmp. In JSON, a lone surrogate is written as six characters, such as \\ud800."
    " With --from, no node needs to run.",
    "rehearse": "The copy needs room in TMPDIR. With --from, no node needs to run.",
    "recover": "With --peers, run this on each listed server whose log ends at the same entry,"
    " before you start any. Start the other members with empty folders. The recovery refuses if a"
    " command that had succeeded now raises, unless it still ends with the state that the node last"
    " had. If your own function builds the node, it is run only up to its call of Raft(...). It"
    " must not wait for a node from another thread, or retry under a bare `except`.",
}

"""The paragraphs that end the `--help` of commands, with the details that concern only one."""

import argparse
import textwrap

_WIDTH = 78  # what argparse uses on a terminal of 80 columns

STATUS = """
LAST CONTACT is the time since a server last answered the leader. PROBLEM labels a finding at the
end of the output. A voter with a failed disk or a blocked port does not count as a spare. Most
values come from the leader, and are unknown (null in JSON) if this host reaches none, or if the
leader serves no socket. Above ten servers, a terminal gets the non-voters summed up. With --json,
each of `servers` also has is_ready, version, uptime and clock_offset, and LAG is split into lag
(entries that its log lacks) and unapplied.
"""

DOCTOR = """
If writes are slow, this times each stage of one write. It also reports an unfinished deployment,
because nothing else would report a stuck one. Forecasts include a snapshot, restore or digest that
is slow enough to risk an election, or to keep commands waiting for 2.5 s. They also name a host
whose processor, disk or link is much slower than the others', but not the leader's own link.
Different timeouts show only if you compare several nodes. Forward the other hosts' sockets, as with
`ssh -N -L /tmp/n2.sock:/run/shop/raft.sock shop@n2`, and pass them all.
"""

SERVE = """
The node uses MEMBERS to find the others only when it has no data, when it is the only voter, and in
a recovery. It exits with 0 on SIGTERM or Ctrl-C, once the application's own non-daemon threads have
ended. It does so even if the state machine hangs, whose open files are then not flushed. --reload
also works with the only server of a cluster.
"""

WEB = """
To keep the page running, make this command a service, with RAFT_WEB_TOKEN in an EnvironmentFile
that only root can read.
"""

MEMBERSHIP = """
The leader refuses a change that would stop the cluster, or if the wrong server answers at the
address. It also refuses a new address for a server that still runs at its old one. A refusal
changes nothing. Start a new server before you add it. `raft doctor` lists the changes that wait for
a server to answer.
"""

REMOVE = """
The command refuses unless a majority of the remaining servers answers.
"""

LOG = """
The outcome is `returned` (`ok` in a terminal), `raised`, `skipped` or `unknown`. A skipped command
was not applied, for example because it was a retry. The outcome is unknown if the entry is older
than the recorded results, or if this server received a snapshot instead of applying it. The log
holds no results. The library's own entries, such as timers, are in parentheses, and appear only in
a range or with --all.
"""

BACKUP = """
A backup is an uncompressed zip archive of a snapshot (state.bin) and its metadata (meta.json). It
overwrites an existing file only if that is a backup or is empty, and follows only symbolic links
that belong to you or root. A piped backup needs room for a copy in TMPDIR. SIGTERM leaves no
partial file. For --before, a time without a zone is local, and a plain number is always an index.
"""

RESTORE = """
Nothing changes if the file is damaged, or if the leader's state machine cannot load it. The cluster
accepts writes during the upload, and refuses them while the leader saves the old state and loads
the new one. Once the upload has finished, the restore completes even after SIGTERM. The old state
is saved beside the backup, or for a pipe in the working directory. It has every acknowledged write,
unless the command says what it lacks. A pipe or a SQLite file needs room for a copy in TMPDIR.
"""

REHEARSE = """
The copy needs room in TMPDIR. With --from, no node needs to run. The exit status is 1 if the code
fails, and 3 if the node's state cannot be copied. A hand-written state machine is only loaded.
"""

RECOVER = """
With --peers, run this on each listed server whose log ends at the same entry, before you start any.
Start the other members with empty folders. The recovery refuses if a command that had succeeded now
raises, unless it still ends with the state that the node last had. If your own function builds the
node, it is run only up to its call of Raft(...). It must not wait for a node from another thread,
or retry under a bare `except`.
"""

EXPORT = """
An existing file is never overwritten. The database has mode 0600, a rollback journal and
auto_vacuum=FULL. If the command is killed, delete its temporary raft-export-*.tmp. In JSON, a lone
surrogate is written as six characters, such as \\ud800. With --from, no node needs to run.

The JSON of a dataclass is an object with the machine's fields. It omits the types, so it cannot be
restored. Dataclasses and dicts become objects, and sequences become arrays. A dict whose keys are
tuples or records, or would collide as texts, becomes a list of [key, value].

An enum member becomes its name, and bytes become Base64. A Decimal, a UUID and an infinite float
become their str(). Dates and times become ISO text, with any ZoneInfo in brackets, and a timedelta
becomes seconds.

An object that is in several places stands at the place nearest to the top, and elsewhere as
{"$ref": "#/orders/0"}. An object below 40 levels is a $ref into the array $deep, at the top.
So is a shared object whose pointer would exceed 1,000 characters.
"""

IMPORT = """
A SQLite database keeps its indexes and triggers, and no trigger fires. Existing rows that break a
foreign key stay. Unless the file is in WAL mode, its writers wait during the copy. To import into a
cluster that has data, pass --yes. With --migrations, the command waits until the remaining
migrations have run.

A dump must be UTF-8, or UTF-16 with a byte order mark. One that is truncated, or that reports
errors, is refused. A statement may have 500 million characters, and 5 million values. If the file
has only Windows line ends, a CR LF inside a quoted text becomes LF, with a warning. Otherwise it is
kept. `raft sql` decodes a script in the same way.
"""

LOCK = """
The exit status is that of the command, or 128 + N if signal N killed it. It is 75 if the lock was
not free within --wait seconds, 126 if the command is not executable, 127 if it was not found, and 1
if the lock was lost. No shell is involved, so a script needs a #! line.

The command runs in a process group. If it is aborted, the lock is released only when the whole
group has ended. If it exits and leaves background processes, `raft lock` warns after a second, and
releases the lock. `raft lock` cannot signal another user's process, or one that leaves the group,
as under `setsid`, or `timeout` without --foreground.

On SIGTERM or SIGHUP, `raft lock` sends SIGTERM to the group, and SIGKILL as --kill-after says. It
passes SIGINT and SIGQUIT on, and ends the group in the same way if the command then exits.

If renewals fail, it sends SIGTERM when a fifth of --ttl is left, and SIGKILL before the lock
expires. If an operator frees the lock, it sends SIGTERM at its next renewal, and SIGKILL within a
fifth of --ttl.

If `raft lock` is stopped, as by Ctrl-Z, a separate watchdog process kills the group before the lock
expires. After a SIGKILL, the watchdog also kills the group, but the node frees the lock without
waiting for that.
"""

SHARED = """
Freeing a queue moves all its leased items to the end of the queue, including those that wait for a
retry. They count as new items, so their tries start again. An item may be processed twice if its
owner is still working, or if this command is interrupted.
"""

BY_COMMAND = {
    "status": STATUS,
    "doctor": DOCTOR,
    "serve": SERVE,
    "web": WEB,
    "add": MEMBERSHIP,
    "remove": REMOVE,
    "log": LOG,
    "backup": BACKUP,
    "restore": RESTORE + IMPORT,
    "rehearse": REHEARSE,
    "recover": RECOVER,
    "move": MEMBERSHIP,
    "export": EXPORT,
    "shared": SHARED,
}


def add_notes(parser: argparse.ArgumentParser, notes: str) -> None:
    """Append `notes` to a command's help. argparse alone would join the paragraphs into one."""
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    paragraphs = notes.strip().split("\n\n")
    parser.epilog = "\n\n".join(
        textwrap.fill(each, _WIDTH, break_on_hyphens=False) for each in paragraphs
    )

"""The paragraphs that end the commands' `--help`: facts that concern only one command."""

DETAILS = {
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
    "recover": "With --peers, run this on each listed server whose log ends at the same entry,"
    " before you start any. Start the other members with empty folders. The recovery refuses if a"
    " command that had succeeded now raises, unless it still ends with the state that the node last"
    " had. If your own function builds the node, it is run only up to its call of Raft(...). It"
    " must not wait for a node from another thread, or retry under a bare `except`.",
}

"""docs/tutorial.md and sqlite.md: serve a named machine, send plain SQL, rehearse and export."""
import io
import os
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import redirect_stdout

from raft import RaftClient
from raft.cli.main import main
from raftsqlite import execute_sql


def raft(*arguments):
    with redirect_stdout(io.StringIO()) as output:
        assert main(list(arguments)) == 0, arguments
    return output.getvalue()


os.chdir(tempfile.mkdtemp())
os.environ["RAFT_APP"] = "raftsqlite:sql_machine"
node = subprocess.Popen([sys.executable, "-m", "raft", "serve"], stdin=subprocess.DEVNULL)
try:
    with RaftClient() as cluster:
        cluster.wait_for_leader(60)
        raft("sql", "create table users (id integer primary key, name text)")
        raft("sql", "insert into users (name) values (?)", "-p", "ada")
        (result,) = execute_sql(cluster, "insert into users (name) values (?)", ["bob"])
        assert (result.last_rowid, result.changes) == (2, 1)
    assert raft("sql", "select * from users", "--csv").split() == ['"id","name"', '1,"ada"', '2,"bob"']
    raft("backup", "monday.raft")
    raft("rehearse", "raftsqlite:sql_machine", "--from", "monday.raft")
    raft("export", "app.db")
finally:
    node.terminate()
    assert node.wait(60) == 0
assert sqlite3.connect("app.db").execute("select count(*) from users").fetchone() == (2,)

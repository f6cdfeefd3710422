"""docs/backup.md and operating.md: RAFT_CONFIG, a dump, `raft log` and `raft backup --before`."""
import io
import json
import os
import subprocess
import sys
import tempfile
from contextlib import redirect_stdout
from pathlib import Path

from raft import RaftClient
from raft.cli.main import main


def raft(*arguments):
    with redirect_stdout(io.StringIO()) as output:
        assert main(list(arguments)) == 0, arguments
    return output.getvalue()


os.chdir(tempfile.mkdtemp())
os.environ.update(RAFT_APP="raftsqlite:sql_machine", RAFT_CONFIG="trailing_logs=864000")
Path("dump.sql").write_text(
    "PRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;\nCREATE TABLE users (name);\n"
    "INSERT INTO users VALUES('ada');\nCOMMIT;\n"
)
node = subprocess.Popen([sys.executable, "-m", "raft", "serve"], stdin=subprocess.DEVNULL)
try:
    with RaftClient() as cluster:
        cluster.wait_for_leader(60)
    assert "864000" in raft("config", "get")
    raft("restore", "dump.sql", "--no-foreign-keys")
    raft("sql", "insert into users values ('bob')")
    raft("sql", "delete from users")
    (line,) = [each for each in raft("log", "--all", "--json").splitlines() if "delete" in each]
    raft("backup", "earlier.raft", "--before", str(json.loads(line)["index"]))
    raft("restore", "earlier.raft", "--yes")
    assert raft("sql", "select * from users", "--csv").split() == ['"name"', '"ada"', '"bob"']
finally:
    node.terminate()
    assert node.wait(60) == 0

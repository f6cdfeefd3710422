"""A stand-in for a cluster whose `SQLiteFSM` runs in another process."""

from raft import Raised
from raft.encoding.results import decode_result, dump_result
from raftsqlite import apply_sql


class RemoteCluster:
    """Applies commands to a machine, and encodes their results as for another process."""

    def __init__(self, machine):
        self.machine, self.commands, self.facts = machine, [], {"sqlite_machine": "plain"}

    def wait_for_leader(self, timeout):
        pass

    def stats(self):
        return self.facts

    def call(self, command, timeout=None, *, operation_id=None):
        self.commands.append(command)
        (result,) = self.machine.batch(lambda db: apply_sql(db, command))
        result = decode_result(dump_result(result))
        if isinstance(result, Raised):
            raise result.error
        return result

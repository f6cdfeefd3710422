"""A child that is forked while another thread first uses `raft.Raft` can use it too."""
import os
import signal
import sys
import threading
import warnings

import raft

warnings.simplefilter("ignore", DeprecationWarning)  # a fork in a process with threads
under_way = threading.Event()


class Observer:
    def find_spec(self, name, path, target=None):
        if name.startswith("raft."):
            under_way.set()


def start_node():
    raft.Raft
    under_way.set()


sys.meta_path.insert(0, Observer())
threading.Thread(target=start_node).start()
assert under_way.wait(60)
if (child := os.fork()) == 0:
    signal.alarm(10)
    raft.Raft
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0, "the child hung"

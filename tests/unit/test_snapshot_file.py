"""Test that `persist` gets a binary file, and `restore` a node's reader, whoever calls them."""

import gzip
import io
import pickle
import tarfile
import zipfile
from array import array
from types import SimpleNamespace

import cbor2
import pytest

from raft import SnapshotError
from raft.consensus.storage.snapshot_writer import persist
from raft.engine.determinism.state_hash import MemorySink, StateHasher
from raft.engine.versions.tracker import _VersionedSnapshot
from raft.sessions import SnapshotWithRows
from raft.snapshots import InmemSnapshotStore
from raft.testing.determinism import persisted, restore_bytes

NUMBERS = array("d", range(50_000))


def view_of(write):
    return SimpleNamespace(persist=write, release=lambda: None)


def on_node(view):
    persist(view, sink := MemorySink())
    return sink.getvalue()


def behind_prefixes(view):
    wrapped = _VersionedSnapshot(b"version", SnapshotWithRows(b"rows", list, view))
    return on_node(wrapped).removeprefix(b"versionrows\0\0\0\0")


def write_text(sink):
    with io.TextIOWrapper(sink, "utf-8") as text:
        text.write("tea")


def drop_text(sink):
    io.TextIOWrapper(sink, "utf-8").write("tea")


def write_tar(sink):
    with tarfile.open(fileobj=sink, mode="w") as archive:
        archive.addfile(tarfile.TarInfo("empty"))


def write_gzip(sink):
    with gzip.GzipFile(fileobj=sink, mode="wb", mtime=0) as file:
        file.write(b"tea")


WRITERS = {
    "text": write_text,
    "unclosed text": drop_text,
    "tar": write_tar,
    "gzip": write_gzip,
    "cbor": lambda sink: cbor2.dump({"tea": 1}, sink),
    "lines": lambda sink: sink.writelines([b"tea", bytearray(), memoryview(b"milk")]),
    "pickle": lambda sink: pickle.dump(pickle.PickleBuffer(NUMBERS), sink, protocol=5),
    "counts": lambda sink: sink.write(b"%d %d" % (sink.write(NUMBERS), sink.tell())),
}
each_writer = pytest.mark.parametrize("write", WRITERS.values(), ids=WRITERS)
each_caller = pytest.mark.parametrize("save", [on_node, behind_prefixes, persisted])


@each_caller
@each_writer
def test_a_snapshot_has_the_bytes_that_a_file_would_have(save, write):
    write(file := MemorySink())

    assert save(view_of(write)) == file.getvalue()


@each_writer
def test_the_hash_of_a_state_covers_those_bytes(write):
    def hash_of(snapshot):
        machine = SimpleNamespace(snapshot=lambda: snapshot)
        return StateHasher(machine, InmemSnapshotStore()).hash().result()

    write(file := MemorySink())

    assert hash_of(view_of(write)) == hash_of(file.getvalue()) != hash_of(b"")


@each_caller
def test_a_zip_archive_can_be_read_back(save):
    def write(sink):
        with zipfile.ZipFile(sink, "w") as archive:
            archive.writestr("drink", b"tea")

    assert zipfile.ZipFile(io.BytesIO(save(view_of(write)))).read("drink") == b"tea"


@each_caller
@pytest.mark.parametrize("inner", [lambda sink: sink, io.BufferedWriter])
def test_text_in_a_wrapper_that_outlives_persist_is_saved(save, inner):
    def write(sink):
        view.text = io.TextIOWrapper(inner(sink), "utf-8")
        view.text.write("tea")

    view = view_of(write)

    assert save(view) == b"tea"
    with pytest.raises(ValueError, match="closed"):
        view.text.write("too late")


def test_a_closed_wrapper_may_outlive_persist():
    def write(sink):
        with io.BufferedWriter(sink) as view.file:
            view.file.write(b"tea")

    view = view_of(write)

    assert on_node(view) == b"tea"


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_a_write_that_fails_in_a_finalizer_fails_the_snapshot():
    class Full(MemorySink):
        def write(self, data):
            raise OSError("the disk is full")

    with pytest.raises(SnapshotError, match="the disk is full"):
        persist(view_of(drop_text), Full())


@each_caller
def test_a_wrapper_may_write_after_its_machine_has_closed_the_sink(save):
    assert save(view_of(lambda sink: (write_text(sink), sink.write(b"!")))) == b"tea!"


@each_caller
def test_cancelling_fails_the_snapshot(save):
    with pytest.raises(SnapshotError, match="cancelled"):
        save(view_of(lambda sink: sink.cancel()))


def test_a_small_write_shows_as_progress_at_once():
    def write(sink):
        sink.write(b"tea")
        assert counts == [3]

    counts = []
    persist(view_of(write), MemorySink(), counts.append)


def test_the_reader_of_the_test_tools_cannot_seek_and_is_closed_afterwards():
    def restore(reader):
        readers.append(reader)
        assert (reader.seekable(), reader.peek(), reader.read()) == (False, b"tea", b"tea")

    readers = []
    restore_bytes(SimpleNamespace(restore=restore), b"tea")

    assert readers[0].closed

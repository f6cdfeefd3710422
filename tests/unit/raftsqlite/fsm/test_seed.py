"""Test that random numbers depend on a secret seed, which lasts as long as the state."""

import copy
from random import Random

from raft import Log
from raftsqlite.fsm.keyed_random import KeyedRandom
from raftsqlite.plain_files import make_plain
from tests.unit.raftsqlite.fsm.driver import APPENDED_AT, SCHEMA

SEED = b"0123456789abcdef" * 2
TOKEN = "select randomblob(16)"


def seeded(start, seed=SEED):
    machine = start(SCHEMA, has_new_rules=False)
    machine.control.start_rules(Log(1, 1, extensions=b"version 0 03000000 seed " + seed))
    return machine


def test_the_same_entry_gives_another_token_with_another_seed(start):
    first, same, other = (seeded(start, seed).run(TOKEN) for seed in (SEED, SEED, SEED[::-1]))

    assert first == same != other


def test_an_entry_before_the_seed_keeps_its_numbers(start):
    machine = start(SCHEMA, has_new_rules=False)
    machine.control.start_rules(machine.log(), 2)

    [(token,)] = machine.run(TOKEN)

    assert token == Random(f"{machine.index} {APPENDED_AT} 1").randbytes(16)


def test_the_seed_survives_a_restart_and_a_restore(start):
    machine, restored = seeded(start), seeded(start, SEED[::-1])
    restored.restore(machine.snapshot())
    machine.restart()

    assert machine.run(TOKEN) == restored.run(TOKEN) == seeded(start).run(TOKEN)


def test_an_export_lacks_the_seed(start, tmp_path):
    (path := tmp_path / "export.db").write_bytes(seeded(start).snapshot())
    assert SEED in path.read_bytes()

    make_plain(path)

    assert SEED not in path.read_bytes()


def test_the_generator_keeps_its_values_and_can_be_copied():
    generator = KeyedRandom("key")

    assert generator.randbytes(8).hex() == "e75f2826644729c8"
    assert copy.copy(generator).gauss() == generator.gauss()
    assert {generator.randrange(3) for _ in range(50)} == {0, 1, 2}

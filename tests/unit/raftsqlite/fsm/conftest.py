import pytest

from tests.unit.raftsqlite.fsm.driver import SCHEMA, Driver


@pytest.fixture
def start(tmp_path):
    """Return a function that opens a machine in a new folder, and applies its migrations."""
    drivers = []

    def start(*migrations, has_new_rules=True):
        drivers.append(Driver(tmp_path / f"n{len(drivers)}", migrations or [SCHEMA]))
        drivers[-1].migrate(has_new_rules=has_new_rules)
        return drivers[-1]

    yield start
    for driver in drivers:
        driver.fsm.close()


@pytest.fixture
def machine(start):
    return start()

"""The entry point of a worker or producer process. Its arguments are a role and the settings."""

import importlib
import json
import os
import sys
from pathlib import Path

from benchmarks.tasks.producer import Producer
from benchmarks.tasks.settings import FIGURES_FILE, Settings
from benchmarks.tasks.systems import SYSTEMS


def main(role: str, encoded_settings: str) -> None:
    """Work until killed, or measure the workloads and write their figures to a file."""
    settings = Settings(**json.loads(encoded_settings))
    module = importlib.import_module(f"{__package__}.adapters.{SYSTEMS[settings.system].adapter}")
    adapter = module.ADAPTER(settings)
    if role == "workers":
        adapter.work(Path(f"ready-{os.getpid()}").touch)
    else:
        Path(FIGURES_FILE).write_text(json.dumps(Producer(adapter).measure()))
        os._exit(0)  # some clients have threads that would delay a normal exit


if __name__ == "__main__":
    main(*sys.argv[1:])

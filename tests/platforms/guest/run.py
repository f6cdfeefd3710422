"""Run the manual's systemd units and the compose file in a virtual machine.

Each half gets a new guest, and goes through a deployment, a reboot and a power cut while a client
writes. The manual and the example files come from the working tree, and the wheel from the last
commit. systemd and Docker run only in the guest, which has no network card.
"""

import argparse
import fcntl
import os
import platform
import shutil
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

from tests.platforms.guest import image
from tests.platforms.guest.compose import ComposeCluster
from tests.platforms.guest.machine import Machine
from tests.platforms.guest.systemd import SystemdCluster

_HALVES = {"compose": ComposeCluster, "systemd": SystemdCluster}
_PACKAGES_OF_TOOLS = {
    "git": "git",
    "mke2fs": "e2fsprogs",
    "mmdebstrap": "mmdebstrap",
    "qemu-system-x86_64": "qemu-system-x86",
    "setpriv": "util-linux",
}


def check_requirements() -> None:
    if (platform.system(), platform.machine()) != ("Linux", "x86_64"):
        sys.exit("the guest can be built only on Linux for x86-64")
    if os.geteuid() != 0:
        sys.exit("building the guest's file system needs root: run `sudo make faults NAME=guest`")
    missing = [package for tool, package in _PACKAGES_OF_TOOLS.items() if not shutil.which(tool)]
    if missing:
        sys.exit(f"the guest needs more tools: run `apt-get install {' '.join(missing)}`")
    if not shutil.which("micromamba"):
        sys.exit("the guest gets its Python from conda-forge: install micromamba")


def report(step: str, began: float, shown: str) -> None:
    print(f"{step:20} {time.monotonic() - began:4.0f} s  {shown}", flush=True)


def run_half(half: str, system: Path, vendor_archive: Path) -> None:
    folder = image.FOLDER / half
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    began = time.monotonic()
    with Machine(system, vendor_archive, folder) as machine:
        cluster = _HALVES[half](machine)
        try:
            machine.boot()
            devices = machine.run("ls /sys/class/net").split()
            assert devices == ["lo"], f"the guest has network devices: {devices}"
            report(f"{half}: boot", began, "the guest has no network card")
            for step in cluster.steps():
                began = time.monotonic()
                report(f"{half}: {step.__name__.replace('_', ' ')}", began, step())
        except AssertionError as error:
            if machine.is_running:
                with suppress(AssertionError):  # the services may not be installed yet
                    cluster.read_logs()
            sys.exit(f"{half} failed: {error}\nAll commands and logs are in {folder}/commands")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("half", nargs="?", choices=_HALVES, help="run only this half")
    half = parser.parse_args().half
    check_requirements()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up as after Ctrl-C

    image.FOLDER.mkdir(parents=True, exist_ok=True)
    with (image.FOLDER / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit(f"another run is using {image.FOLDER}: wait for its end")
        began = time.monotonic()
        system, vendor_archive = image.build_system(), image.FOLDER / "vendor.tar"
        image.build_vendor_archive(vendor_archive)
        report("build", began, "the guest's disk, and the wheel of the last commit")
        for each in [half] if half else _HALVES:
            run_half(each, system, vendor_archive)
    print(f"passed in {(time.monotonic() - began) / 60:.1f} minutes")


if __name__ == "__main__":
    main()

"""Run the guest in QEMU, and run commands in it over a serial port.

The guest has one emulated processor and no network card. Its clock counts instructions while it
works, so slow emulation and a busy machine cause no elections in it.
"""

import base64
import select
import shlex
import subprocess
import time
from pathlib import Path

LEDGER_PORT = "/dev/ttyS2"
VENDOR_ARCHIVE = "/dev/vdb"

_REPLY_TIMEOUT = 900  # in real seconds
_WAIT_TIMEOUT = 120  # by the guest's clock
_KERNEL_OPTIONS = "root=/dev/vda rw console=ttyS0 quiet mitigations=off norandmaps fsck.mode=skip"


class Machine:
    """A virtual machine with a copy of the disk in `system`. Its files are in `folder`."""

    def __init__(self, system: Path, vendor_archive: Path, folder: Path) -> None:
        self._system, self._vendor_archive, self._folder = system, vendor_archive, folder
        self._qemu: subprocess.Popen[bytes] | None = None
        self.ledger_file = folder / "ledger"

    def __enter__(self) -> Machine:
        copy = ["cp", "--sparse=always", self._system / "disk", self._folder / "disk"]
        subprocess.run(copy, check=True, timeout=_REPLY_TIMEOUT)
        return self

    def __exit__(self, *_: object) -> None:
        self.cut_power()
        (self._folder / "disk").unlink()

    def boot(self) -> None:
        command = [
            *("setpriv", "--pdeathsig", "KILL"),  # QEMU ends even if this process is killed
            *("qemu-system-x86_64", "-nodefaults", "-display", "none", "-nic", "none"),
            *("-accel", "tcg", "-icount", "shift=0", "-m", "2048", "-device", "virtio-rng-pci"),
            *("-kernel", self._system / "kernel", "-initrd", self._system / "initrd"),
            *("-append", _KERNEL_OPTIONS),
            *("-drive", "file=disk,format=raw,if=virtio"),
            *("-drive", f"file={self._vendor_archive},format=raw,if=virtio,readonly=on"),
            *("-chardev", "file,id=console,path=console,append=on", "-serial", "chardev:console"),
            *("-serial", "stdio"),
            *("-chardev", "file,id=ledger,path=ledger,append=on", "-serial", "chardev:ledger"),
        ]
        self._qemu = subprocess.Popen(
            command, cwd=self._folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0
        )
        self._wait_for_boot()

    def reboot(self) -> None:
        """Let systemd stop all services, and wait until the guest is back."""
        self.run("systemd-run --on-active=1 --timer-property=AccuracySec=1 systemctl reboot")
        self._wait_for_boot()

    def cut_power(self) -> None:
        """Stop at once. Whatever the guest's kernel has not written to the disk is lost."""
        if self._qemu is not None:
            with self._qemu:
                self._qemu.kill()
            self._qemu = None

    def run(self, commands: str) -> str:
        """Run shell commands as root, and return their output. All of them must succeed."""
        self._log(f"{time.strftime('%X')} $ {commands}")
        self._qemu.stdin.write(base64.b64encode(commands.encode()) + b"\n")
        status, _, encoded = self._read_line(commands).partition(b" ")
        output = base64.b64decode(encoded).decode(errors="replace")
        self._log(output)
        assert status == b"0", f"exit status {status.decode()} from:\n{commands}\n{output}"
        return output

    def _wait_for_boot(self) -> None:
        line = self._read_line("the boot")
        assert line.endswith(b"ready"), f"the guest sent {line!r} instead of booting"

    def _read_line(self, awaited: str) -> bytes:
        line, deadline = b"", time.monotonic() + _REPLY_TIMEOUT
        while not line.endswith(b"\n"):
            remaining = max(0, deadline - time.monotonic())
            if not select.select([self._qemu.stdout], [], [], remaining)[0]:
                self.cut_power()
                raise AssertionError(f"waited {_REPLY_TIMEOUT} s for {awaited}")
            if not (received := self._qemu.stdout.read(65536)):
                self.cut_power()
                raise AssertionError(f"QEMU exited during {awaited}")
            line += received
        return line.strip()

    @property
    def is_running(self) -> bool:
        return self._qemu is not None

    def _log(self, text: str) -> None:
        with (self._folder / "commands").open("a") as file:
            print(text, file=file)


def as_user(commands: str) -> str:
    """Return a command that runs `commands` as the manual's user, in that user's home."""
    user = "setpriv --reuid shop --regid shop --init-groups --reset-env"
    return f"{user} bash -e -o pipefail -c {shlex.quote('cd; ' + commands)}"


def eventually(condition: str) -> str:
    """Return a command that repeats `condition` until it succeeds, or fails after a timeout."""
    loop = f"until {condition}; do sleep 1; done"
    return f"timeout {_WAIT_TIMEOUT} bash -c {shlex.quote(loop)}"


def save(path: str, text: str) -> str:
    """Return a command that writes a file."""
    return f"printf %s {shlex.quote(text)} > {path}"

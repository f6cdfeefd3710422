"""Build the guest's disk from Debian's packages, and the wheel that is installed in it.

The disk has no code of this library, so it is cached until this file or a dependency changes. It
holds Docker, a stand-in for Python's image, and three hosts that systemd-nspawn boots.
"""

import configparser
import hashlib
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
FOLDER = ROOT / "build/guest"
HOSTS = ("n1", "n2", "n3")
PYTHON_IMAGE = "/opt/python.tar"

_DEBIAN = "trixie"
_PYTHON = (ROOT / ".python-version").read_text().strip()  # from conda-forge, as Debian's is older
_PYTHON_PREFIX = "/opt/python"
_COMMAND_TIMEOUT = 900
_TOOLS = "systemd-sysv dbus git openssl sudo passwd procps"
_PACKAGES = {
    "guest": f"{_TOOLS} linux-image-cloud-amd64 udev kmod iproute2 systemd-container curl"
    " docker.io docker-cli docker-compose docker-buildx",
    "host": _TOOLS,
    "python": "passwd",
}

# The other end of `Machine.run`. Each request and each reply is one line on a serial port.
_AGENT = """#!/bin/bash
exec <>/dev/ttyS1 >&0
stty raw -echo
stty --file /dev/ttyS2 raw -echo
echo ready
while read -r request; do
    base64 --decode <<<"$request" >/run/commands
    bash -e -o pipefail /run/commands </dev/null >/run/output 2>&1
    echo "$? $(base64 --wrap 0 /run/output)"
done
"""

# Gives the hosts the addresses of the manual, on a bridge that leads nowhere else.
_NETWORK = """#!/bin/sh -e
ip link add hosts up type bridge
for number in 1 2 3; do
    ip netns add n$number
    ip link add n$number up master hosts type veth peer eth0 netns n$number
    ip -netns n$number address add 10.0.0.$number/24 dev eth0
    ip -netns n$number link set eth0 up
    ip -netns n$number link set lo up
done
"""

_UNITS = {
    "agent.service": """[Service]
Environment=HOME=/root
ExecStart=/usr/local/bin/agent
""",
    "hosts-network.service": """[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/usr/local/bin/hosts-network
""",
    "systemd-nspawn@.service.d/network.conf": """[Unit]
Requires=hosts-network.service
After=hosts-network.service

[Service]
ExecStart=
ExecStart=systemd-nspawn --quiet --keep-unit --boot --machine=%i \\
    --network-namespace-path=/run/netns/%i --resolv-conf=off --link-journal=no
TimeoutStartSec=300
TimeoutStopSec=400
""",
}

# Emulation is slow, so nothing starts that the checks do not need.
_MASKED_UNITS = (
    "console-getty.service e2scrub_reap.service getty-static.service getty@tty1.service"
    " ldconfig.service serial-getty@ttyS0.service systemd-firstboot.service"
    " systemd-logind.service systemd-udev-trigger.service timers.target"
)


def build_system() -> Path:
    """Return a folder with the files `disk`, `kernel` and `initrd`, which must not be changed."""
    requirements = _read_requirements()
    system = FOLDER / f"system-{_digest(Path(__file__).read_text(), _PYTHON, *requirements)}"
    if system.exists():
        return system
    for outdated in FOLDER.glob("system-*"):
        shutil.rmtree(outdated)
    with tempfile.TemporaryDirectory(dir=FOLDER, prefix="system-") as name:
        work = Path(name)
        pip = [sys.executable, "-m", "pip", "download", "--quiet", "--only-binary", ":all:"]
        _run(*pip, "--python-version", _PYTHON, "--dest", work / "wheels", *requirements)
        _run(
            *("micromamba", "create", "--quiet", "--yes", "--prefix", work / "interpreter"),
            *("--relocate-prefix", _PYTHON_PREFIX, "--override-channels"),
            *("--channel", "conda-forge", f"python={_PYTHON}"),
        )
        guest = _make_guest(work)
        _make_python_image(work, guest / PYTHON_IMAGE.lstrip("/"))
        _make_hosts(work, guest / "var/lib/machines")

        (result := work / "result").mkdir()
        shutil.copy(next(guest.glob("boot/vmlinuz-*")), result / "kernel")
        shutil.copy(next(guest.glob("boot/initrd.img-*")), result / "initrd")
        _run("mke2fs", "-qt", "ext4", "-Elazy_itable_init=0", "-d", guest, result / "disk", "8G")
        result.rename(system)
    return system


def build_vendor_archive(archive: Path) -> None:
    """Write a tar file with the wheel of the last commit in `vendor/`."""
    with tempfile.TemporaryDirectory() as name:
        source, vendor = Path(name, "source.tar"), Path(name, "vendor")
        _run("git", "-C", ROOT, "archive", "--prefix=source/", "--output", source, "HEAD")
        _run(sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "-w", vendor, source)
        with tarfile.open(archive, "w") as file:
            file.add(vendor, "vendor")


def _make_guest(work: Path) -> Path:
    guest = _unpack_debian("guest", work)
    _configure_system(guest)
    _write(guest / "usr/local/bin/agent", _AGENT, 0o755)
    _write(guest / "usr/local/bin/hosts-network", _NETWORK, 0o755)
    for name, text in _UNITS.items():
        _write(guest / "etc/systemd/system" / name, text)
    _name_system(guest, "guest")
    enabled = guest / "etc/systemd/system/multi-user.target.wants"
    (enabled / "agent.service").symlink_to("../agent.service")
    for unit in ("docker.service", "containerd.service"):
        (enabled / unit).unlink()
    _run_inside(guest, "usermod --append --groups docker shop")
    return guest


def _make_hosts(work: Path, machines: Path) -> None:
    host = _unpack_debian("host", work)
    _configure_system(host)
    _make_environment(host, "/opt/venv", work)
    for name in HOSTS:
        _run("cp", "--archive", host, machines / name)
        _name_system(machines / name, name)


def _make_python_image(work: Path, archive: Path) -> None:
    tree = _unpack_debian("python", work)
    _make_environment(tree, "/usr/local", work)
    unused = ("./dev/*", "./var/cache", "gconv", "perl-base")
    _run("tar", "-C", tree, *(f"--exclude={each}" for each in unused), "-cf", archive, ".")


def _make_environment(tree: Path, path: str, work: Path) -> None:
    """Make a virtual environment with our dependencies, which the guest could not download."""
    shutil.copytree(work / "interpreter", tree / _PYTHON_PREFIX.lstrip("/"), symlinks=True)
    shutil.copytree(work / "wheels", tree / "wheels")
    _write(tree / "etc/pip.conf", "[global]\nno-index = true\n")
    _run_inside(tree, f"{_PYTHON_PREFIX}/bin/python -m venv {path}")
    _run_inside(tree, f"{path}/bin/pip install --quiet /wheels/*")
    shutil.rmtree(tree / "wheels")


def _configure_system(tree: Path) -> None:
    for unit in _MASKED_UNITS.split():
        (tree / "etc/systemd/system" / unit).symlink_to("/dev/null")
    _write(tree / "etc/sudoers.d/shop", "shop ALL=NOPASSWD: ALL\n", 0o440)
    _run_inside(tree, "useradd --create-home --shell /bin/bash shop")


def _name_system(tree: Path, name: str) -> None:
    _write(tree / "etc/hostname", f"{name}\n")
    _write(tree / "etc/hosts", f"127.0.0.1 localhost {name}\n")
    _write(tree / "etc/machine-id", hashlib.sha256(name.encode()).hexdigest()[:32] + "\n")
    _write(tree / "etc/resolv.conf", "")


def _unpack_debian(name: str, work: Path) -> Path:
    """Return a new root file system with the packages of `name`. Its archive is cached."""
    archive = FOLDER / f"{name}-{_digest(_DEBIAN, _PACKAGES[name])}.tar"
    if not archive.exists():
        _run(
            *("mmdebstrap", "--quiet", "--variant=essential", "--dpkgopt=force-unsafe-io"),
            *(f"--dpkgopt=path-exclude=/usr/share/{each}/*" for each in ("doc", "man", "locale")),
            *(f"--include={_PACKAGES[name]}", _DEBIAN, work / archive.name),
        )
        (work / archive.name).rename(archive)
    (tree := work / name).mkdir()
    _run("tar", "--numeric-owner", "-C", tree, "-xf", archive)
    return tree


def _read_requirements() -> list[str]:
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    extras = setup["options.extras_require"]
    return (setup["options"]["install_requires"] + extras["prometheus"] + extras["web"]).split()


def _digest(*texts: str) -> str:
    return hashlib.sha256("\n".join(texts).encode()).hexdigest()[:12]


def _write(path: Path, text: str, mode: int = 0o644) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(mode)


def _run_inside(tree: Path, commands: str) -> None:
    _run("chroot", tree, "/usr/bin/env", "-i", "PATH=/usr/sbin:/usr/bin", "sh", "-ec", commands)


def _run(*command: str | Path) -> None:
    subprocess.run(command, check=True, timeout=_COMMAND_TIMEOUT)

"""Simulated machines for running the deployment guide, each with its own network, mount and PID namespaces.

The guide's commands run unchanged, and each machine runs a real sshd. systemctl is a stub that runs the unit's
ExecStart as its user and waits for its ports, and apt-get does nothing. pip is a stub too, unless the machines are
given wheels. Killing a machine destroys its processes and its disk.

To try the guide by hand, run this as root. It opens a shell on the workstation, and removes the machines afterwards:

    .venv/bin/python -m tests.integration.machines
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from threading import Timer

from tests import released
from tests.faults import networks
from tests.faults.nodes import ROOT, end, spawn
from tests.integration.cluster import eventually

PRIVATE_DIRECTORIES = ("etc", "opt", "root", "var/lib", "var/log")
"""Each machine has its own overlay of these directories and shares the rest with the host."""

COMMAND_TIMEOUT_S = 900.0

SYSTEM_PYTHON = os.path.realpath(sys.executable)

COMMANDS = {
    "apt-get": "",
    "ssh": 'exec /usr/bin/ssh -F {here}/ssh_config "$@"',
    "scp": 'exec /usr/bin/scp -F {here}/ssh_config "$@"',
    "systemctl": """
        for unit; do :; done
        number=/etc/$unit.number
        setting() {{ cat /etc/systemd/system/crowd.service /etc/systemd/system/crowd.service.d/* 2>/dev/null | sed -n "s/^$1=//p"; }}
        is_active() {{ [ -e $number ] && kill -0 "$(cat $number)" 2>/dev/null; }}
        as_crowd="setpriv --reuid crowd --regid crowd --clear-groups"
        set -a
        eval "export $(setting Environment | tail -n 1)" >/dev/null
        [ ! -e /etc/crowd/environment ] || . /etc/crowd/environment
        cd /
        case "$*" in
        "is-active --quiet crowd") is_active ;;
        "stop crowd" | "disable --now haproxy") ! is_active || {{ kill "$(cat $number)"; tail --pid="$(cat $number)" -s 0.1 -f /dev/null; }} ;;
        "enable --now crowd" | "start crowd")
            install -d -m 700 -o crowd /var/lib/crowd
            eval "exec $as_crowd $(setting ExecStart)" </dev/null >>{here}/nodes.log 2>&1 &
            echo $! >$number
            until curl -s -o /dev/null http://127.0.0.1:2106/livez; do is_active || exit 1; sleep 0.2; done ;;
        "restart crowd") systemctl stop crowd && systemctl start crowd ;;
        "reload crowd")
            MAINPID=$(cat $number)
            setting ExecReload | while read -r command; do eval "$as_crowd $command" || exit 1; done ;;
        "reload haproxy" | "enable --now haproxy")
            mkdir -p /etc/haproxy
            haproxy -D -f /etc/haproxy/haproxy.cfg -p $number -sf $(cat $number 2>/dev/null) ;;
        daemon-reload | "enable --quiet crowd" | show*) ;;
        *) exit 1 ;;
        esac
        """,
    # Without wheels, the tree of the current version has no source, and runs this checkout's code.
    "python-with-venv": """
        [ "$1 $2" != "-m pip" ] || exit 0
        [ "$1 $2" = "-m venv" ] || exec {python} "$@"
        mkdir -p "$3/bin" "$3/source"
        touch "$3/pyvenv.cfg"
        [ ! -d crowd ] || {{ cp -r crowd twisted "$3/source" && {python} -m compileall -q "$3/source"; }}
        [ -d crowd ] || rm -r "$3/source"
        for name in crowd twistd; do
            printf '#!/bin/sh\\nPYTHONPATH=%s exec {python} {programs}/%s "$@"\\n' "$3/source" $name >"$3/bin/$name"
        done
        printf '#!/bin/sh\\n[ "$1" != wheel ] || touch crowd.whl\\n' >"$3/bin/pip"
        cp "$0" "$3/bin/python"
        chmod +x "$3"/bin/*
        """,
}

SSH_CONFIG = """
IdentityFile {here}/client_key
IdentitiesOnly yes
IdentityAgent none
UserKnownHostsFile {here}/known_hosts
BatchMode yes
"""

SSHD_CONFIG = """
HostKey {here}/host_key
AuthorizedKeysFile {here}/client_key.pub
PasswordAuthentication no
StrictModes no
PidFile none
Subsystem sftp internal-sftp
SetEnv {variables}
"""


def lack() -> str | None:
    """Return the reason why machines cannot be simulated on this host, or None."""
    for program in ("unshare", "setpriv", "curl", "haproxy", "rsync", "ssh", "sshd"):
        if shutil.which(program) is None:
            return f"{program} is not installed"
    if reason := networks.lack():
        return reason
    reads = ["setpriv", "--reuid=65534", "--clear-groups", sys.executable, "-c", "import crowd"]
    if subprocess.run(reads, cwd="/", capture_output=True, check=False).returncode:
        return "other users cannot read this tree"
    return None


class Machines(networks.Network):
    """Five machines for the guide's addresses 10.0.0.11 to 10.0.0.15. 10.0.0.20 is the test host.

    With `wheels`, a directory from `download_wheels`, crowd is really built and installed.
    """

    names = "abcde"

    def __init__(self, directory: Path, wheels: Path | None = None) -> None:
        self._running, self._shell = {}, None
        super().__init__(directory)
        self._here = directory / "machines"
        commands = self._here / "bin"
        commands.mkdir(parents=True)
        self._here.joinpath("nodes.log").touch()
        programs = Path(sys.executable).parent
        for name, text in COMMANDS.items():
            file = commands / name
            script = text.format(here=self._here, python=sys.executable, programs=programs)
            file.write_text(f"#!/bin/sh\n{script}")
            file.chmod(0o755)
        commands.joinpath("rsync").symlink_to(shutil.which("rsync"))
        variables = {
            "PATH": f"{commands}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            "CROWD_PYTHON": "python-with-venv",
        }
        if wheels is not None:
            variables |= {
                "CROWD_PYTHON": SYSTEM_PYTHON, "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(wheels),
            }  # fmt: skip
        self._environment = variables | {"HOME": str(directory), "PYTHONPATH": ""}
        self._configure_ssh(variables)
        self._tree = directory / "tree"
        copy_tree(self._tree, has_source=wheels is not None)
        for file in self._tree.glob("cluster/haproxy/*"):
            file.write_text(self._substitute_addresses(file.read_text("utf-8")), "utf-8")
        for name in self.names:
            self.boot(name)

    def _configure_ssh(self, variables: dict[str, str]) -> None:
        for key in ("host_key", "client_key"):
            generate = ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self._here / key]
            subprocess.run(generate, check=True)
        assignments = " ".join(f"{name}={value}" for name, value in variables.items())
        for name, text in (("ssh_config", SSH_CONFIG), ("sshd_config", SSHD_CONFIG)):
            (self._here / name).write_text(text.format(here=self._here, variables=assignments))
        (self._here / "known_hosts").write_text(f"* {(self._here / 'host_key.pub').read_text()}")

    def boot(self, name: str) -> None:
        """Start a fresh machine."""
        number = self._here / self.address(name)
        disk = self._here / name
        disk.mkdir(exist_ok=True)
        mounts = [f"mount -t tmpfs machine {disk}"]
        for own in PRIVATE_DIRECTORIES:
            upper = disk / own.replace("/", "-")
            mounts.append(f"mkdir {upper} {upper}.work")
            options = f"lowerdir=/{own},upperdir={upper},workdir={upper}.work"
            mounts.append(f"mount -t overlay overlay -o {options} /{own}")
        # The host's .bashrc would change the PATH of every SSH command.
        mounts += ["mount -t tmpfs -o mode=755 run /run", "mkdir /run/sshd", "rm -f /root/.bashrc"]
        sshd = f"{shutil.which('sshd')} -f {self._here}/sshd_config -E {self._here}/sshd.log"
        # The shell keeps running as PID 1 to reap orphaned processes.
        script = " && ".join([*mounts, sshd, f"touch {number}.up", "{ sleep infinity & wait; }"])
        inside = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        machine = spawn([*self.command(name), *inside, "sh", "-c", script])
        self._running[name] = machine
        up = Path(f"{number}.up")
        eventually(f"machine {name}", lambda: machine.poll() is not None or up.exists())
        assert machine.poll() is None, f"machine {name} did not start"
        up.unlink()

    def kill(self, name: str) -> None:
        """Destroy a machine, including its processes and its disk."""
        end(self._running.pop(name))

    def type(self, text: str) -> str:
        """Run commands in a persistent shell on the test host and return their output."""
        if self._shell is None:
            self._shell = spawn(
                ["bash", "-e"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, cwd=self._tree,
                environment=self._environment,
            )  # fmt: skip
        text = self._substitute_addresses(text)
        self._shell.stdin.write(f"{{\n{text}\n}} </dev/null\necho; echo ::done\n".encode())
        self._shell.stdin.flush()
        timeout = Timer(COMMAND_TIMEOUT_S, self._shell.kill)
        timeout.start()
        printed = []
        try:
            for line in self._shell.stdout:
                if line == b"::done\n":
                    return "".join(printed)
                printed.append(line.decode("utf-8", "replace"))
        finally:
            timeout.cancel()
        raise AssertionError(
            "".join(printed[-40:]) + (self._here / "nodes.log").read_text()[-2000:]
        )

    def open_shell(self, command: list[str]) -> int:
        """Run a command on the workstation with this process's terminal; return its exit status."""
        environment = os.environ | self._environment
        return subprocess.run(command, cwd=self._tree, env=environment, check=False).returncode

    def unpack_release(self, version: str) -> Path:
        """Return a directory with a released version's source tree."""
        tree = self._tree.with_name(version)
        released.unpack(tree, version)
        return tree

    def _substitute_addresses(self, text: str) -> str:
        """Replace the guide's example addresses with those of the test network."""
        network = self.sink_host.removesuffix("1")
        return text.replace("10.0.0.20", self.sink_host).replace("10.0.0.", network)

    def close(self) -> None:
        for process in [*self._running.values(), self._shell]:
            if process is not None:
                end(process)
        super().close()


def copy_tree(target: Path, *, has_source: bool) -> None:
    directories = ("cluster", "docs", "crowd", "twisted") if has_source else ("cluster",)
    for name in directories:
        shutil.copytree(ROOT / name, target / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("setup.py", "pyproject.toml", "requirements.lock"):
        shutil.copy(ROOT / name, target)


def download_wheels(directory: Path, *releases: str) -> Path:
    """Return a directory with wheels of crowd's dependencies, because the machines reach no index.

    Each of the `releases` has its own lock file.
    """
    copy_tree(directory / "source", has_source=True)
    for version in releases:
        released.unpack(directory / version, version)
    subprocess.run([SYSTEM_PYTHON, "-m", "venv", directory / "venv"], check=True)
    pip = [directory / "venv/bin/pip", "wheel", "--quiet", "--wheel-dir", directory / "wheels"]
    wanted = ["setuptools", "wheel", ".[schema,kafka,amqp,aws,postgresql]"]
    for tree in ("source", *releases):
        subprocess.run([*pip, "-c", "requirements.lock", *wanted], cwd=directory / tree, check=True)
    return directory / "wheels"


def blocks(page: Path) -> dict[str, list[str]]:
    """Return a page's shell commands, grouped by heading. Subsections belong to their section."""
    found = {}
    for part in page.read_text("utf-8").split("\n## ")[1:]:
        found[part.partition("\n")[0]] = re.findall(
            r"^```sh\n(.*?)^```", part, re.MULTILINE | re.DOTALL
        )
    return found


def main() -> int:
    """Start the machines, and run the arguments as a command on the workstation, or else a shell."""
    if reason := lack():
        sys.exit(reason)
    with tempfile.TemporaryDirectory(prefix="crowd-machines-") as directory:
        machines = Machines(Path(directory), download_wheels(Path(directory, "packages")))
        try:
            first, last = machines.address("a"), machines.address("e")
            print(f"for the guide's 10.0.0.11 to 10.0.0.15, use {first} to {last}")
            print(f"for its 10.0.0.20, use this host, {machines.sink_host}", flush=True)
            return machines.open_shell(sys.argv[1:] or ["bash", "--norc"])
        finally:
            machines.close()


if __name__ == "__main__":
    sys.exit(main())

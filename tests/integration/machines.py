"""Simulated machines for running the deployment guide, each with its own network, mount and PID namespaces.

The guide's commands run unchanged, with stubs for those that cannot work here: ssh enters a machine's namespaces,
systemctl runs the unit's ExecStart as its user and waits for its ports, and nothing is downloaded. Killing a machine
destroys its processes and its disk.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path
from threading import Timer

from tests import released
from tests.faults import networks
from tests.faults.nodes import ROOT, end, spawn
from tests.integration.cluster import eventually

PRIVATE_DIRECTORIES = ("etc", "opt", "root", "var/lib", "var/log")
"""Each machine has its own overlay of these directories and shares the rest with the host."""

COMMAND_TIMEOUT_S = 300.0

COMMANDS = {
    "apt-get": "",
    "ssh": """
        [ "$1" != -l ] || shift 2  # as rsync passes the user
        read -r at <{here}/${{1#root@}} || exit 255
        shift
        exec nsenter --mount=/proc/$at/ns/mnt --net=/proc/$at/ns/net --pid=/proc/$at/ns/pid_for_children \\
            env HOME=/root sh -c "cd; $*"
        """,
    "scp": """
        for one; do
            case $one in -*) ;; root@*) to=$one ;; *) files="$files $(realpath "$one")" ;; esac
        done
        exec ssh "${{to%%:*}}" "cp $files ${{to#*:}}"
        """,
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
    # The tree of the current version has only `cluster/`, and runs this checkout's code.
    "python-with-venv": """
        [ "$1 $2" = "-m venv" ] || exec {python} "$@"
        mkdir -p "$3/bin" "$3/source"
        touch "$3/pyvenv.cfg"
        [ ! -d crowd ] || {{ cp -r crowd twisted "$3/source" && {python} -m compileall -q "$3/source"; }}
        [ -d crowd ] || rm -r "$3/source"
        for name in crowd twistd; do
            printf '#!/bin/sh\\nPYTHONPATH=%s exec {python} {programs}/%s "$@"\\n' "$3/source" $name >"$3/bin/$name"
        done
        ln -sf /bin/true "$3/bin/pip"
        chmod +x "$3"/bin/*
        """,
}


def lack() -> str | None:
    """Return the reason why machines cannot be simulated on this host, or None."""
    for program in ("unshare", "setpriv", "curl", "haproxy", "rsync"):
        if shutil.which(program) is None:
            return f"{program} is not installed"
    if reason := networks.lack():
        return reason
    reads = ["setpriv", "--reuid=65534", "--clear-groups", sys.executable, "-c", "import crowd"]
    if subprocess.run(reads, cwd="/", capture_output=True, check=False).returncode:
        return "other users cannot read this tree"
    return None


class Machines(networks.Network):
    """Five machines for the guide's addresses 10.0.0.11 to 10.0.0.15. 10.0.0.20 is the test host."""

    names = "abcde"

    def __init__(self, directory: Path) -> None:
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
        self._environment = {
            "PATH": f"{commands}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": str(directory), "CROWD_PYTHON": "python-with-venv",
        }  # fmt: skip
        self._tree = directory / "tree"
        shutil.copytree(ROOT / "cluster", self._tree / "cluster")
        for file in self._tree.glob("cluster/haproxy/*"):
            file.write_text(self._substitute_addresses(file.read_text("utf-8")), "utf-8")
        for name in self.names:
            self.boot(name)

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
        # The shell keeps running as PID 1 to reap orphaned processes.
        script = " && ".join([*mounts, f"touch {number}.up", "{ sleep 900 & wait; }"])
        inside = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        machine = spawn([*self.command(name), *inside, "sh", "-c", script])
        self._running[name] = machine
        number.write_text(f"{machine.pid}\n")
        up = Path(f"{number}.up")
        eventually(f"machine {name}", lambda: machine.poll() is not None or up.exists())
        assert machine.poll() is None, f"machine {name} did not start"
        up.unlink()

    def kill(self, name: str) -> None:
        """Destroy a machine, including its processes and its disk."""
        end(self._running.pop(name))
        (self._here / self.address(name)).unlink()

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


def blocks(page: Path) -> dict[str, list[str]]:
    """Return a page's shell commands, grouped by heading. Subsections belong to their section."""
    found = {}
    for part in page.read_text("utf-8").split("\n## ")[1:]:
        found[part.partition("\n")[0]] = re.findall(
            r"^```sh\n(.*?)^```", part, re.MULTILINE | re.DOTALL
        )
    return found

"""Installer of a node as a systemd service: ``cluster/systemd/install [FILE [NODE]]``.

1. Build this tree in a new directory under `RELEASES`, while the old version keeps running.
2. Check the configuration with the new version, as the service's user.
3. Stop the node, point the link `CURRENT` to the new directory, and start the node.

Every change registers its own reversal, so a failure at any step restores the previous state. A
file in `CONFIG_DIR` is never edited or replaced.

Runs before crowd is installed, so it uses only the standard library.
"""  # noqa: INP001  a script

import argparse
import fcntl
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import tomllib
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple
lazy from collections.abc import Callable

TREE = Path(__file__).resolve().parents[2]
USER = "crowd"
CURRENT = Path("/opt/crowd")
RELEASES = Path("/opt/crowd-releases")
UNVERSIONED = RELEASES / "unversioned"
"""Where an installation goes that is a directory at `CURRENT`, as 0.3.0 made it."""
CONFIG_DIR = Path("/etc/crowd")
DEFAULT_FILE = CONFIG_DIR / "node.toml"
ENVIRONMENT = CONFIG_DIR / "environment"
DEFAULT_DATA_DIR = Path("/var/lib/crowd")
LOG_DIR = Path("/var/log/crowd")
UNIT = Path("/etc/systemd/system/crowd.service")
DROP_IN = Path(f"{UNIT}.d/10-node.conf")
LOGROTATE = Path("/etc/logrotate.d/crowd")

ASSIGNMENT = re.compile(r"""^[ \t]*(\w+)[ \t]*=[ \t]*(["']?)(.*?)\2[ \t]*$""", re.MULTILINE)
"""A line of an environment file."""


class InstallError(Exception):
    """A reason to abandon the installation."""


class Node(NamedTuple):
    """What the service runs. ``name`` is empty if the file describes only one node."""

    file: Path
    name: str
    data_dir: Path = DEFAULT_DATA_DIR

    @property
    def flags(self) -> list[str]:
        return ["--config", str(self.file), *(["--node", self.name] if self.name else [])]


def run(*command: object, **options: Any) -> subprocess.CompletedProcess[str]:
    words = [str(word) for word in command]
    return subprocess.run(words, text=True, check=options.pop("check", True), **options)  # noqa: S603


# --- Configuration files ---


def read_toml(file: Path) -> dict[str, Any]:
    data = file.read_bytes()
    encoding = "utf-16" if data[:2] in {b"\xff\xfe", b"\xfe\xff"} else "utf-8-sig"
    try:
        return tomllib.loads(data.decode(encoding))
    except ValueError as error:
        raise InstallError(f"{file}: invalid TOML: {error}") from None


def pop_data_dir(content: dict[str, Any]) -> str | None:
    node = content.get("node", {})
    path: str | None = node.pop("data_dir", None) or node.pop("directory", None)
    return path


def is_drop_in_used() -> bool:
    """Return False also after a downgrade to 0.3.0, whose unit ignores the leftover drop-in."""
    return DROP_IN.exists() and (not UNIT.exists() or "$CROWD_ARGS" in UNIT.read_text("utf-8"))


def has_node_data(directory: Path) -> bool:
    """Ignores the token, and subdirectories with data that was moved aside."""
    return any(path.is_file() and path.name != "token" for path in directory.glob("*"))


def installed_node() -> Node | None:
    if is_drop_in_used():
        text = DROP_IN.read_text("utf-8")
        found = re.search(r'--config (\S+?)(?: --node (\S+))?"\nReadWritePaths=(\S+)', text)
        if found is None:
            raise InstallError(f"{DROP_IN} was edited; delete it, and name the file and the node")
        return Node(Path(found[1]), found[2] or "", Path(found[3]))
    if UNIT.exists() and DEFAULT_FILE.exists():  # installed by 0.3.0 or earlier
        data_dir = CONFIG_DIR / (pop_data_dir(read_toml(DEFAULT_FILE)) or DEFAULT_DATA_DIR)
        # Only the file records the directory, and it may have been edited since.
        is_edited = not has_node_data(data_dir) and has_node_data(DEFAULT_DATA_DIR)
        return Node(DEFAULT_FILE, "", DEFAULT_DATA_DIR if is_edited else data_dir)
    return None


def choose_node(file: Path, name: str) -> str:
    """Return the value of ``--node`` for a file, which is empty for a per-node file."""
    content = read_toml(file)
    names = list(content.get("nodes", ()))
    name = name or content.get("node", {}).get("name", names[0] if len(names) == 1 else "")
    if names and name not in names:
        raise InstallError(f"give the node to install as the second argument: {', '.join(names)}")
    return name if names else ""


def copy_configuration(release: Path, source: Node, target: Path, undo: ExitStack) -> None:
    """Copy a file and those that it names by relative paths. Any that exist must be the same."""
    command = [release / "bin/crowd", "check", "--json", *source.flags]
    copies = {target: source.file}
    for path in run_check(command, service_environment())["files"]:
        if Path(path).is_absolute():
            continue
        if ".." in Path(path).parts:
            raise InstallError(f"{path} is outside the file's directory; use an absolute path")
        copies[CONFIG_DIR / path] = source.file.parent / path
    for copy, original in copies.items():
        if not copy.exists():
            create_directory(copy.parent, undo)
            undo.callback(copy.unlink, missing_ok=True)
            run("install", "--mode=640", f"--group={USER}", original, copy)
        elif not (have_same_settings if copy == target else have_same_bytes)(original, copy):
            raise InstallError(
                f"{copy} differs from {original}, and is never overwritten. To upgrade, run the "
                "installer without arguments. To change the configuration, copy the files and run "
                "`systemctl reload crowd`"
            )


def have_same_bytes(first: Path, second: Path) -> bool:
    return first.read_bytes() == second.read_bytes()


def have_same_settings(first: Path, second: Path) -> bool:
    """Ignores the data directory, which the installer of 0.3.0 replaced in its copy."""
    contents = read_toml(first), read_toml(second)
    for content in contents:
        pop_data_dir(content)
    return contents[0] == contents[1]


def service_environment(directory: Path = CONFIG_DIR) -> dict[str, str]:
    """Return the variables that the unit and its drop-ins give the node.

    Files in `CONFIG_DIR` are read from `directory`.
    """
    show = ["systemctl", "show", "crowd", "--property=Environment,EnvironmentFiles"]
    shown = run(*show, capture_output=True, check=False).stdout
    pairs = shlex.split(" ".join(re.findall(r"^Environment=(.*)", shown, re.MULTILINE)))
    variables = dict(pair.split("=", 1) for pair in pairs)
    files = re.findall(r"^EnvironmentFiles=(.*) \(", shown, re.MULTILINE)
    for path in (ENVIRONMENT, *map(Path, files)):
        file = directory / path.relative_to(CONFIG_DIR) if path.is_relative_to(CONFIG_DIR) else path
        text = file.read_text("utf-8") if file.exists() else ""
        variables |= {name: value for name, _, value in ASSIGNMENT.findall(text)}
    return variables


def run_check(command: list[Any], variables: dict[str, str]) -> dict[str, Any]:
    """Return the output of a ``crowd check --json`` command. Raises InstallError for a bad file."""
    environment = {"PATH": os.environ["PATH"], **variables}
    output = run(*command, cwd="/", env=environment, stdout=subprocess.PIPE, check=False).stdout
    if not output:
        raise InstallError(f"cannot run {shlex.join(map(str, command))}")
    verdict: dict[str, Any] = json.loads(output)
    if not verdict["good"]:
        raise InstallError("\n".join(verdict["problems"]))
    return verdict


def check_configuration(release: Path, node: Node, directory: Path = CONFIG_DIR) -> dict[str, Any]:
    """Check a node with `release`, as the service would load it if `directory` were `CONFIG_DIR`."""
    as_user = ["setpriv", f"--reuid={USER}", f"--regid={USER}", "--init-groups"]
    command = [*as_user, release / "bin/crowd", "check", "--secrets", "--json", *node.flags]
    if directory != CONFIG_DIR:
        # Secrets have absolute paths. Only this command sees the mount.
        mount = f'mount --bind "$0" {CONFIG_DIR} && exec "$@"'
        command = ["unshare", "--mount", "sh", "-c", mount, directory, *command]
    return run_check(command, service_environment(directory))


def text_setting(verdict: dict[str, Any], key: str) -> str:
    return next(
        str(json.loads(each["value"])) for each in verdict["settings"] if each["key"] == key
    )


# --- Reversible changes ---


def create_user() -> None:
    if run("id", USER, capture_output=True, check=False).returncode:
        run("groupadd", "--force", "--system", USER)
        run("useradd", "--system", "--gid", USER, USER)


def create_directory(path: Path, undo: ExitStack) -> None:
    if not path.exists():
        create_directory(path.parent, undo)
        path.mkdir()
        undo.callback(shutil.rmtree, path)


def write_file(path: Path, text: str, undo: ExitStack) -> None:
    create_directory(path.parent, undo)
    if path.exists():
        undo.callback(path.write_bytes, path.read_bytes())
    else:
        undo.callback(path.unlink, missing_ok=True)
    path.write_text(text, "utf-8")


def install_log_rotation(target: Path, undo: ExitStack) -> None:
    """Keep an operator's own rule: logrotate rejects two for one file."""
    rules = [path.read_bytes() for path in target.parent.glob("*") if path.is_file()]
    if not target.exists() and not any(f"{LOG_DIR}/".encode() in each for each in rules):
        write_file(target, (TREE / "cluster/systemd/logrotate.conf").read_text("utf-8"), undo)


def build_release(undo: ExitStack) -> Path:
    """Install this tree in a new directory, which cannot be moved: scripts contain its path."""
    release = Path(tempfile.mkdtemp(prefix=time.strftime("%Y%m%d-%H%M%S-"), dir=RELEASES))
    undo.callback(shutil.rmtree, release)
    release.chmod(0o755)
    run("sh", TREE / "cluster/install", release)
    return release


def locate_data_dir(setting: str, installed: Node | None, undo: ExitStack) -> Path:
    """Return the data directory for the file's ``data_dir``.

    A relative path would be under /etc, so it becomes a link to the real directory. The service and
    commands such as ``crowd restore`` then agree on the directory, and the file needs no edit.
    """
    path = CONFIG_DIR / setting
    if Path(setting).is_absolute():
        return path
    if not path.is_symlink():
        if path.exists():
            raise InstallError(
                f'{path} cannot be the data directory; set data_dir = "{DEFAULT_DATA_DIR}"'
            )
        create_directory(path.parent, undo)
        path.symlink_to(installed.data_dir if installed else DEFAULT_DATA_DIR)
        undo.callback(path.unlink)
    return path.readlink()


def point_current_to(release: Path) -> None:
    link = RELEASES / "next"
    link.unlink(missing_ok=True)
    link.symlink_to(release)
    link.replace(CURRENT)


def switch_release(release: Path, undo: ExitStack) -> None:
    """Make `release` the current one. The node must be stopped: it imports some modules late."""
    if CURRENT.is_symlink():
        undo.callback(point_current_to, CURRENT.readlink())
    else:
        if CURRENT.exists():
            shutil.rmtree(UNVERSIONED, ignore_errors=True)
            shutil.move(CURRENT, UNVERSIONED)
            undo.callback(shutil.move, UNVERSIONED, CURRENT)
        undo.callback(CURRENT.unlink, missing_ok=True)
    point_current_to(release)


def is_service_active() -> bool:
    return run("systemctl", "is-active", "--quiet", "crowd", check=False).returncode == 0


def restart_service(
    release: Path, node: Node, undo: ExitStack, while_stopped: Callable[[], None]
) -> None:
    drop_in = (
        "# Written by the installer. Put your own changes in another file: systemctl edit crowd\n"
        # Without its disk, the node would start empty on the mount point.
        f"[Unit]\nRequiresMountsFor={node.data_dir}\n"
        f'[Service]\nEnvironment="CROWD_ARGS={" ".join(node.flags)}"\nReadWritePaths={node.data_dir}\n'
    )
    # Reversals run last to first: stop, restore the files, reload the unit, start.
    if is_service_active():
        undo.callback(run, "systemctl", "start", "crowd")
    if UNIT.exists():
        run("systemctl", "stop", "crowd")
    undo.callback(run, "systemctl", "daemon-reload")
    while_stopped()
    switch_release(release, undo)
    write_file(UNIT, (TREE / "cluster/systemd/crowd.service").read_text("utf-8"), undo)
    write_file(DROP_IN, drop_in, undo)
    run("systemctl", "daemon-reload")
    undo.callback(run, "systemctl", "stop", "crowd")
    if run("systemctl", "start", "crowd", check=False).returncode:
        raise InstallError("the node did not start; see `journalctl -u crowd`")
    run("systemctl", "enable", "--quiet", "crowd")


# --- The procedure ---


def prepare_node(release: Path, file: Path | None, name: str, undo: ExitStack) -> Node:
    """Return the node that the arguments select, with its files in `CONFIG_DIR`."""
    installed = installed_node()
    if file is None:
        assert installed is not None  # `install` checked that before it built the release
        return installed
    name = choose_node(file, name or (installed.name if installed else ""))
    if file.is_relative_to(CONFIG_DIR):
        return Node(file, name)
    target = installed.file if installed else DEFAULT_FILE
    copy_configuration(release, Node(file, name), target, undo)
    return Node(target, name)


def check_same_data(installed: Node, node: Node) -> None:
    """Refuse to start on another directory, unless the data was moved there."""
    if installed.data_dir.resolve() == node.data_dir.resolve():
        return
    if installed.file != node.file or not has_node_data(node.data_dir):
        raise InstallError(
            f"{node.file}: found the data directory {node.data_dir}; expected {installed.data_dir}, "
            "which has the node's data. To move the data, stop the node, move the directory's files, "
            f"change data_dir in {installed.file}, and run the installer without arguments"
        )


def check_same_name(installed: Node, node: Node, name: str) -> None:
    """Refuse a name with which the node cannot start, before the running node is stopped."""
    if not has_node_data(node.data_dir) or not installed.file.exists():
        return
    own = installed.name or read_toml(installed.file).get("node", {}).get("name", "single")
    if name != own and "${" not in own:
        raise InstallError(
            f"found the node {name}; expected {own}, whose data is in {node.data_dir}. "
            f"If you copied the private key of {name} to this machine by mistake, delete it"
        )


def resolve_node(
    node: Node, verdict: dict[str, Any], installed: Node | None, undo: ExitStack
) -> Node:
    """Return `node` with its data directory. Raises InstallError if it cannot replace `installed`."""
    data_dir = locate_data_dir(text_setting(verdict, "node.data_dir"), installed, undo)
    node = node._replace(data_dir=data_dir)
    if installed:
        check_same_data(installed, node)
        check_same_name(installed, node, text_setting(verdict, "node.name"))
    for path in (node.file, data_dir):
        # A unit file gives other characters a meaning.
        if not re.fullmatch(r"[\w./+-]+", str(path)):
            raise InstallError(f"{path}: expected a path of letters, digits and ./+-_")
    # systemd creates the default. Elsewhere, the node would start without its data.
    if installed and data_dir != DEFAULT_DATA_DIR and not data_dir.exists():
        raise InstallError(
            f"the data directory {data_dir} does not exist; mount its disk. If the data is "
            f"lost, create the directory with the owner {USER}"
        )
    return node


def activate(
    release: Path, node: Node, verdict: dict[str, Any], undo: ExitStack,
    while_stopped: Callable[[], None] = lambda: None,
) -> Node:  # fmt: skip
    """Run `node` from `release`. `verdict` is the result of `check_configuration`."""
    installed = installed_node()
    node = resolve_node(node, verdict, installed, undo)
    if installed and not is_drop_in_used():
        # The operator's original of a file that 0.3.0 installed has the node's name as its data
        # directory. With this link, that original can be copied to the node.
        original = text_setting(verdict, "node.name")
        if not (CONFIG_DIR / original).exists():
            locate_data_dir(original, installed, undo)
    if node.data_dir != DEFAULT_DATA_DIR and not node.data_dir.exists():
        owner = [f"--owner={USER}", f"--group={USER}"]
        run("install", "--directory", "--mode=700", *owner, node.data_dir)
    install_log_rotation(LOGROTATE, undo)
    # A dropped SSH connection must not leave the node stopped.
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    restart_service(release, node, undo, while_stopped)
    return node


def install(file: Path | None, name: str, undo: ExitStack) -> Node:
    if file is None and installed_node() is None:
        raise InstallError("no node is installed; name a configuration file")
    create_user()
    release = build_release(undo)
    node = prepare_node(release, file, name, undo)
    # The check warns of an access log without a directory. systemd sets its owner and mode.
    create_directory(LOG_DIR, undo)
    return activate(release, node, check_configuration(release, node), undo)


def begin() -> None:
    """Prepare this process for changes, and wait for any other installer."""
    if os.geteuid():
        sys.exit("run the installer as root")
    os.umask(0o022)  # the service's user must be able to read the installation
    for number in (signal.SIGHUP, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    RELEASES.mkdir(parents=True, exist_ok=True)
    fcntl.flock(os.open(RELEASES, os.O_RDONLY), fcntl.LOCK_EX)


def current_release() -> Path:
    return (CURRENT if CURRENT.is_symlink() else UNVERSIONED).resolve()


def remove_releases_except(previous: Path) -> None:
    """Delete all releases but the current one and `previous`."""
    for release in RELEASES.iterdir():
        if release.resolve() not in {previous, CURRENT.resolve()}:
            shutil.rmtree(release)


def main() -> None:
    parser = argparse.ArgumentParser(prog="cluster/systemd/install")
    parser.add_argument("file", nargs="?", help="configuration file (default: the installed one)")
    parser.add_argument("node", nargs="?", default="", help="the node, if the file has several")
    options = parser.parse_args()
    begin()
    file = None if options.file is None else Path(os.path.abspath(options.file))  # noqa: PTH100  keeps links
    previous = current_release()
    with ExitStack() as undo:
        try:
            node = install(file, options.node, undo)
        except (InstallError, OSError, subprocess.CalledProcessError, KeyboardInterrupt) as error:
            undo.close()
            sys.exit(f"{str(error) or 'interrupted'}\nThe installation was left as it was.")
        undo.pop_all()
    remove_releases_except(previous)
    if shutil.which("logrotate", path="/usr/sbin:/usr/bin:/sbin") is None:
        sys.stderr.write(f"install logrotate, or an access log in {LOG_DIR} is not rotated\n")
    sys.stdout.write(f"installed and started: crowd run {' '.join(node.flags)}\n")


if __name__ == "__main__":
    main()

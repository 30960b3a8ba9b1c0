"""Package metadata: declared dependencies, installed packages and data files."""

from __future__ import annotations

import ast
import re
import runpy
import subprocess
import sys
import tomllib
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest
import setuptools
from packaging.requirements import Requirement

import crowd

ROOT = Path(__file__).parents[2]


@pytest.fixture
def metadata(monkeypatch):
    """Return the arguments that setup.py passes to setuptools."""
    arguments = {}
    monkeypatch.setattr(setuptools, "setup", arguments.update)
    monkeypatch.chdir(ROOT)
    runpy.run_path(str(ROOT / "setup.py"))
    return arguments


def normal(name):
    return re.sub(r"[-_.]+", "-", name).lower()


def required(metadata):
    return {normal(re.match(r"[A-Za-z0-9._-]+", line)[0]) for line in metadata["install_requires"]}


def imported():
    names = set()
    for path in (ROOT / "crowd").rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text("utf-8"))):
            if isinstance(node, ast.ImportFrom):
                names.add(node.module.split(".")[0])
            elif isinstance(node, ast.Import):
                names |= {alias.name.split(".")[0] for alias in node.names}
    return names - set(sys.stdlib_module_names) - {"crowd"}


def test_every_import_is_a_declared_dependency(metadata):
    """An optional dependency may be declared in an extra instead."""
    distributions = packages_distributions()
    extras = {
        normal(re.match(r"[A-Za-z0-9._-]+", one)[0])
        for extra, packages in metadata["extras_require"].items()
        if extra not in {"test", "dev", "docs"}
        for one in packages
    }
    for name in imported():
        wanted = {normal(one) for one in distributions[name]}
        assert wanted & (required(metadata) | extras), name


def test_optional_dependencies_are_not_imported_at_startup():
    unasked = {"jsonschema_rs", "asyncpg", "confluent_kafka", "pika"}
    code = f"import sys, crowd.service, crowd.cli; sys.exit(not {unasked}.isdisjoint(sys.modules))"
    assert subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=False).returncode == 0


def test_pysyncobj_is_pinned_exactly(metadata):
    assert "pysyncobj==0.3.17" in metadata["install_requires"]


def test_version_and_commands(metadata):
    assert metadata["version"] == crowd.__version__
    assert metadata["entry_points"] == {"console_scripts": ["crowd = crowd.cli:main"]}
    assert metadata["python_requires"] == ">=3.15"


def test_lock_file_satisfies_the_package_requirements(metadata):
    """Each pin is within the declared range, and the build's setuptools version matches too."""
    lines = (ROOT / "requirements.lock").read_text("utf-8").splitlines()
    pins = [Requirement(line) for line in lines if not line.startswith("#")]
    pinned = {normal(pin.name): str(pin.specifier).removeprefix("==") for pin in pins}
    extras = metadata["extras_require"]
    for line in [*metadata["install_requires"], *extras["test"], *extras["docs"]]:
        wanted = Requirement(line)
        assert wanted.specifier.contains(pinned[normal(wanted.name)]), line
    builds = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["build-system"]
    assert builds["requires"] == [f"setuptools=={pinned['setuptools']}"]


def test_install_hint_names_the_schema_extras_own_package(metadata):
    """The hint names the dependency itself, because `crowd` on PyPI is an unrelated project."""
    (extra,) = metadata["extras_require"]["schema"]
    for place in (
        "crowd/config/json_schema.py",
        "docs/receive/validation.md",
        "docs/reference/configuration.md",
    ):
        assert f"pip install '{extra}'" in (ROOT / place).read_text("utf-8")


def test_every_package_and_the_plugin_are_installed(metadata):
    folders = {path.parent for path in (ROOT / "crowd").rglob("*.py")}
    packages = {".".join(folder.relative_to(ROOT).parts) for folder in folders}
    assert set(metadata["packages"]) == packages | {"twisted.plugins"}


def test_every_data_file_is_installed(metadata):
    patterns = metadata["package_data"]["crowd"]
    covered = {path for pattern in patterns for path in (ROOT / "crowd").glob(pattern)}
    others = {
        path
        for path in (ROOT / "crowd").rglob("*")
        if path.is_file() and path.suffix not in {".py", ".pyc"}
    }
    assert others == covered

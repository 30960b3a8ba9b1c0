"""A file that has lost its data directory starts no second node beside it."""

from __future__ import annotations

import msgspec
import pytest

from crowd.model.errors import ConfigurationError
from crowd.node.abandoned_data import require_no_abandoned_data
from crowd.node.config_record import FILE_NAME


@pytest.fixture
def file(tmp_path):
    (path := tmp_path / "a.toml").touch()
    (tmp_path / "a").mkdir()
    (tmp_path / "a" / FILE_NAME).write_bytes(msgspec.json.encode({"config_path": bytes(path)}))
    return path


def test_default_directory_needs_a_confirmation(file):
    default = file.parent / "crowd-data"
    with pytest.raises(ConfigurationError, match="may be truncated"):
        require_no_abandoned_data(file, str(default))
    default.mkdir()
    assert require_no_abandoned_data(file, str(default)) is None


@pytest.mark.parametrize(("name", "directory"), [("a.toml", "new"), ("other.toml", "crowd-data")])
def test_another_file_or_an_explicit_directory_starts(file, name, directory):
    assert require_no_abandoned_data(file.parent / name, str(file.parent / directory)) is None

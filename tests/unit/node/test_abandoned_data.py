"""A file that has lost its data directory starts no second node beside it."""

from __future__ import annotations

import msgspec
import pytest

from crowd.model.errors import ConfigurationError
from crowd.node.abandoned_data import require_no_abandoned_data
from crowd.node.config_record import FILE_NAME
from crowd.storage.copied_directory import record_location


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


def test_directory_that_was_set_aside_does_not_count(file):
    default = (file.parent / "a").rename(file.parent / "crowd-data")
    record_location(str(default))
    default.rename(file.parent / "old")
    assert require_no_abandoned_data(file, str(default)) is None

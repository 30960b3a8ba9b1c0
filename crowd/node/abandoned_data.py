"""Refusal to start empty beside the data of the same configuration file.

An emptied or truncated file has lost ``data_dir``. The node then finds no record of its previous file, and
would serve as a new single node, whose messages nothing delivers once the file is repaired. A directory
that an operator has set aside does not count.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from crowd.config.options import DEFAULT_DATA_DIR
from crowd.model.errors import ConfigurationError
from crowd.node.config_record import read_config_path
from crowd.storage.copied_directory import is_moved
from crowd.storage.journal import DiskFileSystem


def require_no_abandoned_data(file: Path, data_dir: str) -> None:
    """Raise ConfigurationError if the default directory is missing, and one beside it last ran with `file`."""
    default = file.parent / DEFAULT_DATA_DIR
    if Path(data_dir).resolve() != default.resolve() or default.exists():
        return
    siblings = []
    with suppress(OSError):  # creating the data directory reports that
        siblings = sorted(each for each in file.parent.iterdir() if each.is_dir())
    for each in siblings:
        recorded = read_config_path(DiskFileSystem(), str(each))
        if recorded and Path(recorded).resolve() == file.resolve() and not is_moved(each):
            problem = (
                f"node.data_dir: found the default, but this file last ran with {each}, so it may be truncated; "
                f"expected the complete file, or that directory. To start empty, create the directory {default}"
            )
            raise ConfigurationError((problem,))

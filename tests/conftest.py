"""Settings for the whole suite.

Hypothesis runs the same cases in every run, regardless of the machine's speed. No test, and no
process that a test starts, sees the developer's AWS account or queries the EC2 metadata service.
"""

import gc
import os
import shutil
import tempfile
from functools import cache

import pytest
import twisted.trial.unittest  # noqa: F401 - see _get_twisted_version below
from _pytest import unittest as unittest_plugin
from hypothesis import HealthCheck, settings

from crowd.node.gc_tuning import THRESHOLDS

FREE_SPACE_MIN_GIB = 5
NO_TIME_LIMITS = {"deadline": None, "suppress_health_check": [HealthCheck.too_slow]}

settings.register_profile("same-cases", derandomize=True, **NO_TIME_LIMITS)
settings.register_profile("new-cases", derandomize=False, **NO_TIME_LIMITS)  # for tests/new-cases
settings.load_profile("same-cases")

for name in [name for name in os.environ if name.startswith("AWS_")]:
    del os.environ[name]
os.environ.update(
    AWS_EC2_METADATA_DISABLED="true",
    AWS_CONFIG_FILE=os.devnull,
    AWS_SHARED_CREDENTIALS_FILE=os.devnull,
    BOTO_CONFIG=os.devnull,
)

# Before every test, pytest parses Twisted's package metadata to see if it needs a workaround for
# Trial. That takes 2 ms, and its result is constant once Trial is imported.
if hasattr(unittest_plugin, "_get_twisted_version"):
    unittest_plugin._get_twisted_version = cache(unittest_plugin._get_twisted_version)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep the garbage collector from rescanning the collected tests, which all stay alive."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(*THRESHOLDS)  # as in a node
        gc.enable()


def pytest_terminal_summary(terminalreporter, exitstatus):
    directory = tempfile.gettempdir()
    free_gib = shutil.disk_usage(directory).free / 2**30
    if exitstatus and free_gib < FREE_SPACE_MIN_GIB:
        terminalreporter.write_line(
            f"{directory} has only {free_gib:.1f} GiB free, and nodes reject messages on a disk "
            "that is nearly full; free space or set TMPDIR, then run the tests again",
            red=True,
        )

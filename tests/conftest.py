"""Settings for the whole suite.

Hypothesis runs the same cases in every run, regardless of the machine's speed. No test, and no
process that a test starts, sees the developer's AWS account or queries the EC2 metadata service.
"""

import gc
import os

import pytest
from hypothesis import HealthCheck, settings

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


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep the garbage collector from rescanning the collected tests, which all stay alive."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()

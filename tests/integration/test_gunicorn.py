"""The short part of `tests.bench.deployment`: three nodes in front of three Gunicorn instances."""

import importlib.util
import shutil

import pytest

from tests.bench import deployment as bench
from tests.integration.proxies import PLACES


@pytest.fixture(scope="module")
def deployment(tmp_path_factory):
    if not (importlib.util.find_spec("gunicorn") and shutil.which("nginx", path=PLACES)):
        pytest.skip("Gunicorn or nginx is not installed")
    with bench.deployed(tmp_path_factory.mktemp("deployment")) as running:
        del running.proxies[1:]  # a comparison of such short runs would be chance
        yield running


def test_chunked_body_reaches_django(deployment):
    response = bench.call(deployment.proxies[0].port(0), "/login", iter([b'{"a":', b" 1}"]))
    assert (response.status, response.body) == (201, b"saved")


# The nodes must buffer 192 MiB of downloads within the application's timeout.
@pytest.mark.parametrize(
    "scenario", ["slow_uploads", pytest.param("slow_downloads", marks=pytest.mark.alone)]
)
def test_slow_clients_do_not_fail_other_requests(deployment, scenario):
    figures = getattr(deployment, scenario)()["crowd"]
    assert (figures.failures, figures.lost, figures.repeated) == ({}, 0, 0)


def test_rolling_restart_neither_loses_nor_repeats_a_write(deployment):
    """Gunicorn resets the connections in its accept queue when it stops, so a few requests fail."""
    figures = deployment.rolling_restart(pause_s=1)["crowd"]
    assert (figures.lost, figures.repeated) == (0, 0)
    assert figures.failed < figures.requests / 10

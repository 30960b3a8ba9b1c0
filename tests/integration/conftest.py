"""Fixtures that stop the nodes of a test, and free their disk space."""

import shutil

import pytest

from tests.integration.cluster import Nodes, free_ports


def pytest_collection_modifyitems(items):
    for item in items:
        if "tests/integration" in str(item.path):
            item.add_marker(pytest.mark.processes)


@pytest.fixture(scope="module", autouse=True)
def _remove_module_directories(request, tmp_path_factory):
    """Free the logs of a module that passed. pytest would keep them, 128 MiB each, until it exits."""
    base = tmp_path_factory.getbasetemp()
    existing, failures = set(base.iterdir()), request.session.testsfailed
    yield
    if request.session.testsfailed == failures:
        for directory in set(base.iterdir()) - existing:
            shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture
def cluster(tmp_path):
    """Three nodes whose consumer is not listening yet."""
    consumer = free_ports(1) + 5
    nodes = Nodes(tmp_path, upstream=f"http://127.0.0.1:{consumer}")
    nodes.consumer_port = consumer
    yield nodes
    nodes.close()

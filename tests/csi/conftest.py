"""Fixtures. Tests share one cluster and one export. A test that harms a process starts its own."""

import pytest
from harness import Cluster, Controller, Export, Mounter, Node


@pytest.fixture(scope="session")
def cluster():
    with Cluster() as cluster:
        yield cluster


@pytest.fixture(scope="session")
def export(cluster):
    return Export(cluster)


@pytest.fixture(scope="session")
def controller(export):
    with Controller(export) as controller:
        yield controller


@pytest.fixture(scope="session")
def mounter(export):
    return Mounter(export).start()


@pytest.fixture(scope="session")
def node(export, mounter):
    with Node(export, mounter.path) as node:
        yield node


@pytest.fixture
def volume(controller):
    return controller.create().volume_id


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.failed:
        clusters = [value for value in getattr(item, "funcargs", {}).values() if isinstance(value, Cluster)]
        report.sections.extend(("logs", cluster.logs()) for cluster in clusters)
    return report

"""Fixtures. Tests share one cluster and one gateway with default settings, and each has its own account."""

import os

import pytest
from harness import Cluster
from web_browser import Tab, chromium

# No client may look for credentials or a region anywhere but in the test's own settings.
os.environ.update(AWS_EC2_METADATA_DISABLED="true", AWS_CONFIG_FILE=os.devnull, AWS_SHARED_CREDENTIALS_FILE=os.devnull)
os.environ.update(NO_PROXY="*", no_proxy="*")


@pytest.fixture(scope="session")
def cluster():
    """A test that kills a server must start its own cluster: `with Cluster() as cluster`."""
    with Cluster() as cluster:
        yield cluster


@pytest.fixture(scope="session")
def gateway(cluster):
    return cluster.gateway()


@pytest.fixture(scope="session")
def second_gateway(cluster):
    return cluster.gateway()


@pytest.fixture
def account(cluster):
    return cluster.account()


@pytest.fixture(scope="module")
def browser():
    with chromium() as browser:
        yield browser


@pytest.fixture
def open_tab(browser, gateway):
    tabs = []

    def open_tab(url=gateway.web_url, **options):
        tabs.append(Tab(browser, url, **options))
        return tabs[-1]

    yield open_tab
    for tab in tabs:
        tab.close()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    cluster = getattr(item, "funcargs", {}).get("cluster")
    if report.failed and cluster:
        report.sections.append(("cluster logs", cluster.logs()))
    return report

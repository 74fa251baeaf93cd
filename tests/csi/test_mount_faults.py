"""A node whose dfs mount hangs or dies. Each test has an export of its own, so that no other waits for its leases."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import Export, Mounter, Node, mounts_at, refused


@pytest.fixture
def machine(cluster):
    export = Export(cluster)
    export.data("a").mkdir(parents=True)
    (export.data("a") / "file").write_text("data")
    with Mounter(export) as mounter, Node(export, mounter.path) as node:
        try:
            yield mounter, node
        finally:
            mounter.stop(signal.SIGKILL)


def test_dead_mount(machine):
    mounter, node = machine
    first, second, third = node.publish("a"), node.publish("a"), node.target()
    mounter.stop(signal.SIGKILL)
    for target in first, third:
        with refused("UNAVAILABLE", "lost its client"):
            node.publish("a", target, call=node.once)
    reply = node.stats("a", first)
    assert reply.volume_condition.abnormal and "lost its client" in reply.volume_condition.message and not reply.usage
    node.unpublish("a", first)
    assert os.listdir(node.pods) == [second.name]

    mounter.start()
    node.publish("a", second)
    assert len(mounts_at(second)) == 1 and os.listdir(second) == ["file"]


def test_hung_mount(machine):
    mounter, node = machine
    published, late = node.publish("a"), node.target()
    mounter.process.send_signal(signal.SIGSTOP)
    # More calls than the plugin has threads for.
    with ThreadPoolExecutor(70) as pool:
        publishing = pool.submit(node.publish, "a", late, call=node.once)
        for reply in pool.map(lambda _: node.stats("a", published), range(69)):
            assert reply.volume_condition.abnormal and "did not respond" in reply.volume_condition.message
        with refused("UNAVAILABLE", "did not respond"):
            publishing.result()
    assert node.call("Probe").ready.value
    node.unpublish("a", published)

    mounter.process.send_signal(signal.SIGCONT)
    target = node.publish("a")
    assert os.listdir(node.pods) == [target.name], "the call that timed out has mounted its target"

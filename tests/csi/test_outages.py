"""Failovers, outages and renewals, in a cluster of their own. Its keys are renewed every few seconds."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import (
    MASTERS,
    Cluster,
    Controller,
    Export,
    Mounter,
    Node,
    contents,
    populate,
    refused,
    until,
)
from protocol import RETRYABLE, Refused
from test_crashes import SteppedController


@pytest.fixture(scope="module")
def own_cluster():
    with Cluster("--", "master", "--renew-after", "3s") as cluster:
        yield cluster


def test_clone_continues_after_a_failover(own_cluster):
    export = Export(own_cluster)
    with Controller(export) as controller:
        populate(export.data(controller.create("a").volume_id))
    with ThreadPoolExecutor(1) as pool, SteppedController(export) as controller:
        call = pool.submit(controller.create, "b", clone="a")
        # The directory, its record, the snapshot, its check and the first batch.
        controller.advance(5, lambda: False)
        (partial,) = (export.files / "staging").iterdir()
        assert os.listdir(partial) == ["data"] and contents(partial / "data") != contents(export.data("a"))
        leader = own_cluster.dev("kill", "leader").strip()
        controller.advance(None, call.done)
        assert contents(export.data(call.result().volume_id)) == contents(export.data("a"))
    own_cluster.dev("start", leader)


def test_outage_gives_retryable_codes_and_ends(own_cluster):
    export = Export(own_cluster)
    with Mounter(export) as mounter, Node(export, mounter.path) as node, Controller(export) as controller:
        volume = controller.create().volume_id
        target = node.publish(volume)
        # The mounter and the controller share the credential.
        key = export.credential.read_bytes()
        until("the key is renewed", lambda: export.credential.read_bytes() != key)
        for master in MASTERS:
            own_cluster.dev("pause", master)
        with Controller(export) as newcomer, ThreadPoolExecutor(8) as pool:
            calls = [
                pool.submit(controller.create, "b", call=controller.once),
                pool.submit(controller.once, "CreateSnapshot", name="s", source_volume_id=volume),
                pool.submit(controller.once, "ListSnapshots"),
                pool.submit(newcomer.create, "c", call=newcomer.once),
                pool.submit(node.publish, volume, call=node.once),
            ]
            assert node.stats(volume, target).volume_condition.abnormal
            for call in calls:
                assert isinstance(call.exception(), Refused) and call.exception().code in RETRYABLE, call.exception()
            assert not newcomer.call("Probe").ready.value
            node.unpublish(volume, target)
            assert not os.listdir(node.pods)

            for master in MASTERS:
                own_cluster.dev("resume", master)
            assert [controller.create("b").volume_id, newcomer.create("c").volume_id] == ["b", "c"]
            assert [controller.snapshot(volume, "s")] == newcomer.snapshots()
            (node.publish("b") / "file").write_text("data")
            assert newcomer.call("Probe").ready.value
        mounter.stop(signal.SIGKILL)


def test_revoked_credential_is_explained(own_cluster):
    export = Export(own_cluster)
    with Controller(export) as controller:
        controller.create()
        own_cluster.dfs("credential", "revoke", export.name)
        with refused("PERMISSION_DENIED", "credential"):
            controller.create()

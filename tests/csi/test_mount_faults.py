"""A node whose dfs mount hangs, dies or is replaced. Each test has an export of its own, so that no other waits for its leases."""

import os
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import Controller, Export, Mounter, Node, mounts_at, refused, run, until
from protocol import Refused, capability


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


def test_a_volume_has_one_writing_node_through_faults(cluster):
    export = Export(cluster)
    export.data("a").mkdir(parents=True)
    once = {"volume_capability": capability("SINGLE_NODE_MULTI_WRITER")}
    with Mounter(export) as mounter, Node(export, mounter.path) as node, Mounter(export) as far, Node(export, far.path, id="node-2") as other:

        def check_refused(by, writer):
            for fields in {}, {"path": "/volumes/a/data/"}:
                with refused("FAILED_PRECONDITION", writer):
                    by.publish("a", **once, **fields)

        first, second = node.publish("a", **once), node.publish("a", **once)
        check_refused(other, "node-1")
        assert os.listdir(other.publish("a", readonly=True, **once)) == []
        node.unpublish("a", first)
        node.kill()
        check_refused(other, "node-1")
        node.start()
        node.unpublish("a", first)
        check_refused(other, "node-1")
        node.unpublish("a", second)
        target = other.publish("a", **once)

        # The record outlasts the client's session, and the node releases it once it has a mount again.
        far.stop(signal.SIGTERM)
        other.unpublish("a", target)
        check_refused(node, "node-2")
        far.start()
        until("the volume is released", lambda: not export.entries("writers"))

        # A reboot takes the mounts, without any call.
        target = node.publish("a", **once)
        node.kill()
        run("umount", target)
        node.start()
        until("the volume is released", lambda: not export.entries("writers"))

        # The guide's command for a lost node. That node must not remove its successor's record.
        target = node.publish("a", **once)
        run("find", export.files / "writers", "-lname", "node-1:*", "-delete")
        other.publish("a", **once)
        check_refused(node, "node-2")
        node.unpublish("a", target)
        check_refused(node, "node-2")


def test_snapshot_fails_rather_than_lack_the_writes_of_a_hung_mount(cluster):
    export = Export(cluster)
    with Controller(export) as controller, Mounter(export) as mounter, Node(export, mounter.path) as node:
        volume = controller.create().volume_id
        with open(node.publish(volume) / "file", "wb", buffering=0) as file:
            file.write(b"buffered")
            mounter.process.send_signal(signal.SIGSTOP)
            try:
                # The call ends at about the time when the master stops waiting for the mount.
                with pytest.raises(Refused):
                    controller.once("CreateSnapshot", source_volume_id=volume, name="one")
                until("the attempt has failed", lambda: "may have buffered writes" in controller.log.read_text(), 15)
            finally:
                mounter.process.send_signal(signal.SIGCONT)
        restored = controller.create(snapshot=controller.snapshot(volume, "one").snapshot_id)
        assert (export.data(restored.volume_id) / "file").read_bytes() == b"buffered"


def test_hung_mount(machine):
    mounter, node = machine
    published, late = node.publish("a"), node.target()
    mounter.process.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, mounter.process.pid, os.WSTOPPED)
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


def test_open_file_survives_the_replacement_of_the_plugin_and_the_mounter(cluster):
    export = Export(cluster)
    export.data("a").mkdir(parents=True)
    store = export.dir / "store.sock"
    mounter = Mounter(export, "-o", "supervise", "--fd-store", store)
    node = Node(export, mounter.path, "--fd-store", store, own_pids=True)

    def deposits():
        return node.log.read_text().count("store holds 2 descriptors")

    node.start()
    with mounter:
        target = node.publish("a")
        # Another process holds the file: a child of this one would block in closing it while there is no mounter.
        pod = subprocess.Popen(["sh", "-c", "exec cat >file"], cwd=target, stdin=subprocess.PIPE, bufsize=0)

        def append(data, total):
            pod.stdin.write(data)
            until("the pod has written", lambda: (target / "file").exists() and (target / "file").read_bytes() == total)

        append(b"1", b"1")
        until("the mounter deposits the mount", deposits)
        node.kill()
        before = deposits()
        node.start()
        until("the mounter deposits it again", lambda: deposits() > before)
        append(b"2", b"12")
        assert mounter.stop() == 0
        assert node.call("Probe").ready.value
        mounter.start()
        append(b"3", b"123")
        pod.stdin.close()
        assert pod.wait(60) == 0
        assert (node.publish("a") / "file").read_bytes() == (export.data("a") / "file").read_bytes() == b"123"
        assert len(mounts_at(target)) == 1
        until("the volume is healthy", lambda: not node.stats("a", target).volume_condition.abnormal)
    node.kill()

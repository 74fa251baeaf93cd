"""Storage classes and cold layouts, in a cluster of their own: cs1 and cs3 have the class ssd, and cs2 and cs4 hdd."""

import os

import pytest
from harness import MIB, Cluster, Controller, Export, Mounter, Node, refused, run, until
from protocol import capability


@pytest.fixture(scope="module")
def own_cluster():
    cluster = Cluster("--servers", 4, "--classes", "ssd,hdd", "--", "master", "--close-after", "1s")
    # Chunks are coded only while a tenth of the disks is free, which must not depend on this machine's.
    run("mount", "-t", "tmpfs", "-o", "size=16G,mode=755", "tmpfs", cluster.dir)
    cluster.mount_count += 1
    with cluster:
        yield cluster


def test_class_chooses_servers_and_cold_layout(own_cluster):
    export, data = Export(own_cluster), os.urandom(5 * MIB)

    def chunk(volume):
        return own_cluster.report("file", "info", export.data(volume) / "file")["chunks"][0]

    with Controller(export) as controller, Mounter(export) as mounter, Node(export, mounter.path) as node:
        fast = controller.create("fast", parameters={"class": "ssd", "goal": "2"}).volume_id
        source = export.dir / "source"
        source.write_bytes(data)
        run("cp", source, node.publish(fast) / "file", user=1000, group=1000)
        assert {member["name"] for member in chunk(fast)["members"]} == {"cs1", "cs3"}

        parameters = {"cold": "2+1", "coldAfter": "0", "coldClass": "hdd", "class": "any", "goal": "2"}
        cold = controller.create("cold", clone=fast, parameters=parameters).volume_id
        assert controller.create("cold", clone=fast, parameters=parameters).volume_id == cold
        with refused("ALREADY_EXISTS"):
            controller.create("cold", clone=fast, parameters=parameters | {"coldAfter": "1d"})
        for asked, confirmed in (parameters, True), ({"goal": "2"}, False):
            reply = controller.call("ValidateVolumeCapabilities", volume_id=cold, volume_capabilities=[capability()], parameters=asked)
            assert reply.HasField("confirmed") == confirmed
        settings = own_cluster.report("goal", "show", export.data(cold) / "file")
        assert (settings["class"], settings["cold"]) == (None, {"code": "2+1", "after_s": 0, "class": "hdd"})

        coded = controller.create(parameters={"cold": "2+1", "coldAfter": "0", "goal": "2"}).volume_id
        (node.publish(coded) / "file").write_bytes(data)
        until("the chunk has only fragments", lambda: not chunk(coded)["members"])
        own_cluster.dev("kill", chunk(coded)["stripe"]["fragments"][0]["holder"]["name"])
        with Mounter(export) as fresh:
            for volume in fast, cold, coded:
                assert (fresh.path / "volumes" / volume / "data/file").read_bytes() == data


def test_unusable_settings_are_explained(controller, export):
    for code, parameters, text in [
        ("INVALID_ARGUMENT", {"class": "a,b"}, "one storage class"),
        ("INVALID_ARGUMENT", {"cold": "4"}, "K+M"),
        ("INVALID_ARGUMENT", {"cold": "2+1", "coldAfter": "7"}, "12h"),
        ("INVALID_ARGUMENT", {"coldAfter": "1d"}, "need a layout"),
        ("INVALID_ARGUMENT", {"cold": "false", "coldClass": "hdd"}, "need a layout"),
        ("RESOURCE_EXHAUSTED", {"class": "tape"}, "tape"),
        ("RESOURCE_EXHAUSTED", {"cold": "8+3"}, "8+3"),
    ]:
        with refused(code, text):
            controller.create(parameters=parameters)
    until("staging is empty", lambda: not export.entries("staging"))

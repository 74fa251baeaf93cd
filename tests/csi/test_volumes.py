"""Creating, validating, expanding and deleting volumes."""

import errno
import os
import re
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import (
    BIN,
    MIB,
    Controller,
    Export,
    fails_with,
    populate,
    refused,
    run,
    unique,
    until,
)
from protocol import BLOCK, capability

BAD_IDS = ["", ".", "..", "../volumes", "a/b", "a\0b", "a" * 129]


def write(path, size):
    with open(path, "wb", buffering=0) as file:
        for _ in range(size // MIB):
            assert file.write(os.urandom(MIB)) == MIB


def test_quota_limits_a_volume_until_it_is_expanded(controller, export, node):
    created = controller.create(size=4 * MIB)
    volume = created.volume_id
    target = node.publish(volume)
    assert created.capacity_bytes == 4 * MIB
    with fails_with(errno.EDQUOT):
        write(target / "first", 8 * MIB)
    for size in 16 * MIB, 16 * MIB, 8 * MIB:
        reply = controller.expand(volume, size)
        assert (reply.capacity_bytes, reply.node_expansion_required) == (16 * MIB, False)
    write(target / "second", 8 * MIB)
    space, inodes = node.usage(volume, target)
    assert (space.unit, space.total, space.used + space.available) == (space.BYTES, 16 * MIB, 16 * MIB)
    assert 11 * MIB <= space.used <= 13 * MIB
    assert (inodes.unit, inodes.used + inodes.available) == (inodes.INODES, inodes.total)
    assert inodes.used == len([*export.data(volume).parent.rglob("*")]) == 3
    until("the volume is healthy", lambda: not node.stats(volume, target).volume_condition.abnormal)


def test_expansion_errors(controller, volume):
    for code, arguments in [
        ("NOT_FOUND", ("absent", MIB)),
        ("INVALID_ARGUMENT", (volume, 0)),
        ("INVALID_ARGUMENT", (volume, -1)),
        ("OUT_OF_RANGE", (volume, MIB, 2 * MIB)),
        ("OUT_OF_RANGE", (volume, 200 * MIB, 100 * MIB)),
    ]:
        with refused(code):
            controller.expand(*arguments)
    with refused("INVALID_ARGUMENT", "block"):
        controller.expand(volume, 100 * MIB, volume_capability=BLOCK)
    assert controller.expand(volume, 1).capacity_bytes == 64 * MIB


@pytest.mark.parametrize(("size", "limit", "capacity"), [(0, 0, 0), (0, MIB, MIB), (1, MIB, 1), (2**63 - 1, 0, 2**63 - 1)])
def test_capacity_follows_the_range(controller, size, limit, capacity):
    assert controller.create(size=size, limit=limit).capacity_bytes == capacity


def test_repeated_creation_keeps_the_volume_and_refuses_another(controller, export, volume):
    name, parameters = unique("pvc-"), {"goal": "2"}
    first = controller.create(name, parameters=parameters)
    (export.data(name) / "file").write_text("kept")
    assert controller.create(name, parameters=parameters | {"csi.storage.k8s.io/pvc/name": "claim"}) == first
    assert controller.create(name, size=MIB, limit=64 * MIB, parameters=parameters) == first
    for other in {"size": 64 * MIB + 1}, {"size": 1, "limit": 64 * MIB - 1}, {"parameters": {}}, {"clone": volume}:
        with refused("ALREADY_EXISTS"):
            controller.create(name, **({"parameters": parameters} | other))
    assert (export.data(name) / "file").read_text() == "kept"


def test_class_parameters_apply_and_are_recorded(cluster, controller, export, node):
    volume = controller.create(parameters={"goal": "3", "trashRetention": "7d"}).volume_id
    (node.publish(volume) / "file").write_text("data")
    data = export.data(volume)
    assert cluster.report("goal", "show", data / "file")["goal"] == 3
    (data / "file").unlink()
    assert re.search("(7 d 0|6 d 23) h.*/file", cluster.dfs("trash", "list", data).stdout)
    # Later releases must accept this record.
    assert os.getxattr(data.parent, "trusted.dfs.csi") == b"version=1\ngoal=3\ntrash=604800\nsource=\n"

    for off in "off", "false":
        data = export.data(controller.create(parameters={"trashRetention": off}).volume_id)
        (data / "doomed").touch()
        (data / "doomed").unlink()
        assert "doomed" not in cluster.dfs("trash", "list", data).stdout


def test_unusual_names_get_safe_ids(controller, export):
    names = ["..", "../escape", "a/b", "a b", "ü\n", ".snapshots", "n" * 128, "é" * 64]
    ids = [controller.create(name).volume_id for name in names]
    assert len(set(ids)) == len(names) and ids == [controller.create(name).volume_id for name in names]
    assert all(len(id) <= 128 and f"volumes/{id}" in export.entries("volumes") for id in ids)


def test_invalid_creation_leaves_nothing(controller, export, volume):
    before = export.entries("volumes")
    invalid = [{"name": name} for name in ("", "n" * 129, "a\0b", "\x9f")]
    invalid += [{"size": -1}, {"limit": -1}, {"mutable_parameters": {"goal": "2"}}, {"volume_content_source": {}}, {"snapshot": ""}]
    invalid += [{"parameters": {"goal": goal}} for goal in ("", "0", "17", "two")]
    invalid += [{"parameters": {"trashRetention": time}} for time in ("", "7", "-1d", "1500ms")]
    invalid += [{"parameters": {"replicas": "2"}}, {"volume_capabilities": []}]
    unusable = [BLOCK, {"mount": {}}, {"access_mode": {"mode": 1}}, capability(99), capability(fs_type="ext4")]
    invalid += [{"volume_capabilities": [capability(), it]} for it in [*unusable, capability(mount_flags=["suid"])]]
    for code, requests in [
        ("INVALID_ARGUMENT", invalid),
        ("OUT_OF_RANGE", [{"size": 2, "limit": 1}]),
        ("NOT_FOUND", [{"clone": "absent"}, {"snapshot": "absent"}, {"snapshot": "999999-absent"}]),
        # The cluster has three chunk servers.
        ("RESOURCE_EXHAUSTED", [{"parameters": {"goal": "16"}}]),
    ]:
        for request in requests:
            with refused(code):
                controller.create(**request)
    until("staging is empty", lambda: not export.entries("staging"))
    assert export.entries("volumes") == before


@pytest.mark.parametrize("id", BAD_IDS, ids=range(len(BAD_IDS)))
def test_invalid_volume_id(controller, node, id):
    for call in [
        controller.delete,
        controller.snapshot,
        node.publish,
        lambda id: controller.expand(id, MIB),
        lambda id: controller.create(clone=id),
        lambda id: controller.call("ValidateVolumeCapabilities", volume_id=id, volume_capabilities=[capability()]),
    ]:
        with refused("INVALID_ARGUMENT", "volume ID"):
            call(id)


def test_validation(controller, export):
    def validate(id, *capabilities, **fields):
        return controller.call("ValidateVolumeCapabilities", volume_id=id, volume_capabilities=capabilities, **fields)

    volume, modes = controller.create(parameters={"goal": "2"}).volume_id, [capability(mode) for mode in range(1, 8)]
    confirmed = validate(volume, *modes, parameters={"goal": "2"}).confirmed
    assert [it.access_mode.mode for it in confirmed.volume_capabilities] == list(range(1, 8))
    assert validate("any/id", capability(), volume_context={"path": f"volumes/{volume}"}).HasField("confirmed")
    for reply in validate(volume, capability(), BLOCK), validate(volume, capability(), parameters={"goal": "3"}):
        assert reply.message and not reply.HasField("confirmed")
    with refused("INVALID_ARGUMENT"):
        validate(volume)
    for context in {}, {"path": "absent"}:
        with refused("NOT_FOUND"):
            validate("absent", capability(), volume_context=context)


def test_deletion_removes_everything_and_bypasses_the_trash(cluster):
    export = Export(cluster)
    with Controller(export) as controller:
        volume = controller.create(parameters={"trashRetention": "7d"}).volume_id
        data = export.data(volume)
        populate(data)
        (export.files / "outside").mkdir()
        (export.files / "outside/file").write_text("kept")
        (data / "escape").symlink_to("../../../outside")
        (data / "trashed").touch()
        (data / "trashed").unlink()
        assert "trashed" in cluster.dfs("trash", "list", export.files).stdout
        run(BIN / "dfs", *export.connection, "trash", "set", data / "sub", "--keep", "1d", env=cluster.env)
        run("chattr", "+i", data / "sub/file", data / "sub")
        # Deeper than any path can name.
        deep = os.open(data, os.O_PATH)
        for _ in range(18):
            os.mkdir("d" * 255, dir_fd=deep)
            deep, parent = os.open("d" * 255, os.O_PATH, dir_fd=deep), deep
            os.close(parent)
        os.close(deep)
        for _ in range(2):
            controller.delete(volume)
            assert not export.entries("volumes")
        export.wait_for_reaper()
    usage = os.getxattr(export.files, "dfs.usage").decode()
    assert "trash_inodes=0" in usage, usage
    assert (export.files / "outside/file").read_text() == "kept"


def test_deleted_volume_keeps_the_retention_of_an_administrator(cluster):
    export = Export(cluster)
    cluster.dfs("trash", "set", export.files, "--keep", "7d")
    with Controller(export) as controller:
        volume = controller.create(parameters={"trashRetention": "off"}).volume_id
        for name in ("trashed", "live"):
            (export.data(volume) / name).touch()
        (export.data(volume) / "trashed").unlink()
        controller.delete(volume)
        export.wait_for_reaper()
    listing = cluster.dfs("trash", "list", export.files, "--all").stdout
    assert "/trashed" in listing and "/live" in listing, listing


def test_directories_of_others_are_never_removed(cluster):
    export = Export(cluster)
    foreign = ["deleted/mine", "deleted/mine.1", "staging/mine", "volumes/mine"]
    for dir in foreign:
        (export.files / dir / "data").mkdir(parents=True)
    with Controller(export) as controller:
        with refused("FAILED_PRECONDITION", "did not create"):
            controller.delete("mine")
        with refused("ALREADY_EXISTS"):
            controller.create("mine")
        controller.delete(controller.create().volume_id)
        until("the volume is removed", lambda: "removed deleted/" in controller.log.read_text())
    assert export.entries("deleted", "staging", "volumes") == foreign
    assert all((export.files / dir / "data").is_dir() for dir in foreign)


def test_concurrent_calls_of_two_controllers_agree(cluster):
    export = Export(cluster)
    with Controller(export) as first, Controller(export) as second, ThreadPoolExecutor(8) as pool:

        def race(call):
            results = list(pool.map(call, [first, second] * 4))
            assert results == results[:1] * 8
            return results[0]

        race(lambda it: it.create("a"))
        (export.data("a") / "file").write_text("data")
        race(lambda it: it.expand("a", 100 * MIB))
        snapshot = race(lambda it: it.snapshot("a", "s"))
        race(lambda it: it.create("b", snapshot=snapshot.snapshot_id))
        race(lambda it: it.create("c", clone="a"))
        assert [(export.data(name) / "file").read_text() for name in "bc"] == ["data"] * 2
        assert first.snapshots() == [snapshot] and export.entries("volumes") == ["volumes/a", "volumes/b", "volumes/c"]
        for name in "abc":
            race(lambda it, name=name: it.delete(name))
        race(lambda it: it.delete_snapshot(snapshot.snapshot_id))
        export.wait_for_reaper()
        assert not export.entries("volumes") and not second.snapshots()

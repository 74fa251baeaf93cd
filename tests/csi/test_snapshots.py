"""Snapshots, restores and clones."""

import os
import time

from harness import MIB, Controller, Export, contents, populate, refused, unique, until


def test_restore_and_clone_are_independent_copies(cluster, controller, export, node, volume):
    source = node.publish(volume)
    populate(source)
    # The writer neither syncs nor closes the file.
    with open(source / "open", "wb", buffering=0) as file:
        file.write(b"before")
        snapshot = controller.snapshot(volume)
        saved = contents(source)
        file.write(b" and after")
        clone = controller.create(clone=volume)
    assert (snapshot.source_volume_id, snapshot.ready_to_use) == (volume, True)
    assert abs(snapshot.creation_time.seconds - time.time()) < 300
    restored = controller.create(size=100 * MIB, snapshot=snapshot.snapshot_id, parameters={"goal": "3"})
    assert restored.content_source.snapshot.snapshot_id == snapshot.snapshot_id
    assert clone.content_source.volume.volume_id == volume

    copies, current = [node.publish(it.volume_id) for it in (restored, clone)], contents(source)
    assert [contents(copy) for copy in copies] == [saved, current] and saved != current
    assert node.usage(restored.volume_id, copies[0])[0].total == 100 * MIB
    assert cluster.report("goal", "show", export.data(restored.volume_id) / "sub/file")["goal"] == 3
    for copy in copies:
        with open(copy / "sub/file", "r+b") as file:
            file.write(b"changed")
    assert contents(source) == current


def test_copy_must_fit_its_capacity(controller, export, volume):
    (export.data(volume) / "file").write_bytes(os.urandom(MIB))
    snapshot = controller.snapshot(volume)
    assert snapshot.size_bytes == MIB
    for source in {"snapshot": snapshot.snapshot_id}, {"clone": volume}:
        with refused("OUT_OF_RANGE"):
            controller.create(size=MIB - 1, **source)
        assert contents(export.data(controller.create(size=MIB, **source).volume_id)) == contents(export.data(volume))


def test_snapshot_names_are_unique_among_volumes(controller, volume):
    other = controller.create().volume_id
    for name in unique("snapshot-"), "s" * 128, "../a b":
        snapshot = controller.snapshot(volume, name)
        assert len(snapshot.snapshot_id) <= 128 and controller.snapshot(volume, name) == snapshot
        with refused("ALREADY_EXISTS"):
            controller.snapshot(other, name)
        for _ in range(2):
            controller.delete_snapshot(snapshot.snapshot_id)
        # The old ID does not name the new snapshot.
        successor = controller.snapshot(other, name)
        controller.delete_snapshot(snapshot.snapshot_id)
        assert controller.snapshots(snapshot_id=successor.snapshot_id) == [successor]
    assert not controller.snapshots(source_volume_id=volume)


def test_snapshot_errors(controller, volume):
    with refused("NOT_FOUND"):
        controller.snapshot("absent")
    for fields in {"name": ""}, {"name": "s" * 129}, {"parameters": {"goal": "2"}}:
        with refused("INVALID_ARGUMENT"):
            controller.snapshot(volume, **fields)
    for id in "", "1" * 129:
        with refused("INVALID_ARGUMENT"):
            controller.delete_snapshot(id)
    snapshot = controller.snapshot(volume, parameters={"csi.storage.k8s.io/volumesnapshot/name": "name"})
    for id in "absent", "../..", snapshot.snapshot_id + "x":
        controller.delete_snapshot(id)
        assert not controller.snapshots(snapshot_id=id)
    assert controller.snapshots(source_volume_id=volume) == [snapshot]
    with refused("ABORTED"):
        controller.once("ListSnapshots", starting_token="nonsense")
    with refused("INVALID_ARGUMENT"):
        controller.snapshots(max_entries=-1)


def test_list_has_pages_and_only_snapshots_of_volumes(cluster):
    export = Export(cluster)
    with Controller(export) as controller:
        a, b = (controller.create().volume_id for _ in range(2))
        impostor = export.data(a) / "volumes" / b
        impostor.mkdir(parents=True)
        for dir in export.files, impostor:
            cluster.dfs("snapshot", "create", dir, "foreign")
        snapshots = [controller.snapshot(volume) for volume in (a, b, a, b)]
        assert controller.snapshots() == snapshots
        assert controller.snapshots(source_volume_id=b) == snapshots[1::2]
        assert not controller.snapshots(source_volume_id=b, snapshot_id=snapshots[0].snapshot_id)
        assert not controller.call("ListSnapshots", max_entries=4).next_token
        page = controller.call("ListSnapshots", max_entries=3)
        assert [entry.snapshot for entry in page.entries] == snapshots[:3]
        controller.delete_snapshot(snapshots[0].snapshot_id)
        assert controller.snapshots(starting_token=page.next_token) == snapshots[3:]

        # Another's snapshot keeps its directory, but not the rest of the volume.
        populate(export.data(a))
        controller.delete(a)
        until("the reaper gives up", lambda: "has snapshots" in controller.log.read_text())
        (kept,) = (export.files / "deleted").iterdir()
        assert os.listdir(kept / "data") == ["volumes"] and (kept / "data/volumes" / b / ".snapshots/foreign").is_dir()


def test_snapshots_outlive_their_volume(cluster):
    export = Export(cluster)
    with Controller(export) as controller:
        volume = controller.create("a").volume_id
        populate(export.data(volume))
        saved, snapshots = contents(export.data(volume)), [controller.snapshot(volume, name) for name in "st"]
        controller.delete(volume)
        (kept,) = (export.files / "deleted").iterdir()
        until("the files are gone", lambda: not os.listdir(kept))
        with refused("NOT_FOUND"):
            controller.snapshot(volume)
        assert not os.listdir(export.data(controller.create("a").volume_id))
        assert controller.snapshots() == snapshots and controller.snapshot(volume, "s") == snapshots[0]
        controller.delete_snapshot(snapshots[0].snapshot_id)
        restored = controller.create("b", snapshot=snapshots[1].snapshot_id)
        controller.delete_snapshot(snapshots[1].snapshot_id)
        export.wait_for_reaper()
        assert controller.create("b", snapshot=snapshots[1].snapshot_id) == restored
        assert contents(export.data("b")) == saved and export.data("a").is_dir()

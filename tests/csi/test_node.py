"""Publishing. The tests see each target from outside the plugin's mount namespace, as the kubelet does."""

import errno
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import Mounter, Node, fails_with, mounts_at, refused, run, unique, until
from protocol import BLOCK, capability


def test_users_share_a_new_volume_across_nodes(export, node, volume):
    with Mounter(export) as mounter, Node(export, mounter.path) as other:
        here, there = node.publish(volume), other.publish(volume)
        run("sh", "-ec", "mkdir dir; echo hello >dir/file", cwd=here, user=1000, group=1000)
        assert run("cat", there / "dir/file", user=1001, group=1001).stdout == "hello\n"
        assert (there / "dir/file").stat().st_uid == 1000
        # The node's other users cannot reach the volume through the shared mount.
        assert "Permission denied" in run("ls", mounter.path / "volumes" / volume / "data", user=1000, check=False).stderr
        other.unpublish(volume, there)
    assert (here / "dir/file").read_text() == "hello\n"


@pytest.mark.parametrize("mode", range(1, 8))
def test_access_mode(controller, node, mode):
    volume = controller.create(volume_capabilities=[capability(mode)]).volume_id
    first = node.publish(volume, volume_capability=capability(mode))
    node.publish(volume, first, volume_capability=capability(mode))
    if mode in (2, 3):
        with fails_with(errno.EROFS):
            (first / "file").touch()
    else:
        (first / "file").touch()
    # SINGLE_NODE_SINGLE_WRITER
    if mode == 6:
        with refused("FAILED_PRECONDITION", str(first)):
            node.publish(volume, volume_capability=capability(mode))
        node.unpublish(volume, first)
    assert os.listdir(node.publish(volume, volume_capability=capability(mode))) == ([] if mode in (2, 3) else ["file"])


def test_read_only_and_mount_flags_apply_to_one_target(node, volume):
    writable = node.publish(volume)
    (writable / "script").write_text("#!/bin/sh\n")
    (writable / "script").chmod(0o755)
    limited = node.publish(volume, readonly=True, volume_capability=capability(fs_type="dfs", mount_flags=["rw", "noexec,noatime"]))
    assert {"ro", "noexec", "noatime", "nosuid", "nodev"} <= mounts_at(limited)[0]
    with fails_with(errno.EROFS):
        (limited / "script").unlink()
    with fails_with(errno.EACCES):
        run(limited / "script")
    run(writable / "script")
    with refused("FAILED_PRECONDITION", '"password"'):
        node.publish(volume, volume_capability=capability(mount_flags=["password=secret"]))


def test_repeated_and_concurrent_calls_mount_once(controller, node, volume):
    target = node.target()
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda _: node.publish(volume, target), range(8)))
        for id, fields in (volume, {"readonly": True}), (controller.create().volume_id, {}):
            with refused("ALREADY_EXISTS"):
                node.publish(id, target, **fields)
        assert len(mounts_at(target)) == 1
        list(pool.map(lambda _: node.unpublish(volume, target), range(8)))
    assert not mounts_at(target) and not target.exists()
    node.unpublish(volume, target / "absent")


def test_static_volume(export, node):
    dir = export.files / unique("static") / "a b"
    dir.mkdir(parents=True)
    (dir / "file").write_text("static")
    for path in f"{dir.parent.name}/a b", f"/{dir.parent.name}//./a b/":
        context = {"path": path, "storage.kubernetes.io/csiProvisionerIdentity": "1"}
        target = node.publish("any/id", volume_context=context)
        assert (target / "file").read_text() == "static" and node.usage("any/id", target)[0].total > 0
        node.unpublish("any/id", target)
    assert dir.parent.name in os.listdir(node.publish("all", path="/"))


def test_static_path_stays_inside_the_export(export, mounter, node):
    name = unique("static")
    dir = export.files / name
    (dir / "real/sub").mkdir(parents=True)
    (dir / "other").mkdir()
    (dir / "file").touch()
    (dir / "absolute").symlink_to(export.dir)
    (dir / "relative").symlink_to("real")
    run("mount", "-t", "tmpfs", "tmpfs", mounter.path / name / "other")
    escapes = [f"{name}/{rest}" for rest in ("absolute", "relative", "relative/sub", "other", "real/..", "a\0", "n" * 256)]
    for code, paths in ("INVALID_ARGUMENT", ["", "..", *escapes]), ("NOT_FOUND", [f"{name}/absent", f"{name}/file"]):
        for path in paths:
            target = node.target()
            with refused(code):
                node.publish("static", target, path)
            assert not target.exists()
    run("umount", mounter.path / name / "other")


def test_publish_errors(mounter, node, volume):
    for target in "", "relative", "/", node.pods / "../target", mounter.path, mounter.path / "inside":
        for call in node.publish, node.unpublish:
            with refused("INVALID_ARGUMENT", "target path"):
                call(volume, target)
    with refused("NOT_FOUND"):
        node.publish("absent")
    with refused("INVALID_ARGUMENT", "capability"):
        node.publish(volume, volume_capability=None)
    with refused("FAILED_PRECONDITION", "block"):
        node.publish(volume, volume_capability=BLOCK)
    with refused("FAILED_PRECONDITION", "parent"):
        node.publish(volume, node.target() / "below")
    for call, id, path in (node.unpublish, "", node.target()), (node.stats, "", node.pods), (node.stats, volume, ""):
        with refused("INVALID_ARGUMENT"):
            call(id, path)
    for path in node.target(), node.pods, "relative":
        with refused("NOT_FOUND"):
            node.stats(volume, path)


def test_target_that_is_not_ours_is_left_alone(node, volume):
    published, link, filled, foreign = node.publish(volume), node.target(), node.target(), node.target()
    link.symlink_to(published)
    for call in node.publish, node.unpublish:
        with refused("INVALID_ARGUMENT", "not a directory"):
            call(volume, link)
    filled.mkdir()
    (filled / "file").touch()
    with refused("FAILED_PRECONDITION", "holds files"):
        node.unpublish(volume, filled)
    run("mount", "--mkdir", "-t", "tmpfs", "tmpfs", foreign)
    with refused("ALREADY_EXISTS"):
        node.publish(volume, foreign)
    with refused("FAILED_PRECONDITION", "tmpfs"):
        node.unpublish(volume, foreign)
    assert len(mounts_at(published)) == len(mounts_at(foreign)) == 1 and (filled / "file").exists()


def test_deleted_volume_is_abnormal(controller, node, volume):
    target = node.publish(volume)
    controller.delete(volume)
    until("the condition changes", lambda: "deleted" in node.stats(volume, target).volume_condition.message)
    assert node.stats(volume, target).volume_condition.abnormal
    node.unpublish(volume, target)
    assert not mounts_at(target)


def test_restart_of_the_plugin_disturbs_nothing(export, mounter, volume):
    def append(file):
        count = 0
        while not count or not done.is_set():
            count += file.write(b"x")
            os.fsync(file.fileno())
        return count

    with Node(export, mounter.path) as node, ThreadPoolExecutor() as pool:
        target, done = node.publish(volume), threading.Event()
        with open(target / "log", "ab", buffering=0) as file:
            writer = pool.submit(append, file)
            try:
                for how in signal.SIGKILL, signal.SIGTERM:
                    node.stop(how)
                    node.start().publish(volume, target)
            finally:
                done.set()
            assert b"x" * writer.result() == (target / "log").read_bytes()
        assert len(mounts_at(target)) == 1
        node.unpublish(volume, target)
        assert not mounts_at(target)


def test_plain_or_missing_directory_is_not_published(export):
    plain = export.dir / unique("plain")
    with Node(export, plain) as node:
        for _ in "missing", "plain":
            with refused("UNAVAILABLE", "not a dfs mount"):
                node.publish("a", call=node.once)
            (plain / "volumes/a/data").mkdir(parents=True, exist_ok=True)
        assert not os.listdir(node.pods)

"""Starts real clusters, mounts and driver processes."""

import itertools
import os
import shutil
import signal
import socket
import subprocess
from contextlib import contextmanager
from pathlib import Path

import dev_cluster
import pytest
from dev_cluster import BIN, MASTERS, SERVERS, DevCluster, new_directory, run, tails
from protocol import Client, Refused, capability

MIB = 1 << 20
_numbers = itertools.count(1)


def unique(prefix):
    return f"{prefix}{next(_numbers)}"


def until(what, check, seconds=90):
    return dev_cluster.until(what, check, seconds)


@contextmanager
def refused(code, text=""):
    with pytest.raises(Refused) as caught:
        yield
    assert caught.value.code == code and text in caught.value.message, caught.value


@contextmanager
def fails_with(errno):
    with pytest.raises(OSError) as caught:
        yield
    assert caught.value.errno == errno, caught.value


def mounts_at(path):
    """Returns the options of each mount at a path, without accessing it."""
    rows = (line.split() for line in Path("/proc/self/mountinfo").read_text().splitlines())
    return [set(row[5].split(",")) for row in rows if row[4] == str(path)]


def accepts(path):
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(str(path)) == 0


class Cluster(DevCluster):
    """A secure cluster with three masters. `root` is a mount of all of it, and `options` go to `dfs dev up`."""

    def __init__(self, *options):
        super().__init__(new_directory("dfs-csi-test."))
        # The mounts that are stacked on `dir`.
        self.mount_count = 1
        self.root, self.processes, self.options = self.dir / "root", [], options

    def __enter__(self):
        # Mounts propagate between this directory and the node plugins, as in the kubelet's directory.
        run("mount", "--bind", "--make-shared", self.dir, self.dir)
        self.up("--secure", "--tcp", "--masters", 3, "--mount", self.root, *self.options)
        self.name_admin_credential()
        return self

    def __exit__(self, *_):
        for process in self.processes:
            process.stop(signal.SIGKILL)
        # An orderly stop of each server would take seconds.
        for member in "mount", *MASTERS, *SERVERS:
            self.dev("kill", member, check=False)
        self.dev("down")
        for _ in range(self.mount_count):
            run("umount", "--lazy", self.dir)
        shutil.rmtree(self.dir)

    def logs(self):
        return tails(sorted(self.dir.glob("cluster/log/master*.log")) + [process.log for process in self.processes[-6:]])


class Export:
    """A directory of the cluster, and a machine that has joined with a token for it. `files` is the administrator's view."""

    def __init__(self, cluster, squash="none"):
        self.cluster, self.name = cluster, unique("export")
        self.files, self.dir = cluster.root / self.name, cluster.dir / self.name
        self.files.mkdir()
        self.dir.mkdir()
        self.credential, token = self.dir / "client.credential", self.dir / "token"
        limits = ["--path", f"/{self.name}", "--squash", squash]
        cluster.dfs("token", "create", "--role", "client", "--name", self.name, *limits, "--output", token)
        run(BIN / "dfs", "join", "--token-file", token, "--credential", self.credential, env=cluster.env)
        self.connection = ["--master", cluster.master, "--credential", self.credential]

    def data(self, volume):
        return self.files / "volumes" / volume / "data"

    def entries(self, *dirs):
        return sorted(f"{dir}/{name}" for dir in dirs for name in os.listdir(self.files / dir))

    def wait_for_reaper(self):
        until("the garbage is gone", lambda: not self.entries("staging", "deleted"))


class Process:
    before_exec = None

    def __init__(self, cluster, *command):
        self.cluster, self.command, self.process = cluster, [str(word) for word in command], None
        self.log = cluster.dir / f"{unique('process')}.log"
        cluster.processes.append(self)

    def __enter__(self):
        return self.start()

    def __exit__(self, *_):
        self.stop()

    def start(self, stderr=None, **env):
        with self.log.open("ab") as log:
            options = {"stderr": stderr or log, "env": self.cluster.env | env, "preexec_fn": self.before_exec}
            self.process = subprocess.Popen(self.command, **options)
        until(f"{self.command} is ready", lambda: self.process.poll() is not None or self.is_ready())
        assert self.process.poll() is None, self.log.read_text()
        return self

    def stop(self, how=signal.SIGTERM):
        if self.process:
            self.process.send_signal(how)
            return self.process.wait(60)


class Mounter(Process):
    """A dfs client. By default it has no supervisor, so killing it leaves a dead mount."""

    def __init__(self, export, *options):
        self.path = export.dir / unique("mount")
        self.path.mkdir()
        self.pid_file = self.path.with_suffix(".pid")
        options = ["--foreground", "--replace-dead", "--pid-file", self.pid_file, "-o", "submounts,nosupervise", *options]
        super().__init__(export.cluster, BIN / "dfs-fuse", *export.connection, *options, self.path)

    def start(self):
        self.pid_file.unlink(missing_ok=True)
        return super().start()

    def is_ready(self):
        return self.pid_file.exists()


class Plugin(Process):
    def __init__(self, export, *command):
        self.socket = export.dir / f"{unique('csi')}.sock"
        super().__init__(export.cluster, *command, "--endpoint", f"unix://{self.socket}")

    def start(self, **options):
        self.client = Client(self.socket)
        self.call, self.once = self.client.call, self.client.once
        return super().start(**options)

    def is_ready(self):
        return accepts(self.socket)

    def probe(self, *options):
        return run(BIN / "dfs-csi", "probe", "--endpoint", f"unix://{self.socket}", *options, check=False)


class Controller(Plugin):
    def __init__(self, export, *options):
        super().__init__(export, BIN / "dfs-csi", "controller", *export.connection, *options)

    def create(self, name=None, size=64 * MIB, limit=0, snapshot=None, clone=None, call=None, **fields):
        if snapshot is not None:
            fields["volume_content_source"] = {"snapshot": {"snapshot_id": snapshot}}
        if clone is not None:
            fields["volume_content_source"] = {"volume": {"volume_id": clone}}
        fields = {"volume_capabilities": [capability()], "capacity_range": {"required_bytes": size, "limit_bytes": limit}} | fields
        return (call or self.call)("CreateVolume", name=unique("pvc-") if name is None else name, **fields).volume

    def delete(self, volume):
        self.call("DeleteVolume", volume_id=volume)

    def expand(self, volume, size, limit=0, **fields):
        capacity = {"required_bytes": size, "limit_bytes": limit}
        return self.call("ControllerExpandVolume", volume_id=volume, capacity_range=capacity, **fields)

    def snapshot(self, volume, name=None, **fields):
        name = unique("snapshot-") if name is None else name
        return self.call("CreateSnapshot", source_volume_id=volume, name=name, **fields).snapshot

    def delete_snapshot(self, snapshot):
        self.call("DeleteSnapshot", snapshot_id=snapshot)

    def snapshots(self, **fields):
        return [entry.snapshot for entry in self.call("ListSnapshots", **fields).entries]


class Node(Plugin):
    """A node plugin in a mount namespace of its own, as in a container. With `own_pids`, only `kill` stops it."""

    def __init__(self, export, mount, *options, own_pids=False, id="node-1"):
        self.pods = export.dir / unique("pods")
        self.pods.mkdir()
        container = ["unshare", "--mount", "--propagation", "unchanged"]
        container += ["--pid", "--mount-proc", "--kill-child"] if own_pids else []
        super().__init__(export, *container, BIN / "dfs-csi", "node", "--node-id", id, "--mount", mount, *options)

    def kill(self):
        self.stop(signal.SIGKILL)
        until("the plugin has exited", lambda: not self.is_ready())

    def target(self):
        return self.pods / unique("target")

    def publish(self, volume, target=None, path=None, call=None, **fields):
        target = self.target() if target is None else target
        fields = {"volume_capability": capability(), "volume_context": {} if path is None else {"path": path}} | fields
        (call or self.call)("NodePublishVolume", volume_id=volume, target_path=str(target), **fields)
        return target

    def unpublish(self, volume, target):
        self.call("NodeUnpublishVolume", volume_id=volume, target_path=str(target))

    def stats(self, volume, target):
        return self.call("NodeGetVolumeStats", volume_id=volume, volume_path=str(target))

    def usage(self, volume, target):
        """Returns the bytes and the inodes. A busy machine can make the first attempt time out."""
        return until("the volume responds", lambda: list(self.stats(volume, target).usage))


def populate(dir):
    """Writes a small tree with each kind of metadata that a copy must keep."""
    (dir / "sub/empty").mkdir(parents=True)
    (dir / "sub/file").write_bytes(os.urandom(5000))
    os.chown(dir / "sub/file", 1000, 2000)
    os.setxattr(dir / "sub/file", "user.note", b"kept")
    (dir / "sub").chmod(0o2750)
    os.link(dir / "sub/file", dir / "link")
    (dir / "symlink").symlink_to("/etc/passwd")


def contents(dir):
    """Describes a tree for comparisons."""

    def describe(path):
        found = path.lstat()
        if path.is_symlink():
            return os.readlink(path)
        data = (path.read_bytes(), found.st_nlink, os.listxattr(path)) if path.is_file() else None
        return found.st_mode, found.st_uid, found.st_gid, data

    return {str(path.relative_to(dir)): describe(path) for path in [dir, *dir.rglob("*")]}

"""Checks the NFS mounts that test-nfs.sh has set up, as the users alice and bob, against a second dfs mount."""

import errno
import fcntl
import os
import tempfile
import time
import unittest
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from fixture import (
    EXPORTED_MOUNT,
    MIB,
    TIMEOUT_S,
    SharedDirectory,
    acting_as,
    crash_client,
    is_locked,
    restart_client,
    run,
    try_lock,
    wait_until,
)


def drop_caches() -> None:
    """Evicts the guest's inodes, so that the NFS server has to resolve handles through dfs."""
    with acting_as("root"):
        run("exportfs", "-f")
        for _ in range(2):
            Path("/proc/sys/vm/drop_caches").write_text("3")


def restart_server(meanwhile: Callable[[], object] = lambda: None) -> None:
    """Runs the commands of nfs-server.service."""
    with acting_as("root"):
        run("rpc.nfsd", "0")
        run("exportfs", "-au")
        drop_caches()
        meanwhile()
        run("exportfs", "-r")
        run("rpc.nfsd")


def read_at(directory: int, name: str) -> bytes:
    with open(os.open(name, os.O_RDONLY, dir_fd=directory), "rb") as file:
        return file.read()


class Export(SharedDirectory):
    """The checks for both versions of NFS."""

    mount: Path
    version: str

    def setUp(self) -> None:
        super().setUp()
        self.assertIn(f"vers={self.version},", run("findmnt", "--output=OPTIONS", self.mount))
        self.nfs = self.mount / self.name
        self.enterContext(acting_as("alice"))

    def handle(self, path: Path) -> int:
        """Keeps a file handle on the client, without opening the file on the server."""
        fd = os.open(path, os.O_PATH)
        self.addCleanup(os.close, fd)
        return fd

    def test_data_in_both_directions(self) -> None:
        data = os.urandom(3 * MIB + 1)
        (self.nfs / "file").write_bytes(data)
        self.assertTrue((self.other / "file").read_bytes() == data)
        (self.other / "file").write_bytes(data[::-1])
        self.assertTrue((self.nfs / "file").read_bytes() == data[::-1])

    def test_open_sees_each_change_by_another_mount(self) -> None:
        (self.other / "file").write_bytes(b"0")
        with (self.nfs / "file").open("rb") as reader, (self.other / "file").open("r+b") as writer:
            self.assertEqual(reader.read(), b"0")
            self.assertNotIn("DELEG", Path("/proc/locks").read_text())
            for count in range(20):
                data = b"%02d" % count * (1 + count // 2)
                os.pwrite(writer.fileno(), data, 0)
                self.assertEqual((self.nfs / "file").read_bytes(), data)

    def test_names(self) -> None:
        (self.nfs / "sub").mkdir()
        (self.nfs / "draft").write_bytes(b"text")
        (self.nfs / "draft").rename(self.nfs / "sub/final")
        (self.nfs / "hard").hardlink_to(self.nfs / "sub/final")
        (self.nfs / "soft").symlink_to("hard")
        (self.nfs / "sub/final").unlink()
        self.assertEqual(sorted(path.name for path in self.other.rglob("*")), ["hard", "soft", "sub"])
        self.assertEqual((self.other / "soft").read_bytes(), b"text")
        names = sorted(f"{count:0200}" for count in range(50))
        for name in names:
            (self.other / "sub" / name).touch()
        self.assertEqual(sorted(os.listdir(self.nfs / "sub")), names)

    def test_names_with_colliding_hashes_are_listed_once(self) -> None:
        names = (Path(__file__).parents[2] / "tests/tests/posix/colliding_names.txt").read_text().split()[:300]
        for name in names:
            (self.other / name).touch()
        self.assertEqual(sorted(os.listdir(self.nfs)), sorted(names))

    def test_permissions(self) -> None:
        for name, mode in (("private", 0o600), ("group", 0o660), ("acl", 0o600)):
            (self.nfs / name).touch(mode)
        self.assertEqual(((self.other / "group").owner(), (self.other / "group").group()), ("alice", "project"))
        run("setfacl", "-m", "u:bob:rw", self.other / "acl")
        with acting_as("bob"):
            self.assertRaises(PermissionError, (self.nfs / "private").read_bytes)
            (self.nfs / "group").write_bytes(b"bob")
            (self.nfs / "acl").write_bytes(b"bob")
        with acting_as("root"):
            self.assertRaises(PermissionError, (self.nfs / "new").touch)
        self.assertEqual((self.other / "group").read_bytes() + (self.other / "acl").read_bytes(), b"bobbob")

    def test_chgrp_to_a_supplementary_group(self) -> None:
        (self.nfs / "file").touch()
        alice, project = os.getegid(), self.other.stat().st_gid
        for gid in (alice, project):
            os.chown(self.nfs / "file", -1, gid)
            self.assertEqual((self.other / "file").stat().st_gid, gid)

    def test_new_file_without_write_permission(self) -> None:
        # git writes its objects like this.
        with open(os.open(self.nfs / "file", os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o444), "wb") as file:
            drop_caches()
            file.write(b"object")
        self.assertEqual((self.other / "file").read_bytes(), b"object")

    def test_quota(self) -> None:
        with acting_as("root"):
            run("dfs", "quota", "set", self.other, "--bytes", "1M")
        with self.assertRaises(OSError) as refused:
            (self.nfs / "large").write_bytes(os.urandom(4 * MIB))
        self.assertEqual(refused.exception.errno, errno.EDQUOT)

    def test_handles_outlive_the_servers_caches(self) -> None:
        ways: list[Callable[[], None]] = [drop_caches, restart_server]
        for number, forget in enumerate(ways):
            top = self.nfs / str(number)
            (top / "a/b").mkdir(parents=True)
            for name in ("a/b/inner", "a/kept", "a/deleted"):
                (top / name).write_text(name)
            directory, kept, deleted = (self.handle(top / name) for name in ("a/b", "a/kept", "a/deleted"))
            (self.other / f"{number}/a/deleted").unlink()
            (self.other / f"{number}/a").rename(self.other / f"{number}/moved")
            forget()
            self.assertEqual(read_at(directory, "inner"), b"a/b/inner")
            self.assertEqual(Path(f"/proc/self/fd/{kept}").read_bytes(), b"a/kept")
            with self.assertRaises(OSError) as stale:
                Path(f"/proc/self/fd/{deleted}").read_bytes()
            self.assertEqual(stale.exception.errno, errno.ESTALE)

    def test_snapshot(self) -> None:
        (self.nfs / "sub").mkdir()
        (self.nfs / "sub/file").write_bytes(b"old")
        with acting_as("root"):
            run("dfs", "snapshot", "create", self.other, "before")
        (self.nfs / "sub/file").write_bytes(b"new")
        saved = self.nfs / ".snapshots/before/sub/file"
        self.assertEqual(os.listdir(self.nfs / ".snapshots"), ["before"])
        self.assertEqual(saved.read_bytes(), b"old")
        with self.assertRaises(OSError) as refused:
            saved.write_bytes(b"changed")
        self.assertEqual(refused.exception.errno, errno.EROFS)

    def test_handles_in_a_snapshot(self) -> None:
        for name in ("a", "b"):
            (self.nfs / name).mkdir()
            (self.nfs / name / "file").write_text(name)
        with acting_as("root"):
            run("dfs", "snapshot", "create", self.other, "before")
        saved = self.nfs / ".snapshots/before"
        directory, file = self.handle(saved / "a"), self.handle(saved / "b/file")
        drop_caches()
        self.assertEqual(Path(f"/proc/self/fd/{file}").read_bytes(), b"b")
        # The guide's limit: the kernel cannot reconnect a directory below a name that no listing shows.
        with self.assertRaises(OSError) as stale:
            read_at(directory, "file")
        self.assertEqual(stale.exception.errno, errno.ESTALE)
        self.assertEqual((saved / "a/file").read_bytes(), b"a")

        with acting_as("root"), tempfile.TemporaryDirectory() as elsewhere:
            run("mount", "--bind", EXPORTED_MOUNT / "projects" / self.name / ".snapshots", elsewhere)
            try:
                directory = self.handle(saved / "b")
                drop_caches()
                self.assertEqual(read_at(directory, "file"), b"b")
            finally:
                run("umount", elsewhere)

    def test_transfer_survives_a_client_restart(self) -> None:
        data = os.urandom(MIB // 16)
        with (self.nfs / "file").open("wb", buffering=0) as file, ThreadPoolExecutor() as pool, acting_as("root"):
            if self.version != "3":
                self.assertTrue(try_lock(file.fileno(), 0, 0))
            blocks, restart = 0, pool.submit(restart_client)
            while not restart.done():
                file.write(data)
                os.fsync(file.fileno())
                blocks += 1
                time.sleep(0.02)
            restart.result()
            file.write(data)
            os.fsync(file.fileno())
            self.assertEqual(is_locked(self.other / "file", 0, 1), self.version != "3")
        self.assertTrue((self.other / "file").read_bytes() == data * (blocks + 1))
        wait_until("the lock is released", lambda: not is_locked(self.other / "file", 0, 1))

    def test_export_works_after_a_client_crash(self) -> None:
        (self.nfs / "closed").write_bytes(b"before")
        directory = self.handle(self.nfs)
        crash_client()
        (self.nfs / "new").write_bytes(b"after")
        self.assertEqual((self.other / "new").read_bytes(), b"after")
        drop_caches()
        self.assertEqual(read_at(directory, "closed"), b"before")

    def test_client_crash_loses_no_uncommitted_write(self) -> None:
        data, eager = os.urandom(MIB + 4096), Path(f"/mnt/projects-eager{self.version}")
        with acting_as("root"):
            eager.mkdir()
            # This mount sends each write at once, and commits it only at fsync.
            run("mount", "-t", "nfs", "-o", f"vers={self.version},write=wait,nosharecache", "client1:/mnt/dfs/projects", eager)
        with (eager / self.name / "file").open("wb", buffering=0) as file:
            file.write(data)
            crash_client()
            drop_caches()
            os.fsync(file.fileno())
        self.assertTrue((self.other / "file").read_bytes() == data)


class Nfs3(Export):
    mount, version = Path("/mnt/projects3"), "3"

    def test_locks_are_refused(self) -> None:
        with (self.nfs / "file").open("wb") as file, self.assertRaises(OSError) as refused:
            try_lock(file.fileno(), 0, 10)
        self.assertEqual(refused.exception.errno, errno.ENOLCK)


class Nfs4(Export):
    mount, version = Path("/mnt/projects"), "4.2"

    def test_lock_stops_another_mount(self) -> None:
        with (self.nfs / "file").open("wb") as file:
            self.assertTrue(try_lock(file.fileno(), 10, 10))
            self.assertTrue(is_locked(self.other / "file", 19, 1))
            self.assertFalse(is_locked(self.other / "file", 20, 1))
        wait_until("the lock is released", lambda: not is_locked(self.other / "file", 10, 10))

    def test_lock_on_another_mount_stops_the_client(self) -> None:
        with (self.nfs / "file").open("w+b") as file, ThreadPoolExecutor() as pool:
            with (self.other / "file").open("r+b") as holder:
                self.assertTrue(try_lock(holder.fileno(), 10, 10))
                self.assertFalse(try_lock(file.fileno(), 19, 1))
                self.assertTrue(try_lock(file.fileno(), 20, 1))
                waiter = pool.submit(fcntl.lockf, file, fcntl.LOCK_EX, 10, 10)
                self.assertRaises(TimeoutError, waiter.result, 1)
                holder.write(b"under the lock")
            waiter.result(TIMEOUT_S)
            self.assertEqual(file.read(), b"under the lock")

    def test_flock_is_a_byte_range_lock(self) -> None:
        with (self.nfs / "file").open("wb") as file, (self.other / "file").open("r+b") as other:
            fcntl.flock(file, fcntl.LOCK_EX)
            self.assertFalse(try_lock(other.fileno(), 0, 1))
            fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def test_lock_is_reclaimed_after_a_server_restart(self) -> None:
        with (self.nfs / "file").open("wb", buffering=0) as file:
            self.assertTrue(try_lock(file.fileno(), 0, 10))
            restart_server(lambda: wait_until("the lock is free", lambda: not is_locked(self.other / "file", 0, 10)))
            file.write(b"after")
            os.fsync(file.fileno())
            self.assertTrue(is_locked(self.other / "file", 0, 10))
        self.assertEqual((self.other / "file").read_bytes(), b"after")

    def test_write_fails_after_a_client_crash_lost_its_lock(self) -> None:
        with self.assertRaises(OSError) as lost, (self.nfs / "file").open("wb", buffering=0) as file:
            self.assertTrue(try_lock(file.fileno(), 0, 10))
            crash_client()
            file.write(b"unlocked")
            os.fsync(file.fileno())
        self.assertIn(lost.exception.errno, (errno.EIO, errno.ESTALE))
        self.assertEqual((self.other / "file").read_bytes(), b"")
        with (self.nfs / "file").open("wb") as file:
            wait_until("the file can be locked again", lambda: try_lock(file.fileno(), 0, 10))
            file.write(b"locked")
        self.assertEqual((self.other / "file").read_bytes(), b"locked")


if __name__ == "__main__":
    unittest.main(defaultTest=["Nfs3", "Nfs4"])

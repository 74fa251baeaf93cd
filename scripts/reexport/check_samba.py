"""Checks the share that test-samba.sh has set up, as the users alice and bob, against a second dfs mount."""

import json
import os
import re
import struct
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

from fixture import (
    MIB,
    OTHER,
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
from impacket import smb3, smb3structs, smbconnection  # type: ignore


class OpenFile:
    """A file that alice has open over SMB 3. smbclient has no command for locks in that protocol."""

    def __init__(self, path: str) -> None:
        self.connection = smbconnection.SMBConnection("client1", "127.0.0.1", preferredDialect=smb3structs.SMB2_DIALECT_30, timeout=TIMEOUT_S)
        self.connection.login("alice", os.environ["PASSWD"])
        self.tree = self.connection.connectTree("projects")
        sharing = smb3structs.FILE_SHARE_READ | smb3structs.FILE_SHARE_WRITE
        self.file = self.connection.openFile(self.tree, path, shareMode=sharing, oplockLevel=smb3structs.SMB2_OPLOCK_LEVEL_BATCH)

    def try_lock(self, start: int, length: int) -> bool:
        # impacket's own lock() does not work with Python 3.
        server = self.connection.getSMBServer()
        request, packet = smb3structs.SMB2Lock(), server.SMB_PACKET()
        flags = smb3structs.SMB2_LOCKFLAG_EXCLUSIVE_LOCK | smb3structs.SMB2_LOCKFLAG_FAIL_IMMEDIATELY
        request["FileID"], request["LockCount"], request["Locks"] = self.file, 1, struct.pack("<QQII", start, length, flags, 0)
        packet["Command"], packet["TreeID"], packet["Data"] = smb3structs.SMB2_LOCK, self.tree, request
        try:
            server.recvSMB(server.sendSMB(packet)).isValidAnswer(0)
        except smb3.SessionError as error:
            if "STATUS_LOCK_NOT_GRANTED" not in str(error):
                raise
            return False
        return True

    def read(self, length: int) -> bytes:
        return bytes(self.connection.readFile(self.tree, self.file, 0, length))

    def write(self, data: bytes) -> None:
        self.connection.writeFile(self.tree, self.file, data)

    def close(self) -> None:
        self.connection.closeFile(self.tree, self.file)


class Share(SharedDirectory):
    def setUp(self) -> None:
        super().setUp()
        self.local = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.local.chmod(0o777)

    def start(self, *arguments: str, user: str = "alice") -> subprocess.Popen[bytes]:
        command = ["stdbuf", "-i0", "-oL", "smbclient", "//client1/projects", "-U", user, "-D", self.name, "-t", str(TIMEOUT_S), *arguments]
        pipe = subprocess.PIPE
        client = self.enterContext(subprocess.Popen(command, user=user, cwd=self.local, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT))
        self.addCleanup(client.kill)
        return client

    def attempt(self, commands: str, user: str = "alice") -> str:
        return self.start("-c", commands, user=user).communicate(timeout=TIMEOUT_S)[0].decode()

    def smb(self, commands: str, user: str = "alice") -> str:
        # smbclient's exit code reflects only some failures.
        output = self.attempt(commands, user)
        self.assertNotIn("NT_STATUS", output)
        return output

    def put(self, path: str, data: bytes, user: str = "alice") -> None:
        (self.local / "upload").write_bytes(data)
        self.smb(f"put upload {path}", user)

    def get(self, path: str, user: str = "alice") -> bytes:
        (self.local / "download").unlink(missing_ok=True)
        self.smb(f"get {path} download", user)
        return (self.local / "download").read_bytes()

    def open(self, name: str) -> OpenFile:
        file = OpenFile(f"{self.name}\\{name}")
        self.addCleanup(file.connection.close)
        return file


class Files(Share):
    def test_file_larger_than_a_chunk_in_both_directions(self) -> None:
        data = os.urandom(65 * MIB + 1)
        self.put("large", data)
        self.assertTrue((self.other / "large").read_bytes() == data)
        (self.other / "large").write_bytes(data[::-1])
        self.assertTrue(self.get("large") == data[::-1])

    def test_names(self) -> None:
        self.put("draft", b"text")
        self.smb("mkdir sub; rename draft sub/Größe.txt")
        self.assertEqual([str(path.relative_to(self.other)) for path in sorted(self.other.rglob("*"))], ["sub", "sub/Größe.txt"])
        self.assertEqual(self.get("SUB/größe.TXT"), b"text")
        (self.other / "sub/Größe.txt").rename(self.other / "moved")
        self.assertRegex(self.smb("ls"), r"moved +A +4 ")
        self.smb("rm moved; rmdir sub")
        self.assertEqual(os.listdir(self.other), [])
        run("dfs", "trash", "restore", self.other / "moved")
        self.assertEqual(self.get("moved"), b"text")

    def test_open_file_is_coherent(self) -> None:
        (self.other / "file").write_bytes(b"first")
        file = self.open("file")
        self.assertEqual(file.read(100), b"first")
        (self.other / "file").write_bytes(b"the second")
        self.assertEqual(file.read(100), b"the second")
        file.write(b"THE")
        self.assertEqual((self.other / "file").read_bytes(), b"THE second")

    def test_clients_get_no_oplock(self) -> None:
        (self.other / "file").touch()
        self.open("file")
        self.assertRegex(run("smbstatus", "--locks"), rf" NONE +/mnt/dfs/projects +{self.name}/file")

    def test_permissions(self) -> None:
        self.put("file", b"private")
        file = self.other / "file"
        self.assertEqual((file.owner(), file.group()), ("alice", "project"))
        self.assertIn("NT_STATUS_ACCESS_DENIED", self.attempt("put upload file", "bob"))
        file.chmod(0o600)
        self.assertIn("NT_STATUS_ACCESS_DENIED", self.attempt("get file", "bob"))
        run("setfacl", "-m", "u:bob:rw", file)
        self.put("file", b"shared", "bob")
        self.assertEqual(self.get("file"), b"shared")
        self.other.chmod(0o755)
        self.assertIn("NT_STATUS_ACCESS_DENIED", self.attempt("put upload new"))

    def test_quota(self) -> None:
        run("dfs", "quota", "set", self.other, "--bytes", "4M")
        size = re.search(r"(\d+) blocks of size (\d+)", self.smb("ls"))
        assert size
        self.assertEqual(int(size[1]) * int(size[2]), 4 * MIB)
        (self.local / "large").write_bytes(os.urandom(12 * MIB))
        self.assertIn("NT_STATUS_DISK_FULL", self.attempt("put large"))
        self.smb("rm large")
        self.put("small", b"fits")
        self.assertEqual((self.other / "small").read_bytes(), b"fits")


class Locks(Share):
    def setUp(self) -> None:
        super().setUp()
        self.file = self.other / "file"
        self.file.write_bytes(bytes(100))

    def test_lock_on_another_mount_stops_smb_clients(self) -> None:
        (self.local / "upload").write_bytes(b"x" * 200)
        with self.file.open("r+b") as holder:
            self.assertTrue(try_lock(holder.fileno(), 10, 10))
            self.assertIn("NT_STATUS_FILE_LOCK_CONFLICT", self.attempt("get file"))
            file = self.open("file")
            self.assertRaisesRegex(smbconnection.SessionError, "STATUS_FILE_LOCK_CONFLICT", file.write, b"x" * 11)
            self.assertFalse(file.try_lock(19, 1))
            self.assertTrue(file.try_lock(20, 1))
        self.assertTrue(file.try_lock(19, 1))
        file.close()
        self.assertEqual(self.get("file"), bytes(100))

    def test_smb3_lock_stops_another_mount(self) -> None:
        file = self.open("file")
        self.assertTrue(file.try_lock(10, 10))
        self.assertTrue(is_locked(self.file, 19, 1))
        self.assertFalse(is_locked(self.file, 20, 1))
        file.close()
        wait_until("the lock is released", lambda: not is_locked(self.file, 10, 10))

    def test_smbclient_lock_stops_another_mount(self) -> None:
        client = self.start("--option=client min protocol=NT1", "--max-protocol=NT1")
        assert client.stdin and client.stdout
        os.write(client.stdin.fileno(), f"posix\ncd /{self.name}\nopen file\n".encode())
        opened = next(match for line in client.stdout if (match := re.search(rb"fnum (\d+)|NT_STATUS.*", line)))
        self.assertTrue(opened[1], opened[0])
        # The start and the length are hexadecimal.
        os.write(client.stdin.fileno(), b"lock %s w 10 10\n" % opened[1])
        wait_until("smbclient holds the lock", lambda: self.name in run("smbstatus", "--byterange").partition("Byte range locks")[2])
        self.assertTrue(is_locked(self.file, 0x1F, 1))
        self.assertFalse(is_locked(self.file, 0x20, 1))
        client.kill()
        wait_until("the lock is released", lambda: not is_locked(self.file, 0x10, 0x10))


class PreviousVersions(Share):
    def snapshots(self) -> dict[str, str]:
        """Returns each snapshot's time in the notation of SMB, by its name."""
        listed = json.loads(run("dfs", "--json", "snapshot", "list", OTHER))["snapshots"]
        return {one["name"]: time.strftime("@GMT-%Y.%m.%d-%H.%M.%S", time.strptime(one["created"], "%Y-%m-%dT%H:%M:%SZ")) for one in listed}

    def snapshot(self, name: str) -> str:
        # Versions have a resolution of one second.
        time.sleep(1.1)
        run("dfs", "snapshot", "create", OTHER, name)
        time.sleep(1.1)
        return self.snapshots()[name]

    def versions(self, path: str) -> set[str]:
        # smbclient reports an error for each snapshot that is older than the file.
        return set(re.findall(r"(?m)^@GMT-\S+", self.attempt(f"allinfo {path}")))

    def test_manual_and_scheduled_snapshots(self) -> None:
        self.put("report", b"manual")
        expected = {self.snapshot("before the review"): b"manual"}
        for period in ("hourly", "daily", "weekly"):
            self.put("report", period.encode())
            run("dfs", "snapshot", "schedule", OTHER, f"--{period}", "2")
            wait_until(f"the {period} snapshot exists", lambda: period in str(self.snapshots()))  # noqa: B023
            expected[min(version for name, version in self.snapshots().items() if name.startswith(period))] = period.encode()
            time.sleep(1.1)
        run("dfs", "snapshot", "schedule", OTHER, "--off")
        self.put("report", b"current")
        self.assertEqual(len(expected), 4)
        self.assertLessEqual(set(expected), self.versions("report"))
        self.assertEqual({version: self.get(f"{version}/report") for version in expected}, expected)
        self.assertEqual(self.get("report"), b"current")

    def test_deleted_file_and_deleted_snapshot(self) -> None:
        self.put("deleted", b"old")
        self.put("kept", b"old")
        version = self.snapshot("cleanup")
        self.smb("rm deleted")
        self.assertIn("deleted", self.smb(f"ls {version}/*"))
        self.assertIn(self.name, self.smb(f"cd /; ls {version}/*"))
        self.assertEqual(self.get(f"{version}/deleted"), b"old")
        self.assertIn(version, self.versions("kept"))
        run("dfs", "snapshot", "remove", OTHER, "cleanup")
        self.assertRegex(self.attempt("allinfo kept"), rf"(?s)^(?!.*{version}).*create_time")

    def test_cron_job_shows_a_new_snapshot_to_a_connected_client(self) -> None:
        client = self.start()
        assert client.stdin
        os.write(client.stdin.fileno(), b"mkdir connected\n")
        wait_until("the client is connected", (self.other / "connected").exists)
        version = self.snapshot("later")
        environment, job = Path("/etc/cron.d/link-snapshots").read_text().splitlines()
        run("env", "-i", environment, "sh", "-c", job.partition(" root ")[2])
        self.assertIn(version, client.communicate(b"allinfo connected\n", TIMEOUT_S)[0].decode().splitlines())

    def test_versions_are_read_only_and_keep_permissions(self) -> None:
        self.put("private", b"old")
        (self.other / "private").chmod(0o600)
        version = self.snapshot("permissions")
        self.assertIn("NT_STATUS_ACCESS_DENIED", self.attempt(f"get {version}/private download", "bob"))
        (self.local / "upload").write_bytes(b"new")
        self.assertIn("NT_STATUS_MEDIA_WRITE_PROTECTED", self.attempt(f"put upload {version}/private"))
        self.assertEqual(self.get(f"{version}/private"), b"old")


class Restarts(Share):
    def test_transfer_and_lock_survive_a_restart(self) -> None:
        (self.other / "file").write_bytes(b"")
        holder = self.open("file")
        self.assertTrue(holder.try_lock(0, 10))
        data = os.urandom(48 * MIB)
        upload = self.start("-c", "put - upload")
        assert upload.stdin
        upload.stdin.write(data[: 32 * MIB])
        wait_until("the upload has begun", lambda: (self.other / "upload").stat().st_size)
        restart_client()
        self.assertNotIn(b"NT_STATUS", upload.communicate(data[32 * MIB :], TIMEOUT_S)[0])
        self.assertTrue((self.other / "upload").read_bytes() == data)
        self.assertTrue(is_locked(self.other / "file", 0, 10))
        holder.write(b"locked")
        holder.close()
        self.assertEqual((self.other / "file").read_bytes(), b"locked")
        wait_until("the lock is released", lambda: not is_locked(self.other / "file", 0, 10))

    def test_share_works_after_a_crash(self) -> None:
        self.put("closed", b"before")
        self.put("locked", b"before")
        reader, holder = self.open("closed"), self.open("locked")
        self.assertTrue(holder.try_lock(0, 10))
        crash_client()
        self.assertEqual(reader.read(100), b"before")
        self.assertRaises(smbconnection.SessionError, holder.write, b"unlocked")
        self.put("new", b"after")
        with acting_as("bob"):
            self.assertEqual([path.read_bytes() for path in sorted(self.other.iterdir())], [b"before", b"before", b"after"])
        wait_until("the lost lock is released", lambda: not is_locked(self.other / "locked", 0, 10))


if __name__ == "__main__":
    unittest.main()

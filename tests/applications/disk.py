"""A daemon's disk, whose power can be cut. tests/src/real/volume.rs uses the same method."""

import fcntl
import os
import struct
from pathlib import Path

from commands import run, until

FS_IOC_SHUTDOWN = 0x8004587D
NO_LOG_FLUSH = 2
# The image keeps its power, so flushing it would only cost time.
MOUNT_OPTIONS = "loop,nobarrier"


class Disk:
    """An ext4 in a sparse image, mounted on `path`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._image = path.with_suffix(".img")
        self._unsynced = path / "unsynced"
        path.mkdir(parents=True)
        run("truncate", "--size=6G", self._image)
        run("mkfs.ext4", "-q", self._image)
        run("mount", "-o", MOUNT_OPTIONS, self._image, path)

    def cut_power(self) -> None:
        """Drops all dirty pages and uncommitted journal transactions."""
        self._unsynced.write_bytes(b"unsynced")
        root = os.open(self.path, os.O_RDONLY)
        fcntl.ioctl(root, FS_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
        os.close(root)

    def restore_power(self) -> bool:
        """Mounts the filesystem again, and returns whether it lost the write that preceded the cut."""
        until(f"the killed daemon to release {self.path}", lambda: run("umount", self.path) == "")
        run("mount", "-o", MOUNT_OPTIONS, self._image, self.path)
        survived = self._unsynced.exists() and self._unsynced.read_bytes() == b"unsynced"
        self._unsynced.unlink(missing_ok=True)
        return not survived

"""ext4 and XFS in image files on loop devices. Their metadata blocks contain their own CRC32C."""

from pathlib import Path
from random import Random

from application import BALLAST_BYTES, Application, Commits, payload
from commands import AS_USER, USER, run
from dev_cluster import Failure

# More than one chunk, and enough for the commits of the longest run.
IMAGE_SIZE = "80M"
BALLAST = Random(0).randbytes(BALLAST_BYTES)


class Image(Application):
    mkfs: tuple[str, ...]
    checker: tuple[str, ...]
    mount_options: str

    def __init__(self, home: Path, scratch: Path) -> None:
        super().__init__(home, scratch)
        self._image = self.directory / "image"
        self._mount = scratch / self.name
        self._commits = self._mount / "commits"

    def create(self) -> None:
        run(*AS_USER, "truncate", "--size", IMAGE_SIZE, self._image)
        run(*AS_USER, *self.mkfs, self._image)
        self.start()
        run("install", "--directory", "--owner", USER, self._commits)
        (self._mount / "ballast").write_bytes(BALLAST)
        self.stop()

    def start(self) -> None:
        self._mount.mkdir(exist_ok=True)
        run("mount", "-t", self.name, "-o", self.mount_options, self._image, self._mount)

    def commit(self, number: int) -> None:
        file = self._commits / str(number)
        run(*AS_USER, "sh", "-c", 'cat >"$1" && sync "$1" "$2"', "-", file, self._commits, stdin=payload(number))

    def stop(self) -> None:
        run("umount", self._mount)

    def check(self) -> Commits:
        # The mount replays the journal, which a read-only checker cannot do.
        self.start()
        try:
            if (self._mount / "ballast").read_bytes() != BALLAST:
                raise Failure("the file `ballast` has changed")
            commits = {int(file.name): file.read_text(errors="replace") for file in self._commits.iterdir()}
        finally:
            self.stop()
        run(*self.checker, self._image)
        return commits


class Ext4(Image):
    name = "ext4"
    mkfs = ("/sbin/mkfs.ext4", "-q", "-b", "4096", "-O", "metadata_csum")
    checker = ("e2fsck", "-f", "-n")
    mount_options = "loop,errors=remount-ro"


class Xfs(Image):
    name = "xfs"
    # The flag allows a size below 300 MB. Each verification reads the image several times.
    mkfs = ("/sbin/mkfs.xfs", "-q", "--unsupported")
    checker = ("xfs_repair", "-n", "-f")
    mount_options = "loop,nouuid"

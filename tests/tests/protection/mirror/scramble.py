"""Makes random changes to a tree, and moves entries between it and a second one. Usage: scramble.py TREE OUTSIDE SEED STEPS"""

import errno
import fcntl
import os
import random
import struct
import subprocess
import sys
from contextlib import suppress

tree, outside, seed, steps = sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
rng = random.Random(seed)
SET_FLAGS, IMMUTABLE, APPEND, NODUMP = 0x40086602, 0x10, 0x20, 0x40
SIZES = [0, 1, 4096, 5000, 65536, 65537, 200_000, (1 << 20) + 1]
# The changes are not checked beforehand, so some are impossible.
EXPECTED = {errno.EPERM, errno.EEXIST, errno.ENOTEMPTY, errno.EINVAL, errno.EISDIR, errno.ENOTDIR, errno.ENOENT, errno.EXDEV}


def listing():
    dirs, files, others = [tree, outside], [], []
    for directory in dirs:
        for entry in sorted(os.scandir(directory), key=lambda entry: entry.name):
            kind = dirs if entry.is_dir(follow_symlinks=False) else files if entry.is_file(follow_symlinks=False) else others
            kind.append(entry.path)
    return dirs, files, others


def write(path, offset, size):
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK), "wb") as file:
        file.seek(offset)
        file.write(rng.randbytes(size))


def overwrite_in_secret(path):
    before = os.stat(path)
    write(path, 0, min(before.st_size, 100))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def set_flags(path, flags):
    descriptor = os.open(path, os.O_RDONLY)
    try:
        fcntl.ioctl(descriptor, SET_FLAGS, struct.pack("l", flags))
    finally:
        os.close(descriptor)


def swap(first, second):
    os.rename(first, f"{tree}/swap")
    with suppress(OSError):
        os.rename(second, first)
    os.rename(f"{tree}/swap", second)


def run(*command):
    subprocess.run(command, stderr=subprocess.DEVNULL, check=False)


def step():
    dirs, files, others = listing()
    new = os.path.join(rng.choice([*dirs, tree]), rng.choice("abcdef"))
    file = rng.choice(files or [f"{tree}/none"])
    plain = rng.choice([*dirs, *files])
    entry, other = (rng.choice([*dirs[2:], *files, *others] or [file]) for _ in range(2))
    size, offset = rng.choice(SIZES), rng.choice(SIZES)
    changes = [
        (8, lambda: os.mkdir(new)),
        (10, lambda: os.path.lexists(new) or write(new, rng.choice([0, 0, offset]), size)),
        (1, lambda: os.symlink(str(size), new)),
        (1, lambda: os.mknod(new, rng.choice([0o10644, 0o20600]), os.makedev(240, size % 7))),
        (6, lambda: os.link(entry, new, follow_symlinks=False)),
        (9, lambda: os.rename(entry, new)),
        (3, lambda: swap(entry, other)),
        (3, lambda: os.unlink(entry)),
        (1, lambda: run("rm", "-rf", entry)),
        (5, lambda: write(file, offset, size)),
        (2, lambda: overwrite_in_secret(file)),
        (2, lambda: os.truncate(file, size)),
        (2, lambda: run("fallocate", "-p", "-o", str(offset), "-l", str(size + 1), file)),
        (2, lambda: os.chmod(plain, rng.choice([0o644, 0o6755, 0o1777, 0o2750, 0]))),
        (2, lambda: os.chown(entry, rng.randrange(3) * 5001, rng.randrange(3), follow_symlinks=False)),
        (1, lambda: os.utime(entry, ns=(0, rng.randrange(1 << 60)), follow_symlinks=False)),
        (2, lambda: os.setxattr(plain, rng.choice(["user.a", "trusted.b"]), rng.randbytes(size % 300))),
        (1, lambda: run("setfattr", "-x", "user.a", plain)),
        (1, lambda: run("setcap", "cap_net_raw=p", file)),
        (2, lambda: run("setfacl", *rng.choice([["-m", "u:5003:rw"], ["-dm", "g:5004:rx"], ["-b"]]), plain)),
        (2, lambda: set_flags(plain, rng.choice([IMMUTABLE, APPEND, NODUMP]))),
    ]
    rng.choices([change for _, change in changes], [weight for weight, _ in changes])[0]()


for directories, regular, _ in [listing()]:
    for path in directories + regular:
        if rng.random() < 0.7 or path in (tree, outside):
            set_flags(path, 0)
for _ in range(steps):
    try:
        step()
    except OSError as error:
        if error.errno not in EXPECTED:
            raise

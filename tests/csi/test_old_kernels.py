"""The node plugin on kernels without a system call, which a seccomp filter denies."""

import ctypes
import errno
import struct

from harness import BIN, Node, fails_with, mounts_at, run
from protocol import capability

# These numbers are the same on all architectures.
OPENAT2, MOUNT_SETATTR = 437, 442


def denying(call):
    """Returns a function that makes a system call fail with ENOSYS in its process."""
    load_number, jump_if_equal, finish = 0x20, 0x15, 0x06
    steps = [(load_number, 0, 0, 0), (jump_if_equal, 0, 1, call), (finish, 0, 0, 0x50000 | errno.ENOSYS), (finish, 0, 0, 0x7FFF0000)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    prctl, set_seccomp, mode_filter = ctypes.CDLL(None).prctl, 22, ctypes.c_ulong(2)

    def install():
        assert prctl(set_seccomp, mode_filter, struct.pack("HP", len(steps), ctypes.addressof(code))) == 0

    return install


def test_flags_apply_without_mount_setattr(export, mounter, volume):
    node = Node(export, mounter.path)
    node.before_exec = denying(MOUNT_SETATTR)
    with node:
        writable = node.publish(volume)
        (writable / "inner").mkdir()
        (writable / "link").symlink_to("inner")
        fields = {"readonly": True, "volume_capability": capability(mount_flags=["noexec,noatime,nosymfollow"])}
        limited = node.publish(volume, **fields)
        node.publish(volume, limited, **fields)
        assert mounts_at(limited) == [{"ro", "noexec", "noatime", "nosuid", "nodev", "nosymfollow"}]
        assert mounts_at(writable) == mounts_at(mounter.path) and "rw" in mounts_at(writable)[0]
        with fails_with(errno.EROFS):
            (limited / "file").touch()
        with fails_with(errno.ELOOP):
            (limited / "link").stat()
        # A pod's own mount must not reach the node's.
        run("mount", "-t", "tmpfs", "tmpfs", writable / "inner")
        assert not mounts_at(mounter.path / "volumes" / volume / "data/inner") and not mounts_at(limited / "inner")
        for target in writable, limited:
            node.unpublish(volume, target)
            assert not target.exists()


def test_node_refuses_without_openat2(export, mounter):
    command = ["node", "--node-id", "n", "--mount", mounter.path, "--endpoint", f"unix://{export.dir}/refused.sock"]
    result = run(BIN / "dfs-csi", *command, check=False, preexec_fn=denying(OPENAT2))
    assert result.returncode == 1 and "lacks openat2" in result.stderr, result

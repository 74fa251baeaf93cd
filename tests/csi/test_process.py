"""The command line, the sockets, and the services that describe the driver."""

import signal
import socket
import stat

import grpc
import pytest
from harness import BIN, Controller, Export, Node, accepts, refused, run, until
from protocol import Client


def rpc_types(reply):
    return {it.rpc.Type.Name(it.rpc.type) for it in reply.capabilities}


def test_identity_and_capabilities(controller, node):
    for plugin in controller, node:
        info = plugin.call("GetPluginInfo")
        assert (info.name, info.vendor_version) == ("dfs.csi", run(BIN / "dfs-csi", "--version").stdout.split()[1])
        service, expansion = plugin.call("GetPluginCapabilities").capabilities
        assert (service.service.type, expansion.volume_expansion.type) == (1, 1)
        until("it is ready", lambda plugin=plugin: plugin.call("Probe").ready.value)
        assert stat.S_IMODE(plugin.socket.stat().st_mode) & 0o077 == 0
    assert rpc_types(controller.call("ControllerGetCapabilities")) == {
        "CREATE_DELETE_VOLUME",
        "CREATE_DELETE_SNAPSHOT",
        "LIST_SNAPSHOTS",
        "CLONE_VOLUME",
        "EXPAND_VOLUME",
        "SINGLE_NODE_MULTI_WRITER",
    }
    assert rpc_types(node.call("NodeGetCapabilities")) == {"GET_VOLUME_STATS", "VOLUME_CONDITION", "SINGLE_NODE_MULTI_WRITER"}
    assert node.call("NodeGetInfo").node_id == "node-1"


def test_other_methods_are_unimplemented(controller, node):
    for plugin, method in (controller, "Controller/GetCapacity"), (node, "Node/NodeStageVolume"), (node, "Controller/CreateVolume"):
        with pytest.raises(grpc.RpcError) as caught:
            plugin.client.channel.unary_unary(f"/csi.v1.{method}")(b"", 30)
        assert caught.value.code() == grpc.StatusCode.UNIMPLEMENTED


def test_node_registers_and_stores_descriptors_without_a_mount(export):
    registration, store = export.dir / "other.csi@reg.sock", export.dir / "store.sock"
    options = ["--registration-socket", registration, "--kubelet-endpoint", "/kubelet/csi.sock", "--fd-store", store]
    node = Node(export, export.dir / "absent", "--name", "other.csi", *options)
    # The second process replaces the sockets that the first has left.
    for how in signal.SIGKILL, signal.SIGTERM:
        node.start()
        until("the registration socket accepts", lambda: accepts(registration))
        # The authority of kubelet 1.34.
        kubelet = Client(registration, authority=str(registration).replace("/", "%2F"))
        info = kubelet.call("GetInfo")
        assert (info.type, info.name, info.endpoint) == ("CSIPlugin", "other.csi", "/kubelet/csi.sock")
        assert list(info.supported_versions) == ["1.0.0"]
        kubelet.call("NotifyRegistrationStatus", error=f"reason {how.name}")
        assert f"cannot register other.csi: reason {how.name}" in node.log.read_text()
        assert node.call("Probe").ready.value
        with socket.socket(socket.AF_UNIX) as depositor:
            depositor.connect(str(store))
            assert depositor.recv(1) == b"D"
        status = node.stop(how)
    assert status == 0 and not registration.exists() and not node.socket.exists()


def test_registration_socket_that_the_kubelet_cannot_call_is_reported(export):
    options = ["--registration-socket", export.dir / "reg.sock", "--kubelet-endpoint", "/kubelet/csi.sock"]
    with Node(export, export.dir / "absent", *options) as node:
        until("it warns", lambda: "put an `@` into its name" in node.log.read_text())


def test_bad_command_lines_are_explained(export, controller):
    endpoint, file = ["--endpoint", f"unix://{export.dir}/unused.sock"], export.dir / "file"
    file.write_text("kept")
    for text, *arguments in [
        ("unix://", "controller", *export.connection, "--endpoint", "csi.sock"),
        ("letters", "controller", *export.connection, *endpoint, "--name", "a" * 64),
        ("invalid --master", "controller", *endpoint, "--master", "127.0.0.1:port"),
        ("dfs join", "controller", *endpoint, "--master", export.cluster.master, "--credential", export.dir / "absent"),
        ("in use", "controller", *export.connection, "--endpoint", f"unix://{controller.socket}"),
        ("in use", "controller", *export.connection, "--endpoint", f"unix://{file}"),
        ("--kubelet-endpoint", "node", *endpoint, "--node-id", "a", "--mount", export.dir, "--registration-socket", file),
    ]:
        result = run(BIN / "dfs-csi", *arguments, check=False, env=export.cluster.env)
        assert result.returncode != 0 and text in result.stderr, result
    assert file.read_text() == "kept" and accepts(controller.socket)


def test_credential_that_squashes_root_is_explained(cluster):
    with Controller(Export(cluster, squash="root")) as controller:
        with refused("PERMISSION_DENIED", "--squash none"):
            controller.create()
        with refused("FAILED_PRECONDITION", "--squash none"):
            controller.call("Probe")


def test_probe_tells_liveness_from_readiness(export, controller, node):
    for plugin in controller, node:
        until("it is ready", lambda plugin=plugin: plugin.probe("--ready").returncode == 0)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        lost = Controller(export)
        lost.command[lost.command.index("--master") + 1] = f"127.0.0.1:{closed.getsockname()[1]}"
        with lost:
            assert lost.probe().returncode == 0
            unready = lost.probe("--ready")
            assert unready.returncode == 1 and "not connected to a master" in unready.stderr
    gone = lost.probe()
    assert gone.returncode == 1 and "does not respond" in gone.stderr

"""A gRPC client for the definitions in dfs-csi/proto."""

import os
import tempfile
import time
from pathlib import Path

# Children are started with exec, so gRPC need not stop its threads for a fork.
os.environ.update(GRPC_ENABLE_FORK_SUPPORT="0", GRPC_VERBOSITY="NONE")

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from grpc_tools import protoc

RETRYABLE = ("ABORTED", "UNAVAILABLE")


def _compile():
    source, pool = Path(__file__).parents[2] / "dfs-csi/proto", descriptor_pool.DescriptorPool()
    with tempfile.NamedTemporaryFile() as output:
        assert protoc.main(["protoc", f"-I{source}", f"-o{output.name}", "csi.proto", "registration.proto"]) == 0
        files = descriptor_pb2.FileDescriptorSet.FromString(output.read()).file
    for file in files:
        pool.Add(file)
    services = [service for file in files for service in pool.FindFileByName(file.name).services_by_name.values()]
    return {method.name: method for service in services for method in service.methods}


METHODS = _compile()


class Refused(Exception):
    def __init__(self, code, message):
        super().__init__(f"{code}: {message}")
        self.code, self.message = code, message


class Client:
    def __init__(self, socket, authority="localhost"):
        # tonic rejects the default authority, which is the socket's path.
        options = [("grpc.default_authority", authority), ("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
        self.channel = grpc.insecure_channel(f"unix://{socket}", options)

    def once(self, name, /, timeout=30, **fields):
        """Calls a method. The timeout is far above the driver's own, so a hang is a DEADLINE_EXCEEDED that no test accepts."""
        method = METHODS[name]
        request, reply = (message_factory.GetMessageClass(it) for it in (method.input_type, method.output_type))
        path = f"/{method.containing_service.full_name}/{name}"
        try:
            return self.channel.unary_unary(path, request.SerializeToString, reply.FromString)(request(**fields), timeout)
        except grpc.RpcError as error:
            raise Refused(error.code().name, error.details()) from None

    def call(self, name, /, **fields):
        """Repeats a call after a retryable code, as Kubernetes does."""
        deadline = time.monotonic() + 120
        while True:
            try:
                return self.once(name, **fields)
            except Refused as error:
                if error.code not in RETRYABLE or time.monotonic() > deadline:
                    raise
            time.sleep(0.1)


def capability(mode="MULTI_NODE_MULTI_WRITER", **mount):
    return {"mount": mount, "access_mode": {"mode": mode}}


BLOCK = {"block": {}, "access_mode": {"mode": "SINGLE_NODE_WRITER"}}

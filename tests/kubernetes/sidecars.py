"""Stands in for the provisioner, resizer and snapshotter sidecars, which are published only as container images.

Usage: sidecars.py PROTO_DIR DRIVER. It polls the cluster with kubectl, calls the controller and records the results.
"""

import importlib
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import grpc
from grpc_tools import protoc

Object = dict[str, Any]
UNITS = {"Ki": 1 << 10, "Mi": 1 << 20, "Gi": 1 << 30, "Ti": 1 << 40}
MODES = {"ReadWriteOnce": "SINGLE_NODE_WRITER", "ReadOnlyMany": "MULTI_NODE_READER_ONLY", "ReadWriteMany": "MULTI_NODE_MULTI_WRITER"}


def compile_protocol(source: str) -> tuple[Any, Any]:
    with tempfile.TemporaryDirectory() as out:
        include = Path(protoc.__file__).parent / "_proto"
        if protoc.main(["protoc", f"-I{source}", f"-I{include}", f"--python_out={out}", f"--grpc_python_out={out}", "csi.proto"]):
            sys.exit(f"cannot compile {source}/csi.proto")
        sys.path.insert(0, out)
        return importlib.import_module("csi_pb2"), importlib.import_module("csi_pb2_grpc")


def kubectl(*arguments: str, stdin: Object | None = None) -> str:
    return subprocess.run(["kubectl", *arguments], input=json.dumps(stdin), stdout=subprocess.PIPE, text=True, check=True).stdout


def patch(item: Object, change: Object, *options: str) -> None:
    kubectl("patch", item["kind"], item["metadata"]["name"], "--type=merge", "--patch", json.dumps(change), *options)


def size(resources: Object) -> int:
    text = resources["storage"]
    return int(text[:-2]) * UNITS[text[-2:]] if text[-2:] in UNITS else int(text)


def quantity(size_bytes: int) -> Object:
    return {"storage": f"{size_bytes // 1024}Ki"}


class Sidecars:
    """One pass over the default namespace's objects."""

    def __init__(self, channel: grpc.Channel) -> None:
        self.stub = services.ControllerStub(channel)
        items = json.loads(kubectl("get", "pvc,pv,storageclass,volumesnapshot", "--output=json"))["items"]
        self.objects = {(item["kind"], item["metadata"]["name"]): item for item in items}

    def call(self, method: str, **fields: Any) -> Any:
        print(method, fields, flush=True)
        return getattr(self.stub, method)(getattr(csi, method + "Request")(**fields), timeout=60)

    def volume_of(self, claim: str) -> Object:
        return self.objects["PersistentVolume", self.objects["PersistentVolumeClaim", claim]["spec"]["volumeName"]]

    def content_source(self, source: Object | None) -> Object | None:
        if not source:
            return None
        if source["kind"] == "VolumeSnapshot":
            return {"snapshot": {"snapshot_id": self.objects["VolumeSnapshot", source["name"]]["status"]["handle"]}}
        return {"volume": {"volume_id": self.volume_of(source["name"])["spec"]["csi"]["volumeHandle"]}}

    def provision(self, claim: Object, name: str, storage_class: Object) -> None:
        spec = claim["spec"]
        volume = self.call(
            "CreateVolume",
            name=name,
            capacity_range={"required_bytes": size(spec["resources"]["requests"])},
            volume_capabilities=[{"mount": {}, "access_mode": {"mode": MODES[mode]}} for mode in spec["accessModes"]],
            parameters=storage_class.get("parameters", {}),
            volume_content_source=self.content_source(spec.get("dataSource")),
        ).volume
        attributes = {**volume.volume_context, "storage.kubernetes.io/csiProvisionerIdentity": "test"}
        manifest = {
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": driver}},
            "spec": {
                "accessModes": spec["accessModes"],
                "capacity": quantity(volume.capacity_bytes),
                "claimRef": {key: claim["metadata"][key] for key in ("name", "namespace", "uid")},
                "csi": {"driver": driver, "volumeHandle": volume.volume_id, "volumeAttributes": attributes},
                "persistentVolumeReclaimPolicy": storage_class["reclaimPolicy"],
                "storageClassName": spec["storageClassName"],
            },
        }
        kubectl("create", "--filename=-", stdin=manifest)

    def expand(self, claim: Object, volume: Object) -> None:
        wanted = {"required_bytes": size(claim["spec"]["resources"]["requests"])}
        reply = self.call("ControllerExpandVolume", volume_id=volume["spec"]["csi"]["volumeHandle"], capacity_range=wanted)
        assert not reply.node_expansion_required
        capacity = {"capacity": quantity(reply.capacity_bytes)}
        patch(volume, {"spec": capacity})
        patch(claim, {"status": capacity}, "--subresource=status")

    def sync_claim(self, claim: Object) -> None:
        storage_class = self.objects.get(("StorageClass", claim["spec"].get("storageClassName")))
        if not storage_class or storage_class["provisioner"] != driver:
            return
        name = "pvc-" + claim["metadata"]["uid"]
        if not (volume := self.objects.get(("PersistentVolume", name))):
            self.provision(claim, name, storage_class)
        elif claim["status"]["phase"] == "Bound" and size(claim["spec"]["resources"]["requests"]) > size(claim["status"]["capacity"]):
            self.expand(claim, volume)

    def sync_volume(self, volume: Object) -> None:
        if volume["status"]["phase"] == "Released" and volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete":
            self.call("DeleteVolume", volume_id=volume["spec"]["csi"]["volumeHandle"])
            kubectl("delete", "pv", volume["metadata"]["name"])

    def sync_snapshot(self, snapshot: Object) -> None:
        if "deletionTimestamp" in snapshot["metadata"]:
            self.call("DeleteSnapshot", snapshot_id=snapshot["status"]["handle"])
            patch(snapshot, {"metadata": {"finalizers": None}})
        elif not snapshot.get("status", {}).get("readyToUse"):
            source = self.volume_of(snapshot["spec"]["source"]["persistentVolumeClaimName"])["spec"]["csi"]["volumeHandle"]
            taken = self.call("CreateSnapshot", name="snapshot-" + snapshot["metadata"]["uid"], source_volume_id=source).snapshot
            status = {"readyToUse": taken.ready_to_use, "handle": taken.snapshot_id}
            patch(snapshot, {"metadata": {"finalizers": ["test.dfs.csi/snapshot"]}, "status": status})

    def sync(self) -> None:
        handlers = {"PersistentVolumeClaim": self.sync_claim, "PersistentVolume": self.sync_volume, "VolumeSnapshot": self.sync_snapshot}
        for (kind, name), item in self.objects.items():
            try:
                if kind in handlers:
                    handlers[kind](item)
            except (grpc.RpcError, KeyError) as error:
                # As the sidecars do, retry failed calls and wait for missing objects.
                print(f"{kind} {name}: {error!r}", flush=True)


csi, services = compile_protocol(sys.argv[1])
driver = sys.argv[2]
while True:
    time.sleep(1)
    for socket in Path("/var/lib/kubelet/pods").glob("*/volumes/kubernetes.io~empty-dir/socket/csi.sock"):
        # The whole path is close to the limit of a socket address.
        os.chdir(socket.parent)
        with grpc.insecure_channel("unix:csi.sock", options=[("grpc.default_authority", "localhost")]) as channel:
            Sidecars(channel).sync()

"""Uploads and downloads through S3, WebHDFS and the file browser's API. One curl process sends all requests of a step."""

import hashlib
import hmac
import io
import json
import os
import tempfile
import time
import zipfile
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote, urlsplit

from harness import MIB, Row, for_each, require, run
from inputs import Inputs

# The browser uploads a larger file in parts of this size.
PART = 8 * MIB
# Downloads are faster than uploads, so they are repeated.
PASSES = 3
# The connections of a program that transfers small files.
MANY = 16
# One request, as options of curl.
Request = dict[str, object]


def send(requests: list[Request], at_once: int, report: str = "%{size_download}") -> list[str]:
    """Returns curl's report of each request, in their order. Exits if one fails."""
    def options(number: int, request: Request) -> str:
        whole = {"output": os.devnull, "write-out": f"{number} {report}\n"} | request
        return "fail\n" + "".join(name + "\n" if value is True else f"{name} {json.dumps(str(value))}\n" for name, value in whole.items())

    config = "next\n".join(options(number, request) for number, request in enumerate(requests))
    output = run("curl", "-q", "--no-progress-meter", "--fail-early", "-Z", "--parallel-immediate", "--parallel-max", str(at_once), "-K-", stdin=config)
    reports = dict(line.split(" ", 1) for line in output.splitlines())
    return [reports[str(number)] for number in range(len(requests))]


def fetch(request: Request) -> bytes:
    with tempfile.NamedTemporaryFile() as file:
        send([request | {"output": file.name}], 1)
        return file.read()


@dataclass
class Filer:
    """The HTTP API of SeaweedFS's filer. The other interfaces differ from it in their requests."""

    # Concurrent requests: uploads and downloads of small files, and transfers of large ones.
    uploads: int
    downloads: int
    streams: int

    def begin(self, folder: str, files: list[Path]) -> None:
        """Prepares the uploads to a new folder, untimed."""

    def get(self, name: str) -> Request:
        return {"url": f"{os.environ['FILER_URL']}/{name}"}

    def put(self, name: str) -> Request:
        return self.get(name)

    def upload(self, folder: str, files: list[Path], at_once: int) -> None:
        send([self.put(f"{folder}/{file.name}") | {"upload-file": file} for file in files], at_once)


class S3(Filer):
    has_bucket = False

    def signed(self, method: str, name: str) -> Request:
        """Puts a Signature Version 4 in the query, so that the client need not hash the body."""
        endpoint, stamp = os.environ["AWS_ENDPOINT_URL"], time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        scope = f"{stamp[:8]}/us-east-1/s3/aws4_request"
        credential = quote(f"{os.environ['AWS_ACCESS_KEY_ID']}/{scope}", safe="")
        query = f"X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential={credential}&X-Amz-Date={stamp}&X-Amz-Expires=3600&X-Amz-SignedHeaders=host"
        request = f"{method}\n/{name}\n{query}\nhost:{urlsplit(endpoint).netloc}\n\nhost\nUNSIGNED-PAYLOAD"
        text = f"AWS4-HMAC-SHA256\n{stamp}\n{scope}\n{hashlib.sha256(request.encode()).hexdigest()}"
        signature = f"AWS4{os.environ['AWS_SECRET_ACCESS_KEY']}".encode()
        for part in [*scope.split("/"), text]:
            signature = hmac.digest(signature, part.encode(), "sha256")
        return {"url": f"{endpoint}/{name}?{query}&X-Amz-Signature={signature.hex()}"}

    def begin(self, folder: str, files: list[Path]) -> None:
        if not self.has_bucket:
            fetch(self.signed("PUT", folder.split("/")[0]) | {"request": "PUT"})
            self.has_bucket = True

    def get(self, name: str) -> Request:
        return self.signed("GET", name)

    def put(self, name: str) -> Request:
        return self.signed("PUT", name)


class WebHdfs(Filer):
    def url(self, name: str, operation: str) -> str:
        key = f"{os.environ['AWS_ACCESS_KEY_ID']}:{os.environ['AWS_SECRET_ACCESS_KEY']}"
        return f"{os.environ['WEBHDFS_URL']}/webhdfs/v1/{name}?op={operation}&delegation={quote(key, safe='')}"

    def get(self, name: str) -> Request:
        return {"url": self.url(name, "OPEN"), "location": True}

    def upload(self, folder: str, files: list[Path], at_once: int) -> None:
        """Like Hadoop's client, it sends the data only to the address of the redirect."""
        targets = send([{"url": self.url(f"{folder}/{file.name}", "CREATE"), "request": "PUT"} for file in files], at_once, "%{redirect_url}")
        send([{"url": url, "upload-file": file} for url, file in zip(targets, files, strict=True)], at_once)


class Browser(Filer):
    """Makes the calls of dfs-gateway/src/web/assets/transfer.js."""

    folder_id = 0

    def api(self, route: str, **body: object) -> Request:
        request: Request = {"url": f"{os.environ['WEB_URL']}/api/{route}", "header": f"Origin: {os.environ['WEB_URL']}"}
        return request | {"cookie": os.environ["WEB_COOKIE"]} | ({"json": json.dumps(body)} if body else {})

    def parts(self, file: Path) -> list[Path]:
        return [Path(f"{file.parent}.{file.name}.{number:04}") for number in range(-(-file.stat().st_size // PART))]

    def begin(self, folder: str, files: list[Path]) -> None:
        self.folder_id = json.loads(fetch(self.api("folder", path=f"/{folder}", parents=True)))["id"]
        for file in files:
            if file.stat().st_size > PART and not self.parts(file)[0].exists():
                run("split", f"--bytes={PART}", "-da4", file, f"{file.parent}.{file.name}.")

    def get(self, name: str) -> Request:
        return self.api(f"file?path=/{name}")

    def put(self, name: str) -> Request:
        return self.api(f"file?path=/{name}&folder={self.folder_id}&conflict=fail&modified={int(time.time()) * 1000}")

    def upload(self, folder: str, files: list[Path], at_once: int) -> None:
        def in_parts(file: Path) -> None:
            staged = json.loads(fetch(self.api("upload", path=f"/{folder}/{file.name}", folder=self.folder_id, size=file.stat().st_size)))
            parts = [self.api(f"upload?id={staged['id']}&part={number}") | {"upload-file": part} for number, part in enumerate(self.parts(file))]
            send([*parts, self.api("upload/complete", id=staged["id"])], 1)

        if files[0].stat().st_size <= PART:
            super().upload(folder, files, at_once)
        else:
            for_each(in_parts, files, at_once)


def transfers(server: Filer, interface: str, size: str, inputs: Inputs) -> dict[str, Row]:
    files, folder = inputs.small if size == "small" else inputs.large, f"{interface}-files/{size}"
    uploads, downloads = (server.uploads, server.downloads) if size == "small" else (server.streams, server.streams)
    what, needs = inputs.describe(files), (f"put-{size}",)
    # The downloads leave small files open in the gateway, so the archive has its own.
    archived = f"{folder}-zip" if size == "small" else folder

    def begin() -> None:
        # The first upload opens connections, and SeaweedFS creates a bucket's volumes for it.
        server.begin(f"{folder}-first", inputs.small[:1])
        server.upload(f"{folder}-first", inputs.small[:1], 1)
        server.begin(folder, files)

    def gets(folder: str = folder) -> list[Request]:
        return [server.get(f"{folder}/{file.name}") for file in files]

    def check_stored(_: object) -> None:
        with tempfile.TemporaryDirectory(dir=os.environ["DATA"]) as copies:
            send([get | {"output": f"{copies}/{file.name}"} for get, file in zip(gets(), files, strict=True)], downloads)
            run("diff", "--recursive", "--brief", files[0].parent, copies)

    def check_lengths(lengths: list[str]) -> None:
        require(set(lengths) == {str(files[0].stat().st_size)}, f"the downloads of {folder} have the lengths {set(lengths)}")

    def fill_archived() -> None:
        if archived != folder:
            server.begin(archived, files)
            server.upload(archived, files, MANY)

    def archive() -> list[str]:
        return send([server.api(f"zip?path=/{archived}")], 1) if isinstance(server, Browser) else send(gets(archived), downloads)

    def check_archive(lengths: list[str]) -> None:
        if not isinstance(server, Browser):
            return check_lengths(lengths)
        data = fetch(server.api(f"zip?path=/{archived}"))
        require(lengths == [str(len(data))], f"two archives of {archived} differ in length")
        with zipfile.ZipFile(io.BytesIO(data)) as found:
            require(sorted(found.namelist()) == sorted(file.name for file in files), f"the archive of {archived} has other names")
            require(all(found.read(file.name) == file.read_bytes() for file in files), f"the archive of {archived} has other contents")

    mib = len(files) * inputs.large_bytes // MIB if size == "large" else 0
    found = {
        f"put-{size}": Row(f"upload {what}", 0, lambda: server.upload(folder, files, uploads), check_stored, begin, mib=3 * mib),
        f"get-{size}": Row(f"download {what}, {PASSES} times", 0, lambda: send(gets() * PASSES, downloads), check_lengths, needs=needs),
    }
    if interface == "browser":
        found[f"zip-{size}"] = Row(f"ZIP of {what}", 0, archive, check_archive, fill_archived, needs=needs)
    return found


def rows(inputs: Inputs, interface: str) -> dict[str, Row]:
    kind = {"s3": S3, "webhdfs": WebHdfs, "browser": Browser}[interface]
    if os.environ.get("SYSTEM") == "seaweedfs" and kind is not S3:
        kind = Filer
    # The page uploads three files at a time, and web browsers open six connections.
    server = kind(3, 6, 3) if interface == "browser" else kind(MANY, MANY, 4)
    return transfers(server, interface, "small", inputs) | transfers(server, interface, "large", inputs)

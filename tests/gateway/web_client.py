"""A client of the file browser's JSON API, for accounts and for the visitors of links."""

import io
import os
import zipfile

import requests

PART = 8 << 20


class Web:
    """Each call asserts its status, which is 200 unless `expect` gives another."""

    def __init__(self, url):
        self.origin = "/".join(url.split("/")[:3])
        self.url = url
        self.http = requests.Session()
        self.http.headers["Origin"] = self.origin

    @classmethod
    def login(cls, gateway, account):
        web = cls(gateway.web_url)
        web.post("session", name=account.name, password=account.password)
        return web

    def through(self, gateway):
        """Returns a client with the same cookies for another gateway."""
        other = Web(self.url.replace(self.origin, gateway.web_url))
        other.http.cookies.update(self.http.cookies)
        return other

    def send(self, method, route, expect=200, **options):
        response = self.http.request(method, f"{self.url}/api/{route}", timeout=120, **options)
        assert expect in (None, response.status_code), f"{method} {route}: {response.status_code} {response.text[:500]}"
        return response

    def get(self, route, expect=200, **params):
        return self.send("GET", route, expect, params=params).json()

    def post(self, route, expect=200, **body):
        return self.send("POST", route, expect, json=body).json()

    def delete(self, route, expect=200, **params):
        return self.send("DELETE", route, expect, params=params).json()

    def put(self, path, data, expect=200, **params):
        return self.send("PUT", "file", expect, params={"path": path, **params}, data=data).json()

    def put_part(self, upload, part, data, expect=200):
        return self.send("PUT", "upload", expect, params={"id": upload["id"], "part": part}, data=data).json()

    def file(self, path, expect=200, **headers):
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        return self.send("GET", "file", expect, params={"path": path}, headers=headers)

    def read(self, path):
        return self.file(path).content

    def names(self, path="/"):
        return sorted(entry["name"] for entry in self.get("list", path=path)["entries"])

    def search(self, q, path="/"):
        return sorted(entry["path"] for entry in self.get("search", path=path, q=q)["entries"])

    def zip(self, path, *names):
        return unzip(self.send("POST", "zip", data={"path": path, "names": "\0".join(names)}).content)

    def share(self, path, **terms):
        """Creates a link, and returns it with a client for its visitor."""
        link = self.post("links", path=path, **{"expires_in": 3600, **terms})
        return link, Web(link["url"])


def unzip(data):
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        return {name: archive.read(name) for name in archive.namelist()}


def create(account, files):
    """Creates the account's files through the mount. A value is the contents, or `None` for a directory."""
    for name, contents in files.items():
        path = account.home / name
        for part in reversed([path, *path.parents]):
            if part.is_relative_to(account.home) and not part.exists():
                if part == path and contents is not None:
                    part.write_bytes(contents)
                else:
                    part.mkdir()
                os.chown(part, account.uid, account.uid)

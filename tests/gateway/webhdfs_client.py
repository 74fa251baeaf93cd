"""A minimal WebHDFS client, and the examples of the guide's Hadoop page."""

import http.client
import re
from pathlib import Path
from urllib.parse import quote, urlsplit

import requests

GUIDE = Path(__file__).parents[2] / "docs/guide/hadoop.md"


def example(containing):
    """Returns the guide's only code block with this text."""
    (block,) = [it for it in re.findall(r"^```\w+\n(.*?)^```", GUIDE.read_text(), re.DOTALL | re.MULTILINE) if containing in it]
    return block


def exception(response):
    """Returns the status and the name of the Java exception."""
    return response.status_code, response.json()["RemoteException"]["exception"]


class Client:
    def __init__(self, gateway, account):
        self.url, self.token = gateway.webhdfs_url + "/webhdfs/v1", f"{account.key}:{account.secret}"

    def request(self, method, path, op, data=None, follow=True, headers=None, **params):
        params = {"op": op, "delegation": self.token, **params}
        options = {"params": params, "data": data, "headers": headers, "allow_redirects": follow, "timeout": 60}
        return requests.request(method, self.url + quote(path), **options)

    def ok(self, *args, **params):
        response = self.request(*args, **params)
        assert response.status_code < 400, response.text
        return response

    def get(self, path, op, **params):
        """Returns the only member of the reply."""
        (value,) = self.ok("GET", path, op, **params).json().values()
        return value

    def boolean(self, method, path, op, **params):
        return self.ok(method, path, op, **params).json()["boolean"]

    def error(self, *args, **params):
        return exception(self.request(*args, **params))[1]

    def status(self, path):
        return self.get(path, "GETFILESTATUS")

    def names(self, path):
        return [entry["pathSuffix"] for entry in self.get(path, "LISTSTATUS")["FileStatus"]]

    def create(self, path, data=b"", **params):
        location = self.ok("PUT", path, "CREATE", follow=False, **params).headers["Location"]
        response = requests.put(location, data=data, timeout=60)
        assert response.status_code == 201, response.text

    def read(self, path, **params):
        return self.ok("GET", path, "OPEN", **params).content

    def stream(self, method, path, op, admitted=False, **params):
        """Starts an upload. With `admitted`, waits until the gateway asks for the body."""
        return Stream(method, self.ok(method, path, op, follow=False, **params).headers["Location"], admitted)


class Stream:
    """A chunked upload that stays open, as Hadoop's does."""

    def __init__(self, method, url, admitted=False):
        self.url = urlsplit(url)
        self.connection = http.client.HTTPConnection(self.url.netloc, timeout=60)
        self.connection.putrequest(method, f"{self.url.path}?{self.url.query}")
        self.connection.putheader("Transfer-Encoding", "chunked")
        if admitted:
            self.connection.putheader("Expect", "100-continue")
        self.connection.endheaders()
        if admitted:
            assert self.connection.sock.recv(100).startswith(b"HTTP/1.1 100")

    def write(self, data):
        self.connection.send(b"%x\r\n%s\r\n" % (len(data), data))
        return self

    def close(self):
        """Ends the upload, and returns the status."""
        self.write(b"")
        return self._status()

    def interrupt(self):
        """Stops sending without ending the upload, and waits until the gateway has given up."""
        self.connection.sock.shutdown(1)
        return self._status()

    def _status(self):
        try:
            return self.connection.getresponse().status
        except ConnectionError:
            return None
        finally:
            self.connection.close()

"""WebHDFS tests that wait for a killed gateway's session to expire. scripts/test-long.sh runs them."""

import random
from concurrent.futures import ThreadPoolExecutor

from harness import until
from webhdfs_client import Client


def test_a_killed_gateway_loses_nothing_of_a_concat(cluster, gateway, account):
    web, victim = Client(gateway, account), cluster.gateway()
    parts = {f"/{n}": random.randbytes(100_000) for n in range(40)}
    for path, data in parts.items():
        web.create(path, data)
    target, *sources = parts
    used = web.get("/", "GETQUOTAUSAGE")["spaceConsumed"]
    with ThreadPoolExecutor(1) as pool:
        call = pool.submit(Client(victim, account).request, "POST", target, "CONCAT", sources=",".join(sources))
        # The new file counts as soon as it has data, although it has no name yet.
        until("the copy has started", lambda: call.done() or web.get("/", "GETQUOTAUSAGE")["spaceConsumed"] > used)
        victim.kill()
        call.exception()
    if web.read(target) == parts[target]:
        assert all(web.read(path) == parts[path] for path in sources)
    if web.names("/") != [target[1:]]:
        web.ok("POST", target, "CONCAT", sources=",".join(sources))
    assert web.read(target) == b"".join(parts.values()) and web.names("/") == [target[1:]]

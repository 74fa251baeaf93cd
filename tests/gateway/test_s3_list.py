"""Listings against a sorted model, and over trees that only a mount can create."""

import base64
import os
import random

import pytest
from s3_support import Bucket, etag, refused


@pytest.fixture
def bucket(gateway, account):
    return Bucket(gateway, account)


def expected(keys, prefix, delimiter, after):
    names = set()
    for key in keys:
        if key.startswith(prefix):
            head, found, _ = key[len(prefix) :].partition(delimiter) if delimiter else ("", "", "")
            names.add((prefix + head + found, "prefix") if found else (key, "key"))
    return sorted(name for name in names if name[0] > after)


def pages(clients, version, size, after="", **arguments):
    """Yields the sorted names of each page. The clients take turns."""
    position = {"Marker" if version == 1 else "StartAfter": after}
    for client in clients * 1000:
        operation = client.list_objects if version == 1 else client.list_objects_v2
        page = operation(MaxKeys=size, **position, **arguments)
        keys = [(entry["Key"], "key") for entry in page.get("Contents", [])]
        prefixes = [(entry["Prefix"], "prefix") for entry in page.get("CommonPrefixes", [])]
        assert (keys, prefixes) == (sorted(keys), sorted(prefixes))
        assert page.get("KeyCount", len(keys + prefixes)) == len(keys + prefixes)
        yield sorted(keys + prefixes)
        if not page["IsTruncated"]:
            return
        position = {"Marker": page["NextMarker"]} if version == 1 else {"ContinuationToken": page["NextContinuationToken"]}
    pytest.fail("the listing does not end")


def test_random_keys_list_as_a_sorted_model(bucket, second_gateway):
    seed = int(os.environ.get("SEED") or random.randrange(1 << 32))
    print("SEED", seed)
    rng, keys = random.Random(seed), set()
    # "-", "." and " " sort before the slash, and "0" right after it.
    names = ["a", "a-", "a.b", "a0", "a b", "b", "b+%41", "é", "\U0001f600", "\uffee", "<&\r\x01"]
    while len(keys) < 70:
        key = "/".join(rng.choices(names, k=rng.randint(1, 4))) + rng.choice(["", "", "", "/"])
        if not any(other.startswith(key + "/") or key.startswith(other + "/") for other in keys):
            keys.add(key)
            bucket.put(key)
    for key in rng.sample(sorted(keys), 15):
        keys.remove(key)
        bucket.delete_object(Key=key)
    clients = [bucket, Bucket(second_gateway, bucket.account, create=False)]

    def fragment():
        key = rng.choice(sorted(keys))
        return rng.choice(["", key[: rng.randint(0, 3)], key[: rng.randint(0, len(key))]])

    for _ in range(100):
        prefix, after, size = fragment(), fragment(), rng.choice([1, 2, 5, 17, 1000])
        delimiter = rng.choice(["", "/", "/", "a", "-", "/a", "b/"])
        found = list(pages(clients, rng.choice([1, 2]), size, after, Prefix=prefix, Delimiter=delimiter))
        model = expected(keys, prefix, delimiter, after)
        model = [model[start : start + size] for start in range(0, len(model), size)] or [[]]
        assert found == model, (prefix, delimiter, after, size)


def test_entries_and_parameters(bucket):
    bucket.put("dir/key", b"data")
    (entry,) = bucket.list_objects_v2(FetchOwner=True)["Contents"]
    assert (entry["ETag"], entry["Size"], entry["Owner"]["ID"]) == (etag(b"data"), 4, bucket.account.name)
    assert entry["LastModified"] == bucket.head_object(Key="dir/key")["LastModified"]
    assert bucket.list_objects_v2(MaxKeys=0)["KeyCount"] == 0
    for prefix in ["/", "dir//", "dir/key/", "../", "dir/../", "./", "x" * 300 + "/", "x" * 2000, "\0/"]:
        assert bucket.keys(Prefix=prefix) == []
    for bad in [{"MaxKeys": -1}, {"ContinuationToken": "!"}, {"EncodingType": "other"}]:
        with refused("InvalidArgument"):
            bucket.list_objects_v2(**bad)


def test_symlinks_and_unreadable_entries(bucket):
    bucket.put("real/file", b"data")
    links = {"to-file": "real/file", "to-dir": "/data/real", "dangling": "nowhere", "self": "self"}
    links |= {"real/up": "..", "real/root": "/", "real/here": "."}
    for name, target in links.items():
        (bucket.dir / name).symlink_to(target)
    os.mkfifo(bucket.dir / "fifo")
    (bucket.dir / os.fsdecode(b"latin\xe9")).touch()
    (bucket.dir / "private").mkdir(0o700)
    (bucket.dir / "private/file").touch()
    assert bucket.keys() == ["real/file", "to-dir/file", "to-file"]
    assert {entry["ETag"] for entry in bucket.list_objects_v2()["Contents"]} == {etag(b"data")}
    assert bucket.keys(Prefix="to-dir/") == ["to-dir/file"]
    prefixes = bucket.list_objects_v2(Delimiter="/")["CommonPrefixes"]
    assert [entry["Prefix"] for entry in prefixes] == ["private/", "real/", "to-dir/"]
    with refused("AccessDenied"):
        bucket.keys(Prefix="private/")
    bucket.delete_object(Key="to-dir")
    bucket.delete_object(Key="to-file")
    assert bucket.keys() == ["real/file", "to-dir/file"]


def test_a_large_directory_pages_and_shows_changes_between_pages(bucket):
    names = [f"{number:04}" for number in range(1100)]
    bucket.put(names[0])
    for name in names[1:]:
        os.link(bucket.dir / names[0], bucket.dir / name)
    page = bucket.list_objects_v2(MaxKeys=1001)
    assert (page["KeyCount"], page["IsTruncated"]) == (1000, True)
    for version in [1, 2]:
        listing = pages([bucket], version, 300)
        found = next(listing) + next(listing)
        names.append(f"new{version}")
        bucket.put(names[-1])
        bucket.delete_object(Key=names.pop(700))
        assert [name for name, _ in found + [name for page in listing for name in page]] == names


def test_symlinks_sort_as_their_targets_and_unlisted_names_make_no_prefix(bucket):
    keys = ["a-1", "a.b/key", "a0", "x-2"]
    for key in keys:
        bucket.put(key)
    (bucket.dir / "a").symlink_to("a.b")
    (bucket.dir / "x").symlink_to("x-2")
    for name in ["w-1", "x-1"]:
        os.mkfifo(bucket.dir / name)
    for delimiter in ["", "/", "-", "a"]:
        for size in [1, 1000]:
            found = [name for page in pages([bucket], 2, size, Delimiter=delimiter) for name in page]
            assert found == expected([*keys, "a/key", "x"], "", delimiter, "")


def test_a_token_of_release_0_3_0_continues(bucket):
    for key in "abc":
        bucket.put(key)
    assert bucket.keys(ContinuationToken=base64.urlsafe_b64encode(b"12345678a").decode()) == ["b", "c"]


def test_a_page_ends_early_in_a_tree_without_keys(bucket):
    # Symlinks make 2^30 paths out of a few directories.
    for level in range(30):
        (bucket.account.home / f"_{level}").mkdir()
        for name in "ab":
            (bucket.account.home / f"_{level}" / name).symlink_to(f"/_{level + 1}")
    (bucket.account.home / "_30").mkdir(0o700)
    (bucket.dir / "maze").symlink_to("/_0")
    bucket.put("z")
    listing = pages([bucket], 2, 1000)
    assert next(listing) == []
    (bucket.dir / "maze").unlink()
    assert list(listing) == [[("z", "key")]]

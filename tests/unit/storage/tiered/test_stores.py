"""The directory store and the obstore adapter behave alike. The system tests run the adapter against MinIO."""

from __future__ import annotations

import traceback
from collections.abc import Iterator
from pathlib import Path

import pytest

from storage.tiered.store import DirectoryStore, ObjectNotFound, ObjectStore, StoreError
from storage.tiered.urls import CloudStore, open_store


@pytest.fixture(params=["directory", "obstore"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> ObjectStore:
    return DirectoryStore(tmp_path / "new") if request.param == "directory" else CloudStore("memory:///", {})


def test_objects_are_written_read_listed_and_deleted(store: ObjectStore) -> None:
    assert list(store.keys("a/")) == list(store.directories("a/")) == []
    store.put("a/b/one", [b"0123", memoryview(b"4567")])
    store.put("a/c/empty", [])
    assert (store.get("a/b/one"), store.get("a/b/one", 3, 2), store.get("a/c/empty")) == (
        b"01234567",
        b"34",
        b"",
    )
    assert sorted(store.keys("a/")) == ["a/b/one", "a/c/empty"]
    assert sorted(store.directories("a/")) == ["b", "c"]
    store.delete(["a/b/one", "a/b/missing"])
    assert list(store.directories("a/")) == ["c"]
    with pytest.raises(ObjectNotFound):
        store.get("a/b/one")


@pytest.mark.parametrize("chunks_before", [1, 12], ids=["small", "multipart"])
def test_an_interrupted_write_leaves_no_object(store: ObjectStore, chunks_before: int) -> None:
    def chunks() -> Iterator[bytes]:
        yield from [bytes(1 << 20)] * chunks_before
        raise OSError("the source is gone")

    with pytest.raises((StoreError, OSError)):
        store.put("a/b/one", chunks())
    assert list(store.keys("a/")) == []


def test_a_large_object_is_written_in_parts(store: ObjectStore) -> None:
    chunks = [bytes([number]) * (3 << 20) for number in range(6)]
    store.put("a/large", chunks)
    assert store.get("a/large") == b"".join(chunks)


def test_a_path_and_a_file_url_name_the_same_store(tmp_path: Path) -> None:
    directory = tmp_path / "with space"
    open_store(directory.as_uri()).put("a/b", [b"x"])
    assert open_store(str(directory)).get("a/b") == b"x"


@pytest.mark.parametrize("url", ["ftp://host/path", "s3:///prefix", "file://relative/path"])
def test_an_invalid_url_is_refused(url: str) -> None:
    with pytest.raises(StoreError, match=url):
        open_store(url)


@pytest.mark.parametrize(
    ("url", "options"),
    [
        ("s3://bucket/prefix", {"region": "eu-west-1", "endpoint": "http://127.0.0.1:1", "timeout": "5s"}),
        ("gs://bucket/prefix", {"skip_signature": "true"}),
        ("az://container/prefix", {"account_name": "account"}),
    ],
)
def test_each_cloud_takes_its_options_and_refuses_unknown_ones(url: str, options: dict[str, str]) -> None:
    assert isinstance(open_store(url, options), CloudStore)
    with pytest.raises(StoreError, match="misspelt"):
        open_store(url, {**options, "misspelt": "1"})


def test_a_directory_store_reaches_nothing_outside_its_directory(tmp_path: Path) -> None:
    outside = tmp_path / "outside" / "file"
    outside.parent.mkdir()
    outside.write_bytes(b"private")
    store = DirectoryStore(tmp_path / "store")
    store.put("a/b/one", [])
    for key in "a/../../outside/file", str(outside):
        with pytest.raises(StoreError, match="not a valid key"):
            store.get(key)
    (tmp_path / "store/a/b/link").symlink_to(outside.parent)
    store.delete(list(store.keys("a/")))
    assert outside.read_bytes() == b"private"


@pytest.mark.parametrize(
    ("url", "options"),
    [
        ("s3://bucket", {"endpoint": "http://me:hunter2@127.0.0.1:1", "skip_signature": "true"}),
        (
            "az://container",
            {"account_name": "me", "endpoint": "http://127.0.0.1:1", "sas_key": "sig=hunter2"},
        ),
    ],
)
def test_the_error_of_an_unreachable_store_shows_no_secret(url: str, options: dict[str, str]) -> None:
    with pytest.raises(StoreError, match="error sending request") as raised:
        open_store(url, options).get("a/b")
    assert "hunter2" not in "".join(traceback.format_exception(raised.value))

"""Writes to a device, and checks its data."""

import os
from pathlib import Path


def write(path: Path, data: bytes) -> None:
    with path.open("r+b", buffering=0) as disk:
        disk.write(data)
        os.fsync(disk.fileno())


def check(path: Path, data: bytes, size: int) -> None:
    with path.open("rb") as disk:
        assert disk.read(len(data)) == data, f"{path} has other data"
        assert disk.seek(0, os.SEEK_END) == size, f"{path} has {disk.tell()} bytes instead of {size}"

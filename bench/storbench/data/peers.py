"""The systems that Stor is compared with. All keep their data in the work directory."""

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path

from .. import process
from ..fio import Target
from . import ceph


def sparse_file(path: Path, size: int) -> Path:
    path.touch()
    os.truncate(path, size)
    return path


@contextmanager
def raw(work: Path, size: int) -> Iterator[Target]:
    """Direct I/O on a file, without a server."""
    image = sparse_file(work / "raw.img", size)
    try:
        yield Target("raw disk", {"ioengine": "libaio", "direct": 1, "filename": image})
    finally:
        image.unlink()


@contextmanager
def nbdkit(work: Path, size: int) -> Iterator[Target]:
    """An NBD server with one copy, in the page cache."""
    image = sparse_file(work / "nbdkit.img", size)
    socket, ready, log = work / "nbdkit.sock", work / "nbdkit.pid", work / "nbdkit.log"
    with process.daemon(["nbdkit", "--foreground", "-U", socket, "-P", ready, "file", image], log) as child:
        process.wait_for("nbdkit", lambda: ready.exists() or child.poll() is not None, 30)
        process.require_running(child, log)
        yield Target(
            "nbdkit",
            {"ioengine": "nbd", "uri": f"nbd+unix:///?socket={socket}"},
            [child.pid],
            cached_file=image,
        )


@dataclass(frozen=True)
class Peer:
    start: Callable[[Path, int], AbstractContextManager[Target]]
    # The disk space for a volume of a given size.
    space: Callable[[int], int]
    # Debian's package for each program.
    packages: dict[str, str]

    def missing(self) -> str:
        """Names the missing programs and how to install them. Empty if there are none."""
        absent = {name: package for name, package in self.packages.items() if not shutil.which(name)}
        packages = " ".join(sorted(set(absent.values())))
        remedy = f"apt-get install --no-install-recommends {packages}"
        return f"{', '.join(absent)} not found ({remedy})" if absent else ""


PEERS = {
    "raw": Peer(raw, lambda size: size, {}),
    "nbdkit": Peer(nbdkit, lambda size: size, {"nbdkit": "nbdkit"}),
    "ceph": Peer(ceph.start, ceph.space, ceph.PACKAGES),
}

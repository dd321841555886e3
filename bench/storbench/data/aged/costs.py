"""The flushes of a discard of empty space, and the CPU time of an import and an export."""

import argparse
import os
import resource
from collections.abc import Callable

from ... import process
from ...cluster import Cluster
from ...options import GIB, MIB
from ...scenario import Figures, quotient
from ..disks import Disk


def mkfs_flushes(stor: Cluster, disks: list[Disk], option: str) -> int:
    stor.create(option, 100 * GIB)
    with stor.device(option, stor.build.name) as target:
        before = sum(disk.counts()[1] for disk in disks)
        process.run(["mkfs.ext4", "-q", "-E", option, str(target.options["filename"])], timeout=600)
        return sum(disk.counts()[1] for disk in disks) - before


def cpu_seconds(stor: Cluster, work: Callable[[], object]) -> float:
    """Returns the CPU time of the daemons and of the programs that `work` runs."""

    def total() -> float:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        return children.ru_utime + children.ru_stime + process.cpu_seconds(stor.daemons().values())

    before = total()
    work()
    return total() - before


def measure(_: argparse.Namespace, stor: Cluster, disks: list[Disk]) -> Figures:
    process.require("mkfs.ext4", "e2fsprogs")
    plain, discarding = (mkfs_flushes(stor, disks, option) for option in ("nodiscard", "discard"))
    (image := stor.dir / "image").write_bytes(os.urandom(256 * MIB))
    hashing = cpu_seconds(stor, lambda: process.run(["sha256sum", image]))
    importing = cpu_seconds(stor, lambda: stor.ctl("volume", "import", "image", image, "--replicas", "2"))
    exporting = cpu_seconds(stor, lambda: stor.ctl("volume", "export", "image", image, "--force"))
    return {
        "mkfs.ext4 on 100 GiB: flushes": discarding,
        "mkfs.ext4: flushes / without discard": quotient(discarding, plain),
        "import: CPU time / sha256sum": importing / hashing,
        "export: CPU time / sha256sum": exporting / hashing,
    }

"""File systems on loop devices, whose requests can be counted."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from .. import process

PACKAGES = {"xfs": "xfsprogs", "btrfs": "btrfs-progs"}
SECTOR = 512


@dataclass(frozen=True)
class Disk:
    """A mounted file system on a device of its own."""

    mount: Path
    statistics: Path

    def field(self, index: int) -> int:
        return int(self.statistics.read_text().split()[index])

    def counts(self) -> tuple[int, int]:
        """Returns the reads and writes, and the flushes. The kernel counts a flush as a write too."""
        flushes = self.field(15)
        return self.field(0) + self.field(4) - flushes, flushes

    def bytes_read(self) -> int:
        return self.field(2) * SECTOR


@contextmanager
def loop_disk(mount: Path, size: int, kind: str = "xfs") -> Iterator[Disk]:
    process.require(f"mkfs.{kind}", PACKAGES[kind])
    image = mount.with_suffix(".img")
    with image.open("wb") as file:
        file.truncate(size)
    mount.mkdir()
    process.run([f"mkfs.{kind}", "-q", image])
    process.run(["mount", "-o", "loop", image, mount])
    try:
        device = Path(process.run(["findmnt", "-no", "SOURCE", mount]).strip())
        yield Disk(mount, Path("/sys/class/block") / device.name / "stat")
    finally:
        # The satellite still has files open.
        process.run(["umount", "--lazy", mount])

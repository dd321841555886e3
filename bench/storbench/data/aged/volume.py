"""The features that read or copy a volume, on an aged volume and on a fresh one."""

import argparse
import time
from collections.abc import Callable
from dataclasses import dataclass

from ... import fio, process
from ...cluster import Cluster
from ...scenario import Figures, quotient
from ..disks import Disk

BLOCK = 4096
TIMEOUT = 3600


@dataclass
class Subject:
    """An attached volume."""

    stor: Cluster
    disks: list[Disk]
    name: str
    size: int
    target: fio.Target
    # The bytes that one replica and its snapshots hold.
    stored: int

    def ctl(self, line: str) -> None:
        self.stor.ctl(*line.format(self.name, dir=self.stor.dir).split(), timeout=TIMEOUT)

    def scatter(self, count: int) -> None:
        job: fio.Options = {
            "rw": "randwrite",
            "bs": BLOCK,
            "iodepth": 32,
            "size": self.size,
            "norandommap": 0,
        }
        fio.run(self.target, {**job, "number_ios": count, "end_fsync": 1})

    def timed(self, *lines: str) -> Figures:
        start = time.monotonic()
        for line in lines:
            self.ctl(line)
        return {"s": time.monotonic() - start}

    def under_writes(self, line: str) -> Figures:
        """Runs a command beside 100 writes per second. Those go on for a while, as the pools may."""
        job = fio.timed("randwrite", 4, 1, self.size, TIMEOUT)
        with fio.start(self.target, {**job, "rate_iops": 100}) as load:
            time.sleep(1)
            figures = self.timed(line)
            time.sleep(3)
            result = load.stop()
        return {
            **figures,
            "longest write, ms": result.max_us / 1e3,
            "99 % of writes, ms": result.p99_us / 1e3,
        }

    def reading(self, replicas: int, work: Callable[[], object]) -> Figures:
        before, start = sum(disk.bytes_read() for disk in self.disks), time.monotonic()
        work()
        read = sum(disk.bytes_read() for disk in self.disks) - before
        return {"s": time.monotonic() - start, "bytes read / stored": read / (replicas * self.stored)}

    def move(self) -> None:
        volume = self.stor.volume(self.name)
        self.ctl(f"replica move {{}} --from {volume['replicas'][0]['node']}")

        def has_left() -> bool:
            return sum(any(disk.mount.glob(f"{volume['id']}/*.data")) for disk in self.disks) == 2

        process.wait_for("the old replica and its snapshots to go", has_left, TIMEOUT)

    def roll_back(self) -> Figures:
        self.ctl("volume detach {}")
        figures = self.timed("snapshot rollback {}@base")
        self.target = self.stor.attach(self.name)
        return figures


FEATURES: dict[str, Callable[[Subject], Figures]] = {
    "read": lambda one: {"µs": 1e6 / fio.run(one.target, fio.timed("randread", 4, 32, one.size, 2)).iops},
    "scrub": lambda one: one.reading(2, lambda: one.ctl("volume scrub {} --wait --rate 4Gi")),
    "move": lambda one: one.reading(1, one.move),
    "export": lambda one: one.timed("volume export {}@base /dev/null --force"),
    "snapshot": lambda one: one.under_writes("snapshot create {}@another"),
    "delete": lambda one: one.under_writes("snapshot delete {}@spare"),
    "clone": lambda one: one.under_writes("volume create {0}-copy --from-snapshot {0}@base"),
    "rollback": Subject.roll_back,
}


def prepare(args: argparse.Namespace, stor: Cluster, disks: list[Disk], name: str) -> Subject:
    size = args.writes * BLOCK
    stor.create(name, size)
    one = Subject(stor, disks, name, size, stor.attach(name), size)
    if name == "fresh":
        fio.fill(one.target, size)
    else:
        one.scatter(args.writes)
        for number in range(args.snapshots - 2):
            one.ctl(f"snapshot create {{}}@s{number}")
            one.scatter(args.between)
            one.stored += args.between * BLOCK
    one.ctl("snapshot create {}@spare")
    one.ctl("snapshot create {}@base")
    for number in range(args.clones * (name == "aged")):
        one.ctl(f"volume create clone{number} --from-snapshot {{}}@base")
    return one


def measure_one(args: argparse.Namespace, stor: Cluster, disks: list[Disk], name: str) -> Figures:
    """Returns the figures up to the first feature that fails."""
    figures: Figures = {}
    try:
        one = prepare(args, stor, disks, name)
        for feature in args.features:
            process.note(f"  {feature} of the {name} volume")
            figures.update({f"{feature}: {unit}": value for unit, value in FEATURES[feature](one).items()})
    except process.Failure as failure:
        process.note(str(failure))
    return figures


def measure(args: argparse.Namespace, stor: Cluster, disks: list[Disk]) -> Figures:
    fresh, aged = (measure_one(args, stor, disks, name) for name in ("fresh", "aged"))
    figures: Figures = {}
    for name, value in fresh.items():
        figures |= {f"{name}, fresh": value, f"{name}, aged": aged.get(name)}
        figures[f"{name}, aged / fresh"] = quotient(aged.get(name), value)
    return figures

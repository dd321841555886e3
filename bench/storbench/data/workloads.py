"""The jobs of the paired benchmarks."""

import argparse
import os
import re
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from .. import fio
from . import comparison, postgres


class Shape(NamedTuple):
    pattern: str
    block_kib: int
    depth: int


@dataclass(frozen=True)
class Job:
    """`access` is how the job reaches a volume: `socket`, `four` sockets, `device` or `database`."""

    name: str
    title: str
    access: str
    shape: Shape | None = None
    is_flushed: bool = False

    def run(self, args: argparse.Namespace, target: fio.Target) -> fio.Result:
        if not self.shape:
            return postgres.pgbench(target, args.seconds)
        result = fio.run(
            target, {**fio.timed(*self.shape, args.size, args.seconds), "fsync": +self.is_flushed}
        )
        if target.cached_file:
            # Otherwise its writeback would slow the next target.
            with target.cached_file.open("rb") as file:
                os.fsync(file)
        return result

    def compare(self, args: argparse.Namespace, targets: list[fio.Target]) -> comparison.Comparison:
        return comparison.measure(self.title, partial(self.run, args), targets, args.rounds)


def job(name: str) -> Job:
    if name == "pgbench":
        return Job(name, f"pgbench, {postgres.CLIENTS} clients", "database")
    form = r"(?:(device|four)-)?((rand)?(?:read|write|rw))-([1-9]\d*)(?:-([1-9]\d*)k)?(-flush)?"
    if not (match := re.fullmatch(form, name)):
        raise argparse.ArgumentTypeError(
            f"{name!r} is not a job such as randread-1, device-write-16, randrw-8-64k or pgbench"
        )
    access, pattern, is_random, depth, size, flush = match.groups()
    block_kib = int(size or (4 if is_random else 128))
    kind = pattern.replace("rand", "random ").replace("rw", "mix")
    place = {"device": ", device", "four": ", four volumes"}.get(access, "")
    title = f"{block_kib} KiB {kind}, depth {depth}{', flushed' if flush else ''}{place}"
    return Job(name, title, access or "socket", Shape(pattern, block_kib, int(depth)), bool(flush))


def jobs(names: str) -> list[Job]:
    return [job(name) for name in dict.fromkeys(names.split(","))]

"""The jobs of the paired benchmarks."""

import argparse
import os
import re
from dataclasses import dataclass
from functools import partial

from .. import fio
from . import comparison, postgres


@dataclass(frozen=True)
class Job:
    """`access` is how the job reaches a volume: `socket`, `device` or `database`."""

    name: str
    title: str
    access: str
    shape: tuple[str, int, int] | None = None

    def run(self, args: argparse.Namespace, target: fio.Target) -> fio.Result:
        if not self.shape:
            return postgres.pgbench(target, args.seconds)
        result = fio.run(target, fio.timed(*self.shape, args.size, args.seconds))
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
    if not (match := re.fullmatch(r"(device-)?((rand)?(?:read|write))-([1-9]\d*)", name)):
        raise argparse.ArgumentTypeError(
            f"{name!r} is not a job such as randread-1, device-write-16 or pgbench"
        )
    device, pattern, is_random, depth = match.groups()
    block_kib = 4 if is_random else 128
    title = (
        f"{block_kib} KiB {pattern.replace('rand', 'random ')}, depth {depth}{', device' if device else ''}"
    )
    return Job(name, title, "device" if device else "socket", (pattern, block_kib, int(depth)))


def jobs(names: str) -> list[Job]:
    return [job(name) for name in dict.fromkeys(names.split(","))]

"""Paired comparisons: short runs in alternating order, and the median of their ratios.

A machine's speed drifts by more than the differences of interest. The runs of one round share most of that
drift, so their ratio cancels it.
"""

import argparse
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from math import comb, inf
from statistics import median
from typing import TypeVar

from . import options

T = TypeVar("T")
CONFIDENCE = 0.95


def add_options(parser: argparse.ArgumentParser, rounds: int = 20, seconds: float = 0.3) -> None:
    add = parser.add_argument
    add("--rounds", type=options.count, default=rounds, help="runs on each target (default: %(default)s)")
    add("--seconds", type=options.seconds, default=seconds, help="of each run (default: %(default)s)")


def alternate(runs: Mapping[str, Callable[[], T]], rounds: int) -> dict[str, list[T]]:
    """Makes each run once in each round, in the order ABBA."""
    results: dict[str, list[T]] = {name: [] for name in runs}
    for index in range(rounds):
        for name in reversed(results) if index % 2 else results:
            results[name].append(runs[name]())
    return results


@dataclass(frozen=True)
class Ratio:
    """A median with its confidence interval, which needs at least six pairs."""

    median: float
    interval: tuple[float, float] | None

    def __str__(self) -> str:
        bounds = " ({:.2f} to {:.2f})".format(*self.interval) if self.interval else ""
        return f"{self.median:.2f}{bounds}"


def ratio(values: Sequence[float], bases: Sequence[float]) -> Ratio | None:
    """Returns None if all bases are zero. The interval is the sign test's, which suits any distribution."""
    if not any(bases):
        return None
    # A run during a stall of the disk can use less CPU time than fio can measure.
    ratios = sorted(value / base if base else inf for value, base in zip(values, bases, strict=True))
    interval, outside = None, 0.0
    for rank, bounds in enumerate(zip(ratios, reversed(ratios), strict=True)):
        outside += 2 * comb(len(ratios), rank) / 2 ** len(ratios)
        if outside > 1 - CONFIDENCE:
            break
        interval = bounds
    return Ratio(median(ratios), interval)

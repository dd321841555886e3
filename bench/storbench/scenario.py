"""Scenarios: benchmarks that take a new cluster and return named figures, for each build and each pass."""

import argparse
from collections.abc import Callable, Mapping
from pathlib import Path
from statistics import median

from . import cluster, options, table
from .options import Build, Outcome
from .process import note

# None is a figure that could not be measured before a timeout.
Figures = dict[str, float | None]
Scenario = Callable[[argparse.Namespace, cluster.Cluster], Figures]


def add_options(parser: argparse.ArgumentParser, passes: int = 3) -> None:
    parser.add_argument("--passes", type=options.count, default=passes, help="default: %(default)s")
    parser.add_argument("--plain", action="store_true", help="send volume data without TLS")


def quotient(value: float | None, base: float | None) -> float | None:
    return value / base if value is not None and base else None


def median_of(passes: list[Figures], name: str) -> float | None:
    """Returns None if any pass lacks the figure, because the others alone would look too good."""
    values = [value for figures in passes if (value := figures.get(name)) is not None]
    return median(values) if len(values) == len(passes) else None


def compare(
    title: str,
    scenario: Scenario,
    args: argparse.Namespace,
    builds: list[Build],
    work: Path,
    settings: Mapping[str, str] | None = None,
) -> Outcome:
    """Runs the scenario on the builds in alternating order, and prints the medians and their ratios."""
    passes: dict[str, list[Figures]] = {build.name: [] for build in builds}
    variables = {**(settings or {}), **(cluster.PLAIN_DATA if args.plain else {})}
    for index in range(args.passes):
        for build in reversed(builds) if index % 2 else builds:
            note(f"pass {index + 1} of {args.passes}: {build.name}")
            with cluster.start(build, work, variables) as stor:
                passes[build.name].append(scenario(args, stor))
            # A later failure must not lose the figures of a long run.
            for name, value in passes[build.name][-1].items():
                note(f"  {name}: {table.number(value)}")
    names = list(dict.fromkeys(name for results in passes.values() for got in results for name in got))
    medians = {build: {name: median_of(results, name) for name in names} for build, results in passes.items()}
    ours, *others = medians
    rows = [
        [
            name,
            *(table.number(got[name]) for got in medians.values()),
            *(table.ratio(medians[ours][name], medians[other][name]) for other in others),
        ]
        for name in names
    ]
    table.show(title, ["figure", *medians, *(f"{ours} / {other}" for other in others)], rows)
    return Outcome({build: {"median": medians[build], "passes": passes[build]} for build in passes})

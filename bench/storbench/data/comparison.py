"""One job on several targets: its paired runs, and their tables."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from statistics import median

from .. import counters, fio, paired, table
from ..process import note

FIGURES = {
    "iops": "per second",
    "p99_us": "p99 µs",
    "client_us": "client µs",
    "server_us": "server µs",
    "engine_us": "engine µs",
}
RATIOS = {"iops": "rate", "p99_us": "p99", "server_us": "server CPU"}


@dataclass(frozen=True)
class Comparison:
    """The result of each round and the servers' counts per request, by the name of the target."""

    rounds: dict[str, list[fio.Result]]
    counts: dict[str, dict[str, float]]

    def values(self, name: str, figure: str) -> list[float]:
        return [getattr(result, figure) for result in self.rounds[name]]

    def median(self, name: str, figure: str) -> float:
        return median(self.values(name, figure))

    def ratio(self, name: str, base: str, figure: str) -> paired.Ratio | None:
        return paired.ratio(self.values(name, figure), self.values(base, figure))

    def row(self, name: str) -> list[str]:
        medians = [self.median(name, figure) or None for figure in FIGURES]
        counts = map(self.counts[name].get, counters.EVENTS.values())
        return [name, *map(table.number, [*medians, *counts])]


def measure(
    title: str, job: Callable[[fio.Target], fio.Result], targets: Sequence[fio.Target], rounds: int
) -> Comparison:
    """Prints the job's table at once, so that a later failure does not lose it."""
    note(f"running {title}")
    counts = {}
    # The counted run is also the warm-up.
    for target in targets:
        with counters.counting(target.servers) as totals:
            requests = job(target).requests
        counts[target.name] = {name: total / requests for name, total in totals.items()}
    got = Comparison(paired.alternate({one.name: partial(job, one) for one in targets}, rounds), counts)
    header = ["target", *FIGURES.values(), *counters.EVENTS.values()]
    table.show(title, header, [got.row(name) for name in got.rounds])
    return got


def report(jobs: Mapping[str, Comparison], pairs: Sequence[tuple[str, str]]) -> dict[str, object]:
    """Prints the ratios of each pair in the jobs that both ran. Returns the figures for `--json`."""
    ratios = {}
    for name, base in pairs:
        found = {
            job: {figure: got.ratio(name, base, figure) for figure in RATIOS}
            for job, got in jobs.items()
            if name in got.rounds and base in got.rounds
        }
        if found:
            rows = [[job, *(str(ratio or "-") for ratio in row.values())] for job, row in found.items()]
            table.show(f"{name} / {base}: median ratio (95 % interval)", ["job", *RATIOS.values()], rows)
            ratios[f"{name} / {base}"] = found
    return {"jobs": jobs, "ratios": ratios}

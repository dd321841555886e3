"""Command line of the benchmarks: subcommands, the options that all share, and the work directory."""

import argparse
import json
import os
import re
import resource
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Protocol

from .process import Failure

ROOT = Path(__file__).resolve().parents[2]
KIB, MIB, GIB, TIB = 1 << 10, 1 << 20, 1 << 30, 1 << 40


@dataclass(frozen=True)
class Build:
    """A directory with `storctl`, `stor-controller` and `stor-satellite`."""

    name: str
    programs: Path


@dataclass(frozen=True)
class Outcome:
    """The figures for `--json`, and whether the command succeeds."""

    figures: object
    passed: bool = True


class Benchmark(Protocol):
    """A module that implements a subcommand. Its docstring is the help text."""

    def add_options(self, parser: argparse.ArgumentParser) -> None: ...

    def run(self, args: argparse.Namespace, builds: list[Build], work: Path) -> Outcome: ...


def size(text: str) -> int:
    match = re.fullmatch(r"([1-9]\d*)([mgt])(ib?)?", text.lower())
    if not match:
        raise argparse.ArgumentTypeError(f"{text!r} is not a size such as 512m, 2g or 1t")
    return int(match[1]) * {"m": MIB, "g": GIB, "t": TIB}[match[2]]


def size_text(size: int) -> str:
    unit, name = (TIB, "TiB") if size >= TIB else (GIB, "GiB") if size >= GIB else (MIB, "MiB")
    return f"{size / unit:.4g} {name}"


def count(text: str) -> int:
    if not text.isdecimal() or int(text) == 0:
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive number")
    return int(text)


def seconds(text: str) -> float:
    if not re.fullmatch(r"\d*\.?\d+", text) or float(text) < 0.1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of seconds of at least 0.1")
    return float(text)


def counts(text: str) -> list[int]:
    return sorted({count(word) for word in text.split(",")})


def some_of(choices: Iterable[str]) -> Callable[[str], list[str]]:
    """Returns a parser for a comma-separated list of `choices`."""
    known = list(choices)

    def parse(text: str) -> list[str]:
        for word in text.split(","):
            if word not in known:
                raise argparse.ArgumentTypeError(f"{word!r} is not one of {', '.join(known)}")
        return [word for word in known if word in text.split(",")]

    return parse


def other_build(text: str) -> Build:
    name, _, directory = text.partition("=")
    if not name or not directory:
        raise argparse.ArgumentTypeError(f"{text!r} is not NAME=DIR")
    return Build(name, Path(directory).resolve())


def require_space(work: Path, needed: int) -> None:
    free = shutil.disk_usage(work).free
    if free < needed:
        raise Failure(
            f"{work.parent} has {free / GIB:.1f} GiB free, and this run needs {needed / GIB:.1f} GiB; "
            "use another --dir or smaller sizes"
        )


def parse(program: str, benchmarks: Mapping[str, Benchmark]) -> argparse.Namespace:
    default = next(iter(benchmarks))
    parser = argparse.ArgumentParser(program, description=f"The default benchmark is {default}.")
    commands = parser.add_subparsers(dest="benchmark", required=True)
    for name, benchmark in benchmarks.items():
        text = benchmark.__doc__ or ""
        sub = commands.add_parser(
            name,
            help=text.splitlines()[0],
            description=text,
            formatter_class=argparse.RawDescriptionHelpFormatter,
        )
        add = sub.add_argument
        add("--bin", type=Path, default=ROOT / "target/release", metavar="DIR", help="the build to measure")
        add(
            "--against",
            type=other_build,
            action="append",
            default=[],
            metavar="NAME=DIR",
            help="also measure this build; repeatable",
        )
        add("--dir", type=Path, default=Path("/var/tmp"), help="where to work (default: %(default)s)")
        add("--json", type=Path, metavar="FILE", help="also write the figures to this file")
        benchmark.add_options(sub)
    words = sys.argv[1:]
    if not words or (words[0].startswith("-") and words[0] not in ("-h", "--help")):
        words.insert(0, default)
    return parser.parse_args(words)


def checked_builds(args: argparse.Namespace) -> list[Build]:
    builds = [Build("stor", args.bin.resolve()), *args.against]
    if len({build.name for build in builds}) < len(builds):
        raise Failure("each --against needs its own name, other than 'stor'")
    for build in builds:
        for program in ("storctl", "stor-controller", "stor-satellite"):
            if not (build.programs / program).exists():
                raise Failure(f"no {build.programs / program}: build it (cargo build --release --workspace)")
    return builds


def main(program: str, benchmarks: Mapping[str, Benchmark]) -> None:
    """Runs the benchmark that the command line names. The first of `benchmarks` is the default."""
    args = parse(program, benchmarks)
    # SIGTERM stops the servers and removes the work directory, as Ctrl-C does.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # A node has open files for each replica, and the leader has a connection for each node.
    most_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    try:
        builds = checked_builds(args)
        for output in (args.json, getattr(args, "plot", None)):
            if output and not output.parent.is_dir():
                raise Failure(f"cannot write {output}: create its directory first")
        with tempfile.TemporaryDirectory(prefix="stor-bench.", dir=args.dir.resolve()) as work:
            outcome = benchmarks[args.benchmark].run(args, builds, Path(work))
        if args.json:
            record = {"command": [program, *sys.argv[1:]], "cpus": os.cpu_count(), "figures": outcome.figures}
            args.json.write_text(json.dumps(record, indent=1, default=asdict) + "\n")
    except (Failure, OSError) as error:
        sys.exit(f"{program}: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
    sys.exit(0 if outcome.passed else 1)

"""Direct access to the controllers' catalogue files, for what would cost too much through the API."""

import sqlite3
from contextlib import closing
from pathlib import Path

from .. import process
from ..cluster import CONTROLLERS, Cluster

# Each table of a volume, and its column with the volume's id.
TABLES = {"volumes": "id", "replicas": "volume", "attachments": "volume"}


def path_of(stor: Cluster, controller: str) -> Path:
    return stor.dir / controller / "catalogue.db"


def reader(stor: Cluster, controller: str) -> closing[sqlite3.Connection]:
    return closing(sqlite3.connect(f"{path_of(stor, controller).as_uri()}?mode=ro", uri=True))


def is_available(database: sqlite3.Connection, volume: str) -> bool:
    return database.execute("SELECT phase FROM volumes WHERE name = ?", [volume]).fetchall() == [
        ("available",)
    ]


def attachments(stor: Cluster, controller: str) -> int:
    with reader(stor, controller) as database:
        return int(database.execute("SELECT COUNT(*) FROM attachments").fetchone()[0])


def copy_rows(path: Path, total: int) -> None:
    with closing(sqlite3.connect(path)) as database, database:
        originals = database.execute("SELECT id, name FROM volumes ORDER BY name").fetchall()
        copies = []
        for number in range(len(originals), total):
            original, name = originals[number % len(originals)]
            copies.append((original, f"00000000-0000-7000-8000-{number:012x}", f"{name}-{number}"))
        database.execute("CREATE TEMP TABLE copies (original TEXT, id TEXT, name TEXT)")
        database.executemany("INSERT INTO copies VALUES (?, ?, ?)", copies)
        for table, key in TABLES.items():
            columns = [row[1] for row in database.execute(f"PRAGMA table_info({table})")]
            changed = {key: "copies.id", "name": "copies.name"}
            values = ", ".join(changed.get(column, f'old."{column}"') for column in columns)
            source = f"copies JOIN {table} AS old ON old.{key} = copies.original"
            database.execute(f"INSERT INTO {table} SELECT {values} FROM {source}")


def multiply_volumes(stor: Cluster, existing: int, total: int) -> None:
    """Copies the `existing` volumes, which are all attached, until there are `total`.

    Every controller gets the same rows while all are stopped, so their catalogues stay identical. The copies
    take their columns from rows that the build itself has written, whatever its schema.
    """
    process.wait_for(
        "the followers", lambda: all(attachments(stor, name) == existing for name in CONTROLLERS), 120
    )
    for name in CONTROLLERS:
        stor.stop_daemon(name)
    for name in CONTROLLERS:
        copy_rows(path_of(stor, name), total)
    for name in CONTROLLERS:
        stor.start_daemon(name)

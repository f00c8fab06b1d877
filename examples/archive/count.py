"""count.py ARCHIVE...: checks with DuckDB and pyarrow that each archive saved by `--download` holds every event once,
with the right values and in the right partition."""

import json
import sys
from datetime import datetime, timezone
from pathlib import Path

import duckdb
import pyarrow.dataset

COLUMNS = ["id", "timestamp", "extractedFields", "log_group", "date", "hour"]


def expected_row(event):
    """What samples/logs.rs of the support crate makes. An empty partition value is read as null."""
    millis = 1_767_225_600_000 + event * 500
    time = datetime.fromtimestamp(millis / 1000, timezone.utc)
    log_group = ["/shop/checkout", "München", None][event // 30 % 3]
    return event, millis, {"took": str(event % 97)}, log_group, str(time.date()), time.hour


def plain_row(row):
    """The same types for both readers and both formats."""
    event, time, fields, log_group, date, hour = (row[column] for column in COLUMNS)
    millis = round(time.timestamp() * 1000) if isinstance(time, datetime) else time
    return int(event), millis, dict(fields), log_group, str(date), int(hour)


def by_duckdb(data, is_parquet):
    database = duckdb.connect(config={"autoinstall_known_extensions": False, "autoload_known_extensions": False})
    reader = "read_parquet" if is_parquet else "read_ndjson"
    return pyarrow.table(database.sql(f"FROM {reader}(?, hive_partitioning = true)", params=[f"{data}/**"]))


def by_pyarrow(data, is_parquet):
    return pyarrow.dataset.dataset(data, format="parquet" if is_parquet else "json", partitioning="hive").to_table()


def main(archives):
    for archive in map(Path, archives):
        expected = [expected_row(event) for event in json.loads((archive / "expected.json").read_text())]
        for name, read in [("DuckDB", by_duckdb), ("pyarrow", by_pyarrow)]:
            table = read(archive / "data", any(archive.rglob("*.parquet")))
            rows = sorted(map(plain_row, table.to_pylist()), key=lambda row: row[0])
            print(f"{archive.name}: {name} reads {len(rows)} events, {len(expected)} expected")
            if rows != expected:
                wrong = next((pair for pair in zip(rows, expected) if pair[0] != pair[1]), "at the end")
                sys.exit(f"events are lost, repeated or wrong: {wrong}")


if __name__ == "__main__":
    main(sys.argv[1:] or sys.exit(__doc__))

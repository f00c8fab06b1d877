"""readers.py FILE: checks that DuckDB, pyarrow and Polars read the values that `engines.rs` has written to FILE."""

import math
import sys
from datetime import date, datetime, timezone
from decimal import Decimal

import duckdb
import polars
import pyarrow
import pyarrow.parquet

TIME = datetime(2022, 1, 31, 12, 18, 27, 123456, timezone.utc)
FULL = {
    "flag": True,
    "i8": -128,
    "u32": 2**32 - 1,
    "i64": -(2**63),
    "u64": 2**64 - 1,
    "f32": 1.5,
    "f64": 0.1,
    "text": "München",
    "kind": "red",
    "json": '{"a":[1]}',
    "bytes": b"\x00\xff",
    "millis": TIME.replace(microsecond=123000),
    "micros": TIME,
    "nanos": TIME,
    "local": datetime(2026, 1, 1, 10),
    "day": date(1969, 12, 31),
    "small": Decimal("-999.99"),
    "medium": Decimal("12345678901234.5678"),
    "large": Decimal("12345678901234567890123456789.123456789"),
    "point": {"x": -2.5, "name": None},
    "list": [0.25, None],
    "map": {"a": 1, "b": None},
}
EMPTY = dict.fromkeys(FULL)
EXPECTED = [FULL, EMPTY, EMPTY | {"f32": "NaN", "f64": "NaN"}]


def plain(column, value):
    """The same Python types for all readers."""
    if isinstance(value, float) and math.isnan(value):
        return "NaN"
    if column in ("kind", "json") and isinstance(value, bytes):
        return value.decode()
    if column == "map" and isinstance(value, list):
        return dict(entry.values() if isinstance(entry, dict) else entry for entry in value)
    return value


# Each returns all rows, and how many a filter finds for NaN. Bounds that leave out NaN would make it skip the file.
def by_duckdb(file):
    database = duckdb.connect(config={"autoinstall_known_extensions": False, "autoload_known_extensions": False})
    rows = pyarrow.table(database.sql("FROM read_parquet(?)", params=[file])).to_pylist()
    return rows, database.sql("SELECT count(*) FROM read_parquet(?) WHERE f64 > 1", params=[file]).fetchall()[0][0]


def by_pyarrow(file):
    others = pyarrow.parquet.read_table(file, columns=["f64"], filters=[("f64", "!=", 0.1)])
    return pyarrow.parquet.read_table(file).to_pylist(), others.num_rows


def by_polars(file):
    greater = polars.scan_parquet(file).filter(polars.col("f64") > 1)
    return polars.read_parquet(file).to_dicts(), greater.collect().height


def main(file):
    for module, read in [(duckdb, by_duckdb), (pyarrow, by_pyarrow), (polars, by_polars)]:
        name, (rows, nans) = f"{module.__name__} {module.__version__}", read(file)
        for row, expected in zip(rows, EXPECTED, strict=True):
            wrong = {column: row[column] for column in FULL if plain(column, row[column]) != expected[column]}
            if wrong:
                sys.exit(f"{name} reads wrong values: {wrong}")
        if nans != 1:
            sys.exit(f"{name} finds {nans} rows with NaN in place of one")
        print(f"{name} reads the {len(FULL)} columns")


if __name__ == "__main__":
    main(*(sys.argv[1:] or sys.exit(__doc__)))

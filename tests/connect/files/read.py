"""Reads the file sink's output with DuckDB or pyarrow, and prints the rows as JSON. Bytes become hexadecimal text."""

import datetime
import json
import sys


def duckdb_rows(root: str, file_format: str, columns: str) -> list[dict]:
    import duckdb

    connection = duckdb.connect(config={"autoinstall_known_extensions": False})
    pattern = f"{root}/**/*.{'jsonl' if file_format == 'json' else file_format}"
    query = f"SELECT {columns} FROM read_{file_format}(?, union_by_name = true)"
    result = connection.execute(query, [pattern])
    return [dict(zip([column[0] for column in result.description], row)) for row in result.fetchall()]


def pyarrow_rows(root: str, file_format: str, columns: str) -> list[dict]:
    from pyarrow import dataset

    last = max(dataset.dataset(root, format=file_format).files)
    schema = dataset.dataset(last, format=file_format).schema
    return dataset.dataset(root, format=file_format, schema=schema).to_table(columns.split(",")).to_pylist()


def integers(root: str, name: str) -> list:
    """Returns a column's type and then its values as integers, because Python's times have no nanoseconds."""
    from pyarrow import dataset

    column = dataset.dataset(root, format="parquet").to_table()[name]
    return [str(column.type), *column.cast("int64").to_pylist()]


def download(endpoint: str, access_key: str, secret_key: str, path: str, target: str) -> list[str]:
    from pyarrow import fs

    s3 = fs.S3FileSystem(endpoint_override=endpoint, access_key=access_key, secret_key=secret_key, region="us-east-1")
    files = [info for info in s3.get_file_info(fs.FileSelector(path, recursive=True)) if info.is_file]
    for info in files:
        with s3.open_input_stream(info.path) as source, open(f"{target}/{info.base_name}", "wb") as copy:
            copy.write(source.read())
    return sorted(info.path for info in files)


def plain(value: object) -> str:
    if isinstance(value, datetime.datetime):
        return value.isoformat(timespec="milliseconds")
    return value.hex() if isinstance(value, bytes) else str(value)


if __name__ == "__main__":
    command = {"duckdb": duckdb_rows, "pyarrow": pyarrow_rows, "integers": integers, "download": download}[sys.argv[1]]
    print(json.dumps(command(*sys.argv[2:]), default=plain))

//! DuckDB and pyarrow, as independent readers of the sink's files.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

/// Runs `read.py`, and returns the JSON that it prints.
#[track_caller]
pub(super) fn read(arguments: &[&OsStr]) -> Value {
    let mut command = Command::new(std::env::var_os("PYTHON").expect("PYTHON is set"));
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/connect/files/read.py")).args(arguments);
    let output = command.env("AWS_EC2_METADATA_DISABLED", "true").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Returns the rows of `SELECT columns` over all files below `root`.
#[track_caller]
pub(super) fn duckdb(root: &Path, format: &str, columns: &str) -> Value {
    read(&["duckdb".as_ref(), root.as_ref(), format.as_ref(), columns.as_ref()])
}

/// Returns the comma-separated `columns` of all files below `root`, read with the schema of the last file.
#[track_caller]
pub(super) fn pyarrow(root: &Path, format: &str, columns: &str) -> Value {
    read(&["pyarrow".as_ref(), root.as_ref(), format.as_ref(), columns.as_ref()])
}

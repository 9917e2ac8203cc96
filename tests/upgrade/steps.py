"""Applies the changelog's upgrade steps to Rust programs, at the places that the compiler reports: steps.py FILE... -- COMMAND...

The command must print the compiler's errors as JSON, as `cargo check --message-format=json` and `rustc --error-format=json` do.
It is repeated until it succeeds, or until no step applies to its errors.
"""

import json
import re
import subprocess
import sys
from pathlib import Path

# The new name of a method, by its old name and the type that has it.
RENAMED = {
    ("send", "Producer"): "produce",
    ("send", "IdempotentProducer"): "produce",
    ("send_nowait", "Producer"): "produce_nowait",
    ("push", "AtomicBatch"): "produce",
    ("age", "Retention"): "max_age",
    ("records", "Retention"): "max_records",
}
REMOVED = ("verify_duplicates", "new_until_first_commit", "without_forwarding", "allow_stale_reads", "keep_as_text")
# The calls that now return a `Result`, by the type of their value.
FALLIBLE = {"QueueMetrics": "metrics", "Arc<TopicConfig>": "config", "Vec<TopicName>": "topics"}


def step_for(error, span, source):
    """Returns the byte range to replace and its new text, or `None` if the changelog has no step for this error."""
    start, end = span["byte_start"], span["byte_end"]
    name, message = source[start:end].decode(), error["message"]
    details = re.sub(r"\w+::", "", error["rendered"])
    if missing := re.match(r"no method named `\w+` found for [^`]*`(?:&mut |&)?(?:\w+::)*(\w+)", message):
        if (name, missing[1]) in RENAMED:
            return start, end, RENAMED[name, missing[1]]
        if re.fullmatch(r"try_(topics|config|metrics)(_async)?", name):
            return start, start + len("try_"), ""
        if name in REMOVED:
            return start - 1, source.index(b")", end) + 1, ""
        if name == "into_inner" and missing[1] == "Error":
            return source.rindex(b"\n", 0, start), source.index(b"\n", end), ""
    if re.match(r"no field `error` on type `&?(headwater::)?Error`", message):
        return start - 1, end, ""
    if re.match(r"type `(headwater::)?Error` cannot be dereferenced", message):
        return start, start + 1, ""
    if name == "commit_async" and message.startswith("this method takes 1 argument but 0"):
        return end, end + 2, "(&record)"
    if message.startswith("cannot find value `record`"):
        # The record to commit has no name yet.
        *_, taken = re.finditer(rb"(?m)^(.*?)(\w+\.next\(\)\.await[^?\n]*\?)", source[:start])
        return taken.start(), taken.end(), f"let record = {taken[2].decode()};\n{taken[1].decode()}record"
    for value, call in FALLIBLE.items():
        if f"Result<{value}" in details:
            unchecked = rf"\.{call}(\(\)|_async\(\)\s*\.await)(?!\s*(\?|\.expect|\.unwrap))".encode()
            if calls := list(re.finditer(unchecked, source[: source.index(b"\n", end) + 1])):
                # `?` would not compile in a closure or in a function that cannot fail.
                return calls[-1].end(), calls[-1].end(), ".unwrap()"
    return None


def upgrade(files, command):
    """Changes `files` until `command` succeeds. Returns the errors for which there is no step."""
    files = {Path(file).resolve() for file in files}
    while (done := subprocess.run(command, capture_output=True, text=True, check=False)).returncode != 0:
        lines = [json.loads(line) for line in (done.stdout + done.stderr).splitlines() if line.startswith("{")]
        errors = [line["message"] if "reason" in line else line for line in lines if "message" in line]
        errors = [error for error in errors if error["level"] == "error"]
        steps = {file: set() for file in files}
        for error in errors:
            for span in error["spans"]:
                file = Path(span["file_name"]).resolve()
                if span["is_primary"] and file in files and (step := step_for(error, span, file.read_bytes())):
                    steps[file].add(step)
        if not any(steps.values()):
            return [error["rendered"] for error in errors] or [done.stderr]
        for file, changes in steps.items():
            source, unchanged_end = file.read_bytes(), sys.maxsize
            for start, end, text in sorted(changes, reverse=True):
                if end <= unchanged_end:
                    source, unchanged_end = source[:start] + text.encode() + source[end:], start
            file.write_bytes(source)
    return []


if __name__ == "__main__":
    separator = sys.argv.index("--")
    sys.exit("\n".join(upgrade(sys.argv[1:separator], sys.argv[separator + 1 :])) or None)

"""The operator in migrations.py, who does what the status of a pipeline says, and nothing else."""

import collections
import contextlib
import re
import time

import psycopg
from migration_catalog import CONTESTED

# The seconds for which a problem stands before the operator acts, and then before they act on it again.
REACTION, REPETITION = 2, 12
# How often the operator acts on the same message.
ATTEMPTS = 2
KEYLESS = r"or run (ALTER TABLE .+? REPLICA IDENTITY FULL)"
GENERATED = r"publishing (.+?) would make .* generated columns; use REPLICA IDENTITY DEFAULT"


class Operator:
    def __init__(self, batch, scenario):
        self.batch, self.scenario = batch, scenario
        self.actions = collections.Counter()
        # The `replace_tables` of the edited copy.
        self.replaced = []
        # For each pipeline and message, the time of the next action and the number of earlier ones.
        self.schedule = {}

    def note(self, action, details):
        self.actions[action] += 1
        self.scenario.log.append(f"-- the status makes the user {action}: {details}")

    def is_due(self, pipeline, error):
        now = time.monotonic()
        due, attempts = self.schedule.setdefault((pipeline, error), (now + REACTION, 0))
        if now < due or attempts == ATTEMPTS:
            return False
        self.schedule[pipeline, error] = now + REPETITION, attempts + 1
        return True

    def follow_advice(self, found, left_over, statuses):
        """Acts on the first problem of each status, which shows one at a time."""
        copies = self.batch.copies[self.scenario.seed]
        for source in {copy.source for copy in copies.values()}:
            if error := statuses[source]["error"]:
                self.answer_source(source, error)
        for kind, copy in copies.items():
            if error := statuses[copy.sink]["error"]:
                self.answer_sink(copy, error.replace('"', ""), found.get(kind, []), left_over[kind])

    def answer_source(self, source, error):
        scenario = self.scenario
        if held := re.search(r"(\S+) is not captured, because it may be a copy", error):
            for table in scenario.captured():
                if held[1] == str(table) and table.has_secret and not table.parents:
                    scenario.attempt(f"DROP TABLE {table} CASCADE")
                    self.note("drop a source table with an excluded column", table)
        elif scenario.forgotten and self.is_due(source, error):
            self.note("finish a migration", error)
            statements, scenario.forgotten = scenario.forgotten, []
            scenario.run(statements)
        elif (keyless := re.search(KEYLESS, error)) and self.is_due(source, error):
            self.note("give a table a replica identity", error)
            scenario.attempt(keyless[1])
        elif (generated := re.search(GENERATED, error)) and self.is_due(source, error):
            self.note("give a table the default replica identity", error)
            scenario.attempt(f"ALTER TABLE {generated[1]} REPLICA IDENTITY DEFAULT")

    def answer_sink(self, copy, error, differences, left_over):
        if named := re.search(r"the table (?:\w+\.)?(\w+) is left over", error):
            if (name := named[1].removeprefix(copy.renaming)) in left_over:
                with contextlib.suppress(psycopg.errors.DependentObjectsStillExist):
                    copy.drop(name)
                    self.note("drop a left-over table", f"{name} in {copy.sink}")
        elif copy.has_foreign_table and f"{CONTESTED} has rows that it has not written" in error:
            # The foreign rows stay until the sink has been through all migrations.
            if all(problem.startswith(f"{self.scenario.schema}.{CONTESTED} ") for problem in differences):
                copy.give_up_foreign_table()
                self.note("drop a foreign table", copy.sink)
        elif (named := re.search(r"the table (?:\w+\.)?(\w+)", error)) and self.is_due(copy.sink, error):
            self.repair(copy, named[1].removeprefix(copy.renaming), error)

    def repair(self, copy, name, error):
        if listed := re.search(r"list (\S+) in `replace_tables` to allow that", error):
            self.replaced.append(listed[1])
            (self.batch.root / "pipelines.toml").write_text(self.batch.pipelines())
            self.run("reload")
            self.note("list a table in replace_tables", error)
        elif "request a snapshot yourself" in error and copy.own_columns:
            copy.give_up(name)
            self.request_snapshot(copy, name)
            self.note("request a snapshot that erases their data", error)
        elif inherit := re.search(r"give both the same columns and run (ALTER TABLE (\S+) INHERIT (\S+))", error):
            if copy.own_columns:
                copy.add_own_columns_of(inherit[3], inherit[2])
                copy.attempt(inherit[1])
                self.note("let a table inherit", error)
        elif "drop the foreign key" in error or "own_key" in error and "correct the row or the target" in error:
            copy.drop_foreign_key()
            if "request" in error:
                self.request_snapshot(copy, name)
            self.note("drop their foreign key", error)

    def request_snapshot(self, copy, name):
        table = f"{self.scenario.schema}.{name}"
        if copy.renaming:
            self.batch.renaming.ask(f"{copy.source} {table}")
        else:
            self.run("snapshot", copy.source, table)

    def run(self, *arguments):
        result = self.batch.command(*arguments)
        if result.returncode:
            self.scenario.log.append(f"-- `pipelines {' '.join(arguments)}` has failed: {result.stderr}")

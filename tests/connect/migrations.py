"""Runs random migrations on a captured PostgreSQL database, and compares its copies with it.

Each seed has its own schema, source and sinks. It runs forms of DDL from migration_forms.py, mixed with writes. The
seeds of a batch share the servers and the broker, and so the kills, the crashes and, from version 17 on, a switchover.

Each seed has a PostgreSQL and a SQLite copy, and one that an ordinary role writes and to which its user adds foreign
keys and columns. Every third seed also has a copy whose tables a transform renames.

A seed has healed if all copies become equal to the source, first without any further write and then again after one.
For that, the test does only what a status asks of a user, as migration_advice.py lists it. A seed is stuck if a copy
differs, and the status of its sink or source shows a problem whose advice is missing or has not helped. If neither
shows a problem, the seed is silent.

A seed is violated if a reader of a copy sees a partial table, if a user's own data changes without their request, or if
an excluded value reaches the topic. The test fails unless every seed has healed.

A seed fixes the statements, and a batch's first seed fixes the faults. Neither fixes their timing.
"""

import argparse
import collections
import concurrent.futures
import contextlib
import dataclasses
import functools
import itertools
import json
import math
import os
import pathlib
import random
import sqlite3
import subprocess
import sys
import time

from migration_advice import Operator
from migration_catalog import CONTESTED, SAMPLE
from migration_copies import differences
from migration_forms import FORMS, RELATED_FORMS, SETUP
from migration_readers import Copy, Reader, read_topic
from migration_scenario import Scenario
from migration_servers import Server, Standby
from migration_users import LOADER, EditedCopy, RenamingProgram
from servers import PATIENCE, Broker, until, workspace
from workload import background

# The seconds without progress after which a difference is final. A pipeline pauses for up to 10 s before a retry.
QUIET = 15
# The seconds after which a batch ends although it still makes progress. On two cores, a healthy one takes about PATIENCE.
HEALING_MAX = 4 * PATIENCE
Status = dict[str, object]


@dataclasses.dataclass
class Outcome:
    seed: int
    verdict: str
    forms: list[str]
    deadlocks: int
    details: str
    reads: int
    # The forms that a snapshot has followed, and the number of snapshots after the first ones.
    copying_forms: list[str]
    snapshots: int
    actions: collections.Counter


class Batch:
    def __init__(self, stack: contextlib.ExitStack, root: pathlib.Path, seeds: range, options: argparse.Namespace):
        self.root, self.seeds, self.options = root, seeds, options
        self.chance = random.Random(f"faults {seeds[0]}")
        self.source, self.target = Server(stack, root, "source"), Server(stack, root, "target")
        self.session = self.source.session()
        stack.callback(lambda: self.session.close())
        version = self.session.info.server_version // 10000
        for statement in [SAMPLE, *SETUP]:
            self.session.execute(statement)
        if version >= 15:
            self.session.execute("CREATE TABLESPACE other LOCATION ''")
        forms = [form for form in FORMS if not options.forms or form.__name__ in options.forms]
        self.forms = [form for form in forms if form.__name__ not in options.without]
        self.scenarios = [Scenario(seed, self.session, options.listed) for seed in seeds]
        self.target.sql(f"CREATE ROLE {LOADER} LOGIN")
        self.target.sql(f"CREATE DATABASE {LOADER} OWNER {LOADER}")
        self.loader_session = functools.partial(self.target.session_of, LOADER)
        self.copies = {scenario.seed: self.copies_of(scenario) for scenario in self.scenarios}
        self.operators = {scenario.seed: Operator(self, scenario) for scenario in self.scenarios}
        self.standby = Standby(stack, root, self.source) if version >= 17 and options.faults else None
        self.broker = Broker(stack, root, self.pipelines(), options.upgrade_from)
        renamed = [scenario for scenario in self.scenarios if "renamed" in self.copies[scenario.seed]]
        self.renaming = RenamingProgram(stack, root, self.source, renamed)

    def copies_of(self, scenario):
        def in_sqlite(kind):
            path = self.root / f"{scenario.schema}_{kind}.sqlite"
            options = {"timeout": 30, "isolation_level": None}
            return Copy(scenario, kind, functools.partial(sqlite3.connect, path, **options), is_sqlite=True)

        copies = [Copy(scenario, "pg", self.target.session), in_sqlite("lite")]
        for copy in copies:
            copy.add_foreign_table()
        copies.append(EditedCopy(scenario, self.loader_session))
        if scenario.seed % 3 == 0:
            copies.append(in_sqlite("renamed"))
            copies[-1].source, copies[-1].renaming = f"{scenario.schema}_again", "eu_"
        return {copy.kind: copy for copy in copies}

    def readers(self):
        copies = [copy for copies in self.copies.values() for copy in copies.values()]
        readers = [Reader([copy for copy in copies if copy.is_sqlite == is_sqlite]) for is_sqlite in [False, True]]
        return background([reader.step for reader in readers], 0.02)

    def pipelines(self) -> str:
        def of_seed(scenario):
            name, replaced = scenario.schema, self.operators[scenario.seed].replaced
            return f"""
                [source.{name}]\n{self.source.settings()}\ntables = {json.dumps(scenario.selection())}
                exclude_columns = ["{name}.vault.secret"]
                [sink.{name}_pg]\n{self.target.settings()}\ntopics = ["{name}"]
                [sink.{name}_lite]\ntype = "sqlite"\npath = "{name}_lite.sqlite"\ntopics = ["{name}"]
                [sink.{name}_edited]\ntype = "postgres"\ntopics = ["{name}"]
                url = "postgres://{LOADER}@127.0.0.1:{self.target.port}/{LOADER}"
                {f"replace_tables = {json.dumps(replaced)}" if replaced else ""}"""

        return "\n".join(map(of_seed, self.scenarios))

    def command(self, *arguments):
        """Runs a subcommand of `headwater pipelines`."""
        command = [self.broker.program, "pipelines", *arguments, "--dir", "data"]
        return subprocess.run(command, cwd=self.root, capture_output=True, text=True, check=False)

    def statuses(self) -> dict[str, Status]:
        def read() -> dict[str, Status]:
            assert self.broker.process.poll() is None, f"the broker has exited with {self.broker.process.returncode}"
            # Before that, the command would open the directory itself.
            if not self.broker.find("(listening) "):
                return {}
            rows = [json.loads(line) for line in self.command("status", "--json").stdout.splitlines()]
            return {row["pipeline"]: row for row in rows if "pipeline" in row}

        served = until("the status of the pipelines", lambda: len(found := read()) == 4 * len(self.seeds) and found, 0.1)
        return served | self.renaming.ask()

    def note(self, event: str) -> None:
        for scenario in self.scenarios:
            scenario.log.append(f"-- {event}")

    def reconnect(self) -> None:
        self.session.close()
        self.session = self.source.session()
        for scenario in self.scenarios:
            scenario.connection = self.session

    def start_broker(self) -> None:
        if self.broker.process.returncode is not None:
            self.note("the broker starts")
            self.broker.start()
            self.renaming.start()

    def switch_over(self, standby: Standby) -> None:
        self.start_broker()

        def is_ready() -> bool:
            failed = {f"headwater_{name}" for name, status in self.statuses().items() if status["state"] == "failed"}
            return standby.unsynchronised_slots() <= failed

        until("the synchronisation of the slots", is_ready, 0.3)
        standby.take_over()
        self.reconnect()

    def inject(self, fault: str) -> None:
        if fault == "switchover" and self.standby:
            self.switch_over(self.standby)
        elif fault == "crash of the source":
            self.source.crash()
            self.source.start()
            self.reconnect()
        elif fault == "crash of the target":
            self.target.crash()
            self.target.start()
        else:
            assert self.broker.process.poll() in (None, -9), f"the broker exited with {self.broker.process.returncode}"
            self.broker.kill()
            self.renaming.kill()
        self.note(fault)
        if fault == "kill of the broker":
            self.start_broker()

    def migrate(self) -> None:
        def has_begun() -> bool:
            return all(status["records"] or status["error"] for status in self.statuses().values())

        until("the first snapshots", has_begun, 0.3)
        faults = ["kill of the broker", "outage of the broker", "crash of the source", "crash of the target"]
        faults += ["switchover"] * bool(self.standby)
        steps = range(self.options.steps)
        moments = [(self.chance.choice(steps), self.chance.choice(self.seeds)) for _ in faults]
        plan = list(zip(moments, faults)) if self.options.faults else []
        for step in steps:
            was_down = self.broker.process.returncode is not None
            for scenario in self.scenarios:
                for fault in [fault for moment, fault in plan if moment == (step, scenario.seed)]:
                    self.inject(fault)
                self.copies[scenario.seed]["edited"].edit()
                related = [form for form in self.forms if form in RELATED_FORMS]
                scenario.step(related if related and scenario.chance.random() < 0.12 else self.forms)
            if was_down:
                self.start_broker()
            # The pipelines see some states of the schema, and are too late for others.
            time.sleep(self.chance.choice([0, 0, 0.3, 1.2]))
        for scenario in self.scenarios:
            scenario.complete(math.inf)
        if self.options.upgrade_from:
            # The last migrations are still being repaired, and no stop has been answered yet.
            self.inject("outage of the broker")
            self.broker.program = pathlib.Path(self.options.binary).resolve()
        self.start_broker()

    def judge(self) -> list[Outcome]:
        """Waits until each seed's copies are equal, or its pipelines have stopped making progress."""
        outcomes, waiting, written = [], list(self.scenarios), set()
        progress: dict[int, tuple[object, float]] = {}
        deadline = time.monotonic() + HEALING_MAX
        with contextlib.ExitStack() as stack:
            opened = functools.cache(lambda connect: stack.enter_context(contextlib.closing(connect())))
            while waiting:
                statuses, now = self.statuses(), time.monotonic()
                for scenario in list(waiting):
                    seed, copies = scenario.seed, self.copies[scenario.seed]
                    own = {name: statuses[name] for copy in copies.values() for name in [copy.source, copy.sink]}
                    found = differences(scenario.captured(), self.session, copies, lambda copy: opened(copy.connect))
                    captured = {table.name for table in scenario.captured()}
                    left_over = {kind: copy.names() - captured for kind, copy in copies.items()}
                    operator = self.operators[seed]
                    operator.follow_advice(found, left_over, own)
                    for kind, names in left_over.items():
                        for table in sorted(names):
                            found.setdefault(kind, []).append(f"{table} is not in the source")
                    counts = [(status["records"], status["state"] == "starting") for status in own.values()]
                    errors = [status["error"] for status in own.values()]
                    state = [found, counts, errors, operator.actions.total()]
                    if seed not in progress or progress[seed][0] != state:
                        progress[seed] = state, now
                    if not found and seed not in written:
                        written.add(seed)
                        del progress[seed]
                        scenario.log.append("-- the copies are equal")
                        scenario.write_everywhere()
                    elif not found or now > min(progress[seed][1] + self.options.quiet, deadline):
                        waiting.remove(scenario)
                        outcomes.append(self.outcome(scenario, found, own))
                time.sleep(0.5 if waiting else 0)
        return outcomes

    def outcome(self, scenario: Scenario, found: dict[str, list[str]], statuses: dict[str, Status]) -> Outcome:
        copies = self.copies[scenario.seed]

        def has_problem(copy):
            """Returns whether a status shows anything but the refusal of the foreign table, which every seed has."""
            error = statuses[copy.sink]["error"] or ""
            is_other = error and ("has rows that it has not written" not in error or error.endswith(" more)"))
            return is_other or statuses[copy.source]["error"]

        is_reported = all(has_problem(copies[kind]) for kind in found)
        leaks, snapshots = read_topic(self.broker, scenario.schema)
        violations = [f"{kind}: {violation}" for kind, copy in copies.items() for violation in copy.violations()]
        violations += [f"{len(leaks)} records have an excluded value, such as {leak}" for leak in leaks[:1]]
        verdict = "violated" if violations else "healed" if not found else "stuck" if is_reported else "silent"
        lines = [f"── seed {scenario.seed}: {verdict}; tables = {scenario.listed or 'all'}"]
        lines += [f"  {statement:.{self.options.width}}" for statement in scenario.log]
        lines += [f"  {copy}: {problem}" for copy, problems in found.items() for problem in problems]
        lines += [f"  {violation}" for violation in violations]
        lines += [f"  status of {name}: {it['state']}, lag {it['lag']}, {it['error']}" for name, it in statuses.items()]
        repeat = [sys.argv[0], os.environ["HEADWATER"], os.environ["PG_BIN"], *self.options.shaping]
        lines += [f"  repeat: {' '.join(repeat)} 1 --first {scenario.seed}"]
        lines += [f"  with the same faults: {' '.join(repeat)} {len(self.seeds)} --first {self.seeds[0]}"]
        reads, deadlocks = sum(copy.reads for copy in copies.values()), scenario.counts["deadlocks"]
        copying = attribute(scenario, snapshots)
        actions = self.operators[scenario.seed].actions
        return Outcome(scenario.seed, verdict, scenario.forms, deadlocks, "\n".join(lines), reads, *copying, actions)


def attribute(scenario, snapshots):
    """Returns the forms that a snapshot has followed, and the number of such snapshots.

    A snapshot counts for the latest migration before it, which need not be its cause if the source lags. The first
    snapshots do not count, nor do those of the table that the sinks have refused.
    """
    first, indexes = set(scenario.first_tables), []
    for table, at in snapshots:
        if table not in first and table != CONTESTED:
            indexes += [index for start, index in scenario.starts if start <= at][-1:]
        first.discard(table)
    return [scenario.forms[index] for index in sorted(set(indexes))], len(indexes)


def run_batch(seeds: range, options: argparse.Namespace) -> list[Outcome]:
    times = [time.monotonic()]
    with workspace() as (stack, root):
        batch = Batch(stack, root, seeds, options)
        times.append(time.monotonic())
        with batch.readers():
            batch.migrate()
            times.append(time.monotonic())
            outcomes = batch.judge()
        times.append(time.monotonic())
    for outcome in outcomes:
        if outcome.verdict != "healed":
            print(outcome.details)
    setup, migrations, wait = (f"{end - start:.0f} s" for start, end in itertools.pairwise(times))
    verdicts = dict(collections.Counter(outcome.verdict for outcome in outcomes))
    print(
        f"seeds {seeds[0]} to {seeds[-1]}: {verdicts} (setup {setup}, migrations {migrations}, wait {wait})", flush=True
    )
    return outcomes


def summarise(outcomes: list[Outcome]) -> bool:
    """Prints the result, and returns whether the test has passed."""
    used = collections.Counter(form for outcome in outcomes for form in set(outcome.forms))
    unhealed = collections.Counter(form for it in outcomes if it.verdict != "healed" for form in set(it.forms))
    if unhealed:
        print("the forms in seeds that have not healed, and how many of the seeds with that form these are:")
    for form in sorted(unhealed, key=lambda form: -unhealed[form] / used[form]):
        print(f"  {unhealed[form]:4} of {used[form]:4}  {form}")
    migrations, copying = sum(len(it.forms) for it in outcomes), sum(len(it.copying_forms) for it in outcomes)
    print(f"{migrations} migrations in {len(used)} of {len(FORMS)} forms")
    print(
        f"{copying} of them ({copying / max(migrations, 1):.1%}) copied a whole table, new tables included, "
        f"in {sum(it.snapshots for it in outcomes)} snapshots"
    )
    print(f"the readers of the copies read a table {sum(it.reads for it in outcomes)} times")
    print(f"{sum(outcome.deadlocks for outcome in outcomes)} statements failed in a deadlock with a pipeline")
    for action, count in sum((outcome.actions for outcome in outcomes), collections.Counter()).most_common():
        print(f"{count} times, a status made the user {action}")
    verdicts = ["stuck", "silent", "violated"]
    seeds = {verdict: sorted(it.seed for it in outcomes if it.verdict == verdict) for verdict in verdicts}
    healed = sum(outcome.verdict == "healed" for outcome in outcomes)
    print(f"{healed} of {len(outcomes)} seeds healed; {'; '.join(f'{it}: {seeds[it]}' for it in verdicts)}")
    return healed == len(outcomes)


def parse_arguments() -> argparse.Namespace:
    def form_names(text: str) -> list[str]:
        if unknown := set(text.split(",")) - {form.__name__ for form in FORMS}:
            raise argparse.ArgumentTypeError(f"unknown forms: {sorted(unknown)}")
        return text.split(",")

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", help="headwater, built with all features, beside the directory of its examples")
    parser.add_argument("pg_bin", help="PostgreSQL's bin directory")
    parser.add_argument("seeds", type=int, help="the number of seeds")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--batch", type=int, default=25, help="the number of seeds that share servers, at most 30")
    parser.add_argument("--jobs", type=int, default=2, help="the number of batches that run at a time")
    parser.add_argument("--steps", type=int, default=8, help="the number of migrations in a seed")
    parser.add_argument("--forms", type=form_names, default=[], help="use only these forms, separated by commas")
    parser.add_argument("--without", type=form_names, default=[], help="leave out these forms")
    parser.add_argument("--listed", action="store_true", help="always list the tables, instead of `schema.*`")
    parser.add_argument("--no-faults", dest="faults", action="store_false", help="no kills, crashes or switchover")
    parser.add_argument("--upgrade-from", help="an earlier release, which runs until the last migration")
    parser.add_argument("--quiet", type=float, default=QUIET, help="the seconds without progress that end a seed")
    parser.add_argument("--width", type=int, default=240, help="the length at which printed statements are cut")
    options = parser.parse_args()
    # The options that a repetition needs as well.
    options.shaping = [
        f"--steps={options.steps}",
        *["--listed"] * options.listed,
        *["--no-faults"] * (not options.faults),
        *[f"--upgrade-from={options.upgrade_from}"] * bool(options.upgrade_from),
    ]
    options.shaping += [
        f"--{name}={','.join(names)}" for name in ["forms", "without"] if (names := vars(options)[name])
    ]
    return options


def main() -> None:
    options = parse_arguments()
    os.environ.update(HEADWATER=options.binary, PG_BIN=os.path.abspath(options.pg_bin))
    seeds = range(options.first, options.first + options.seeds)
    batches = [seeds[start : start + options.batch] for start in range(0, len(seeds), options.batch)]
    with concurrent.futures.ProcessPoolExecutor(options.jobs) as pool:
        results = list(pool.map(run_batch, batches, [options] * len(batches)))
    if not summarise([outcome for outcomes in results for outcome in outcomes]):
        sys.exit("failed: every seed must heal")
    print("ok")


if __name__ == "__main__":
    main()

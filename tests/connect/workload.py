"""The tables of the kill test, and the clients that write to them.

Each transaction first adds the client's next number to `ledger`, and last stores it in `clients`. A copy in which the
two differ shows a part of a transaction.
"""

import contextlib
import logging
import random
import threading

import psycopg

# psycopg warns of each rollback that a kill prevents.
logging.getLogger("psycopg").setLevel(logging.ERROR)

CLIENTS = 4
ACCOUNTS = 100
# Their snapshot is larger than the sockets' buffers, so that a kill can interrupt it.
CUSTOMERS = 20_000
DOCUMENTS = 200
TABLES = ["accounts", "batches", "clients", "customers", "documents", "ledger", "scratch"]
LEDGER = "CREATE TABLE ledger (client integer, number bigint, kind text, PRIMARY KEY (client, number))"
SCHEMA = f"""
    {LEDGER};
    CREATE TABLE clients (id integer PRIMARY KEY, number bigint NOT NULL);
    CREATE TABLE accounts (id integer PRIMARY KEY, balance bigint NOT NULL);
    CREATE TABLE customers (
        id bigserial PRIMARY KEY, name text, credit numeric(30, 6), score float8, is_active boolean, seen timestamptz,
        token uuid, photo bytea, details jsonb, tags text[]);
    CREATE TABLE documents (id integer PRIMARY KEY, revision integer NOT NULL, body text);
    ALTER TABLE documents ALTER body SET STORAGE EXTERNAL;
    CREATE TABLE batches (id bigserial PRIMARY KEY, note text);
    CREATE TABLE scratch (name text PRIMARY KEY, uses integer);
    ALTER TABLE scratch REPLICA IDENTITY FULL;

    INSERT INTO clients SELECT n, 0 FROM generate_series(0, {CLIENTS - 1}) n;
    INSERT INTO ledger SELECT id, 0, 'start' FROM clients;
    INSERT INTO accounts SELECT n, 0 FROM generate_series(0, {ACCOUNTS - 1}) n;
    INSERT INTO customers (name, credit, is_active, token)
        SELECT repeat(md5(n::text), 20), n / 7.0, n % 2 = 0, md5(n::text)::uuid FROM generate_series(1, {CUSTOMERS}) n;
    INSERT INTO documents SELECT n, 0, repeat(md5(n::text), 100) FROM generate_series(0, {DOCUMENTS - 1}, 2) n;
"""
# The sum of the balances, and each client's number in both tables.
INVARIANT = """
    SELECT (SELECT sum(balance) FROM accounts), number, (SELECT max(number) FROM ledger WHERE client = clients.id)
    FROM clients ORDER BY id"""
TEXTS = [None, "", "NULL", "\\N", "007", "tab\there", "two\r\nlines", 'it\'s "quoted"', "back\\slash", "{a,b}", "é漢🦀"]


class Client:
    """A connection that runs transactions. The methods that `run` accepts are their bodies."""

    def __init__(self, server, identity, seed):
        self.server, self.identity, self.connection = server, identity, None
        self.chance = random.Random(f"{seed} {identity}")

    def run(self, body):
        """Runs one transaction. Returns its number, or `None` if it has failed or its outcome is unknown."""
        try:
            if self.connection is None or self.connection.closed:
                self.connection = self.server.connect()
            with self.connection.transaction():
                [number] = self.sql("SELECT number + 1 FROM clients WHERE id = %s", self.identity).fetchone()
                self.sql("INSERT INTO ledger VALUES (%s, %s, %s)", self.identity, number, body.__name__)
                body(self)
                self.sql("UPDATE clients SET number = %s WHERE id = %s", number, self.identity)
                return number
        # The first includes deadlocks. A rollback arrives here if the connection is lost.
        except (psycopg.OperationalError, psycopg.errors.UniqueViolation, psycopg.Rollback):
            return None

    def sql(self, statement, *values):
        return self.connection.execute(statement, values or None, prepare=False)

    def beacon(self):
        pass

    def transfer(self):
        amount = self.chance.randint(-1000, 1000)
        for account, change in zip(sorted(self.chance.sample(range(ACCOUNTS), 2)), [amount, -amount]):
            self.sql("UPDATE accounts SET balance = balance + %s WHERE id = %s", change, account)

    def add_customer(self):
        text, number = self.chance.choice(TEXTS), self.chance.random()
        self.sql(
            "INSERT INTO customers VALUES (DEFAULT, %s, %s::numeric * 1e22 / 7, %s, true, clock_timestamp(), "
            "gen_random_uuid(), %s, jsonb_build_object('text', %s::text), ARRAY[%s::text, 'x'])",
            *(text, number, number, self.chance.randbytes(self.chance.randrange(20)), text, text),
        )

    def change_customer(self):
        values = self.chance.choice(TEXTS), self.chance.randrange(CUSTOMERS)
        self.sql("UPDATE customers SET name = %s, credit = credit + 0.01, seen = now() WHERE id = %s", *values)

    def delete_customer(self):
        self.sql("DELETE FROM customers WHERE id = %s", self.chance.randrange(CUSTOMERS))

    def edit_documents(self):
        """Changes a few neighbouring rows, so that one row often changes several times. The bodies are TOASTed."""
        first = self.chance.randrange(DOCUMENTS)
        for _ in range(self.chance.randint(1, 6)):
            one, other = (first + self.chance.randrange(3) for _ in range(2))
            body = self.chance.randbytes(1600).hex()
            free = "NOT EXISTS (SELECT FROM documents WHERE id = %s)"
            choices = [
                ("INSERT INTO documents VALUES (%s, 0, %s) ON CONFLICT (id) DO UPDATE SET body = %s", one, body, body),
                ("UPDATE documents SET revision = revision + 1 WHERE id = %s", one),
                (f"UPDATE documents SET id = %s WHERE id = %s AND {free}", other, one, other),
                ("DELETE FROM documents WHERE id = %s", one),
            ]
            self.sql(*self.chance.choices(choices, [2, 3, 3, 1])[0])

    def use_scratch(self):
        name = f"{self.chance.choice(TEXTS)} {self.chance.randrange(20)}"
        self.sql("INSERT INTO scratch VALUES (%s, 1) ON CONFLICT (name) DO UPDATE SET uses = scratch.uses + 1", name)

    def truncate(self):
        self.sql("TRUNCATE scratch")
        self.use_scratch()

    def roll_back_to_savepoint(self):
        with self.connection.transaction(force_rollback=True):
            self.sql("INSERT INTO ledger VALUES (%s, 1e15, 'rolled back')", self.identity)
        self.transfer()

    def roll_back(self):
        self.sql("UPDATE accounts SET balance = balance + 1 WHERE id = %s", self.chance.randrange(ACCOUNTS))
        raise psycopg.Rollback

    def stay_open(self):
        """Lets later transactions commit first, so that the order of the rows in the WAL is not the commit order."""
        self.add_customer()
        self.sql("SELECT pg_sleep(%s)", self.chance.random() * 0.3)

    def bulk_load(self):
        """Deletes old rows and loads thousands of new ones. The rows of a COPY share their LSNs."""
        self.sql("DELETE FROM batches WHERE id IN (SELECT id FROM batches ORDER BY id DESC OFFSET 5000 LIMIT 2000)")
        with self.connection.cursor().copy("COPY batches (note) FROM STDIN") as copy:
            copy.write("".join(f"{self.chance.random():500}\n" for _ in range(self.chance.randint(2000, 6000))))

    def add_column(self):
        """Changes rows before and after the DDL, in one transaction."""
        self.edit_documents()
        name = f"added_{self.chance.getrandbits(32)}"
        self.sql(f"ALTER TABLE documents ADD {name} bigint")
        self.sql(f"UPDATE documents SET {name} = revision + id WHERE id % 3 = 0")


MIX = {
    Client.transfer: 30,
    Client.add_customer: 10,
    Client.change_customer: 10,
    Client.delete_customer: 5,
    Client.edit_documents: 25,
    Client.use_scratch: 10,
    Client.truncate: 1,
    Client.roll_back_to_savepoint: 3,
    Client.roll_back: 3,
    Client.stay_open: 3,
}


@contextlib.contextmanager
def background(steps, pause):
    """Repeats each step in its own thread. Yields a function that raises the first exception of any of them."""
    stop, errors = threading.Event(), []

    def repeat(step):
        try:
            while not stop.wait(pause):
                step()
        except Exception as error:  # noqa: BLE001 (the main thread raises it)
            errors.append(error)

    def check():
        if errors:
            raise errors[0]

    threads = [threading.Thread(target=repeat, args=[step], daemon=True) for step in steps]
    for thread in threads:
        thread.start()
    try:
        yield check
    finally:
        stop.set()
    for thread in threads:
        thread.join()
    check()


def load(server, seed):
    """Runs all clients but the first, each with up to 25 transactions a second."""

    def step_of(client):
        return lambda: client.run(client.chance.choices(list(MIX), MIX.values())[0])

    return background([step_of(Client(server, identity, seed)) for identity in range(1, CLIENTS)], 0.04)

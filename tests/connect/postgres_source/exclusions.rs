//! Excluded columns under migrations.

use headwater::connect::postgres::PostgresSource;

use super::{Shop, await_problem};
use crate::support::{LONG, values};

const CARDS: &str =
    "CREATE TABLE cards (id int PRIMARY KEY, name text, card text); INSERT INTO cards VALUES (1, 'a', 'secret')";

/// Migrations, each with the table that has the excluded values afterwards, as its third column.
const MIGRATIONS: [(&str, &str); 6] = [
    ("ALTER TABLE cards RENAME card TO number", "cards"),
    ("ALTER TABLE cards RENAME card TO plain; ALTER TABLE cards ADD card bytea", "cards"),
    ("ALTER TABLE cards RENAME TO old; CREATE TABLE cards (LIKE old INCLUDING ALL)", "old"),
    ("ALTER TABLE cards RENAME TO people; ALTER TABLE people RENAME card TO number", "people"),
    ("ALTER TABLE cards RENAME name TO label; ALTER TABLE cards RENAME card TO name", "cards"),
    (
        "ALTER TABLE cards RENAME card TO plain; ALTER TABLE cards ADD card text; ALTER TABLE cards RENAME TO old; COMMIT;
         SELECT pg_sleep(2); CREATE TABLE cards (LIKE old INCLUDING ALL); INSERT INTO cards TABLE old",
        "cards",
    ),
];

fn source(shop: &Shop) -> PostgresSource {
    shop.source(&["public.*"]).exclude_columns(["cards.card"])
}

fn log_has(shop: &Shop, text: &str) -> bool {
    values(&shop.broker, "shop").iter().any(|value| value.contains(text))
}

#[track_caller]
fn assert_no_leak(shop: &Shop) {
    assert!(!log_has(shop, "secret"), "{:#?}", values(&shop.broker, "shop"));
}

fn reset(shop: &Shop) {
    shop.broker.source("shop", source(shop)).drop_pipeline().expect("dropped");
    assert!(shop.broker.stored_pipelines().expect("listed").is_empty());
}

/// Runs `migrate` for each migration, with statements that write before and after it.
fn assert_followed(migrate: impl Fn(&Shop, &str)) {
    let server = Shop::new("SELECT");
    for (statements, table) in MIGRATIONS {
        let shop = Shop { broker: headwater::Broker::in_memory().expect("a broker"), ..server.clone() };
        shop.sql(&format!("DROP SCHEMA public CASCADE; CREATE SCHEMA public; {CARDS}"));
        let after = format!("INSERT INTO {table} VALUES (3, 'after', 'secret')");
        migrate(&shop, &format!("INSERT INTO cards VALUES (2, 'before', 'secret'); {statements}; {after}"));
        assert_no_leak(&shop);
        assert!(log_has(&shop, "after"), "{statements}");
        reset(&shop);
    }
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn exclusion_follows_migrations_while_the_pipeline_runs() {
    assert_followed(|shop, statements| {
        let pipeline = shop.start(source(shop));
        shop.sql(statements);
        pipeline.wait_until_caught_up(LONG).unwrap();
        pipeline.stop(LONG).unwrap();
    });
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn exclusion_follows_migrations_while_the_pipeline_is_stopped() {
    assert_followed(|shop, statements| {
        shop.run(source(shop));
        shop.sql(statements);
        shop.run(source(shop));
    });
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn exclusion_follows_migrations_across_a_reset() {
    assert_followed(|shop, statements| {
        shop.run(source(shop));
        reset(shop);
        shop.sql(statements);
        shop.run(source(shop));
    });
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn change_with_the_excluded_value_under_another_columns_name_is_left_out() {
    let shop = Shop::new(CARDS);
    shop.run(source(&shop));
    let swap =
        "ALTER TABLE cards RENAME card TO x; ALTER TABLE cards RENAME name TO card; ALTER TABLE cards RENAME x TO name";
    shop.sql(&format!("{swap}; INSERT INTO cards VALUES (2, 'swapped', 'secret'); {swap}"));
    shop.run(source(&shop));
    assert!(log_has(&shop, "swapped"));

    shop.sql(
        "ALTER TABLE cards RENAME card TO note; INSERT INTO cards VALUES (3, 'dropped', 'secret');
         ALTER TABLE cards DROP note, ADD note text, ADD card text",
    );
    shop.run(source(&shop));
    shop.sql("INSERT INTO cards VALUES (4, 'a', 'harmless', 'secret')");
    shop.run(source(&shop));
    assert!(log_has(&shop, "dropped") && log_has(&shop, "harmless"));
    assert_no_leak(&shop);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn copy_of_a_table_is_held_back_until_it_takes_the_tables_name() {
    let shop = Shop::new(CARDS);
    let pipeline = shop.start(source(&shop));
    shop.sql(
        "CREATE TABLE next (LIKE cards INCLUDING ALL); INSERT INTO next SELECT id, 'copied', card FROM cards;
         CREATE TABLE backup (id int PRIMARY KEY, name text, number text); INSERT INTO backup TABLE cards;
         CREATE TABLE other (id int PRIMARY KEY, name text); INSERT INTO other VALUES (1, 'unrelated')",
    );
    await_problem(&pipeline, "is not captured, because it may be a copy");
    pipeline.wait_until_caught_up(LONG).unwrap();
    pipeline.stop(LONG).unwrap();
    reset(&shop);
    let pipeline = shop.start(source(&shop));
    assert!(log_has(&shop, "unrelated") && !log_has(&shop, "copied"));

    shop.sql("DROP TABLE cards, backup; ALTER TABLE next RENAME TO cards");
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert!(log_has(&shop, "copied"));
    assert_no_leak(&shop);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn table_that_gets_a_partition_with_an_excluded_column_excludes_it_too() {
    let shop = Shop::new(&format!("{CARDS}; CREATE TABLE whole (LIKE cards INCLUDING ALL) PARTITION BY RANGE (id)"));
    let pipeline = shop.start(source(&shop));
    shop.sql("ALTER TABLE whole ATTACH PARTITION cards DEFAULT; INSERT INTO whole VALUES (2, 'attached', 'secret')");
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert!(log_has(&shop, "attached"));
    assert_no_leak(&shop);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn detached_partition_is_held_back_although_its_excluded_column_is_renamed() {
    let shop = Shop::new(
        "CREATE TABLE cards (id int PRIMARY KEY, name text, card text) PARTITION BY RANGE (id);
         CREATE TABLE part PARTITION OF cards DEFAULT; INSERT INTO cards VALUES (1, 'a', 'secret')",
    );
    shop.run(source(&shop));
    shop.sql("ALTER TABLE cards DETACH PARTITION part; ALTER TABLE part RENAME card TO number; UPDATE part SET name = 'detached'");
    shop.run(source(&shop));
    assert!(!log_has(&shop, "detached"));
    shop.run(shop.source(&["public.*"]).exclude_columns(["cards.card", "part.number"]));
    assert!(log_has(&shop, "detached"));
    assert_no_leak(&shop);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn table_that_takes_over_a_partition_with_excluded_values_is_held_back() {
    let shop = Shop::new(
        "CREATE TABLE cards (id int PRIMARY KEY, name text, card text) PARTITION BY RANGE (id);
         CREATE TABLE archive (id int PRIMARY KEY, name text, number text) PARTITION BY RANGE (id);
         CREATE TABLE part PARTITION OF cards DEFAULT; INSERT INTO cards VALUES (1, 'a', 'secret')",
    );
    let pipeline = shop.start(source(&shop));
    shop.sql(
        "ALTER TABLE cards DETACH PARTITION part; ALTER TABLE part RENAME card TO number; UPDATE part SET name = 'moved';
         ALTER TABLE archive ATTACH PARTITION part DEFAULT",
    );
    await_problem(&pipeline, "public.archive is not captured");
    pipeline.stop(LONG).unwrap();
    shop.run(source(&shop));
    shop.run(shop.source(&["public.*"]).exclude_columns(["cards.card", "archive.number"]));
    assert!(log_has(&shop, "moved"));
    assert_no_leak(&shop);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn exclusion_of_another_column_does_not_clear_a_table_that_takes_over_a_partition() {
    let shop = Shop::new(
        "CREATE TABLE cards (id int PRIMARY KEY, name text, note text, card text) PARTITION BY RANGE (id);
         CREATE TABLE archive (id int PRIMARY KEY, name text, note text, number text) PARTITION BY RANGE (id);
         CREATE TABLE part PARTITION OF cards DEFAULT; INSERT INTO cards VALUES (1, 'a', '', 'secret')",
    );
    let source = || shop.source(&["public.*"]).exclude_columns(["cards.card", "cards.note", "archive.note"]);
    let pipeline = shop.start(source());
    shop.sql(
        "ALTER TABLE cards DETACH PARTITION part; ALTER TABLE part RENAME card TO number; UPDATE part SET name = 'moved';
         ALTER TABLE archive ATTACH PARTITION part DEFAULT",
    );
    await_problem(&pipeline, "public.archive is not captured");
    pipeline.stop(LONG).unwrap();
    shop.run(source().exclude_columns(["archive.number"]));
    shop.sql("UPDATE archive SET name = 'still captured'");
    shop.run(source().exclude_columns(["archive.number"]));
    assert!(log_has(&shop, "moved") && log_has(&shop, "still captured"));
    assert_no_leak(&shop);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn column_is_forgotten_with_its_entry() {
    let shop = Shop::new(CARDS);
    shop.run(source(&shop));
    shop.sql(MIGRATIONS[1].0);
    shop.run(source(&shop));
    shop.run(shop.source(&["public.*"]));
    assert!(log_has(&shop, "secret"));

    reset(&shop);
    shop.sql("UPDATE cards SET plain = 'released'");
    shop.run(source(&shop));
    assert!(log_has(&shop, "released"));
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn copy_stays_held_back_after_a_migration_until_its_column_is_excluded() {
    let shop = Shop::new(CARDS);
    shop.run(source(&shop));
    shop.sql("CREATE TABLE bak AS SELECT id, 'copied'::text AS name, card AS cc FROM cards; ALTER TABLE bak ADD PRIMARY KEY (id)");
    shop.run(source(&shop));
    shop.sql("ALTER TABLE cards ADD note text");
    shop.run(source(&shop));
    reset(&shop);
    shop.run(source(&shop));
    assert!(!log_has(&shop, "copied"));

    shop.run(shop.source(&["public.*"]).exclude_columns(["cards.card", "bak.cc"]));
    assert!(log_has(&shop, "copied"));
    assert_no_leak(&shop);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn table_that_shares_only_ordinary_columns_is_captured() {
    let shop = Shop::new(
        "CREATE TABLE users (id int PRIMARY KEY, created_at timestamptz, updated_at timestamptz, password text);
         CREATE TABLE tokens (id int PRIMARY KEY, secret text)",
    );
    let source = || shop.source(&["public.*"]).exclude_columns(["users.password", "tokens.secret"]);
    shop.run(source());
    shop.sql(
        "CREATE TABLE posts (id int PRIMARY KEY, created_at timestamptz, updated_at timestamptz, title text);
         CREATE TABLE tags (id int PRIMARY KEY, name text);
         INSERT INTO posts VALUES (1, now(), now(), 'a post'); INSERT INTO tags VALUES (1, 'a tag')",
    );
    shop.run(source());
    assert!(log_has(&shop, "a post") && log_has(&shop, "a tag"));
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn tables_that_precede_a_new_entry_or_schema_are_captured_after_a_reset() {
    let shop = Shop::new(&format!(
        "{CARDS}; CREATE TABLE users (id int PRIMARY KEY, pin text); CREATE TABLE maps (id int PRIMARY KEY, pin text);
         CREATE SCHEMA games; CREATE TABLE games.hands (id int PRIMARY KEY, card text)"
    ));
    shop.run(source(&shop));
    reset(&shop);
    shop.sql("INSERT INTO maps VALUES (1, 'a place'); INSERT INTO games.hands VALUES (1, 'an ace')");
    shop.run(shop.source(&["public.*", "games.*"]).exclude_columns(["cards.card", "users.pin"]));
    assert!(log_has(&shop, "a place") && log_has(&shop, "an ace"));
    assert_no_leak(&shop);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn captured_table_that_gains_an_excluded_name_is_held_back() {
    for is_running in [true, false] {
        let shop = Shop::new(&format!("{CARDS}; CREATE TABLE users (id int PRIMARY KEY, pin text)"));
        for table in ["added", "filled", "renamed", "passing", "dropped", "other"] {
            shop.sql(&format!("CREATE TABLE {table} (id int PRIMARY KEY, note text); INSERT INTO {table} VALUES (1)"));
        }
        shop.sql("CREATE TABLE maps (id int PRIMARY KEY, pin text, note text)");
        let source = || source(&shop).exclude_columns(["users.pin"]);
        shop.run(source());
        let running = is_running.then(|| shop.start(source()));
        shop.sql(
            "ALTER TABLE added ADD card text; INSERT INTO added VALUES (2, 'withheld', 'secret');
             ALTER TABLE filled ADD card text DEFAULT 'secret';
             ALTER TABLE renamed RENAME note TO card; UPDATE renamed SET card = 'secret';
             ALTER TABLE passing ADD card text; UPDATE passing SET card = 'secret'; ALTER TABLE passing RENAME card TO c;
             ALTER TABLE dropped ADD card text; UPDATE dropped SET card = 'secret'; DROP TABLE dropped;
             ALTER TABLE maps RENAME note TO card; INSERT INTO maps VALUES (1, 'a', 'secret');
             UPDATE other SET note = 'unrelated'",
        );
        let pipeline = running.unwrap_or_else(|| shop.start(source()));
        pipeline.wait_until_caught_up(LONG).unwrap();
        assert_no_leak(&shop);
        await_problem(&pipeline, "added is not captured");
        pipeline.stop(LONG).unwrap();
        shop.sql("ALTER TABLE renamed RENAME card TO note; ALTER TABLE maps RENAME card TO note");
        shop.run(source());
        assert!(log_has(&shop, "unrelated") && !log_has(&shop, "withheld"));

        shop.run(source().exclude_columns(["added.card"]));
        assert!(log_has(&shop, "withheld"));
        assert_no_leak(&shop);
        shop.run(source().exclude_columns(["added.card"]).tables(["filled"]));
        assert!(log_has(&shop, "secret"));
    }
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn column_that_had_its_name_before_that_was_excluded_stays_captured() {
    let shop = Shop::new(&format!(
        "{CARDS}; CREATE TABLE hands (id int PRIMARY KEY, card text); CREATE TABLE rooms (id int PRIMARY KEY, number text)"
    ));
    shop.run(source(&shop));
    shop.sql(
        "ALTER TABLE cards RENAME card TO number; INSERT INTO rooms VALUES (1, 'first');
         INSERT INTO hands VALUES (1, 'an ace'); ALTER TABLE hands DROP card, ADD note text",
    );
    shop.run(source(&shop));
    shop.sql("INSERT INTO rooms VALUES (2, 'a suite'); INSERT INTO hands VALUES (2, 'a flush')");
    shop.run(source(&shop));
    assert!(log_has(&shop, "a suite") && log_has(&shop, "a flush"));
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn two_columns_that_take_one_name_during_a_stop_are_both_withheld() {
    let shop = Shop::new(&format!("{CARDS}; CREATE TABLE rooms (id int PRIMARY KEY, note text)"));
    shop.run(source(&shop));
    shop.sql("ALTER TABLE cards RENAME card TO pan; ALTER TABLE rooms RENAME note TO pan; INSERT INTO rooms SELECT id, pan FROM cards");
    let pipeline = shop.start(source(&shop));
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_no_leak(&shop);
    await_problem(&pipeline, "rooms is not captured");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn similar_table_is_captured_with_an_alert_on_request() {
    let shop = Shop::new(CARDS);
    let source = || source(&shop).hold_similar_tables(false);
    shop.run(source());
    shop.sql(
        "CREATE TABLE towns (id int PRIMARY KEY, name text, code text); INSERT INTO towns VALUES (1, 'a town', 'a')",
    );
    let mut alerts = shop.broker.alerts().unwrap();
    shop.run(source());
    crate::support::alerts_until(&mut alerts, "the new table public.towns is captured with all its columns");
    assert!(log_has(&shop, "a town"));
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn column_that_is_generated_from_an_excluded_one_stays_out_from_version_18() {
    let shop =
        Shop::new(&format!("{CARDS}; ALTER TABLE cards ADD loud text GENERATED ALWAYS AS (upper(name) || '!') STORED"));
    let pipeline = shop.start(source(&shop));
    shop.sql("ALTER TABLE cards ADD part text GENERATED ALWAYS AS (left(card, 6)) STORED; INSERT INTO cards VALUES (2, 'b', 'secret')");
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_no_leak(&shop);
    assert!(log_has(&shop, "A!") && log_has(&shop, "B!"));
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn tables_stay_captured_or_held_back_after_a_dump_and_a_restore() {
    const SUPPLIERS: &str = "CREATE TABLE suppliers (id int PRIMARY KEY, city text, card text)";
    const BACKUP: &str =
        "CREATE TABLE backup (id int PRIMARY KEY, number text); INSERT INTO backup VALUES (1, 'secret')";
    for is_new_server in [true, false] {
        let shop = Shop::new(&format!("{CARDS}; {SUPPLIERS}"));
        let pipeline = shop.start(source(&shop));
        shop.sql("CREATE TABLE backup (id int PRIMARY KEY, card text); INSERT INTO backup SELECT id, card FROM cards");
        await_problem(&pipeline, "public.backup is not captured");
        shop.sql("ALTER TABLE backup RENAME card TO number; INSERT INTO suppliers VALUES (1, 'Oslo', 'first')");
        crate::support::until("the supplier", || log_has(&shop, "Oslo"));
        pipeline.wait_until_caught_up(LONG).unwrap();
        pipeline.stop(LONG).unwrap();
        reset(&shop);

        let moved =
            if is_new_server { Shop { broker: shop.broker.clone(), ..Shop::new("SELECT") } } else { shop.clone() };
        moved.sql(&format!("DROP SCHEMA public CASCADE; CREATE SCHEMA public; {BACKUP}; {SUPPLIERS}; {CARDS}"));
        moved.sql("INSERT INTO suppliers VALUES (2, 'Lima', 'second')");
        let pipeline = moved.start(source(&moved));
        await_problem(&pipeline, "public.backup is not captured");
        assert!(log_has(&moved, "second"), "new server: {is_new_server}");
        assert_no_leak(&moved);
    }
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn column_that_was_generated_from_an_excluded_one_stays_out() {
    let shop =
        Shop::new(&format!("{CARDS}; ALTER TABLE cards ADD part text GENERATED ALWAYS AS (left(card, 6)) STORED"));
    let pipeline = shop.start(source(&shop));
    shop.sql("ALTER TABLE cards ALTER part DROP EXPRESSION; UPDATE cards SET name = 'after'");
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_no_leak(&shop);
    assert!(log_has(&shop, "after"));
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn name_of_a_column_that_is_generated_from_an_excluded_one_is_no_sign_of_a_copy() {
    let shop =
        Shop::new(&format!("{CARDS}; ALTER TABLE cards ADD search text GENERATED ALWAYS AS (lower(card)) STORED"));
    let pipeline = shop.start(source(&shop));
    shop.sql("CREATE TABLE queries (id int PRIMARY KEY, search text); INSERT INTO queries VALUES (1, 'socks')");
    crate::support::until("the query", || log_has(&shop, "socks"));
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_no_leak(&shop);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn copy_stays_held_back_when_its_entry_is_replaced_at_a_reset() {
    let shop = Shop::new(CARDS);
    let pipeline = shop.start(source(&shop));
    shop.sql("CREATE TABLE backup (LIKE cards INCLUDING ALL); INSERT INTO backup TABLE cards");
    await_problem(&pipeline, "public.backup is not captured");
    pipeline.wait_until_caught_up(LONG).unwrap();
    pipeline.stop(LONG).unwrap();
    reset(&shop);
    shop.sql("ALTER TABLE cards RENAME card TO number");
    let pipeline = shop.start(shop.source(&["public.*"]).exclude_columns(["cards.number"]));
    assert_no_leak(&shop);
    await_problem(&pipeline, "public.backup is not captured");
}

"""What the SQL files of `docs/guides/sql` refuse, and the limits that the page names."""

import re
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

from database import (
    CALL,
    IS_POSTGRESQL,
    KIND,
    LATER_HOLDER,
    NOT_ENTERED,
    PAGE,
    STALE_SNAPSHOT,
    Case,
    enter,
    example,
    install,
    main,
    only_innodb,
    only_mariadb,
    only_mysql,
    only_postgresql,
    protect,
)

READ = "SELECT total FROM invoices WHERE id = 7"
WRITE = "UPDATE invoices SET total = total + 1 WHERE id = 7"
LEVELS = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"]


def begin(level):
    statements = ["BEGIN", f"SET TRANSACTION ISOLATION LEVEL {level}"]
    return statements if IS_POSTGRESQL else statements[::-1]


def prune(seconds):
    age = f"'{seconds} seconds'" if IS_POSTGRESQL else seconds
    return f"{CALL} lockring.prune({age})"


def write_in_turns(case, level, fence):
    """Three transactions each enter two locks of their own and write, a step at a time."""
    names = [f"apart{nth}" for nth in range(3)]
    for name in names:
        case.db.run(f"DROP TABLE IF EXISTS {name}", f"CREATE TABLE {name} (id int)", protect(name))
    sides = {name: case.connect() for name in names}
    for db in sides.values():
        db.run(*begin(level))
    for step in range(2):
        for name, db in sides.items():
            db.run(enter(f"invoices/{name}/{step}/{level}", fence))
            db.run(f"INSERT INTO {name} VALUES (1)")
    for db in reversed(sides.values()):
        db.run("COMMIT")
    case.assertEqual([case.db.run(f"SELECT count(*) FROM {name}") for name in names], [2, 2, 2])


class Transactions(Case):
    def test_holders_of_unrelated_locks_do_not_conflict(self):
        analyze = "ANALYZE lockring.fences" if IS_POSTGRESQL else "ANALYZE TABLE lockring.fences"
        for level in LEVELS:
            for fence in [33, 34]:  # The locks have no rows at first.
                self.db.run(enter("other", 1), analyze)
                write_in_turns(self, level, fence)

    def test_enter_ends_with_its_transaction(self):
        ends = ["COMMIT", "ROLLBACK", "COMMIT AND CHAIN", "ROLLBACK AND CHAIN", "COMMIT; BEGIN"]
        for end in ends + ([] if IS_POSTGRESQL else ["BEGIN", "DROP TABLE IF EXISTS nothing"]):
            self.db.run("BEGIN", enter("invoices/7", 34), WRITE, end)
            with self.subTest(end), self.refused(NOT_ENTERED):
                self.db.run(WRITE)
            self.db.run("ROLLBACK")

    def test_each_write_needs_a_lock_with_the_prefix(self):
        for write in [WRITE, "INSERT INTO invoices VALUES (20, 0)", "DELETE FROM invoices"]:
            with self.refused(NOT_ENTERED):
                self.db.run(enter("invoices/7", 34), write)
            with self.refused(NOT_ENTERED):
                self.db.run("BEGIN", enter("other", 34), write)
            self.db.run("ROLLBACK", "BEGIN", enter("other", 34), enter("invoices/7", 34), write)
            self.db.run("ROLLBACK")

    def test_later_holder_waits_and_sees_the_write(self):
        alice = self.connect()
        bob = self.connect()
        alice.run("BEGIN", enter("invoices/7", 33), WRITE)
        read = self.start_blocked(lambda: bob.run("BEGIN", enter("invoices/7", 34), READ))
        alice.run("COMMIT")
        self.assertEqual(read.result(), 1)

    @only_postgresql
    def test_wait_of_enter_has_a_limit(self):
        column = "timeout text DEFAULT current_setting('lock_timeout')"
        for own, used in [("0", "50s"), ("2min", "2min")]:
            self.db.run("BEGIN", f"ALTER TABLE lockring.fences ADD {column}")
            self.db.run(f"SET lock_timeout = '{own}'", enter("invoices/7", 34))
            self.assertEqual(self.db.run("SELECT timeout FROM lockring.fences"), used)
            self.assertEqual(self.db.run("SHOW lock_timeout"), own)
            self.db.run("ROLLBACK")


class Installation(Case):
    def test_names_that_differ_in_case_or_trailing_spaces_are_different_locks(self) -> None:
        names = ["a", "a ", "a  ", "A", "b ", "b"]
        self.db.run(*(enter(name, 100 - index) for index, name in enumerate(names)))
        self.assertEqual(self.db.run("SELECT count(*) FROM lockring.fences"), len(names))

    def test_running_the_file_again_keeps_tokens_and_protection(self) -> None:
        self.db.run(enter("invoices/1", 20), prune(-60), enter("invoices/7", 34))
        install()
        for name, fence in [("invoices/1", 19), ("invoices/7", 33)]:
            with self.refused(LATER_HOLDER):
                self.db.run(enter(name, fence))
        with self.refused(NOT_ENTERED):
            self.db.run(WRITE)
        self.db.run("BEGIN", enter("invoices/7", 34), WRITE, "COMMIT")

    @only_postgresql
    def test_claim_without_an_address_is_verified_by_its_name(self):
        claim = "SELECT set_config('lockring.entered', '{invoices/7}', true)"
        self.db.run("BEGIN", enter("invoices/7", 34), claim, WRITE, "COMMIT")
        with self.refused("has not entered"):
            self.db.run("BEGIN", claim, WRITE)
        self.db.run("ROLLBACK")

    @only_postgresql
    def test_installation_accepts_the_pruned_token_of_a_data_only_dump(self):
        self.db.run("INSERT INTO lockring.pruned VALUES (100)")
        self.addCleanup(self.db.run, "UPDATE lockring.pruned SET fence = 0")
        with self.refused("were pruned"):
            self.db.run(enter("invoices/new", 50))

    @only_postgresql
    def test_file_stays_inside_the_transaction_of_a_migration(self):
        install("BEGIN; CREATE TABLE migrated (id int);", after="ROLLBACK")
        self.assertIsNone(self.db.run("SELECT to_regclass('migrated')"))

    @only_mysql
    def test_upgrade_replaces_prune_and_keeps_the_grants_of_enter(self):
        self.db.run(
            "CREATE USER IF NOT EXISTS app",
            "GRANT EXECUTE ON PROCEDURE lockring.enter TO app",
            "DROP PROCEDURE lockring.prune",
            "CREATE PROCEDURE lockring.prune(age BIGINT) SELECT 'earlier'",
        )
        install()
        self.assertEqual(self.db.run(prune(3600)), 0)
        self.assertEqual(self.db.run("SELECT routine_name FROM mysql.procs_priv"), "enter")

    def test_table_is_unprotected_as_the_page_says(self) -> None:
        pattern = r"SELECT lockring.unprotect.*" if IS_POSTGRESQL else r"DROP TRIGGER .*"
        statements = re.findall(pattern, PAGE)
        self.db.run(*(map(str.lower, statements) if KIND == "mysql" else statements))
        self.db.run(WRITE, protect("invoices"))
        with self.refused(NOT_ENTERED):
            self.db.run(WRITE)

    @only_mariadb
    def test_upgrade_keeps_a_shared_token_for_each_of_its_names(self) -> None:
        self.db.run(
            "ALTER TABLE lockring.fences MODIFY name VARCHAR(512) COLLATE utf8mb4_bin",
            "INSERT INTO lockring.fences VALUES ('a ', 34, NOW(), 0), ('b', 34, NOW(), 0)",
            "SET @lockring_checked = _utf8mb4'earlier' COLLATE utf8mb4_bin",
        )
        install()
        for name in ["a", "a ", "a  ", "b", "b "] * 2:
            with self.subTest(name), self.refused(LATER_HOLDER):
                self.db.run(enter(name, 33))
        self.db.run(enter("b", 100), enter("b  ", 34))
        self.db.run("BEGIN", enter("invoices/7", 34), WRITE, "COMMIT")

    @only_mariadb
    def test_enter_with_autocommit_leaves_no_probe(self) -> None:
        count = "SELECT count(*) FROM lockring.probes FOR SYSTEM_TIME ALL"
        before = self.db.run(count)
        self.assertEqual(self.db.run(enter("invoices/7", 34), count), before)

    @only_mariadb
    def test_probe_of_an_interrupted_call_does_not_break_the_connection(self) -> None:
        self.db.run("INSERT INTO lockring.probes (connection) VALUES (CONNECTION_ID())")
        self.db.run("BEGIN", enter("invoices/7", 34), WRITE, "COMMIT")
        with self.refused(NOT_ENTERED):
            self.db.run(WRITE)
        self.assertEqual(self.total(), 1)


class Snapshots(Case):
    def test_snapshot_that_hides_the_write_of_an_earlier_holder_is_refused(self):
        bob = self.connect()
        for fence in [33, 35]:  # The lock has no row at first.
            bob.run(*begin("REPEATABLE READ"), "SELECT total FROM invoices WHERE id = 1")
            self.db.run("BEGIN", enter("invoices/7", fence), WRITE, "COMMIT")
            with self.refused(STALE_SNAPSHOT):
                bob.run(enter("invoices/7", fence + 1))
            bob.run("ROLLBACK")

    def test_snapshot_is_refused_if_the_fence_has_not_changed(self):
        bob = self.connect()
        self.db.run(enter("invoices/7", 33))
        bob.run(*begin("REPEATABLE READ"), READ)
        self.db.run("BEGIN", enter("invoices/7", 33), WRITE, "COMMIT")
        with self.refused(STALE_SNAPSHOT):
            bob.run(enter("invoices/7", 34))

    def test_read_before_enter_is_not_noticed_with_read_committed(self):
        bob = self.connect()
        self.assertEqual(bob.run(*begin("READ COMMITTED"), READ), 0)
        self.db.run("BEGIN", enter("invoices/7", 33), WRITE, "COMMIT")
        self.assertEqual(bob.run(enter("invoices/7", 34), READ), 1)

    @only_mariadb
    def test_enter_takes_no_snapshot_before_it_has_all_locks(self):
        alice = self.connect()
        bob = self.connect()
        alice.run("BEGIN", enter("invoices/7", 33), WRITE)
        bob.run(*begin("REPEATABLE READ"), enter("invoices/1", 34))
        read = self.start_blocked(lambda: bob.run(enter("invoices/7", 34), READ))
        alice.run("COMMIT")
        self.assertEqual(read.result(), 1)

    @only_mariadb
    def test_enter_does_not_change_the_isolation_of_later_statements(self):
        bob = self.connect()
        bob.run("SET innodb_snapshot_isolation = OFF", "BEGIN", enter("invoices/7", 34), READ)
        self.db.run("BEGIN", enter("invoices/8", 35), WRITE, "COMMIT")
        bob.run(WRITE, "COMMIT")
        self.assertEqual(self.total(), 2)


@only_postgresql
class WaysAroundPostgresql(Case):
    def assert_protected(self, *statements):
        for statement in statements:
            with self.subTest(statement):
                with self.refused(NOT_ENTERED):
                    self.db.run(statement)
                self.db.run("BEGIN", enter("invoices/7", 34), statement, "ROLLBACK")

    def test_partitions_are_protected(self):
        self.db.run(
            "CREATE TABLE years (year int) PARTITION BY LIST (year)",
            "CREATE TABLE first PARTITION OF years FOR VALUES IN (1)",
            protect("years"),
            "CREATE TABLE second PARTITION OF years FOR VALUES IN (2)",
        )
        self.assert_protected("INSERT INTO first VALUES (1)", "TRUNCATE first")
        self.assert_protected("INSERT INTO second VALUES (2)", "INSERT INTO years VALUES (2)")
        self.assert_protected("TRUNCATE second")

    def test_tables_stay_protected_when_they_are_attached_or_detached(self) -> None:
        self.db.run(
            "CREATE TABLE days (day int) PARTITION BY LIST (day)",
            "CREATE TABLE archive (day int) PARTITION BY LIST (day)",
            "CREATE TABLE monday (day int)",
            protect("days"),
            "ALTER TABLE days ATTACH PARTITION monday FOR VALUES IN (1)",
        )
        own = ["INSERT INTO monday VALUES (1)", "TRUNCATE monday"]
        self.assert_protected(*own)
        self.db.run("ALTER TABLE days DETACH PARTITION monday")
        self.assert_protected(*own)
        self.db.run("ALTER TABLE archive ATTACH PARTITION monday FOR VALUES IN (1)")
        self.assert_protected("INSERT INTO archive VALUES (1)")
        self.db.run(
            "ALTER TABLE archive DETACH PARTITION monday",
            "ALTER TABLE days ATTACH PARTITION monday FOR VALUES IN (1)",
            "ALTER TABLE archive ATTACH PARTITION days DEFAULT",
        )
        self.assert_protected("INSERT INTO archive VALUES (1)", "TRUNCATE archive")

    def test_table_takes_the_prefix_of_its_new_parent(self) -> None:
        self.db.run(
            "CREATE TABLE closed (day int) PARTITION BY LIST (day)",
            "CREATE TABLE friday (day int)",
            "CREATE TABLE notes (day int)",
            "CREATE TABLE drafts (day int)",
            protect("closed"),
            protect("notes"),
            "SELECT lockring.protect('friday', 'other/'), lockring.protect('drafts', 'other/')",
            "ALTER TABLE closed ATTACH PARTITION friday DEFAULT",
            "BEGIN; SAVEPOINT nested; ALTER TABLE drafts INHERIT notes; COMMIT",
        )
        writes = ["TRUNCATE friday", "INSERT INTO closed VALUES (1)", "DELETE FROM drafts"]
        self.assert_protected(*writes)
        for write in writes:
            self.db.run("BEGIN", enter("other/1", 34))
            with self.refused(NOT_ENTERED):
                self.db.run(write)
            self.db.run("ROLLBACK")

    def test_child_cannot_have_another_prefix_than_its_parent(self) -> None:
        self.db.run(
            "CREATE TABLE letters (id int)",
            "CREATE TABLE sent () INHERITS (letters)",
            "CREATE TABLE parcels (id int)",
            protect("letters"),
            "SELECT lockring.protect('parcels', 'other/')",
        )
        for change in ["SELECT lockring.protect('sent', 'x/')", "ALTER TABLE sent INHERIT parcels"]:
            with self.assertRaisesRegex(Exception, "sent cannot have the prefix"):
                self.db.run(change)
        self.assert_protected("DELETE FROM sent")

    def test_replica_role_does_not_lose_protection(self) -> None:
        self.db.run(
            "CREATE TABLE copies (day int) PARTITION BY LIST (day)",
            protect("copies"),
            "ALTER TABLE copies ENABLE ALWAYS TRIGGER lockring",
        )
        install()
        self.db.run("SET session_replication_role = replica")
        self.db.run("CREATE TABLE any_copy PARTITION OF copies DEFAULT")
        self.assert_protected("INSERT INTO copies VALUES (1)")
        self.db.run("RESET session_replication_role")
        self.assert_protected("TRUNCATE any_copy")

    def test_cached_plan_does_not_remember_enter(self) -> None:
        self.db.run(
            "CREATE TABLE weeks (week int) PARTITION BY LIST (week)",
            "CREATE TABLE any_week PARTITION OF weeks DEFAULT",
            protect("any_week"),
            "CREATE PROCEDURE add_week() LANGUAGE plpgsql"
            " AS 'BEGIN INSERT INTO weeks VALUES (1); END'",
        )
        for _ in range(10):
            self.assert_protected("CALL add_week()")

    def test_rows_of_a_statement_are_not_checked_one_by_one(self) -> None:
        self.db.run(
            "CREATE TABLE hours (hour int) PARTITION BY LIST (hour)",
            "CREATE TABLE any_hour PARTITION OF hours DEFAULT",
            protect("hours"),
        )
        self.db.run("SET track_functions = 'pl'", "BEGIN", enter("invoices/7", 34))
        self.db.run("INSERT INTO hours SELECT generate_series(1, 1000)")
        calls = "SELECT calls FROM pg_stat_xact_user_functions WHERE funcname = 'has_entered'"
        self.assertLess(self.db.run(calls), 10)

    def test_attaching_a_partition_does_not_examine_its_siblings(self):
        lookups = (
            "SELECT pg_stat_get_xact_numscans('pg_trigger_tgrelid_tgname_index'::regclass)"
            " + pg_stat_get_xact_tuples_returned('pg_trigger'::regclass)"
        )
        for name in ["plain", "guarded"]:
            self.db.run(f"CREATE TABLE {name} (id int) PARTITION BY LIST (id)")
            if name == "guarded":
                self.db.run(protect(name))
            for id in range(300):
                self.db.run(f"CREATE TABLE {name}{id} PARTITION OF {name} FOR VALUES IN ({id})")
            self.db.run("ANALYZE pg_trigger, pg_inherits", f"CREATE TABLE new_{name} (id int)")
            before = self.db.run("BEGIN", lookups)
            self.db.run(f"ALTER TABLE {name} ATTACH PARTITION new_{name} FOR VALUES IN (-1)")
            self.assertLess(self.db.run(lookups) - before, 150)
            self.db.run("COMMIT")
        self.assert_protected("TRUNCATE new_guarded")
        self.db.run("DROP TABLE plain, guarded")

    def test_unprotected_tables_need_no_privilege_for_the_schema(self):
        self.db.run(
            "BEGIN; CREATE ROLE migrator; GRANT ALL ON SCHEMA public TO migrator",
            "REVOKE ALL ON SCHEMA lockring FROM public; SET ROLE migrator",
            "CREATE TABLE logs (day int) PARTITION BY LIST (day)",
            "CREATE TABLE log1 PARTITION OF logs FOR VALUES IN (1); CREATE TABLE log2 (day int)",
            "ALTER TABLE logs ATTACH PARTITION log2 FOR VALUES IN (2)",
        )
        self.assertEqual(self.db.run("INSERT INTO logs VALUES (2) RETURNING day"), 2)
        self.db.run("ROLLBACK")

    def test_child_that_is_created_during_protect_is_protected(self) -> None:
        for name, parent, child in [
            ("racks", "PARTITION BY LIST (id)", "PARTITION OF racks DEFAULT"),
            ("trays", "", "() INHERITS (trays)"),
        ]:
            creator, protector = self.connect(), self.connect()
            self.db.run(f"CREATE TABLE {name} (id int) {parent}")
            creator.run("BEGIN", f"CREATE TABLE new_{name} {child}")
            protected = self.start_blocked(partial(protector.run, protect(name)))
            creator.run("COMMIT")
            protected.result()
            self.assert_protected(f"INSERT INTO new_{name} VALUES (1)", f"TRUNCATE new_{name}")

    def test_unprotect_covers_partitions(self) -> None:
        self.db.run(
            "CREATE TABLE months (month int) PARTITION BY LIST (month)",
            "CREATE TABLE any_month PARTITION OF months DEFAULT",
            protect("months"),
            "SELECT lockring.unprotect('months')",
            "INSERT INTO months VALUES (1); INSERT INTO any_month VALUES (2)",
        )
        self.assertEqual(self.db.run("SELECT count(*) FROM months"), 2)

    def test_upgrade_replaces_the_triggers_of_an_earlier_version(self) -> None:
        check = "EXECUTE FUNCTION lockring.check('invoices/')"
        self.db.run(
            "DROP EVENT TRIGGER lockring",
            "CREATE TABLE ages (age int) PARTITION BY LIST (age)",
            f"CREATE TRIGGER lockring BEFORE INSERT ON ages FOR EACH STATEMENT {check}",
            f"CREATE TRIGGER lockring_rows AFTER INSERT ON ages FOR EACH ROW {check}",
            "CREATE TABLE any_age PARTITION OF ages DEFAULT",
        )
        # Without the event trigger, the rows of a new partition are still checked.
        self.assert_protected("INSERT INTO any_age VALUES (1)")
        install()
        self.assert_protected("INSERT INTO any_age VALUES (1)", "TRUNCATE any_age")
        slow = "SELECT count(*) FROM pg_trigger WHERE tgname ^@ 'lockring_rows' AND tgqual IS NULL"
        self.assertEqual(self.db.run(slow), 0)

    def test_children_are_protected(self):
        self.db.run("CREATE TABLE bills (id int)", "CREATE TABLE paid () INHERITS (bills)")
        self.db.run(protect("bills"), "CREATE TABLE late () INHERITS (paid)")
        self.assert_protected("INSERT INTO paid VALUES (1)")
        self.assert_protected("INSERT INTO late VALUES (1)")

    def test_child_is_protected_from_writes_to_its_parent(self):
        self.db.run("CREATE TABLE papers (id int)", "CREATE TABLE offers () INHERITS (papers)")
        self.db.run("INSERT INTO offers VALUES (1)", protect("offers"))
        self.assert_protected("UPDATE papers SET id = 2", "DELETE FROM papers", "TRUNCATE papers")

    def test_setting_does_not_replace_enter(self):
        copied = self.db.run("BEGIN", enter("invoices/7", 34), "SHOW lockring.entered")
        self.db.run("COMMIT", f"SET lockring.entered = '{copied}'")
        self.assert_protected(WRITE)

    def test_name_cannot_contain_a_second_name(self):
        for name in ["other\ninvoices/7", 'other","invoices/7']:
            with self.refused(NOT_ENTERED):
                self.db.run("BEGIN", enter(name, 34), WRITE)
            self.db.run("ROLLBACK")

    def test_application_needs_only_enter_and_cannot_switch_the_check_off(self):
        self.db.run("DROP ROLE IF EXISTS app", "CREATE ROLE app")
        self.addCleanup(self.db.run, "RESET ROLE", "DROP OWNED BY app")
        self.db.run("GRANT USAGE ON SCHEMA public TO app", "GRANT ALL ON invoices TO app")
        self.db.run("GRANT EXECUTE ON FUNCTION lockring.enter TO app", "SET ROLE app")
        self.assert_protected(WRITE)
        for statement in ["SET session_replication_role = replica", prune(0)]:
            with self.refused("permission denied"):
                self.db.run(statement)

    def test_deleting_a_parent_needs_a_lock_even_without_children(self):
        for action in ["CASCADE", "SET NULL"]:
            self.db.run(
                "CREATE TABLE customers (id int PRIMARY KEY)",
                f"CREATE TABLE orders (customer int REFERENCES customers ON DELETE {action})",
                "INSERT INTO customers VALUES (1)",
                protect("orders"),
            )
            self.assert_protected("DELETE FROM customers")
            self.db.run("DROP TABLE orders, customers")

    def test_replication_is_not_checked(self):
        self.db.run("SET session_replication_role = replica", WRITE)
        self.assertEqual(self.total(), 1)


@only_innodb
class WaysAroundInnodb(Case):
    def test_foreign_keys_are_checked_only_if_the_parent_is_protected(self):
        self.db.run(
            "CREATE TABLE customers (id int PRIMARY KEY)",
            "CREATE TABLE orders (customer int,"
            " FOREIGN KEY (customer) REFERENCES customers (id) ON UPDATE CASCADE)",
            "INSERT INTO customers VALUES (1)",
            "INSERT INTO orders VALUES (1)",
            protect("orders"),
        )
        self.assertEqual(self.db.run("UPDATE customers SET id = 2", "SELECT * FROM orders"), 2)
        with self.refused(NOT_ENTERED):
            self.db.run(protect("customers"), "UPDATE customers SET id = 3")

    @only_mariadb
    def test_variables_can_switch_the_check_off(self):
        self.db.run("BEGIN", enter("other", 34), "SET @lockring_entered = '\ninvoices/7'")
        self.db.run(WRITE, "COMMIT")
        self.assertEqual(self.total(), 1)


@only_mysql
class WaysAroundMysql(Case):
    def test_enter_ends_with_its_savepoint(self):
        self.db.run("BEGIN", WRITE + " AND FALSE", "SAVEPOINT a", enter("invoices/7", 34))
        with self.refused(NOT_ENTERED):
            self.db.run("ROLLBACK TO a", WRITE)

    def test_writes_are_refused_without_the_performance_schema(self):
        switch = "UPDATE performance_schema.setup_instruments SET enabled = '{}' WHERE name = '{}'"
        self.addCleanup(self.connect().run, switch.format("YES", "transaction"))
        self.db.run(switch.format("NO", "transaction"), "BEGIN", enter("invoices/7", 34))
        with self.refused(NOT_ENTERED):
            self.db.run(WRITE)


class Pruning(Case):
    def enter_long_ago(self, name, fence):
        column = "lock" if IS_POSTGRESQL else "name"
        age = f"UPDATE lockring.fences SET entered_at = '2020-01-01' WHERE {column} = '{name}'"
        self.db.run(enter(name, fence), age)

    def test_earlier_holder_is_still_refused(self):
        self.enter_long_ago("invoices/7", 34)
        self.assertEqual(self.db.run(prune(3600)), 1)
        self.assertEqual(self.db.run("SELECT count(*) FROM lockring.fences"), 0)
        for _ in range(2):  # A refusal must not leave a row that admits the next attempt.
            with self.refused(LATER_HOLDER):
                self.db.run(enter("invoices/7", 33))
        self.db.run("BEGIN", enter("invoices/7", 35), WRITE, "COMMIT")

    def test_only_holders_that_have_not_entered_for_so_long_are_refused(self):
        for id in [1, 2, 3]:
            self.enter_long_ago(f"invoices/{id}", id)
        self.db.run(enter("invoices/1", 1))
        self.assertEqual(self.db.run(prune(3600)), 2)
        self.db.run(enter("invoices/1", 1))
        with self.refused(LATER_HOLDER):
            self.db.run(enter("invoices/2", 2))

    def test_ring_member_is_not_refused_after_pruning(self):
        enter_slot = f"{CALL} lockring.enter_slot('invoices', {{}}, {{}})".format
        self.db.run(enter_slot(7, 5), enter_slot(9, 99), enter("invoices/7", 34))
        self.assertEqual(self.db.run(prune(-60)), 1)
        for slot in [7, 8]:
            self.db.run("BEGIN", enter_slot(slot, 5), WRITE, "COMMIT")
            with self.refused(LATER_HOLDER):
                self.db.run(enter_slot(slot, 4))
        self.db.run(enter("invoices/8", 35))

    @only_postgresql
    def test_example_for_ring_members_works(self):
        self.db.run(enter("invoices/7", 34), prune(-60))
        member = SimpleNamespace(serve=lambda key: nullcontext(SimpleNamespace(epoch=5)))
        example("slot_of", member=member, database=self.db.driver)
        self.assertEqual(self.total(), 100)

    def test_pruned_fence_never_falls(self):
        self.db.run(enter("invoices/1", 1))
        self.enter_long_ago("invoices/7", 34)
        self.assertEqual([self.db.run(prune(age)) for age in [3600, -60, -60]], [1, 1, 0])
        with self.refused(LATER_HOLDER):
            self.db.run(enter("invoices/7", 33))

    def test_many_rows_are_pruned(self):
        mark = "DEFAULT" if IS_POSTGRESQL else 0
        rows = ", ".join(f"('{n}', {n}, '2020-01-01', {mark})" for n in range(1, 2501))
        self.assertEqual(self.db.run(f"INSERT INTO lockring.fences VALUES {rows}", prune(60)), 2500)
        self.assertEqual(self.db.run("SELECT fence FROM lockring.pruned"), 2500)

    def test_lock_that_is_being_entered_is_skipped(self):
        self.enter_long_ago("invoices/7", 33)
        self.enter_long_ago("invoices/8", 35)
        bob = self.connect()
        bob.run("BEGIN", enter("invoices/7", 34))
        self.assertEqual(self.db.run(prune(3600)), 1)
        bob.run(WRITE, "COMMIT", enter("invoices/7", 34))

    def test_snapshot_from_before_the_pruning_admits_no_earlier_holder(self):
        alice = self.connect()
        for fence, level in enumerate(LEVELS, 34):
            alice.run(*begin(level), READ)
            self.enter_long_ago("invoices/7", fence)
            self.assertEqual(self.db.run(prune(3600)), 1)
            with self.refused(f"{LATER_HOLDER}|{STALE_SNAPSHOT}"):
                alice.run(enter("invoices/7", fence - 1))
            alice.run("ROLLBACK")

    def test_snapshot_that_hides_the_write_of_a_pruned_holder_is_refused(self):
        bob = self.connect()
        bob.run(*begin("REPEATABLE READ"), READ)
        self.db.run("BEGIN", enter("invoices/7", 33), WRITE, "COMMIT", prune(-60))
        with self.refused(STALE_SNAPSHOT):
            bob.run(enter("invoices/7", 34))

    def test_earlier_holder_that_enters_during_the_pruning_is_refused(self):
        alice = self.connect()
        pruner = self.connect()
        for fence, level in enumerate(LEVELS, 34):
            self.enter_long_ago("invoices/7", fence)
            if IS_POSTGRESQL:
                pruner.run("BEGIN", prune(3600))
            else:
                # The procedure commits, so these are its steps.
                pruner.run("BEGIN", "SELECT * FROM lockring.pruned FOR UPDATE")
                pruner.run("DELETE FROM lockring.fences WHERE name = 'invoices/7'")
                pruner.run(f"UPDATE lockring.pruned SET fence = {fence}")
            statements = [*begin(level), enter("invoices/7", fence - 1)]
            entering = self.start_blocked(lambda: alice.run(*statements))
            pruner.run("COMMIT")
            with self.refused(f"{LATER_HOLDER}|{STALE_SNAPSHOT}"):
                entering.result()
            alice.run("ROLLBACK")

    @only_innodb
    def test_pruning_gives_up_behind_a_paused_first_entry(self):
        self.connect().run("BEGIN", enter("invoices/7", 34))
        with self.refused("Lock wait timeout"):
            self.db.run(prune(3600))


class PruningWithSchemaAlone(Pruning):
    """A database that was loaded from a schema-only dump has no row in `pruned`."""

    def setUp(self):
        super().setUp()
        self.db.run("TRUNCATE lockring.pruned")
        self.addCleanup(self.db.run, prune(10**8))

    def test_earlier_holder_that_enters_during_the_pruning_is_refused(self):
        if not IS_POSTGRESQL:
            # The inherited test imitates the steps of `prune`, except for this one.
            self.db.run("INSERT INTO lockring.pruned VALUES (TRUE, 0)")
        super().test_earlier_holder_that_enters_during_the_pruning_is_refused()

    def test_pruning_gives_up_behind_a_paused_first_entry(self):
        bob = self.connect()
        bob.run("BEGIN", enter("invoices/7", 34))
        with nullcontext() if IS_POSTGRESQL else self.refused("Lock wait timeout"):
            self.assertEqual(self.db.run(prune(3600)), 0)
        bob.run(WRITE, "COMMIT")

    def test_first_holders_do_not_conflict(self):
        for fence, level in enumerate(LEVELS, 34):
            write_in_turns(self, level, fence)


main()

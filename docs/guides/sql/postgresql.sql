-- Checks fencing tokens, so that the database rejects writes from holders that have lost their
-- lock. Requires PostgreSQL 14 or later. See docs/guides/fencing-sql.md for usage. To upgrade an
-- installation, run this file again.
--
-- The file is a single statement, so it is atomic both on its own and in the transaction of a
-- migration tool.
DO $install$
DECLARE
    usual_messages text := current_setting('client_min_messages');
BEGIN
SET LOCAL client_min_messages = warning;

CREATE SCHEMA IF NOT EXISTS lockring;
COMMENT ON SCHEMA lockring IS 'Checks fencing tokens';
GRANT USAGE ON SCHEMA lockring TO public;

-- For each lock, the highest fencing token passed to `enter`, and the last transaction in which
-- `enter` succeeded.
CREATE TABLE IF NOT EXISTS lockring.fences (
    lock text PRIMARY KEY,
    fence bigint NOT NULL,
    entered_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    entered_by xid8 NOT NULL DEFAULT pg_current_xact_id()
) WITH (fillfactor = 50);
-- An upgrade must not replace the functions while a transaction that has entered is open.
LOCK TABLE lockring.fences IN EXCLUSIVE MODE;

-- A single row with the highest fencing token that `prune` has deleted. For a lock that has no row
-- in `fences`, `enter` rejects tokens below this value. A database that was loaded from a
-- schema-only dump lacks the row until the first `prune`.
CREATE TABLE IF NOT EXISTS lockring.pruned (fence bigint PRIMARY KEY);
DELETE FROM lockring.pruned WHERE fence < (SELECT max(fence) FROM lockring.pruned);
CREATE UNIQUE INDEX IF NOT EXISTS pruned_has_one_row ON lockring.pruned ((true));
INSERT INTO lockring.pruned VALUES (0) ON CONFLICT DO NOTHING;

-- Merges the row of a data-only dump into the existing row, instead of losing its token.
CREATE OR REPLACE FUNCTION lockring.merge_pruned() RETURNS trigger
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    UPDATE lockring.pruned SET fence = greatest(fence, NEW.fence);
    RETURN CASE WHEN NOT FOUND THEN NEW END;
END $$;
CREATE OR REPLACE TRIGGER merge BEFORE INSERT ON lockring.pruned
FOR EACH ROW WHEN (NEW.fence > 0) EXECUTE FUNCTION lockring.merge_pruned();

-- Checks and records a fencing token, which allows the current transaction to write to the tables
-- that the lock protects. Blocks while another open transaction has called `enter` for the same
-- lock, so that an earlier holder cannot commit after a later holder has read the data.
CREATE OR REPLACE FUNCTION lockring.enter(lock text, fence bigint) RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    is_new boolean;
    written tid;
    usual_timeout text := current_setting('lock_timeout');
BEGIN
    -- Never wait indefinitely. The blocking transaction may itself be waiting for the lock service,
    -- and PostgreSQL cannot detect such a deadlock.
    PERFORM set_config('lock_timeout', coalesce(nullif(usual_timeout, '0'), '50s'), true);
    INSERT INTO lockring.fences AS known VALUES (enter.lock, enter.fence)
        ON CONFLICT ON CONSTRAINT fences_pkey DO UPDATE
        SET fence = excluded.fence, entered_at = DEFAULT, entered_by = DEFAULT
        WHERE known.fence <= excluded.fence
        RETURNING known.xmax = 0, known.ctid INTO is_new, written;
    IF NOT FOUND THEN
        RAISE EXCEPTION 'a later holder has the lock %', enter.lock
            USING ERRCODE = 'LR001', HINT = 'Stop this work, because the lock is lost.';
    END IF;
    -- Read `pruned` only after the INSERT. If a concurrent `prune` is deleting this lock's row, the
    -- INSERT waits for it to commit, so the value read here includes the deleted token.
    IF is_new AND enter.lock NOT LIKE '%/#slot-%' THEN
        IF current_setting('transaction_isolation') <> 'read committed' THEN
            -- Raises a serialization failure if `pruned` has changed since this transaction's
            -- snapshot.
            PERFORM FROM lockring.pruned FOR SHARE;
            -- So does this INSERT, if the snapshot hides the row. Concurrent INSERTs would block
            -- each other, so skip it if the table's file shows that there has never been a row.
            IF NOT FOUND AND pg_relation_size('lockring.pruned') > 0 THEN
                INSERT INTO lockring.pruned VALUES (0) ON CONFLICT DO NOTHING;
            END IF;
        END IF;
        IF enter.fence < (SELECT pruned.fence FROM lockring.pruned) THEN
            RAISE EXCEPTION 'a later holder may have the lock %: later fences were pruned',
                enter.lock USING ERRCODE = 'LR001', HINT = 'Acquire the lock again.';
        END IF;
    END IF;
    PERFORM set_config('lock_timeout', usual_timeout, true);
    -- The setting is local to the transaction, so it cannot leak through a connection pool.
    PERFORM set_config('lockring.entered',
        array_prepend(enter.lock || '@' || written::text, lockring.entered())::text, true);
END $$;

-- Restrict access, because a caller can lock out legitimate holders by passing a very high token.
REVOKE EXECUTE ON FUNCTION lockring.enter FROM public;

-- The equivalent of `enter` for ring members, with the slot's epoch as the fencing token. Epochs
-- are not comparable with the fencing tokens of locks, so names of this form are exempt from
-- pruning.
CREATE OR REPLACE FUNCTION lockring.enter_slot(ring text, slot bigint, epoch bigint) RETURNS void
LANGUAGE sql RETURN lockring.enter(ring || '/#slot-' || slot, epoch);

-- Returns the locks that the current transaction claims to have entered, newest first. Each is
-- followed by `@` and the address (`ctid`) of its row in `fences`. Any user can change this
-- setting, so `has_entered` verifies each claim.
CREATE OR REPLACE FUNCTION lockring.entered() RETURNS text[] LANGUAGE sql STABLE
RETURN nullif(current_setting('lockring.entered', true), '')::text[];

-- Whether the current transaction has called `enter` for a lock whose name starts with `prefix`.
--
-- The rows are fetched by their addresses. Under SERIALIZABLE, a scan of the table or of its index
-- would also count as a read of other locks' rows, and their holders would abort each other.
CREATE OR REPLACE FUNCTION lockring.has_entered(prefix text) RETURNS boolean
LANGUAGE plpgsql STABLE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET enable_tidscan = on AS $$
DECLARE
    claimed text;
    address tid;
BEGIN
    FOREACH claimed IN ARRAY coalesce(lockring.entered(), '{}') LOOP
        CONTINUE WHEN NOT starts_with(claimed, prefix);
        address := substring(claimed FROM '@([(][0-9]+,[0-9]+[)])$');
        IF address IS NOT NULL THEN
            PERFORM FROM lockring.fences WHERE ctid = address
                AND entered_by = pg_current_xact_id() AND starts_with(lock, prefix);
        ELSE
            -- The claim of an `enter` that has waited for an upgrade has no address.
            PERFORM FROM lockring.fences WHERE lock = claimed AND entered_by = pg_current_xact_id();
        END IF;
        IF FOUND THEN
            RETURN true;
        END IF;
    END LOOP;
    RETURN false;
END $$;

-- The WHEN condition of the row-level triggers. It is declared IMMUTABLE so that PostgreSQL
-- evaluates it once per statement and table, instead of for each row. That is safe there, because
-- the condition of a trigger is prepared anew for each execution of a statement. Do not call this
-- function in a query, whose plan can outlive the transaction.
CREATE OR REPLACE FUNCTION lockring.must_check_rows(prefix text) RETURNS boolean
LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    RETURN NOT lockring.has_entered(prefix);
END $$;

-- The trigger function of protected tables. The trigger's argument is the prefix.
CREATE OR REPLACE FUNCTION lockring.check() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF lockring.has_entered(TG_ARGV[0]) THEN
        RETURN NULL;
    END IF;
    RAISE EXCEPTION 'this transaction has not entered a lock %* for the table %',
        TG_ARGV[0], TG_TABLE_NAME
        USING ERRCODE = 'LR002', HINT = 'Begin it with SELECT lockring.enter(LOCK, FENCE).';
END $$;

-- The triggers that `protect` has created, without the copies that PostgreSQL makes for partitions.
CREATE OR REPLACE VIEW lockring.triggers AS
SELECT tgrelid::regclass AS written, tgname AS name,
    convert_from(rtrim(tgargs, '\x00'::bytea), getdatabaseencoding()) AS prefix
FROM pg_trigger WHERE tgfoid = 'lockring.check'::regproc AND tgparentid = 0;

-- Protects a single table, without its children.
CREATE OR REPLACE FUNCTION lockring.add_triggers(written regclass, prefix text) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    -- The name differs for each table, because a partition also gets the triggers of its parents.
    for_rows name := coalesce(
        (SELECT min(name) FROM lockring.triggers AS known
            WHERE known.written = add_triggers.written AND starts_with(name, 'lockring_rows')),
        'lockring_rows_' || written::oid);
    can_check_truncate boolean := current_setting('server_version_num')::int >= 160000
        OR (SELECT relkind <> 'f' FROM pg_class WHERE oid = written);
BEGIN
    EXECUTE format('CREATE OR REPLACE TRIGGER lockring BEFORE INSERT OR UPDATE OR DELETE %s ON %s
        FOR EACH STATEMENT EXECUTE FUNCTION lockring.check(%L)',
        CASE WHEN can_check_truncate THEN 'OR TRUNCATE' END, written, prefix);
    -- The statement-level trigger fires only for statements that name this table. A row-level
    -- trigger also fires for statements that name a parent table, which any table can get later.
    -- PostgreSQL copies it to all current and future partitions, until they are detached.
    EXECUTE format('CREATE OR REPLACE TRIGGER %I AFTER INSERT OR UPDATE OR DELETE ON %s
        FOR EACH ROW WHEN (lockring.must_check_rows(%L)) EXECUTE FUNCTION lockring.check(%3$L)',
        for_rows, written, prefix);
END $$;

-- The partitions and child tables of protected tables that lack the prefix of their parent.
CREATE OR REPLACE VIEW lockring.new_children AS
SELECT inhparent AS parent, inhrelid AS child, prefix
FROM pg_inherits JOIN lockring.triggers AS inherited ON written = inhparent AND name = 'lockring'
WHERE NOT EXISTS (SELECT FROM lockring.triggers AS own
    WHERE own.written = inhrelid AND own.name = 'lockring' AND own.prefix = inherited.prefix);

-- Protects a table, including its partitions and child tables. A transaction can then write to the
-- table only after calling `enter` for a lock whose name starts with `prefix`.
CREATE OR REPLACE FUNCTION lockring.protect(written regclass, prefix text) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    tables oid[] := ARRAY(
        WITH RECURSIVE tree (id) AS (
            SELECT written::oid UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = id)
        SELECT id FROM tree);
    member oid;
    conflict record;
BEGIN
    PERFORM lockring.add_triggers(id, prefix) FROM unnest(tables) AS id;
    -- With a prefix of its own, a child would be a way around the check of its parent.
    FOREACH member IN ARRAY tables LOOP
        SELECT * INTO conflict FROM lockring.new_children WHERE child = member;
        IF FOUND THEN
            RAISE EXCEPTION 'the table % cannot have the prefix %, because its parent % has %',
                member::regclass, prefix, conflict.parent::regclass, conflict.prefix
                USING HINT = 'Use one prefix for a table and all its partitions or children.';
        END IF;
    END LOOP;
    -- Another transaction can have added children while this one waited for the table locks.
    PERFORM lockring.protect(child, protect.prefix) FROM lockring.new_children
    WHERE parent = ANY(tables) AND child <> ALL(tables);
END $$;

-- Reverts `protect`.
CREATE OR REPLACE FUNCTION lockring.unprotect(written regclass) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    dropped name;
BEGIN
    FOR dropped IN SELECT name FROM lockring.triggers AS known
        WHERE known.written = unprotect.written
    LOOP
        EXECUTE format('DROP TRIGGER %I ON %s', dropped, written);
    END LOOP;
    PERFORM lockring.unprotect(inhrelid) FROM pg_inherits WHERE inhparent = written;
END $$;

-- Protects a table when it becomes a partition or child of a protected table. PostgreSQL itself
-- copies no TRUNCATE trigger to a partition, and no trigger at all to a child table.
CREATE OR REPLACE FUNCTION lockring.protect_new_children() RETURNS event_trigger
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    changed oid;
    link record;
BEGIN
    FOR changed IN SELECT DISTINCT objid FROM pg_event_trigger_ddl_commands()
        WHERE classid = 'pg_class'::regclass
    LOOP
        -- ATTACH PARTITION reports only the parent, so look for links that are not older than this
        -- transaction. The query reads only system catalogs: DDL on unprotected tables must work
        -- without privileges for the schema `lockring`.
        FOR link IN SELECT inhparent, inhrelid FROM pg_inherits AS new_link
            WHERE (inhrelid = changed OR inhparent = changed) AND age(new_link.xmin) <= 0
            AND (SELECT tgargs FROM pg_trigger WHERE (tgrelid, tgname) = (inhparent, 'lockring'))
                <> coalesce(
                    (SELECT tgargs FROM pg_trigger
                        WHERE (tgrelid, tgname) = (inhrelid, 'lockring')), '')
        LOOP
            PERFORM lockring.protect(child, prefix) FROM lockring.new_children
            WHERE parent = link.inhparent AND child = link.inhrelid;
        END LOOP;
    END LOOP;
END $$;

-- The triggers use these objects with the privileges of the current user.
GRANT SELECT ON lockring.triggers, lockring.new_children TO public;
GRANT EXECUTE ON FUNCTION lockring.has_entered, lockring.must_check_rows, lockring.check,
    lockring.add_triggers, lockring.protect TO public;

-- Upgrade the triggers of an existing installation.
DO $$
DECLARE
    -- Replacing a trigger resets ENABLE ALWAYS.
    enable_always text := (
        SELECT string_agg(
            format('ALTER TABLE %s ENABLE ALWAYS TRIGGER %I', tgrelid::regclass, tgname), ';')
        FROM pg_trigger WHERE tgfoid = 'lockring.check'::regproc AND tgenabled = 'A');
    link record;
BEGIN
    PERFORM lockring.add_triggers(written, prefix) FROM lockring.triggers WHERE name = 'lockring';
    FOR link IN SELECT parent, child FROM lockring.new_children LOOP
        -- Read the prefix again, because an earlier step can have changed it.
        PERFORM lockring.protect(child, prefix) FROM lockring.new_children
        WHERE parent = link.parent AND child = link.child;
    END LOOP;
    EXECUTE coalesce(enable_always, '');
END $$;

DO $$ BEGIN
    IF NOT EXISTS (SELECT FROM pg_event_trigger WHERE evtname = 'lockring') THEN
        CREATE EVENT TRIGGER lockring ON ddl_command_end
            WHEN TAG IN ('CREATE SCHEMA', 'CREATE TABLE', 'ALTER TABLE',
                'CREATE FOREIGN TABLE', 'ALTER FOREIGN TABLE')
            EXECUTE FUNCTION lockring.protect_new_children();
        ALTER EVENT TRIGGER lockring ENABLE ALWAYS;
    END IF;
EXCEPTION WHEN insufficient_privilege THEN
    RAISE WARNING 'this user cannot create the event trigger that protects new child tables'
        USING HINT = 'Call lockring.protect again after you add a partition or a child table.';
END $$;

-- Deletes the rows of locks for which `enter` has not been called within `age`, and returns the
-- number of deleted rows.
CREATE OR REPLACE FUNCTION lockring.prune(age interval) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    highest bigint;
    total bigint;
BEGIN
    -- Only the next two statements wait for a row lock. The transaction holds no other locks at
    -- this point, and skips locked rows afterward, to avoid deadlocks with `enter`.
    INSERT INTO lockring.pruned VALUES (0) ON CONFLICT DO NOTHING;
    PERFORM FROM lockring.pruned FOR UPDATE;
    WITH deleted AS (
        DELETE FROM lockring.fences WHERE lock IN (
            SELECT lock FROM lockring.fences
            WHERE entered_at < now() - age AND lock NOT LIKE '%/#slot-%' FOR UPDATE SKIP LOCKED)
        RETURNING fence)
    SELECT max(fence), count(*) INTO highest, total FROM deleted;
    UPDATE lockring.pruned SET fence = highest WHERE fence < highest;
    RETURN total;
END $$;

PERFORM set_config('client_min_messages', usual_messages, true);
END $install$;

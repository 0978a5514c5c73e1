-- Checks fencing tokens, so that the database rejects writes from holders that have lost their
-- lock. Requires MariaDB 10.6.18, 10.11.8, 11.4.2 or later. See docs/guides/fencing-sql.md for
-- usage. To upgrade an installation, run this file again.
CREATE DATABASE IF NOT EXISTS lockring;
-- Unlike utf8mb4_bin, this collation does not ignore trailing spaces.
ALTER DATABASE lockring CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin;
USE lockring;

-- For each lock, the highest fencing token passed to `enter`. `is_new` marks a row whose token has
-- not been compared with `pruned` yet. The flag is needed because a procedure that fails does not
-- roll back its changes, so the row can outlive the call that inserted it.
CREATE TABLE IF NOT EXISTS fences (
    name VARCHAR(512) PRIMARY KEY,
    fence BIGINT NOT NULL,
    entered_at DATETIME(6) NOT NULL,
    is_new BOOL NOT NULL
) ENGINE = InnoDB;

-- An installation with the collation utf8mb4_bin has one row for all names that differ only in
-- trailing spaces. The upgrade gives that row to the name without the spaces, and keeps its token
-- in `padded_fence` as the minimum for the other names. The UPDATE matches no row after that.
LOCK TABLES fences WRITE;
ALTER TABLE fences ADD COLUMN IF NOT EXISTS padded_fence BIGINT INVISIBLE;
UPDATE fences SET name = RTRIM(name), padded_fence = fence WHERE name = CONCAT(name, ' ');
ALTER TABLE fences MODIFY name VARCHAR(512) COLLATE utf8mb4_nopad_bin;
UNLOCK TABLES;

-- A single row with the highest fencing token that `prune` has deleted. For a lock that has no row
-- in `fences`, `enter` rejects tokens below this value. A database that was loaded from a
-- schema-only dump lacks the row until the first `prune`.
CREATE TABLE IF NOT EXISTS pruned (id BOOL PRIMARY KEY, fence BIGINT NOT NULL) ENGINE = InnoDB;
INSERT INTO pruned VALUES (TRUE, 0) ON DUPLICATE KEY UPDATE id = id;

-- Used by `get_transaction` to find the ID of the current transaction, which system versioning
-- stores in each inserted row. A row outlives its transaction only if a call is interrupted.
CREATE TABLE IF NOT EXISTS probes (
    connection BIGINT UNSIGNED PRIMARY KEY,
    transaction BIGINT UNSIGNED GENERATED ALWAYS AS ROW START,
    later BIGINT UNSIGNED GENERATED ALWAYS AS ROW END,
    PERIOD FOR SYSTEM_TIME (transaction, later)
) ENGINE = InnoDB WITH SYSTEM VERSIONING;

DELIMITER //

CREATE OR REPLACE PROCEDURE get_transaction(OUT number BIGINT UNSIGNED)
BEGIN
    -- An interrupted call can have left a row for this connection.
    REPLACE INTO probes (connection) VALUES (CONNECTION_ID());
    SELECT transaction INTO number FROM probes WHERE connection = CONNECTION_ID() FOR UPDATE;
    DELETE FROM probes WHERE connection = CONNECTION_ID();
END //

-- Checks and records a fencing token, which allows the current transaction to write to the tables
-- that the lock protects. Blocks while another open transaction has called `enter` for the same
-- lock, so that an earlier holder cannot commit after a later holder has read the data.
--
-- All reads in this procedure are locking reads. A plain read would establish the transaction's
-- snapshot before the transaction holds the row lock.
CREATE OR REPLACE PROCEDURE enter(entered VARCHAR(512), new_fence BIGINT)
BEGIN
    DECLARE highest, highest_padded, highest_pruned BIGINT DEFAULT 0;
    DECLARE was_new BOOL;
    DECLARE number BIGINT UNSIGNED;
    -- Fails with error 1020 if this transaction already has a snapshot and another transaction has
    -- called `enter` for the lock since then. The snapshot would hide that transaction's writes.
    SET STATEMENT innodb_snapshot_isolation = ON FOR
        INSERT INTO fences VALUES (entered, new_fence, UTC_TIMESTAMP(6), TRUE)
        ON DUPLICATE KEY UPDATE fence = GREATEST(fence, new_fence),
            entered_at = GREATEST(UTC_TIMESTAMP(6), entered_at + INTERVAL 1 MICROSECOND);
    SELECT fence, is_new INTO highest, was_new FROM fences WHERE name = entered FOR UPDATE;
    -- Read `pruned` only after the INSERT. If a concurrent `prune` is deleting this lock's row, the
    -- INSERT waits for it to commit, so the value read here includes the deleted token.
    IF was_new THEN
        -- If `prune` has deleted the row of the name without spaces, `pruned` includes its token.
        IF entered LIKE '% ' THEN
            SELECT IFNULL(MAX(padded_fence), 0) INTO highest_padded FROM fences
                WHERE name = RTRIM(entered) LOCK IN SHARE MODE;
            SET highest = GREATEST(highest, highest_padded);
        END IF;
        IF entered NOT LIKE '%/#slot-%' THEN
            SELECT IFNULL(MAX(fence), 0) INTO highest_pruned FROM pruned
                WHERE id = TRUE LOCK IN SHARE MODE;
        END IF;
        UPDATE fences SET fence = GREATEST(fence, highest, highest_pruned), is_new = FALSE
            WHERE name = entered;
        IF highest_pruned > new_fence THEN
            SIGNAL SQLSTATE '45001' SET MESSAGE_TEXT =
                'lockring: a later holder may have the lock: later fences were pruned';
        END IF;
    END IF;
    IF highest > new_fence THEN
        SIGNAL SQLSTATE '45001' SET MESSAGE_TEXT = 'lockring: a later holder has the lock';
    END IF;
    -- With autocommit, no transaction remains that could write, and the probe would be committed.
    IF @@in_transaction THEN
        -- Session variables outlive a transaction, for example when a pool reuses the connection.
        -- Reset them if they belong to an earlier transaction.
        CALL get_transaction(number);
        IF @lockring_transaction IS NULL OR @lockring_transaction <> number THEN
            SET @lockring_entered = '', @lockring_transaction = number;
        END IF;
        SET @lockring_entered = CONCAT(@lockring_entered, '\n', entered);
    END IF;
END //

-- The equivalent of `enter` for ring members, with the slot's epoch as the fencing token. Epochs
-- are not comparable with the fencing tokens of locks, so names of this form are exempt from
-- pruning.
CREATE OR REPLACE PROCEDURE enter_slot(ring VARCHAR(500), slot INT, epoch BIGINT)
    CALL enter(CONCAT(ring, '/#slot-', slot), epoch) //

-- Called by the triggers of a protected table. Fails unless the current transaction has called
-- `enter` for a lock whose name starts with `prefix`.
CREATE OR REPLACE PROCEDURE `check`(prefix VARCHAR(512))
BEGIN
    -- Triggers call this procedure for every row. NOW(6) is constant within a statement, so it
    -- serves as a key for checking only once per statement. The key is binary, so that it can be
    -- compared with a value that a connection has kept from before an upgrade.
    DECLARE statement VARBINARY(2100) DEFAULT CONCAT(NOW(6), prefix);
    DECLARE number BIGINT UNSIGNED;
    IF NOT @lockring_checked <=> statement THEN
        CALL get_transaction(number);
        IF IFNULL(LOCATE(BINARY CONCAT('\n', prefix), @lockring_entered), 0) = 0
            OR @lockring_transaction <> number
        THEN
            SIGNAL SQLSTATE '45002' SET MESSAGE_TEXT =
                'lockring: begin the transaction with CALL lockring.enter(LOCK, FENCE)';
        END IF;
        SET @lockring_checked = statement;
    END IF;
END //

-- Protects a table, such as 'shop.invoices'. A transaction can then write to the table only after
-- calling `enter` for a lock whose name starts with `prefix`.
CREATE OR REPLACE PROCEDURE protect(written VARCHAR(200), prefix VARCHAR(512)) SQL SECURITY INVOKER
BEGIN
    FOR event IN (SELECT 'INSERT' AS name UNION SELECT 'UPDATE' UNION SELECT 'DELETE') DO
        EXECUTE IMMEDIATE CONCAT('CREATE TRIGGER ', written, '_lockring_', event.name, ' BEFORE ',
            event.name, ' ON ', written, ' FOR EACH ROW CALL lockring.check(', QUOTE(prefix), ')');
    END FOR;
END //

-- Deletes the rows of locks for which `enter` has not been called within `age_seconds`, and returns
-- the number of deleted rows. Works in small batches, because each of its transactions blocks
-- `enter` for all locks that have no row.
CREATE OR REPLACE PROCEDURE prune(age_seconds BIGINT) SQL SECURITY INVOKER
BEGIN
    DECLARE oldest DATETIME(6) DEFAULT UTC_TIMESTAMP(6) - INTERVAL age_seconds SECOND;
    DECLARE last_name VARCHAR(512) DEFAULT '';
    DECLARE highest, total_before BIGINT;
    DECLARE total BIGINT DEFAULT 0;
    DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN ROLLBACK; RESIGNAL; END;
    REPEAT
        SET total_before = total;
        -- READ COMMITTED releases the locks on rows that are scanned but not deleted.
        SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
        START TRANSACTION;
        -- The next statement is the only one that waits for a row lock. The transaction holds no
        -- other locks at this point, and skips locked rows afterward, to avoid deadlocks with
        -- `enter`.
        SET STATEMENT innodb_lock_wait_timeout = 2 FOR
            INSERT INTO pruned VALUES (TRUE, 0) ON DUPLICATE KEY UPDATE id = id;
        SELECT fence INTO highest FROM pruned WHERE id = TRUE FOR UPDATE;
        FOR unused IN (
            SELECT name, fence FROM fences
                WHERE name >= last_name AND entered_at < oldest AND name NOT LIKE '%/#slot-%'
                ORDER BY name LIMIT 1000 FOR UPDATE SKIP LOCKED
        ) DO
            DELETE FROM fences WHERE name = unused.name;
            SET highest = GREATEST(highest, unused.fence), last_name = unused.name,
                total = total + 1;
        END FOR;
        UPDATE pruned SET fence = highest WHERE id = TRUE;
        COMMIT;
    UNTIL total - total_before < 1000 END REPEAT;
    SELECT total;
END //

DELIMITER ;

-- Remove the probes that an earlier version has left.
DELETE HISTORY FROM probes;

-- Checks fencing tokens, so that the database rejects writes from holders that have lost their
-- lock. Requires MySQL 8.4. See docs/guides/fencing-sql.md for usage. To upgrade an installation,
-- run this file again.
CREATE DATABASE IF NOT EXISTS lockring CHARACTER SET utf8mb4 COLLATE utf8mb4_0900_bin;
USE lockring;

-- For each lock, the highest fencing token passed to `enter`. `entered_by` is a random ID of the
-- last transaction in which `enter` succeeded. If it is NULL, the row's fencing token has not been
-- compared with `pruned` yet.
CREATE TABLE IF NOT EXISTS fences (
    name VARCHAR(512) PRIMARY KEY,
    fence BIGINT NOT NULL,
    entered_at DATETIME(6) NOT NULL,
    entered_by BINARY(16)
) ENGINE = InnoDB;

-- A single row with the highest fencing token that `prune` has deleted. For a lock that has no row
-- in `fences`, `enter` rejects tokens below this value. A database that was loaded from a
-- schema-only dump lacks the row until the first `prune`.
CREATE TABLE IF NOT EXISTS pruned (id BOOL PRIMARY KEY, fence BIGINT NOT NULL) ENGINE = InnoDB;
INSERT INTO pruned VALUES (TRUE, 0) ON DUPLICATE KEY UPDATE id = id;

DELIMITER //

-- Resets the session variables if they belong to an earlier transaction, or if the Performance
-- Schema does not identify the current one. Session variables outlive a transaction, for example
-- when a pool reuses the connection.
CREATE PROCEDURE IF NOT EXISTS forget_earlier_transaction()
BEGIN
    DECLARE number BIGINT UNSIGNED;
    SELECT MAX(event_id) INTO number FROM performance_schema.events_transactions_current
        WHERE thread_id = (SELECT thread_id FROM performance_schema.threads
            WHERE processlist_id = CONNECTION_ID()) AND state = 'ACTIVE';
    IF (@lockring_transaction = number) IS NOT TRUE THEN
        SET @lockring_transaction = number, @lockring_token = RANDOM_BYTES(16),
            @lockring_entered = '[]';
    END IF;
END //

-- Checks and records a fencing token, which allows the current transaction to write to the tables
-- that the lock protects. Blocks while another open transaction has called `enter` for the same
-- lock, so that an earlier holder cannot commit after a later holder has read the data.
CREATE PROCEDURE IF NOT EXISTS enter(entered VARCHAR(512), new_fence BIGINT)
BEGIN
    DECLARE highest, highest_pruned, visible_pruned BIGINT;
    DECLARE latest, visible BINARY(16);
    -- Lock an existing row without modifying it. A modified row would become visible in this
    -- transaction's snapshot, which would defeat the snapshot check below.
    INSERT INTO fences VALUES (entered, new_fence, UTC_TIMESTAMP(6), NULL)
        ON DUPLICATE KEY UPDATE fence = fence;
    SELECT fence, entered_by INTO highest, latest FROM fences WHERE name = entered FOR UPDATE;
    -- Read `pruned` only after the INSERT. If a concurrent `prune` is deleting this lock's row, the
    -- INSERT waits for it to commit, so the value read here includes the deleted token.
    IF latest IS NULL AND entered NOT LIKE '%/#slot-%' THEN
        SELECT IFNULL(MAX(fence), 0) INTO highest_pruned FROM pruned WHERE id = TRUE FOR SHARE;
        SELECT IFNULL(MAX(fence), 0) INTO visible_pruned FROM pruned WHERE id = TRUE;
        IF highest_pruned > new_fence THEN
            SIGNAL SQLSTATE '45001' SET MESSAGE_TEXT =
                'lockring: a later holder may have the lock: later fences were pruned';
        END IF;
    END IF;
    IF (highest <= new_fence) IS NOT TRUE THEN
        SIGNAL SQLSTATE '45001' SET MESSAGE_TEXT = 'lockring: a later holder has the lock';
    END IF;
    -- If the snapshot hides the latest `enter` for this lock, or the pruning of its row, the
    -- snapshot can also hide the previous holder's last write.
    SELECT MAX(entered_by) INTO visible FROM fences WHERE name = entered;
    IF NOT visible <=> latest OR visible_pruned <> highest_pruned THEN
        SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1020, MESSAGE_TEXT =
            'lockring: fences have changed after the snapshot of this transaction: repeat it';
    END IF;
    CALL forget_earlier_transaction();
    -- With autocommit, the row lock has already been released, so another holder may have stored a
    -- higher token in the meantime.
    UPDATE fences SET fence = new_fence, entered_at = UTC_TIMESTAMP(6), entered_by = @lockring_token
        WHERE name = entered AND fence <= new_fence;
    SELECT MAX(fence) INTO highest FROM fences WHERE name = entered FOR UPDATE;
    IF NOT highest <=> new_fence THEN
        SIGNAL SQLSTATE '45001' SET MESSAGE_TEXT = 'lockring: a later holder may have the lock';
    END IF;
    SET @lockring_entered = JSON_ARRAY_APPEND(@lockring_entered, '$', entered);
END //

-- The equivalent of `enter` for ring members, with the slot's epoch as the fencing token. Epochs
-- are not comparable with the fencing tokens of locks, so names of this form are exempt from
-- pruning.
CREATE PROCEDURE IF NOT EXISTS enter_slot(ring VARCHAR(500), slot INT, epoch BIGINT)
    CALL enter(CONCAT(ring, '/#slot-', slot), epoch) //

-- Called by the triggers of a protected table. Fails unless the current transaction has called
-- `enter` for a lock whose name starts with `prefix`. There is no `protect` procedure, because
-- MySQL procedures cannot create triggers.
CREATE PROCEDURE IF NOT EXISTS `check`(prefix VARCHAR(512))
search: BEGIN
    DECLARE nth INT DEFAULT 0;
    DECLARE claimed VARCHAR(512);
    DECLARE token BINARY(16);
    CALL forget_earlier_transaction();
    WHILE nth < JSON_LENGTH(@lockring_entered) DO
        SET claimed = JSON_UNQUOTE(JSON_EXTRACT(@lockring_entered, CONCAT('$[', nth, ']')));
        IF LEFT(claimed, CHAR_LENGTH(prefix)) = prefix THEN
            -- Verify the claim against the row. Rolling back to a savepoint restores the row, but
            -- not the session variables.
            SELECT MAX(entered_by) INTO token FROM fences WHERE name = claimed FOR UPDATE;
            IF token = @lockring_token THEN
                LEAVE search;
            END IF;
        END IF;
        SET nth = nth + 1;
    END WHILE;
    SIGNAL SQLSTATE '45002' SET MESSAGE_TEXT =
        'lockring: begin the transaction with CALL lockring.enter(LOCK, FENCE)';
END //

-- Deletes the rows of locks for which `enter` has not been called within `age_seconds`, and returns
-- the number of deleted rows. Works in small batches, because each of its transactions blocks
-- `enter` for all locks that have no row.
--
-- MySQL cannot replace a procedure without dropping its grants, so an upgrade replaces only this
-- procedure, which administrators call.
DROP PROCEDURE IF EXISTS prune //
CREATE PROCEDURE prune(age_seconds BIGINT) SQL SECURITY INVOKER
BEGIN
    DECLARE oldest DATETIME(6) DEFAULT UTC_TIMESTAMP(6) - INTERVAL age_seconds SECOND;
    DECLARE last_name VARCHAR(512) DEFAULT '';
    DECLARE highest, last_fence, total_before BIGINT;
    DECLARE total BIGINT DEFAULT 0;
    DECLARE usual_timeout BIGINT DEFAULT @@innodb_lock_wait_timeout;
    DECLARE unused CURSOR FOR SELECT name, fence FROM fences
        WHERE name >= last_name AND entered_at < oldest AND name NOT LIKE '%/#slot-%'
        ORDER BY name LIMIT 1000 FOR UPDATE SKIP LOCKED;
    DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN
        ROLLBACK;
        SET innodb_lock_wait_timeout = usual_timeout;
        RESIGNAL;
    END;
    SET innodb_lock_wait_timeout = 2;
    REPEAT
        SET total_before = total;
        -- READ COMMITTED releases the locks on rows that are scanned but not deleted.
        SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
        START TRANSACTION;
        -- The next statement is the only one that waits for a row lock. The transaction holds no
        -- other locks at this point, and skips locked rows afterward, to avoid deadlocks with
        -- `enter`.
        INSERT INTO pruned VALUES (TRUE, 0) ON DUPLICATE KEY UPDATE id = id;
        SELECT fence INTO highest FROM pruned WHERE id = TRUE FOR UPDATE;
        OPEN unused;
        BEGIN
            DECLARE EXIT HANDLER FOR NOT FOUND CLOSE unused;
            LOOP
                FETCH unused INTO last_name, last_fence;
                DELETE FROM fences WHERE name = last_name;
                SET highest = GREATEST(highest, last_fence), total = total + 1;
            END LOOP;
        END;
        UPDATE pruned SET fence = highest WHERE id = TRUE;
        COMMIT;
    UNTIL total - total_before < 1000 END REPEAT;
    SET innodb_lock_wait_timeout = usual_timeout;
    SELECT total;
END //

DELIMITER ;

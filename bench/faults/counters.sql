-- The counters that the jobs change, and what the database itself knows about the jobs.
--
-- A job takes a lock, reads the counter with `start`, works, and writes the new value with
-- `finish`. After each step of its work, it calls `step`, and then checks its lock.
--
-- Each lock has two counters. One accepts every write. The other accepts a write only if its fence
-- is the highest that has been used for this lock.

CREATE TABLE counters (
    lock integer PRIMARY KEY,
    value bigint NOT NULL DEFAULT 0,
    writes bigint NOT NULL DEFAULT 0,
    fenced_value bigint NOT NULL DEFAULT 0,
    fenced_writes bigint NOT NULL DEFAULT 0,
    fence bigint NOT NULL DEFAULT 0,
    last_seen timestamptz NOT NULL DEFAULT clock_timestamp(),
    standstill interval NOT NULL DEFAULT '0'
);

CREATE TABLE jobs (
    id bigserial PRIMARY KEY,
    lock integer NOT NULL,
    copy integer NOT NULL,
    fence bigint,
    started timestamptz NOT NULL DEFAULT clock_timestamp(),
    ended timestamptz,
    steps integer NOT NULL DEFAULT 0,
    hit_after integer,      -- the steps that were done when a fault hit the holder
    lost bigint,            -- updates that its write has overwritten; null if it wrote nothing
    fenced_lost bigint
);
CREATE INDEX ON jobs (lock, id);

-- Remembers the longest time in which nobody worked with a lock.
CREATE FUNCTION see(the_lock integer) RETURNS void LANGUAGE sql AS $$
    UPDATE counters
    SET standstill = greatest(standstill, clock_timestamp() - last_seen),
        last_seen = clock_timestamp()
    WHERE lock = the_lock;
$$;

CREATE FUNCTION start(
    the_lock integer, the_copy integer, the_fence bigint,
    OUT job bigint, OUT value bigint, OUT fenced_value bigint
) LANGUAGE plpgsql AS $$
BEGIN
    PERFORM see(the_lock);
    INSERT INTO jobs (lock, copy, fence) VALUES (the_lock, the_copy, the_fence)
        RETURNING id INTO job;
    SELECT counters.value INTO value FROM counters WHERE lock = the_lock;
    -- After this, writes with lower fences are rejected.
    UPDATE counters SET fence = the_fence WHERE lock = the_lock AND fence < the_fence
        RETURNING counters.fenced_value INTO fenced_value;
END $$;

CREATE FUNCTION step(job bigint) RETURNS void LANGUAGE sql AS $$
    UPDATE jobs SET steps = steps + 1 WHERE id = job RETURNING see(lock);
$$;

-- Without new values, the job gives up, because it has noticed that it lost the lock.
CREATE FUNCTION finish(job bigint, new_value bigint, new_fenced_value bigint)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    done jobs;
    before counters;
BEGIN
    SELECT * INTO STRICT done FROM jobs WHERE id = job;
    PERFORM see(done.lock);
    SELECT * INTO STRICT before FROM counters WHERE lock = done.lock;  -- locked by `see`
    IF new_value IS NOT NULL THEN
        UPDATE counters SET value = new_value, writes = writes + 1 WHERE lock = done.lock;
        done.lost = before.value + 1 - new_value;
    END IF;
    IF new_fenced_value IS NOT NULL THEN
        UPDATE counters SET fenced_value = new_fenced_value, fenced_writes = fenced_writes + 1
        WHERE lock = done.lock AND fence = done.fence;
        IF FOUND THEN
            done.fenced_lost = before.fenced_value + 1 - new_fenced_value;
        END IF;
    END IF;
    UPDATE jobs SET ended = clock_timestamp(), lost = done.lost, fenced_lost = done.fenced_lost
    WHERE id = job;
END $$;

<?php
// Exercises Symfony Lock; see `tests/support/libraries/mod.rs`.
//
// Arguments: the library, the number of contenders (0 checks the features), and the ports of one
// node or of all nodes. PHP has no threads, so there is only one contender, which alternates
// between private and contended locks.

use Symfony\Component\Lock\LockFactory;
use Symfony\Component\Lock\Store\RedisStore;

require 'Symfony/Component/Lock/autoload.php';

[$isCheck, $ports] = ['0' === $argv[2], array_slice($argv, 3)];
define('TTL', $isCheck ? 3600 : 5);

/** Connects to the master that the nodes report through Sentinel, or directly to a single node. */
function connect(array $ports): LockFactory
{
    foreach ($ports as $port) {
        try {
            $sentinel = new RedisSentinel('127.0.0.1', (int) $port, 1);
            [$host, $port] = 1 === count($ports)
                ? ['127.0.0.1', $port]
                : $sentinel->getMasterAddrByName('lockring');
            $client = new Redis();
            $client->connect($host, (int) $port, 1, null, 0, 10);
            return new LockFactory(new RedisStore($client));
        } catch (RedisException) {
        }
    }
    throw new RedisException('no node can be reached');
}

if ($isCheck) {
    $locks = connect($ports);
    $first = $locks->createLock('symfony', TTL);
    $second = $locks->createLock('symfony', TTL);
    if (!$first->acquire() || $second->acquire()) {
        exit(1);
    }
    $first->release();
    if (!$second->acquire()) {
        exit(1);
    }
    $second->release();
    echo "lock\n";
    $reads = [$locks->createLock('read', TTL), $locks->createLock('read', TTL)];
    if (!$reads[0]->acquireRead() || !$reads[1]->acquireRead() || $first->isAcquired()) {
        exit(1);
    }
    if ($locks->createLock('read', TTL)->acquire()) {
        exit(1);
    }
    echo "read-write lock\n";
    exit(0);
}

$locks = null;
for ($turn = 0; ; ++$turn) {
    $name = ["own:$turn", 'mutex:lock', 'lock:lock'][$turn % 3];
    try {
        $locks ??= connect($ports);
        $lock = $locks->createLock($name, TTL);
        $asked = hrtime(true);
        if (!$lock->acquire()) {
            usleep(10_000);
            continue;
        }
        $held = hrtime(true);
        usleep(random_int(0, 20_000));
        $end = min(hrtime(true), $asked + TTL * 1_000_000_000);
        if ($held < $end) {
            echo "$name $held $end symfony\n";
        }
        $lock->release();
    } catch (Exception) {
        $locks = null;
        usleep(10_000);
    }
}

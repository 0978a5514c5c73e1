// Exercises a Node.js lock library; see `tests/support/libraries/mod.rs`.
//
// Arguments: the library, the number of contenders (0 checks the features), and the ports of one
// node or of all nodes.
const assert = require('node:assert')
const tools = `${process.cwd()}/target/tools/node_modules`

const [library, contenders, ...ports] = process.argv.slice(2)
const isCheck = contenders === '0'
const isAlone = 'ALONE' in process.env
const TTL = isCheck || isAlone ? 3_600_000 : 5000
const now = () => process.hrtime.bigint()
const sleep = (ms) => new Promise((done) => setTimeout(done, ms))
const nodes = ports.map((port) => ({ host: '127.0.0.1', port: Number(port) }))

function ioredis() {
  const Redis = require(`${tools}/ioredis`)
  if (nodes.length === 1) return new Redis(nodes[0]).on('error', () => {})
  const client = new Redis({
    name: 'lockring', sentinels: nodes,
    sentinelCommandTimeout: 500, sentinelRetryStrategy: () => 100,
    socketTimeout: 3000, retryStrategy: () => 100, maxRetriesPerRequest: 100,
  })
  client.on('error', () => {})
  return client
}

/** Each library acquires a lock, and returns the function that releases it. */
const libraries = {
  async redlock() {
    const { default: Redlock } = require(`${tools}/redlock`)
    const redlock = new Redlock([ioredis()], { retryCount: 5, retryDelay: 50, retryJitter: 50 })
    redlock.on('error', () => {})
    return async (name) => {
      const lock = await redlock.acquire([name], TTL)
      return () => lock.release()
    }
  },
  async 'redis-semaphore'() {
    const { Mutex } = require(`${tools}/redis-semaphore`)
    const client = ioredis()
    const options = { lockTimeout: TTL, refreshInterval: 0, acquireTimeout: 1000 }
    return async (name) => {
      // This library adds the prefix itself.
      const mutex = new Mutex(client, name.slice('mutex:'.length), options)
      await mutex.acquire()
      return () => mutex.release()
    }
  },
  async 'simple-redis-mutex'() {
    const { createClient } = require(`${tools}/redis`)
    const { lock } = require(`${tools}/simple-redis-mutex`)
    // This library does not support Sentinel, so it always uses the same node.
    const client = createClient({ socket: nodes[0] })
    client.on('error', () => {})
    await client.connect()
    // The library does not handle the errors of its own requests.
    process.on('unhandledRejection', () => {})
    return (name) => lock(client, name, { timeout: TTL, failAfter: 1000 })
  },
}

/** The names of the contended locks. The last library adds its own prefix to each name. */
const libraryNames = {
  redlock: ['mutex:lock', 'lock:lock'],
  'redis-semaphore': ['mutex:lock'],
  'simple-redis-mutex': ['simple-redis-mutex'],
}

/**
 * Repeatedly acquires a private or a contended lock, and prints each interval during which it
 * definitely held the lock.
 */
async function contend(take, own) {
  for (let turn = 0; ; turn++) {
    const names = libraryNames[library]
    const name = own ? `${own}-${turn}` : names[Math.floor(Math.random() * names.length)]
    const asked = now()
    let release
    try {
      release = await take(name)
    } catch {
      await sleep(10)
      continue
    }
    const held = now()
    await sleep(Math.random() * 20)
    // The lock was granted after the request, so it does not expire before this time.
    const earliestExpiry = asked + BigInt(TTL) * 1000000n
    const end = now() < earliestExpiry ? now() : earliestExpiry
    if (held < end) console.log(name, String(held), String(end), library)
    await release().catch(() => {})
  }
}

/** Features other than a simple lock. */
const features = {
  async redlock() {},
  async 'simple-redis-mutex'() {},
  async 'redis-semaphore'() {
    const { Semaphore, MultiSemaphore } = require(`${tools}/redis-semaphore`)
    const client = ioredis()
    const options = { acquireTimeout: 200 }
    const one = new Semaphore(client, 'one', 1, options)
    await one.acquire()
    await assert.rejects(new Semaphore(client, 'one', 1, options).acquire())
    await one.release()
    await new Semaphore(client, 'one', 1, options).acquire()
    console.log('semaphore')
    const two = new MultiSemaphore(client, 'two', 3, 2, options)
    await two.acquire()
    await assert.rejects(new MultiSemaphore(client, 'two', 3, 2, options).acquire())
    await two.release()
    await new MultiSemaphore(client, 'two', 3, 2, options).acquire()
    console.log('multi-semaphore')
  },
}

async function check(take) {
  const release = await take('mutex:check')
  await assert.rejects(take('mutex:check'))
  setTimeout(release, 100)
  let next
  while (!next) next = await take('mutex:check').catch(() => {})
  await next()
  console.log('lock')
  await features[library]()
}

async function main() {
  const take = await libraries[library]()
  if (isCheck) return check(take)
  const all = Array.from({ length: Number(contenders) }, (_, nth) =>
    contend(take, nth === 0 || isAlone ? `mutex:own-${library}-${nth}` : undefined))
  await Promise.all(all)
}

main().then(() => process.exit(0), (error) => { console.error(error); process.exit(1) })

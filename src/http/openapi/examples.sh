# Examples for the API documentation: one request for each operation, followed by its response.
#
# The examples share the variables SESSION and FENCE, so they must run in this order. `/docs` shows
# them in the same order and replaces 127.0.0.1:7420 with the node's address. Event streams remain
# open, so the response of `session_events` shows an event that the later `batch` example causes.

### acquire
LEASE=$(curl -s http://127.0.0.1:7420/v1/locks/nightly-report/acquire \
  --json '{"owner": "worker-1", "ttl_ms": 600000}')
SESSION=$(echo "$LEASE" | jq -r .session)
FENCE=$(echo "$LEASE" | jq .fence)
#> {
#>   "lock": "nightly-report",
#>   "session": "f00adade6e51ac822e3903e8aa7cc535",
#>   "mode": "exclusive",
#>   "fence": 8172372361217,
#>   "expires_in_ms": 600000,
#>   "replayed": false
#> }

### renew_session
curl -X POST http://127.0.0.1:7420/v1/sessions/$SESSION/renew
#> {"expires_in_ms": 600000, "leases": 1}

### release
curl http://127.0.0.1:7420/v1/locks/nightly-report/release \
  --json '{"session": "'$SESSION'", "fence": '$FENCE'}'
#> {"released": true, "replayed": false}

### open_session
SESSION=$(curl -s http://127.0.0.1:7420/v1/sessions \
  --json '{"owner": "worker-1", "ttl_ms": 600000}' | jq -r .session)
#> {
#>   "session": "7795cb3cb5e3e7fce8aa4f838fd561ee",
#>   "ttl_ms": 600000,
#>   "expires_in_ms": 600000,
#>   "replayed": false
#> }

### renew_sessions
curl http://127.0.0.1:7420/v1/sessions/renew --json '{"sessions": ["'$SESSION'"]}'
#> {
#>   "sessions": [
#>     {"session": "7795cb3cb5e3e7fce8aa4f838fd561ee", "expires_in_ms": 600000, "leases": 0}
#>   ]
#> }

### acquire_all
LOCKS='[{"lock": "account/1"}, {"lock": "account/2", "mode": "shared"}]'
FENCE=$(curl -s http://127.0.0.1:7420/v1/acquire \
  --json '{"session": "'$SESSION'", "locks": '"$LOCKS"'}' | jq '.leases[0].fence')
#> {
#>   "session": "7795cb3cb5e3e7fce8aa4f838fd561ee",
#>   "leases": [
#>     {"lock": "account/1", "mode": "exclusive", "fence": 8172372361218},
#>     {"lock": "account/2", "mode": "shared", "fence": 8172372361219}
#>   ],
#>   "expires_in_ms": 599801,
#>   "replayed": false
#> }

### get_session
curl http://127.0.0.1:7420/v1/sessions/$SESSION
#> {
#>   "session": "7795cb3cb5e3e7fce8aa4f838fd561ee",
#>   "owner": "worker-1",
#>   "ttl_ms": 600000,
#>   "expires_in_ms": 599637,
#>   "leases": [
#>     {"lock": "account/1", "mode": "exclusive", "fence": 8172372361218},
#>     {"lock": "account/2", "mode": "shared", "fence": 8172372361219}
#>   ],
#>   "leases_total": 2,
#>   "waits": [],
#>   "waits_total": 0,
#>   "lock_delay_ms": 0
#> }

### session_events
curl -N http://127.0.0.1:7420/v1/sessions/$SESSION/events
#> id: 8172372361223
#> event: granted
#> data: {"event":"granted","lock":"report-1","mode":"exclusive","fence":8172372361220}

### set_value
curl -X PUT http://127.0.0.1:7420/v1/locks/account%2F1/value \
  --json '{"session": "'$SESSION'", "fence": '$FENCE', "value": "10.0.0.5:8080"}'
#> {"set": true, "replayed": false}

### save_checkpoint
curl -X PUT http://127.0.0.1:7420/v1/locks/account%2F1/checkpoint \
  --json '{"session": "'$SESSION'", "fence": '$FENCE', "version": 0, "text": "offset 17"}'
#> {"version": 8172372361222, "replayed": false}

### acquire_any
curl http://127.0.0.1:7420/v1/acquire-any \
  --json '{"locks": ["account/1", "account/3"], "owner": "worker-3", "ttl_ms": 600000}'
#> {
#>   "lock": "account/3",
#>   "session": "5be0c1a97d3f4e2a8c6b1d0f9e8a7b6c",
#>   "mode": "exclusive",
#>   "fence": 8172372361220,
#>   "expires_in_ms": 600000,
#>   "replayed": false
#> }

### check_fence
curl "http://127.0.0.1:7420/v1/locks/account%2F1/check?fence=$FENCE"
#> {"current": true, "highest_fence": 8172372361218}

### batch
curl http://127.0.0.1:7420/v1/batch --json '{"requests": [
  {"path": "/v1/locks/report-1/acquire", "body": {"session": "'$SESSION'"}},
  {"path": "/v1/locks/report-2/acquire", "body": {"owner": "worker-2", "ttl_ms": 600000}}
]}'
#> {
#>   "responses": [
#>     {"status": 200, "revision": 8172372361223, "body": {"lock": "report-1", "fence": 8172372361220, …}},
#>     {"status": 200, "revision": 8172372361224, "body": {"lock": "report-2", "fence": 8172372361221, …}}
#>   ]
#> }

### close_session
curl -X DELETE http://127.0.0.1:7420/v1/sessions/$SESSION
#> {
#>   "released": [
#>     {"lock": "account/1", "fence": 8172372361218},
#>     {"lock": "account/2", "fence": 8172372361219},
#>     {"lock": "report-1", "fence": 8172372361220}
#>   ],
#>   "released_total": 3, "replayed": false
#> }

### get_lock
curl http://127.0.0.1:7420/v1/locks/report-2
#> {
#>   "lock": "report-2",
#>   "state": "held",
#>   "holders": [
#>     {
#>       "session": "16269cb4",
#>       "owner": "worker-2",
#>       "mode": "exclusive",
#>       "fence": 8172372361221,
#>       "held_ms": 242,
#>       "expires_in_ms": 599573,
#>       "value": null
#>     }
#>   ],
#>   "queue": [],
#>   "queue_total": 0,
#>   "holders_total": 1,
#>   "highest_fence": 8172372361221
#> }

### list_locks
curl "http://127.0.0.1:7420/v1/locks?prefix=report"
#> {
#>   "locks": [
#>     {
#>       "lock": "report-2",
#>       "state": "held",
#>       "holders": [
#>         {
#>           "session": "16269cb4",
#>           "owner": "worker-2",
#>           "mode": "exclusive",
#>           "fence": 8172372361221,
#>           "held_ms": 323,
#>           "expires_in_ms": 599492,
#>           "value": null
#>         }
#>       ],
#>       "queue": [],
#>       "queue_total": 0,
#>       "holders_total": 1,
#>       "highest_fence": 8172372361221
#>     }
#>   ]
#> }

### lock_history
curl http://127.0.0.1:7420/v1/locks/account%2F1/history
#> {
#>   "events": [
#>     {
#>       "revision": 8172372361221,
#>       "event": "granted",
#>       "at_ms": 22640,
#>       "wall_ms": 1797495731696,
#>       "lock": "account/1",
#>       "session": "7795cb3c",
#>       "owner": "worker-1",
#>       "mode": "exclusive",
#>       "fence": 8172372361218,
#>       "waited_ms": 0
#>     },
#>     {
#>       "revision": 8172372361222,
#>       "event": "value_set",
#>       "at_ms": 22892,
#>       "wall_ms": 1797495731947,
#>       "lock": "account/1",
#>       "session": "7795cb3c",
#>       "owner": "worker-1",
#>       "fence": 8172372361218,
#>       "value": "10.0.0.5:8080"
#>     },
#>     {
#>       "revision": 8172372361225,
#>       "event": "released",
#>       "at_ms": 23051,
#>       "wall_ms": 1797495732107,
#>       "lock": "account/1",
#>       "session": "7795cb3c",
#>       "owner": "worker-1",
#>       "mode": "exclusive",
#>       "fence": 8172372361218,
#>       "held_ms": 411,
#>       "cause": "closed"
#>     }
#>   ],
#>   "gaps": []
#> }

### search_history
curl "http://127.0.0.1:7420/v1/history?prefix=account/&owner=worker-9"
#> {"events": [], "gaps": []}

### top_locks
curl "http://127.0.0.1:7420/v1/top?by=grants&limit=1"
#> {
#>   "locks": [{"lock": "account/1", "waited_ms": 0, "waiters": 0, "grants": 1, "expiries": 0}],
#>   "window_ms": 23120,
#>   "complete": true
#> }

### events
curl -N "http://127.0.0.1:7420/v1/events?prefix=account/&after=4"
#> id: 8172372361221.0
#> event: granted
#> data: {"revision":8172372361221,"event":"granted","at_ms":22640,"wall_ms":1797495731696,"lock":"account/1","session":"7795cb3c","owner":"worker-1","mode":"exclusive","fence":8172372361218,"waited_ms":0}

### get_checkpoint
curl http://127.0.0.1:7420/v1/locks/account%2F1/checkpoint
#> {
#>   "lock": "account/1",
#>   "text": "offset 17",
#>   "version": 8172372361222,
#>   "fence": 8172372361218,
#>   "age_ms": 12
#> }

### list_checkpoints
curl "http://127.0.0.1:7420/v1/checkpoints?prefix=account/"
#> {
#>   "checkpoints": [
#>     {
#>       "lock": "account/1",
#>       "text": "offset 17",
#>       "version": 8172372361222,
#>       "fence": 8172372361218,
#>       "age_ms": 25
#>     }
#>   ]
#> }

### list_sessions
curl http://127.0.0.1:7420/v1/sessions
#> {
#>   "sessions": [
#>     {
#>       "session": "16269cb4",
#>       "owner": "worker-2",
#>       "ttl_ms": 600000,
#>       "expires_in_ms": 599317,
#>       "leases": 1,
#>       "locks": ["report-2"],
#>       "waiting_for": []
#>     }
#>   ]
#> }

### revoke
FENCE=$(curl -s http://127.0.0.1:7420/v1/locks/report-2 | jq '.holders[0].fence')
curl http://127.0.0.1:7420/v1/locks/report-2/revoke \
  --json '{"fence": '$FENCE', "reason": "maintenance at 18:00", "deadline_ms": 60000}'
#> {"deadline_in_ms": 60000, "leases": 1, "without_expiry": 0, "replayed": false}

### break
curl http://127.0.0.1:7420/v1/locks/report-2/break \
  --json '{"fence": '$FENCE', "reason": "worker-2 does not respond"}'
#> {"leases": 1, "replayed": false}

### explain_loss
curl http://127.0.0.1:7420/v1/locks/report-2/why
#> {
#>   "explanation": [
#>     "worker-2 (session 16269cb4) lost the lock: an operator broke it (\"worker-2 does not respond\").",
#>     "An operator had revoked the lease at 2026-12-17 08:22:12.391Z: \"maintenance at 18:00\".",
#>     "The holder held the lock with fencing token 8172372361221 for 696ms, from 2026-12-17 08:22:11.784Z to 2026-12-17 08:22:12.480Z.",
#>     "The session's TTL was 10m00s, and no renewal arrived after the grant.",
#>     "From then until the lease ended, the cluster had no leader change and never stalled for more than 7s.",
#>     "The lock was not acquired again.",
#>     "The lock is not currently held."
#>   ],
#>   "end": {
#>     "revision": 8172372361228,
#>     "event": "broken",
#>     "at_ms": 23424,
#>     "wall_ms": 1797495732480,
#>     "lock": "report-2",
#>     "session": "16269cb4",
#>     "owner": "worker-2",
#>     "mode": "exclusive",
#>     "fence": 8172372361221,
#>     "cause": "broken",
#>     "reason": "worker-2 does not respond"
#>   }
#> }

### delete_checkpoint
curl -X DELETE http://127.0.0.1:7420/v1/locks/account%2F1/checkpoint
#> {"deleted": true, "replayed": false}

### join_ring
SESSION=$(curl -s http://127.0.0.1:7420/v1/sessions \
  --json '{"owner": "server-1", "ttl_ms": 600000}' | jq -r .session)
curl -X PUT http://127.0.0.1:7420/v1/rings/images/members/server-1 \
  --json '{"session": "'$SESSION'", "addresses": {"http": "10.0.0.5:8080"}}'
#> {"epoch": 8172372361217, "slots": 0}

### take_slots
EPOCH=$(curl -s http://127.0.0.1:7420/v1/rings/images | jq .table.epoch)
curl http://127.0.0.1:7420/v1/rings/images/members/server-1/take \
  --json '{"session": "'$SESSION'", "epoch": '$EPOCH', "ranges": [[0, 16383]]}'
#> {"epoch": 8172372361218, "slots": 16384}

### confirm_slots
EPOCH=$(curl -s http://127.0.0.1:7420/v1/rings/images | jq .table.epoch)
curl http://127.0.0.1:7420/v1/rings/images/members/server-1/confirm \
  --json '{"session": "'$SESSION'", "epoch": '$EPOCH'}'
#> {"epoch": 8172372361219, "slots": 0}

### look_up
curl "http://127.0.0.1:7420/v1/rings/images/lookup?key=cat.png"
#> {"slot": 5360, "member": "server-1"}

### get_ring
curl http://127.0.0.1:7420/v1/rings/images
#> {
#>   "members": [
#>     {
#>       "member": "server-1",
#>       "state": "active",
#>       "session": "9168e61f",
#>       "weight": 1,
#>       "addresses": {"http": "10.0.0.5:8080"},
#>       "slots": 16384
#>     }
#>   ],
#>   "table": {
#>     "ring": "images",
#>     "epoch": 8172372361218,
#>     "ranges": [[0, 16383, "server-1"]],
#>     "moving": [],
#>     "epochs": [[0, 16383, 8172372361218]]
#>   }
#> }

### watch_ring
curl -N http://127.0.0.1:7420/v1/rings/images/watch
#> id: 8172372361219
#> event: table
#> data: {"members":[{"member":"server-1",…}],"table":{"ring":"images","epoch":8172372361219,…}}

### list_rings
curl http://127.0.0.1:7420/v1/rings
#> {"rings": [{"ring": "images", "epoch": 8172372361219}]}

### drain_member
curl -X POST http://127.0.0.1:7420/v1/rings/images/members/server-1/drain
#> {"epoch": 8172372361220, "slots": 0}

### release_slots
TABLE=$(curl -s http://127.0.0.1:7420/v1/rings/images | jq .table)
curl http://127.0.0.1:7420/v1/rings/images/members/server-1/release \
  --json "$(jq --arg session $SESSION \
    '{$session, epoch, ranges: [.moving[] | [.first, .last]]}' <<< "$TABLE")"
#> {"epoch": 8172372361221, "slots": 256}

### get_cluster
curl http://127.0.0.1:7420/v1/cluster
#> {
#>   "cluster": "dev",
#>   "leader": 3,
#>   "term": 2,
#>   "nodes": [
#>     {
#>       "id": 1,
#>       "api": "http://127.0.0.1:7420",
#>       "peer": "127.0.0.1:7421",
#>       "role": "voter",
#>       "matched": 20,
#>       "lag": 0,
#>       "reachable": true,
#>       "version": "0.1.0"
#>     },
#>     {
#>       "id": 2,
#>       "api": "http://127.0.0.1:7430",
#>       "peer": "127.0.0.1:7431",
#>       "role": "voter",
#>       "matched": 20,
#>       "lag": 0,
#>       "reachable": true,
#>       "version": "0.1.0"
#>     },
#>     {
#>       "id": 3,
#>       "api": "http://127.0.0.1:7440",
#>       "peer": "127.0.0.1:7441",
#>       "role": "leader",
#>       "matched": 20,
#>       "lag": 0,
#>       "reachable": true,
#>       "version": "0.1.0"
#>     }
#>   ]
#> }

### init_cluster
curl -X POST http://127.0.0.1:7420/v1/cluster

### add_node
curl http://127.0.0.1:7420/v1/cluster/nodes \
  --json '{"id": 4, "api": "http://127.0.0.1:7450", "peer": "127.0.0.1:7451"}'

### transfer_leader
curl -X POST http://127.0.0.1:7420/v1/cluster/transfer
#> {"leader": 2}

### remove_node
curl -X DELETE http://127.0.0.1:7420/v1/cluster/nodes/4

### get_digest
curl http://127.0.0.1:7420/v1/cluster/digest
#> {"digest": "e520e535eba742c4"}

### get_backup
curl -o lockring.backup http://127.0.0.1:7420/v1/cluster/backup

### ready
curl http://127.0.0.1:7420/readyz
#> ready

### health
curl http://127.0.0.1:7420/healthz
#> ok

### metrics
curl http://127.0.0.1:7420/metrics
#> # HELP lockring_locks Number of locks that are held, have waiters or are delayed
#> # TYPE lockring_locks gauge
#> lockring_locks 2

### openapi
curl http://127.0.0.1:7420/openapi.json

### docs
curl http://127.0.0.1:7420/docs

### ui
curl http://127.0.0.1:7420/ui

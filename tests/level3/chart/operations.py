"""What an operator does with a cluster that has its majority all the time."""

import re
import socket
import ssl
import time

import redis

from release import (
    CA,
    HOST,
    NODE_PODS,
    WORK,
    admin,
    admin_log,
    client,
    documented,
    enter_namespace,
    is_accepted,
    is_rolled_out,
    line_with,
    lose_volumes,
    node_logs,
    run,
    secret,
    until,
    upgrade,
    wait_for_voters,
    without_gaps,
)


def install():
    enter_namespace("lockring")
    # OpenShift assigns such ids.
    user = "1000680000"
    ids = {"runAsUser": user, "runAsGroup": 0, "fsGroup": user}
    values = ",".join(f"podSecurityContext.{key}={id}" for key, id in ids.items())
    notes = run(f"{line_with('helm install')} --set {values},resources.requests.cpu=50m")
    assert f"Uid:\t{user}" in run("kubectl exec lockring-1 -- cat /proc/1/status")
    assert "fence " in run(re.search("kubectl .* lockring exec .*", notes)[0])
    CA.write_text(secret("lockring-tls", "ca.crt"))
    rules = '[{"locks": "*", "allow": ["read", "lock"]}]'
    upgrade(f"--set redis.enabled=true,cache.nodes=2 --set-json 'tokens.billing.rules={rules}'")
    wait_for_voters(3)


def redis_clients():
    options = {"ssl": True, "ssl_ca_certs": CA, "password": secret("lockring-tokens", "billing")}
    sentinel = redis.Sentinel([(HOST, 7422)], sentinel_kwargs=options)
    with sentinel.master_for("lockring", **options).lock("redis", timeout=10) as lock:
        assert lock.owned()
    password = secret("lockring", "cache-password")
    cache = redis.Redis("lockring-cache.lockring.svc", password=password, ssl=True, ssl_ca_certs=CA)
    # Some of the keys belong to the other cache node.
    values = {f"key-{nth}": b"value" for nth in range(50)}
    cache.mset(values)
    assert cache.mget(values) == list(values.values())


def reaper_in_another_namespace():
    (WORK / "token").write_text(secret("lockring-tokens", "billing"))
    program = "image: lockring:0.1.0\\n      args: [exec, billing, --ttl, 1h, --, sleep, infinity]"
    run(f"""kubectl create -n default secret generic lockring \
                --from-file=ca.crt={CA} --from-file={WORK}/token
            sed 's/image: billing/{program}/; s/^spec:/&\\n  restartPolicy: Never/' \
                cluster/kubernetes-reaper.yaml | kubectl create -n default --filename -""")
    run("kubectl wait -n default --for condition=ready --timeout 5m pod/billing")
    locks = client()
    until("the lock of the pod", lambda: locks.holders("billing"))
    path = "{..containerStatuses..containerID}"
    container = run(f"kubectl get -n default pod billing --output jsonpath={path}")
    run(f"ctr -n k8s.io tasks kill --signal KILL {container.split('/')[-1]}")
    until("the reaper", lambda: not locks.holders("billing"))


def new_certificate_and_token():
    def served(node):
        with socket.create_connection((f"lockring-{node}.lockring.svc", 7420)) as plain:
            tls = ssl.create_default_context(cafile=CA).wrap_socket(plain, server_hostname=HOST)
            return tls.getpeercert(binary_form=True)

    pods = NODE_PODS + " --output jsonpath={..containerID}"
    old = served(1)
    old_token = client("billing")
    before = run(pods)
    documented("delete secret lockring-tls")
    run("""kubectl patch secret lockring-tokens --patch '{"data": {"billing": null}}'""")
    until("the new certificate", lambda: all(served(node) != old for node in (1, 2, 3)))
    until("the end of the old token", lambda: not is_accepted(old_token))
    until("the new token", lambda: is_accepted(client("billing")))
    assert run(pods) == before


def deleted_volume():
    with without_gaps(writers=1):
        lose_volumes(2)
        until("the audit log", lambda: "promoted the node to voter" in node_logs())
        wait_for_voters(3)


def five_nodes_and_back():
    with without_gaps(writers=1):
        documented("nodes=5")
        wait_for_voters(5)
        upgrade("--set nodes=3")
        wait_for_voters(3)
    until("the volumes to go", lambda: "data-lockring-4" not in run("kubectl get pvc"))


def removed_node():
    admin("lockring cluster remove 3")
    advice = "add it again with: (.*)"
    until("the advice", lambda: re.search(advice, admin_log()))
    lose_volumes(3)
    time.sleep(20)
    assert not re.search("^3 ", admin("lockring cluster status"), re.M)
    admin(re.search(advice, admin_log())[1])
    wait_for_voters(3)


def upgrade_while_a_node_is_down():
    """The node that is down comes first. It stays down, so the others must not stop."""
    others = "kubectl get pods lockring-2 lockring-3 --output jsonpath={..metadata.uid}"
    before = run(others)
    image = "kubectl set image statefulset/lockring lockring="
    with without_gaps(writers=1):
        run("kubectl set image pod/lockring-1 lockring=missing:1")
        run("kubectl wait --for condition=ready=false --timeout 2m pod/lockring-1")
        run(image + "missing:2")
        until("the restart", lambda: "missing:2" in run("kubectl get pods --output yaml"))
        time.sleep(20)
        assert run(others) == before
        run(image + "lockring:0.1.0")
        wait_for_voters(3)


def rollouts():
    for number in range(4):
        with without_gaps(writers=number % 2 * 4):
            documented("rollout restart")
            documented("rollout status")
            assert is_rolled_out()


def rendered_again():
    """As Argo CD does it, and as a new installation does."""
    assert "reject each other" in upgrade("--set settings.cluster.ttl_ms_min=900", check=False)
    before = secret("lockring", "secret"), secret("lockring-tokens", "operator")
    run("""helm get values lockring --output yaml |
               helm template lockring cluster/chart --values - |
               kubectl apply --server-side --field-manager other --force-conflicts --filename -
           kubectl delete pod --selector app.kubernetes.io/component=admin
           kubectl rollout status deploy/lockring-admin""")
    assert (secret("lockring", "secret"), secret("lockring-tokens", "operator")) == before
    # Also if the nodes do not accept the token of the admin pod.
    assert "the cluster is working" in admin(
        "env LOCKRING_TOKEN_FILE=/etc/passwd admin restore", False
    )
    assert "the cluster is working" in admin("admin recover 1", check=False)

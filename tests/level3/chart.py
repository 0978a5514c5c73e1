"""The life of one release of the chart. `run` starts this beside a real Kubernetes.

The commands of cluster/README.md run as they are printed. Clients run on the machine, and reach the
services by their names, as a pod of another namespace does.
"""

import base64
import contextlib
import json
import os
import pathlib
import re
import socket
import ssl
import subprocess
import sys
import threading
import time

import redis
import yaml

sys.path.insert(0, "client/python/src")
import lockring

WORK = pathlib.Path(os.environ["WORK"])
CA = WORK / "lockring-ca.crt"
HOST = "lockring.lockring.svc"
README = pathlib.Path("cluster/README.md").read_text()
GAP_S_MAX = 2
NODE_PODS = "kubectl get pods --selector app.kubernetes.io/component=node"


def run(command, check=True):
    done = subprocess.run(["bash", "-euc", command], text=True, capture_output=True, timeout=900)
    assert not check or done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
    return done.stdout + done.stderr * (not check)


def line_with(words):
    (line,) = [line for line in re.findall("^(?:helm|kubectl) .*", README, re.M) if words in line]
    return line.replace("registry.example.com/", "")


def documented(words):
    """Runs the line of the README that has these words."""
    return run(line_with(words))


def admin(command, check=True):
    return run(f"kubectl exec deploy/lockring-admin -- {command}", check)


def upgrade(options, check=True):
    return run(f"helm upgrade lockring cluster/chart --reuse-values --wait {options}", check)


def secret(name, key):
    data = json.loads(run(f"kubectl get secret {name} --output json"))["data"]
    return base64.b64decode(data[key]).decode()


def until(what, is_true):
    deadline = time.monotonic() + 300
    while not is_true():
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(1)


def step(text):
    print(time.strftime("%T"), text, flush=True)


def client(token="operator"):
    token = secret("lockring-tokens", token)
    return lockring.Client(f"https://{HOST}:7420", token=token, cafile=CA)


def take(name):
    """Takes a lock for good, and returns its fence."""
    admin(f"lockring acquire {name} --no-expiry")
    return client().holders(name)[0]["fence"]


def wait_for_voters(count):
    def is_complete():
        status = admin("lockring cluster status", check=False)
        nodes = re.findall(r"^\d +(\w+) +(\w+)", status, re.M)
        return [role != "learner" and state == "up" for role, state in nodes] == [True] * count

    until(f"{count} voters", is_complete)
    until("the rollout", is_rolled_out)


def is_rolled_out():
    nodes = json.loads(run("kubectl get statefulset lockring --output json"))
    counts = {nodes["status"].get(count) for count in ("updatedReplicas", "readyReplicas")}
    is_seen = nodes["status"]["observedGeneration"] == nodes["metadata"]["generation"]
    return is_seen and counts == {nodes["spec"]["replicas"]}


def lose_volumes(*nodes):
    run(f"kubectl delete --wait=false pvc {' '.join(f'data-lockring-{id}' for id in nodes)}")
    pods = " ".join(f"lockring-{id}" for id in nodes)
    uids = f"kubectl get pods {pods} --ignore-not-found --output jsonpath={{..metadata.uid}}"
    old = set(run(uids).split())
    # If the pod is replaced at once, kubectl can wait forever.
    run(f"kubectl delete pod --now --wait=false {pods}")
    until("new pods", lambda: old.isdisjoint(run(uids).split()))


@contextlib.contextmanager
def without_gaps(writers):
    """Measures the longest time without an answer. With no writers, it only reads."""
    stop, gaps = threading.Event(), []

    def work(number, locks):
        last = time.monotonic()
        while not stop.wait(0.02):
            with contextlib.suppress(lockring.Error):
                if writers:
                    with locks.lock(f"load/{number}"):
                        pass
                else:
                    locks.holders("held")
                gaps.append(time.monotonic() - last)
                last = time.monotonic()
        gaps.append(time.monotonic() - last)

    threads = [threading.Thread(target=work, args=(n, client())) for n in range(writers or 1)]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    step(f"    {len(gaps)} answers, longest gap {max(gaps):.2f} s")
    assert max(gaps) <= GAP_S_MAX


def install():
    run("kubectl config set-context --current --namespace lockring")
    notes = documented("helm install")
    assert "fence " in run(re.search("kubectl .* lockring exec .*", notes)[0])
    CA.write_text(secret("lockring-tls", "ca.crt"))
    rules = '[{"locks": "*", "allow": ["read", "lock"]}]'
    upgrade(f"--set redis.enabled=true,cache.nodes=2 --set-json 'tokens.billing.rules={rules}'")
    wait_for_voters(3)


def rollouts():
    for number in range(10):
        with without_gaps(writers=number % 2 * 4):
            run("kubectl rollout restart statefulset/lockring")
            until("the rollout", is_rolled_out)


def upgrade_while_a_node_is_down():
    """The node that is down comes first. It stays down, so the others must not stop."""
    others = "kubectl get pods lockring-2 lockring-3 --output jsonpath={..metadata.uid}"
    before, image = run(others), "kubectl set image statefulset/lockring lockring="
    with without_gaps(writers=1):
        run("kubectl set image pod/lockring-1 lockring=missing:1")
        run("kubectl wait --for condition=ready=false --timeout 2m pod/lockring-1")
        run(image + "missing:2")
        until("the restart", lambda: "missing:2" in run("kubectl get pods --output yaml"))
        time.sleep(20)
        assert run(others) == before
        run(image + "lockring:0.1.0")
        wait_for_voters(3)


def removed_node():
    admin("lockring cluster remove 3")
    advice = "adds it again: (.*)"
    until("the advice", lambda: re.search(advice, admin_log()))
    lose_volumes(3)
    time.sleep(20)
    assert not re.search("^3 ", admin("lockring cluster status"), re.M)
    admin(re.search(advice, admin_log())[1])
    wait_for_voters(3)


def admin_log():
    return run("kubectl logs deploy/lockring-admin", check=False)


def deleted_volume():
    with without_gaps(writers=1):
        lose_volumes(2)
        until("the audit log", lambda: "the node is a voter" in node_logs())
        wait_for_voters(3)


def node_logs():
    return run("kubectl logs --tail -1 --selector app.kubernetes.io/component=node", check=False)


def five_nodes_and_back():
    with without_gaps(writers=1):
        documented("nodes=5")
        wait_for_voters(5)
        upgrade("--set nodes=3")
        wait_for_voters(3)
    until("the volumes to go", lambda: "data-lockring-4" not in run("kubectl get pvc"))


def new_certificate_and_token():
    def served(node):
        with socket.create_connection((f"lockring-{node}.lockring.svc", 7420)) as plain:
            tls = ssl.create_default_context(cafile=CA).wrap_socket(plain, server_hostname=HOST)
            return tls.getpeercert(binary_form=True)

    def is_accepted(locks):
        with contextlib.suppress(lockring.Error):
            return locks.holders("held")

    pods = NODE_PODS + " --output jsonpath={..containerID}"
    old, old_token, before = served(1), client("billing"), run(pods)
    documented("delete secret lockring-tls")
    run("""kubectl patch secret lockring-tokens --patch '{"data": {"billing": null}}'""")
    until("the new certificate", lambda: all(served(node) != old for node in (1, 2, 3)))
    until("the end of the old token", lambda: not is_accepted(old_token))
    until("the new token", lambda: is_accepted(client("billing")))
    assert run(pods) == before


def redis_clients():
    options = {"ssl": True, "ssl_ca_certs": CA, "password": secret("lockring-tokens", "billing")}
    sentinel = redis.Sentinel([(HOST, 7422)], sentinel_kwargs=options)
    with sentinel.master_for("lockring", **options).lock("redis", timeout=10) as lock:
        assert lock.owned()
    password = secret("lockring", "cache-password")
    cache = redis.Redis("lockring-cache.lockring.svc", password=password)
    cache.set("key", "value")
    assert cache.get("key") == b"value"


def witness_in_another_namespace():
    (WORK / "token").write_text(secret("lockring-tokens", "billing"))
    program = "image: lockring:0.1.0\\n      args: [exec, billing, --ttl, 1h, --, sleep, infinity]"
    run(f"""kubectl create -n default secret generic lockring \
                --from-file=ca.crt={CA} --from-file={WORK}/token
            sed 's/image: billing/{program}/; s/^spec:/&\\n  restartPolicy: Never/' \
                cluster/kubernetes-witness.yaml | kubectl create -n default --filename -""")
    run("kubectl wait -n default --for condition=ready --timeout 5m pod/billing")
    locks = client()
    until("the lock of the pod", lambda: locks.holders("billing"))
    path = "{..containerStatuses..containerID}"
    container = run(f"kubectl get -n default pod billing --output jsonpath={path}")
    run(f"ctr -n k8s.io tasks kill --signal KILL {container.split('/')[-1]}")
    until("the witness", lambda: not locks.holders("billing"))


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
    assert "the cluster works" in admin("env LOCKRING_TOKEN_FILE=/etc/passwd admin restore", False)
    assert "the cluster works" in admin("admin recover 1", check=False)


def lost_majority():
    fence = take("recovered")
    lose_volumes(1, 3)
    until("the advice", lambda: "have to decide" in admin("lockring cluster status", check=False))
    until("no ready node", lambda: "true" not in run(f"{NODE_PODS} -o jsonpath={{..ready}}"))
    assert "node 2 has newer data" in admin("admin recover 1", check=False)
    documented("admin recover 2")
    wait_for_voters(3)
    assert client().holders("recovered")[0]["fence"] == fence


def loss_of_all_volumes():
    documented("--from=cronjob")
    assert int(run(f"cd {WORK}; {line_with('backup --output')}; wc -c <lockring.backup")) > 1000
    run("kubectl wait --for condition=complete --timeout 5m job/backup-now")
    fence = take("later")
    lose_volumes(1, 2, 3)
    run("kubectl delete pod --selector app.kubernetes.io/component=admin")
    until("the advice", lambda: "are not in a cluster. If it" in admin_log())
    assert "cannot be restored" in admin("admin restore missing.backup", check=False)
    documented("admin restore")
    wait_for_voters(3)
    assert take("later") > fence
    assert client().holders("recovered")


def rendering():
    """What cannot run here. The kinds of cert-manager and Prometheus have no schema, either."""
    template = "helm template lockring cluster/chart --namespace lockring"
    on = "redis.enabled=true,monitoring.enabled=true,networkPolicy.enabled=true,cache.nodes=1"
    text = run(f"{template} --set {on},tls.issuerRef.name=ca,leaderPriority={{7}}")
    kinds = {part["kind"]: part for part in yaml.safe_load_all(text) if part}
    names = kinds["Certificate"]["spec"]["dnsNames"]
    assert {HOST, "lockring-5.lockring.svc"} <= set(names)
    assert kinds["ServiceMonitor"]["spec"]["endpoints"][0]["tlsConfig"]["serverName"] in names
    assert {"port": 7421} not in kinds["NetworkPolicy"]["spec"]["ingress"][1]["ports"]
    assert "leader_priority = 7" in text and "topology.kubernetes.io/zone" in text
    (WORK / "rules.yaml").write_text(yaml.dump(kinds["PrometheusRule"]["spec"]))
    run(f"promtool check rules {WORK}/rules.yaml")
    (WORK / "all.yaml").write_text(run(f"{template} --set {on},monitoring.enabled=false"))
    run(f"target/tools/python/bin/kubernetes-validate --strict -k 1.28 {WORK}/all.yaml")
    for wrong in ("nodes=4", "replicas=5", "tokens.a.permissions={write}", "tokens.operator=null"):
        assert "specifications of the schema" in run(f"{template} --set {wrong}", check=False)


def main():
    rendering()
    step("install")
    install()
    held = client().lock("held").acquire()
    for part in (
        redis_clients,
        witness_in_another_namespace,
        new_certificate_and_token,
        deleted_volume,
        five_nodes_and_back,
        removed_node,
        upgrade_while_a_node_is_down,
        rollouts,
        rendered_again,
    ):
        step(part.__name__)
        part()
        assert held.is_valid()
        assert client().holders("held")[0]["fence"] == held.fence
    held.release()
    for part in (lost_majority, loss_of_all_volumes):
        step(part.__name__)
        part()
    step("passed")


try:
    main()
except BaseException:
    print(run("kubectl get pods,pvc -A; kubectl logs --tail 40 deploy/lockring-admin", check=False))
    print(node_logs()[-3000:])
    raise

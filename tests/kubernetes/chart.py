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


def run(command, check=True):
    done = subprocess.run(["bash", "-euc", command], text=True, capture_output=True, timeout=900)
    assert not check or done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
    return done.stdout + done.stderr * (not check)


def documented(words):
    """Runs the line of the README that has these words."""
    (line,) = [line for line in re.findall("^(?:helm|kubectl) .*", README, re.M) if words in line]
    return run(line.replace("registry.example.com/", ""))


def admin(command, check=True):
    return run(f"kubectl exec deploy/lockring-admin -- {command}", check)


def upgrade(options):
    return run(f"helm upgrade lockring cluster/chart --reuse-values --wait {options}")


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
    return lockring.Client(f"https://{HOST}:7420", token=token, authority=CA)


def take(name):
    """Takes a lock for good, and returns its fence."""
    admin(f"lockring acquire {name} --no-expiry")
    return client().holders(name)[0]["fence"]


def wait_for_voters(count):
    def is_complete():
        status = admin("lockring cluster status", check=False)
        nodes = re.findall(r"^\d +(\w+) +(\w+)", status, re.M)
        return len(nodes) == count and all(node[0] != "learner" and node[1] == "up" for node in nodes)

    until(f"{count} voters", is_complete)
    run("kubectl rollout status statefulset/lockring")


def lose_volumes(*nodes):
    run(f"kubectl delete --wait=false pvc {' '.join(f'data-lockring-{id}' for id in nodes)}")
    run(f"kubectl delete pod --now {' '.join(f'lockring-{id}' for id in nodes)}")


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
            run("kubectl rollout status statefulset/lockring")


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

    pods = "kubectl get pods -l app.kubernetes.io/component=node -o jsonpath={..containerID}"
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
    cache = redis.Redis("lockring-cache.lockring.svc", password=secret("lockring", "cache-password"))
    cache.set("key", "value")
    assert cache.get("key") == b"value"


def witness_in_another_namespace():
    (WORK / "token").write_text(secret("lockring-tokens", "billing"))
    program = "image: lockring:0.1.0\\n      args: [exec, billing, --ttl, 1h, --, sleep, infinity]"
    run(f"""kubectl create -n default secret generic lockring \
                --from-file=ca.crt={CA} --from-file={WORK}/token
            sed 's/image: billing/{program}/; s/^spec:/&\\n  restartPolicy: Never/' \
                cluster/kubernetes-witness.yaml | kubectl create -n default --filename -""")
    locks = client()
    until("the lock of the pod", lambda: locks.holders("billing"))
    container = run("kubectl get -n default pod billing -o jsonpath={..containerStatuses..containerID}")
    run(f"ctr -n k8s.io tasks kill --signal KILL {container.split('/')[-1]}")
    until("the witness", lambda: not locks.holders("billing"))


def rendered_again():
    """As Argo CD does it, and as a new installation does."""
    before = secret("lockring", "secret"), secret("lockring-tokens", "operator")
    run("""helm get values lockring --output yaml | helm template lockring cluster/chart --values - |
               kubectl apply --server-side --field-manager other --force-conflicts --filename -
           kubectl delete pod --selector app.kubernetes.io/component=admin
           kubectl rollout status deploy/lockring-admin""")
    assert (secret("lockring", "secret"), secret("lockring-tokens", "operator")) == before
    assert "the cluster works" in admin("admin restore", check=False)
    assert "the cluster works" in admin("admin recover 1", check=False)


def lost_majority():
    fence = take("recovered")
    lose_volumes(1, 3)
    until("the advice", lambda: "have to decide" in admin("lockring cluster status", check=False))
    assert "No volume was erased" in admin("admin recover 1", check=False)
    documented("admin recover 2")
    wait_for_voters(3)
    assert client().holders("recovered")[0]["fence"] == fence


def loss_of_all_volumes():
    documented("--from=cronjob")
    run("kubectl wait --for condition=complete --timeout 5m job/backup-now")
    fence = take("later")
    lose_volumes(1, 2, 3)
    run("kubectl delete pod --selector app.kubernetes.io/component=admin")
    log = "kubectl logs deploy/lockring-admin"
    until("the advice", lambda: "are not in a cluster. If it" in run(log, check=False))
    assert "Nothing was changed" in admin("admin restore missing.backup", check=False)
    documented("admin restore")
    wait_for_voters(3)
    assert take("later") > fence
    assert client().holders("recovered")


def rendering():
    """What cannot run here. The kinds of cert-manager and Prometheus have no schema here, either."""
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
    held = client().lock("held")
    held.acquire()
    for part in (
        redis_clients,
        witness_in_another_namespace,
        new_certificate_and_token,
        deleted_volume,
        five_nodes_and_back,
        rendered_again,
        rollouts,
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

"""Commands for the release under test, and its clients."""

import base64
import contextlib
import json
import os
import pathlib
import re
import subprocess
import threading
import time

import lockring

WORK = pathlib.Path(os.environ["WORK"])
CA = WORK / "lockring-ca.crt"
HOST = "lockring.lockring.svc"
GUIDE = pathlib.Path("docs/operations/kubernetes.md").read_text()
# Long enough for a busy machine, and shorter than a stale address in the DNS cache.
GAP_S_MAX = 10
NODE_PODS = "kubectl get pods --selector app.kubernetes.io/component=node"


def run(command, check=True):
    done = subprocess.run(["bash", "-euc", command], text=True, capture_output=True, timeout=900)
    assert not check or done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
    return done.stdout + done.stderr * (not check)


def line_with(words):
    (line,) = [
        line for line in re.findall("^(?:helm|kubectl|[(]umask) .*", GUIDE, re.M) if words in line
    ]
    return line.replace("registry.example.com/", "")


def documented(words):
    """Runs the line of the Kubernetes guide that has these words."""
    return run(line_with(words))


def admin(command, check=True):
    return run(f"kubectl exec deploy/lockring-admin -- {command}", check)


def admin_log():
    return run("kubectl logs deploy/lockring-admin", check=False)


def node_logs():
    return run("kubectl logs --tail -1 --selector app.kubernetes.io/component=node", check=False)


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
    stop = threading.Event()
    gaps = []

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


def is_accepted(locks):
    with contextlib.suppress(lockring.Error):
        return locks.holders("held")


def field(objects, path):
    return run(f"kubectl get {objects} --ignore-not-found --output 'jsonpath={{{path}}}'")


def signal(node, name):
    container = field(f"pod/lockring-{node}", ".status.containerStatuses[0].containerID")
    run(f"ctr -n k8s.io tasks kill --signal {name} {container.split('/')[-1]}")


def wait_for_advice(pattern, times=1):
    """Waits until the admin pod says this again, and returns it."""
    before = len(re.findall(pattern, admin_log()))
    until(pattern, lambda: len(re.findall(pattern, admin_log())) >= before + times)
    return re.findall(pattern, admin_log())[-1]


def enter_namespace(name):
    """Creates a namespace with the rules of a company, and makes it the current one."""
    run(f"""kubectl create namespace {name}
            kubectl label namespace {name} pod-security.kubernetes.io/enforce=restricted
            kubectl config set-context --current --namespace {name}
            kubectl create quota usual \
                --hard requests.cpu=2000,requests.memory=8Gi,limits.memory=20Gi""")
    until("the quota", lambda: field("quota/usual", ".status.used"))

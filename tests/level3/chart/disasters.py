"""Volumes that are lost or copied, recoveries and restores."""

import json
import secrets

import lockring

from release import (
    NODE_PODS,
    WORK,
    admin,
    admin_log,
    client,
    documented,
    enter_namespace,
    field,
    line_with,
    lose_volumes,
    run,
    secret,
    signal,
    take,
    until,
    wait_for_advice,
    wait_for_voters,
)


def replace_with_copies(*nodes):
    """Restarts the nodes with copies of their files."""
    for node in nodes:
        signal(node, "STOP")
    for node in nodes:
        volume = field(f"pvc/data-lockring-{node}", ".spec.volumeName")
        path = field(f"pv/{volume}", ".spec.local.path")
        run(f"cp -a {path} {path}.copy; find {path} -mindepth 1 -delete; mv {path}.copy/* {path}")
        signal(node, "KILL")


def copied_volumes():
    fence = take("copied")
    replace_with_copies(3)
    run(wait_for_advice("volume of lockring-3 is a copy.*delete the volume:\n(.*)"))
    wait_for_voters(3)
    replace_with_copies(1, 2, 3)
    # As in a namespace to which only volumes and secrets were copied.
    run("kubectl delete configmap lockring-created")
    wait_for_advice("volume of lockring-2 is a copy.*do not delete anything")
    documented("admin recover 2")
    wait_for_voters(3)
    assert client().holders("copied")[0]["fence"] == fence
    assert take("after-the-copy") > fence


def lose_majority():
    """Deletes the volumes of nodes 1 and 3, and waits until the cluster has stopped working."""
    lose_volumes(1, 3)
    until(
        "the advice", lambda: "one surviving node" in admin("lockring cluster status", check=False)
    )
    until("no ready node", lambda: "true" not in run(f"{NODE_PODS} -o jsonpath={{..ready}}"))


def lost_majority():
    fence = take("recovered")
    lose_majority()
    assert "node 2 has newer data" in admin("admin recover 1", check=False)
    documented("admin recover 2")
    wait_for_voters(3)
    assert client().holders("recovered")[0]["fence"] == fence


def survivor_without_a_log():
    """Runs after `lost_majority`, whose recovery left a Raft snapshot on node 2."""
    volume = field("pvc/data-lockring-2", ".spec.volumeName")
    path = field(f"pv/{volume}", ".spec.local.path")
    fence = client().holders("recovered")[0]["fence"]
    run(f"find {path} -path '*/wal/*' -not -path '*/before-recovery-*' -type f -delete")
    lose_majority()

    volumes = field("pvc", "..uid")
    said = admin("admin recover 2", check=False)
    assert "Acknowledged writes may be lost" in said and "No volume was erased" in said, said
    assert field("pvc", "..uid") == volumes

    admin("admin recover 2 --incomplete")
    wait_for_voters(3)
    assert client().holders("recovered")[0]["fence"] == fence


def loss_of_all_volumes():
    take("saved")
    documented("--from=cronjob")
    run("kubectl wait --for condition=complete --timeout 5m job/backup-now")
    fence = take("later")
    lose_volumes(1, 2, 3)
    run("kubectl delete pod --selector app.kubernetes.io/component=admin")
    until("the advice", lambda: "are not in a cluster. If the cluster exists" in admin_log())
    assert "cannot be restored" in admin("admin restore missing.backup", check=False)
    documented("the newest backup")
    wait_for_voters(3)
    assert take("later") > fence
    assert client().holders("saved")


def install_as_subchart(token):
    """With the default user and resources, and with passwords of our own."""
    parent = WORK / "shop"
    run(f"mkdir -p {parent}/charts; cp -r cluster/chart {parent}/charts/lockring")
    needs = {"name": "lockring", "version": "*", "condition": "lockring.enabled"}
    chart = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": [needs]}
    (parent / "Chart.yaml").write_text(json.dumps(chart))
    # The Secret has the name of the release, as objects of a parent often do.
    run(f"""kubectl create secret generic shop \
                --from-literal=operator={token} --from-literal=secret={secrets.token_hex()}
            helm install shop {parent} --wait \
                --set lockring.enabled=true,lockring.existingSecret=shop""")


def restore_in_a_new_namespace():
    """This uninstalls the first release."""
    kept = take("kept")
    token = secrets.token_hex()
    run(f"cd {WORK}; {line_with('backup --output')}")
    (WORK / "damaged").write_bytes(damaged := secrets.token_bytes(50 << 20))
    enter_namespace("new")
    install_as_subchart(token)
    ca = WORK / "new.crt"
    ca.write_text(secret("shop-lockring-tls", "ca.crt"))
    new = lockring.Client("https://shop-lockring.new.svc:7420", token=token, cafile=ca)
    restore = line_with("--replace").replace("deploy/", "deploy/shop-")
    restore = f"cd {WORK}; " + restore.replace("lockring/lockring", "new/shop-lockring")
    wrong = restore.replace("lockring.backup", "damaged")
    volumes = field("pvc", "..uid")

    def assert_refused(command, reason):
        assert reason in (said := run(command, check=False)), said
        assert field("pvc", "..uid") == volumes

    assert_refused(wrong.replace("--replace new/shop-lockring", ""), "new/shop-lockring -`")
    assert_refused(wrong.replace("- < damaged", "</dev/null"), "specify a backup")
    assert_refused(wrong.replace("new/", "lockring/"), "this cluster is new/shop-lockring")
    assert_refused(wrong, "Nothing was changed: the backup")
    assert next(WORK.glob("volumes/*/upload")).read_bytes() == damaged
    assert_refused(restore, "is running at lockring-2.lockring.svc")
    until("the nodes", lambda: field("statefulset/shop-lockring", ".status.readyReplicas") == "3")

    run("kubectl config set-context --current --namespace lockring")
    last = take("last")
    run("helm uninstall lockring")
    until("the end of the old nodes", lambda: not run(NODE_PODS))
    run("kubectl config set-context --current --namespace new")
    run(restore)
    assert new.holders("kept")[0]["fence"] == kept
    with new.lock("last") as lease:
        assert lease.fence > last

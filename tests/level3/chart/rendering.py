"""What `helm template` shows without a cluster."""

import json
import pathlib

import yaml

from release import HOST, WORK, run

TEMPLATE = "helm template shop cluster/chart"


def render(options):
    """All objects, including those that the admin pod creates."""
    objects = [part for part in yaml.safe_load_all(run(f"{TEMPLATE} {options}")) if part]
    files = [file for part in objects for file in part.get("data", {}).items()]
    return objects + [yaml.safe_load(text) for name, text in files if name.endswith(".yaml")]


def pod_of(part):
    spec = part.get("spec", {})
    inner = spec.get("jobTemplate") or spec.get("template")
    return part if "containers" in spec else inner and pod_of(inner)


def other_software():
    """What cannot run here. The kinds of cert-manager and Prometheus have no schema, either."""
    template = "helm template lockring cluster/chart --namespace lockring"
    on = "redis.enabled=true,monitoring.enabled=true,networkPolicy.enabled=true,cache.nodes=1"
    text = run(f"{template} --set {on},tls.issuerRef.name=ca,leaderPriority={{7}}")
    parts = [part for part in yaml.safe_load_all(text) if part]
    kinds = {part["kind"]: part for part in parts}
    names, cache = (part["spec"]["dnsNames"] for part in parts if part["kind"] == "Certificate")
    assert "lockring-cache" in cache and HOST not in cache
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


def usual_values():
    labels = {"team": "a", "app.kubernetes.io/name": "other"}
    annotations = {"note": "b"}
    values = {
        "fullnameOverride": "locks",
        "image": {"repository": "ours", "tag": "7", "pullPolicy": "Always"},
        "existingSecret": "vault",
        "podLabels": labels,
        "podAnnotations": annotations,
        "service": {"labels": labels, "annotations": annotations},
        "affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": []}},
        "podSecurityContext": {"fsGroup": None},
        "securityContext": None,
        "cache": {"nodes": 1},
        "monitoring": {"enabled": True},
        "networkPolicy": {"enabled": True},
    }

    objects = render(f"--values - <<<'{json.dumps(values)}'")
    assert all("locks" in part["metadata"]["name"] for part in objects)
    used = json.dumps([part for part in objects if part["kind"] != "Role"])
    assert "locks-tokens" not in used and '"secretKeyRef": {"name": "locks"' not in used

    pods = list(filter(None, map(pod_of, objects)))
    assert len(pods) == 8
    for part in pods + [part for part in objects if part["kind"] == "Service"]:
        assert part["metadata"]["labels"]["team"] == "a"
        assert part["metadata"]["labels"]["app.kubernetes.io/name"] == "lockring"
        assert part["metadata"]["annotations"]["note"] == "b"
    for pod in pods:
        (container,) = pod["spec"]["containers"]
        assert (container["image"], container["imagePullPolicy"]) == ("ours:7", "Always")
        assert container["resources"]["limits"]["memory"]
        assert not container["securityContext"] and "fsGroup" not in pod["spec"]["securityContext"]
        assert ("affinity" in pod["spec"]) == (container["name"] not in ("admin", "cache"))

    assert '"fsGroup"' not in run(f"{TEMPLATE} --set podSecurityContext.fsGroup=false")
    assert "name: shop-locks-admin" in run(f"{TEMPLATE} --set nameOverride=locks")
    assert "45 characters" in run(f"{TEMPLATE} --set fullnameOverride={'a' * 46}", check=False)
    assert "a different name" in run(f"{TEMPLATE} --set existingSecret=shop-lockring", check=False)


def ranges_of_settings():
    """A node accepts the smallest and the largest numbers that an upgrade can set."""
    schema = json.loads(pathlib.Path("cluster/chart/values.schema.json").read_text())
    ranges = {
        f"settings.{section}.{key}": limits
        for section, keys in schema["properties"]["settings"]["properties"].items()
        for key, limits in keys["properties"].items()
        if section != "cluster" or key == "election_ms"
    }
    per_address = "settings.limits.connections_per_address_max"
    assert "at most" in run(f"{TEMPLATE} --set {per_address}=16385", check=False)
    ranges[per_address] = ranges["settings.limits.connections_max"]
    ranges["tokens.a.leases_max"] = schema["definitions"]["quota"]
    for end in ("minimum", "maximum"):
        numbers = ",".join(f"{key}={limits[end]}" for key, limits in ranges.items())
        objects = render(f"--set 'tokens.a.permissions={{read}}' --set-json {numbers}")
        (config,) = filter(None, (part.get("data", {}).get("node-1.toml") for part in objects))
        (WORK / "node.toml").write_text(config.replace("/etc/lockring", str(WORK)))
        # This command checks the configuration before it reads the backup.
        command = f"""cd {WORK}; echo 1 >operator; echo 2 >a
            $LOCKRING restore missing --config node.toml --data-dir unused \
                --api-listen 127.0.0.1:1 --peer-listen 127.0.0.1:2"""
        assert "cannot read the backup" in (said := run(command, check=False)), said

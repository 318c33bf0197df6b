#!/usr/bin/env python3
"""Renders the Helm chart with several values, and checks the results against the Kubernetes schemas."""

import base64
import re
import sys
from pathlib import Path

import kubernetes_validate
import yaml
from helm_python import HelmError, chart

REPOSITORY = Path(__file__).resolve().parent.parent.parent
# The argument names a packaged chart.
CHART = Path(sys.argv[1]) if sys.argv[1:] else REPOSITORY / "config/helm/sluice"
KUBERNETES = ["1.30", "1.37"]

CLUSTER = {"replicas": 3, "cluster": {"enabled": True}}
VALUES = {
    "a single node": {},
    "a cluster": CLUSTER,
    "everything": CLUSTER | {
        "tlsSecret": "tls", "credentialsSecret": "credentials", "secretSettings": "settings",
        "adminPasswordSecret": "admin", "serviceMonitor": {"enabled": True, "labels": {"release": "x"}},
        "imagePullSecrets": [{"name": "registry"}], "nodeSelector": {"disk": "ssd"},
        "service": {"type": "LoadBalancer", "annotations": {"a": "b"}, "externalTrafficPolicy": "Local",
                    "loadBalancerSourceRanges": ["192.0.2.0/24"], "extraPorts": [{"name": "wss", "port": 8085}]},
        "settings": {"SSL_ENABLED": True},
        "extraVolumes": [{"name": "ca", "configMap": {"name": "ca"}}],
        "extraVolumeMounts": [{"name": "ca", "mountPath": "/etc/sluice/ca"}],
    },
    "OpenShift": {"podSecurityContext": {"fsGroup": None}},
}


def render(values):
    with chart.Chart.load(CHART) as loaded:
        texts = loaded.render(values, name="test", namespace="test")
    manifests = [text for path, text in texts.items() if path.endswith(".yaml")]
    return [one for text in manifests for one in yaml.safe_load_all(text) if one]


def check(name, values):
    messages = chart.lint(CHART, values, strict=True)["messages"]
    assert all(message["severity"] < 2 for message in messages), messages
    resources = render(values)
    for resource in resources:
        # These belong to the Prometheus Operator, so Kubernetes has no schema for them.
        if resource["kind"] not in ("ServiceMonitor", "PrometheusRule"):
            for version in KUBERNETES:
                kubernetes_validate.validate(resource, version, strict=True)
    pods = next(one for one in resources if one["kind"] == "StatefulSet")["spec"]["template"]["spec"]
    settings = (REPOSITORY / "docs/configuration.md").read_text()
    for variable in pods["containers"][0]["env"]:
        assert f"`{variable['name']}`" in settings, f"{variable['name']} is not a setting"
    mounted = {mount["name"] for mount in pods["containers"][0]["volumeMounts"] or []}
    volumes = {volume["name"] for volume in pods["volumes"] or []}
    single = "cluster" not in values
    assert mounted == volumes | ({"data"} if single else set()), (mounted, volumes)
    # `kubectl drain` refuses to evict pods with such volumes.
    assert not any("emptyDir" in volume for volume in pods["volumes"] or []), volumes
    print(f"{name}: {', '.join(sorted(one['kind'] for one in resources))}")


def container(values):
    pods = next(one for one in render(values) if one["kind"] == "StatefulSet")["spec"]["template"]["spec"]
    return pods["containers"][0]


def settings_keep_their_values():
    settings = {"A": 268435456, "B": 0.5, "C": True, "D": 'a "b" \\c'}
    variables = {one["name"]: one.get("value") for one in container({"settings": settings})["env"]}
    expected = {"A": "268435456", "B": "0.5", "C": "true", "D": 'a "b" \\c'}
    assert variables.items() >= expected.items(), variables


def kubernetes_passes_dollars_through():
    def expand(text):
        return re.sub(r"\$(\$|\(NAME\))", lambda found: "$" if found[1] == "$" else "value", text)

    texts = ["$${username}", "${HOME}", "$SYS/#", "a$", "$$$"]
    settings = {f"V{number}": text for number, text in enumerate(texts)}
    variables = container({"settings": settings | {"REFERENCE": "$(NAME)"}})["env"]
    received = {one["name"]: expand(one.get("value") or "") for one in variables}
    assert received.items() >= (settings | {"REFERENCE": "value"}).items(), received


def probes_use_https_if_the_api_does():
    for value, scheme in ((None, "HTTP"), (False, "HTTP"), (True, "HTTPS"), ("true", "HTTPS")):
        probe = container({"settings": {"SSL_ENABLED": value}})["readinessProbe"]
        assert probe["httpGet"]["scheme"] == scheme, (value, probe)


def the_nodes_of_a_cluster_share_a_login_key():
    def reference(values):
        variables = {one["name"]: one for one in container(values)["env"]}
        return variables["SECURITY_FAST_LOGIN_SECRET"]["valueFrom"]["secretKeyRef"]

    secrets = {one["metadata"]["name"]: one["data"] for one in render(CLUSTER) if one["kind"] == "Secret"}
    generated = reference(CLUSTER)
    assert len(base64.b64decode(secrets[generated["name"]][generated["key"]])) >= 32
    assert reference({"loginKeySecret": "own"})["name"] == "own"


def the_service_has_only_the_chosen_ports():
    def service(values):
        return next(one["spec"] for one in render(values) if one["kind"] == "Service")

    only_tls = {"tlsSecret": "tls", "service": {"ports": {"mqtt": False, "websocket": False, "mqtts": 443}}}
    for values, ports in ({}, [1883, 8084]), (only_tls, [443]), (VALUES["everything"], [1883, 8084, 8883, 8085]):
        assert [one["port"] for one in service(values)["ports"]] == ports, values
    assert service(VALUES["everything"])["externalTrafficPolicy"] == "Local"


def nothing_is_random_if_the_secrets_are_named():
    values = CLUSTER | {"adminPasswordSecret": "admin", "loginKeySecret": "key"}
    assert sorted(map(str, render(values))) == sorted(map(str, render(values)))


for name, values in VALUES.items():
    check(name, values)
settings_keep_their_values()
kubernetes_passes_dollars_through()
probes_use_https_if_the_api_does()
the_nodes_of_a_cluster_share_a_login_key()
the_service_has_only_the_chosen_ports()
nothing_is_random_if_the_secrets_are_named()
try:
    render({"replicas": 3})
    sys.exit("several nodes without Kafka and Redis must be refused")
except HelmError as error:
    assert re.search("cluster.enabled", str(error)), error

"""An object that a policy does not let anybody change, while every object is encrypted with a new key."""

import json
from pathlib import Path

import pytest

from cpkit.kube import ApiError, api_of_kubeconfig
from cpkit.operations import drill
from cpkit.operations.rotate_encryption_key import rewrite_object
from cpkit.waiting import wait_for
from tests.contract import control_plane

POLICY = {
    "failurePolicy": "Fail",
    "matchConstraints": {
        "resourceRules": [
            {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["UPDATE"], "resources": ["secrets"]}
        ],
    },
    "validations": [{"expression": "object.metadata.name != 'sealed'", "message": "sealed Secrets stay as they are"}],
}


def test_the_reason_of_the_api_and_the_object_are_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(drill, "WEBHOOKS", "ValidatingAdmissionWebhook")  # have policies count
    with control_plane.cluster(tmp_path) as cluster:
        api = api_of_kubeconfig(cluster.kubeconfig.read_text())
        for name in ("open", "sealed"):
            cluster.kubectl("create", "secret", "generic", name)
        for kind, spec in (
            ("ValidatingAdmissionPolicy", POLICY),
            ("ValidatingAdmissionPolicyBinding", {"policyName": "seal", "validationActions": ["Deny"]}),
        ):
            meta = {"apiVersion": "admissionregistration.k8s.io/v1", "kind": kind, "metadata": {"name": "seal"}}
            cluster.kubectl("create", "--filename=-", stdin=json.dumps({**meta, "spec": spec}))

        def refusal(name: str) -> ApiError | None:
            try:
                rewrite_object(api, f"/api/v1/namespaces/default/secrets/{name}")
            except ApiError as error:
                return error
            return None

        refused = wait_for(lambda: refusal("sealed"), bool, timeout=30)  # policies apply after a moment
        assert refused is not None
        assert "cannot re-encrypt secrets/sealed in the namespace default: " in refused.message
        assert "sealed Secrets stay as they are" in refused.message
        assert refusal("open") is None

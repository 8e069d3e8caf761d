"""Tests the token of /metrics with real operators and a real API server."""

import base64

from tools.processes.operator_process import METRICS_SECRET, METRICS_TOKEN, RELEASE_NAMESPACE, operator_process
from tools.processes.waiting import eventually


async def test_every_replica_requires_the_generated_token_and_follows_its_secret(api, operator, account, tmp_path):
    secret = ("secret", METRICS_SECRET, "-n", RELEASE_NAMESPACE)
    api.kubectl("delete", *secret)
    with operator_process(account, tmp_path / "standby", CIUIC_POD_UID="standby") as standby:
        try:
            await operator.start()
            await standby.start()
            token = base64.b64decode(api.get(*secret)["data"]["token"]).decode()
            assert len(token) == 64
            for replica in (operator, standby):
                assert replica.fetch("/metrics", token)[0] == 200
                assert replica.fetch("/healthz")[0] == replica.fetch("/readyz")[0] == 200
                for wrong in ("", METRICS_TOKEN):
                    code, text = replica.fetch("/metrics", wrong)
                    assert code == 401 and f"{RELEASE_NAMESPACE}/{METRICS_SECRET}" in text and token not in text
                assert token not in replica.log
        finally:
            api.kubectl("patch", *secret, "-p", f'{{"stringData": {{"token": "{METRICS_TOKEN}"}}}}')
        await eventually(
            "both have the new token", lambda: operator.is_leader() and standby.fetch("/metrics")[0] == 200, pause=0.5
        )
        assert operator.fetch("/metrics", token)[0] == standby.fetch("/metrics", token)[0] == 401


async def test_token_can_be_turned_off(operator):
    await operator.start(CIUIC_METRICS_REQUIRE_TOKEN="false")
    assert operator.fetch("/metrics", token="")[0] == 200

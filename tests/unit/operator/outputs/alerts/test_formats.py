"""Tests for alert formats: golden files, size limits, escaping, signatures and response handling.

Update the golden files with `GOLDEN=write python -m pytest tests/unit/operator/outputs/alerts/test_formats.py`.
"""

import base64
import hashlib
import hmac
import json
import os
import re
import time
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest

from ciuic_api.reasons import WARNINGS, Reason
from ciuic_api.signatures import GPU_ACCESS_LOST
from ciuic_api.spec.alerts import AlertKind
from ciuic_operator.model.receivers import ReceiverType
from ciuic_operator.outputs.alerts.formats import FORMATS
from ciuic_operator.outputs.alerts.formats.http import DeliveryStatus, Response
from ciuic_operator.outputs.alerts.formats.truncation import escape_markdown, truncate_utf8
from ciuic_operator.outputs.alerts.model import Message
from ciuic_operator.outputs.alerts.redaction import Secrets, redact, validate_secrets
from ciuic_operator.outputs.alerts.render import render_alert
from tests.unit.operator.outputs.alerts.samples import (
    COMPLETE,
    FAILED,
    HOSTILE_TEXT,
    NOW,
    RECOVERED,
    RESTARTING,
    SECRETS,
    UPLOADS_RECOVERED,
    WAITING,
    build_request,
    make_message,
)

GOLDEN = Path(__file__).parent / "golden"
CHATS = (ReceiverType.WECOM, ReceiverType.DINGTALK, ReceiverType.FEISHU, ReceiverType.SLACK)


def build_body(kind: ReceiverType, batch: Message) -> Any:
    return json.loads(build_request(kind, batch).body)


@pytest.mark.parametrize("language", ["en", "zh"])
@pytest.mark.parametrize("kind", ReceiverType)
def test_request_matches_golden_file(kind: ReceiverType, language: str) -> None:
    request = build_request(
        kind, make_message(RESTARTING, RECOVERED, FAILED, UPLOADS_RECOVERED, language=language, dropped=3)
    )
    shown = {"url": request.url, "headers": dict(request.headers), "body": json.loads(request.body)}
    text = json.dumps(shown, indent=1, ensure_ascii=False) + "\n"
    path = GOLDEN / f"{kind}-{language}.json"
    if os.environ.get("GOLDEN") == "write":
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
    assert text == path.read_text()


class TestLimits:
    @pytest.mark.parametrize("count", [1, 2, 5, 6, 40, 200])
    @pytest.mark.parametrize("language", ["en", "zh"])
    def test_wecom_message_fits_in_4096_bytes(self, count: int, language: str) -> None:
        long = replace(RESTARTING, cause="内存不足 <@all> " * 400)
        content = build_body(ReceiverType.WECOM, make_message(*[long] * count, language=language, dropped=7))[
            "markdown"
        ]["content"]
        assert len(content.encode()) <= 4096
        assert content.count("<font") == content.count("</font>") and content.count("`") % 2 == 0
        assert "7" in content.splitlines()[-1], "the dropped count survives truncation"
        if count == 1:
            assert len(content.encode()) > 1200, "the available space is used"
        shown = len(re.findall("team/tiny[:：]", content))
        more = re.search(r"(?:and|另有) (\d+)", content)
        assert shown + (int(more[1]) if more else 0) == count and (count == 200) is bool(more)

    @pytest.mark.parametrize("kind", CHATS)
    def test_many_long_alerts_fit_the_size_limit(self, kind: ReceiverType) -> None:
        long = replace(RESTARTING, cause="Ж" * 2000, job="j" * 50, namespace="n" * 63)
        for count in (1, 5, 200):
            request = build_request(kind, make_message(*[long] * count))
            assert len(request.body) < {ReceiverType.SLACK: 200_000}.get(kind, 20_000)
            if kind is ReceiverType.SLACK:
                blocks = json.loads(request.body)["blocks"]
                assert len(blocks) <= 50 and all(len(block["text"]["text"]) <= 3000 for block in blocks)

    @pytest.mark.parametrize("kind", [ReceiverType.DINGTALK, ReceiverType.FEISHU])
    def test_size_limit_counts_the_escapes_of_json(self, kind: ReceiverType) -> None:
        quoted = replace(RESTARTING, namespace="other", cause='"\\' * 1000)
        flood = replace(FAILED, job="j" * 50, namespace="n" * 63)
        body = build_request(kind, make_message(*[quoted] * 5, *[flood] * 195)).body
        assert 15_000 < len(body) < 20_000

    @pytest.mark.parametrize("kind", CHATS)
    def test_flood_does_not_hide_details_of_another_namespace(self, kind: ReceiverType) -> None:
        spam = replace(FAILED, namespace="hostile", job="j" * 50)
        text = build_request(kind, make_message(*[spam] * 199, RESTARTING)).body.decode()
        assert "team/tiny" in text and "killed by SIGKILL" in text and "hostile/" in text

    def test_most_severe_alert_is_never_omitted(self) -> None:
        many = make_message(*[RECOVERED] * 199, replace(FAILED, job="grave"))
        content = build_body(ReceiverType.WECOM, many)["markdown"]["content"]
        assert content.startswith('<font color="warning">team/grave')
        assert re.search(r"and \d+ more: \d+ Recovered", content)

    @pytest.mark.parametrize("text", ["abc", "内存不足", "a内b存c", "🙂🙂🙂"])
    def test_truncation_preserves_utf8_characters(self, text: str) -> None:
        for limit in range(3, 20):
            cut = truncate_utf8(text, limit)
            assert len(cut.encode()) <= limit and (cut == text or cut.endswith("…"))
            assert text.startswith(cut.rstrip("…"))


class TestEscapes:
    def test_wecom_and_dingtalk_markup_is_escaped(self) -> None:
        for kind, field in ((ReceiverType.WECOM, "content"), (ReceiverType.DINGTALK, "text")):
            text = build_body(kind, make_message(RESTARTING))["markdown"][field]
            assert "<@" not in text and "<!" not in text and "<at" not in text and "](" not in text
            assert (
                "![" not in text
                and "ˋrmˋ" in text
                and "\n#" not in text.replace("\n#### ", "")
                and "\u202e" not in text
            )
        assert build_body(ReceiverType.DINGTALK, make_message(RESTARTING))["at"] == {"isAtAll": False}

    def test_slack_markup_is_escaped(self) -> None:
        (block,) = build_body(ReceiverType.SLACK, make_message(RESTARTING))["blocks"]
        assert "&lt;＠all&gt; &lt;!channel&gt;" in block["text"]["text"] and "<" not in block["text"]["text"]
        assert "&amp; " in block["text"]["text"] and block["text"]["text"].count("`") == 2

    def test_feishu_tags_are_escaped(self) -> None:
        post = build_body(ReceiverType.FEISHU, make_message(RESTARTING))["content"]["post"]["en_us"]
        assert {tag["tag"] for line in post["content"] for tag in line} == {"text"}
        assert not [line for line in post["content"] if "<at" in line[0]["text"] or "\n" in line[0]["text"]]

    def test_reasons_and_names_are_escaped(self) -> None:
        hostile = replace(RESTARTING, reason="<@all>", node="<@all>", job="<@all>")
        for kind in (ReceiverType.WECOM, ReceiverType.DINGTALK):
            assert "<@" not in build_request(kind, make_message(hostile)).body.decode()

    @pytest.mark.parametrize("kind", [*CHATS, ReceiverType.ALERTMANAGER])
    def test_bare_links_and_mentions_are_defanged(self, kind: ReceiverType) -> None:
        hostile = "https://evil.test dingtalk://open www.evil.test evil.test/login 请看evil.com @all <!here>"
        text = build_request(
            kind, make_message(replace(RESTARTING, cause=hostile, diagnostics_uri=hostile))
        ).body.decode()
        assert "evil" in text and not re.search(r"://|evil\.|@|<!", text)

    def test_html_entities_cannot_spell_a_link(self) -> None:
        assert "&" not in escape_markdown("https&colon;//evil&#46;test")

    def test_paths_and_resource_names_are_not_defanged(self) -> None:
        text = "torch.cuda.OutOfMemoryError in /lib/python3.12/train.py, nvidia.com/gpu, s3://bucket/run"
        assert escape_markdown(text) == text

    def test_ordinary_error_text_is_unchanged(self) -> None:
        assert (
            escape_markdown("CUDA error: out of memory (cuda_kernel, step 40): 0x7f!")
            == "CUDA error: out of memory (cuda_kernel, step 40): 0x7f!"
        )

    def test_webhook_message_is_not_escaped(self) -> None:
        assert build_body(ReceiverType.WEBHOOK, make_message(RESTARTING))["alerts"][0]["cause"].endswith(HOSTILE_TEXT)


class TestSignatures:
    def test_dingtalk_signature_is_in_the_query(self) -> None:
        query = parse_qs(urlsplit(build_request(ReceiverType.DINGTALK, make_message(FAILED)).url).query)
        (stamp,) = query["timestamp"]
        expected = hmac.new(b"SECsecret", f"{stamp}\nSECsecret".encode(), hashlib.sha256).digest()
        assert query["sign"] == [base64.b64encode(expected).decode()] and query["access_token"] == ["0123456789abcdef"]
        assert stamp == str(int(NOW.timestamp()) * 1000)

    def test_feishu_signature_is_in_the_body(self) -> None:
        request = build_body(ReceiverType.FEISHU, make_message(FAILED))
        expected = hmac.new(f"{request['timestamp']}\nSECsecret".encode(), b"", hashlib.sha256).digest()
        assert request["sign"] == base64.b64encode(expected).decode() and request["timestamp"] == str(
            int(NOW.timestamp())
        )

    def test_webhook_signature_covers_timestamp_and_body(self) -> None:
        request = build_request(ReceiverType.WEBHOOK, make_message(FAILED))
        signed = request.headers["X-DeepSeekJob-Timestamp"].encode() + b"." + request.body
        expected = hmac.new(b"SECsecret", signed, hashlib.sha256).hexdigest()
        assert request.headers["X-DeepSeekJob-Signature"] == f"sha256={expected}"

    @pytest.mark.parametrize("kind", ReceiverType)
    def test_without_a_key_nothing_is_signed(self, kind: ReceiverType) -> None:
        request = build_request(kind, make_message(FAILED), Secrets(SECRETS.url))
        assert "sign" not in request.url and not request.headers and b'"sign"' not in request.body


class TestAlertmanager:
    def test_delayed_alert_gets_its_full_lifetime(self) -> None:
        """Alertmanager sends no notification for an alert that has already expired on arrival."""
        late = replace(COMPLETE, at=NOW - timedelta(minutes=50))
        (alert,) = build_body(ReceiverType.ALERTMANAGER, make_message(late))
        assert alert["startsAt"] == "2026-11-30T11:10:00Z" and alert["endsAt"] == "2026-11-30T12:10:00Z"

    def test_resolution_has_the_labels_of_the_firing_alert(self) -> None:
        (firing,) = build_body(ReceiverType.ALERTMANAGER, make_message(replace(UPLOADS_RECOVERED, resolved=False)))
        (resolved,) = build_body(ReceiverType.ALERTMANAGER, make_message(UPLOADS_RECOVERED))
        assert firing["labels"] == resolved["labels"] and resolved["startsAt"] == resolved["endsAt"]
        (resolved,) = build_body(ReceiverType.ALERTMANAGER, make_message(replace(FAILED, resolved=True)))
        assert build_body(ReceiverType.ALERTMANAGER, make_message(FAILED))[0]["labels"] == resolved["labels"]

    @pytest.mark.parametrize(("is_local", "end"), [(False, "2026-11-30T12:10:00Z"), (True, "2026-12-01T12:00:00Z")])
    def test_alert_expires_soon_unless_nothing_can_repeat_it(self, is_local: bool, end: str) -> None:
        (firing,) = build_body(ReceiverType.ALERTMANAGER, make_message(replace(FAILED, is_local=is_local)))
        assert firing["endsAt"] == end

    @pytest.mark.parametrize("given", ["http://am:9093", "http://am:9093/", "http://am:9093/api/v2/alerts"])
    def test_api_path_is_optional(self, given: str) -> None:
        assert (
            build_request(ReceiverType.ALERTMANAGER, make_message(FAILED), Secrets(given)).url
            == "http://am:9093/api/v2/alerts"
        )


RESPONSES = [
    (ReceiverType.WECOM, 200, '{"errcode":0,"errmsg":"ok"}', DeliveryStatus.SENT),
    (ReceiverType.WECOM, 200, '{"errcode":45009,"errmsg":"api freq out of limit"}', DeliveryStatus.RETRY),
    (ReceiverType.WECOM, 200, '{"errcode":93000,"errmsg":"invalid webhook url"}', DeliveryStatus.UNKNOWN),
    (ReceiverType.WECOM, 200, "<html>please log in</html>", DeliveryStatus.RETRY),
    (ReceiverType.WECOM, 200, "", DeliveryStatus.RETRY),
    (ReceiverType.WECOM, 200, "[" * 4096, DeliveryStatus.RETRY),
    (ReceiverType.WECOM, 502, "bad gateway", DeliveryStatus.RETRY),
    (ReceiverType.WECOM, 502, '{"errcode":50000,"errmsg":"bad gateway"}', DeliveryStatus.RETRY),
    (ReceiverType.DINGTALK, 200, '{"errcode":0}', DeliveryStatus.SENT),
    (ReceiverType.DINGTALK, 200, '{"errcode":130101,"errmsg":"send too fast"}', DeliveryStatus.RETRY),
    (ReceiverType.DINGTALK, 200, '{"errcode":310000,"errmsg":"sign not match"}', DeliveryStatus.UNKNOWN),
    (ReceiverType.DINGTALK, 200, '{"errcode":660026,"errmsg":"too many messages"}', DeliveryStatus.RETRY),
    (ReceiverType.FEISHU, 200, '{"code":0,"msg":"success"}', DeliveryStatus.SENT),
    (ReceiverType.FEISHU, 200, '{"StatusCode":0,"StatusMessage":"success"}', DeliveryStatus.SENT),
    (ReceiverType.FEISHU, 200, '{"code":11232,"msg":"frequency"}', DeliveryStatus.RETRY),
    (ReceiverType.FEISHU, 400, '{"code":19021,"msg":"sign match fail"}', DeliveryStatus.UNKNOWN),
    (ReceiverType.FEISHU, 429, '{"code":99991400,"msg":"request trigger frequency limit"}', DeliveryStatus.RETRY),
    (ReceiverType.SLACK, 200, "ok", DeliveryStatus.SENT),
    (ReceiverType.SLACK, 200, '{"ok":true}', DeliveryStatus.SENT),
    (ReceiverType.SLACK, 200, '{"success":true}', DeliveryStatus.SENT),
    (ReceiverType.SLACK, 200, '{"ok":false,"error":"not_authed"}', DeliveryStatus.RETRY),
    (ReceiverType.SLACK, 200, "<html>please log in, ok</html>", DeliveryStatus.RETRY),
    (ReceiverType.SLACK, 200, "", DeliveryStatus.RETRY),
    (ReceiverType.SLACK, 429, "rate_limited", DeliveryStatus.RETRY),
    (ReceiverType.SLACK, 403, "invalid_token", DeliveryStatus.REJECTED),
    (ReceiverType.WEBHOOK, 204, "", DeliveryStatus.SENT),
    (ReceiverType.WEBHOOK, 302, "", DeliveryStatus.REJECTED),
    (ReceiverType.WEBHOOK, 408, "", DeliveryStatus.RETRY),
    (ReceiverType.ALERTMANAGER, 200, "", DeliveryStatus.SENT),
    (ReceiverType.ALERTMANAGER, 400, "start time must be before end time", DeliveryStatus.REJECTED),
    (ReceiverType.ALERTMANAGER, 500, "", DeliveryStatus.RETRY),
]


@pytest.mark.parametrize(("kind", "status", "text", "outcome"), RESPONSES)
def test_response_is_classified(kind: ReceiverType, status: int, text: str, outcome: DeliveryStatus) -> None:
    result = FORMATS[kind].check_response(Response(status=status, body=text))
    assert result.outcome is outcome and bool(result.error) is (outcome is not DeliveryStatus.SENT)


class TestLocales:
    @pytest.mark.parametrize("language", ["en", "zh"])
    def test_every_alert_and_its_resolution_can_be_rendered(self, language: str) -> None:
        for kind in (*AlertKind, *WARNINGS):
            reason = kind if isinstance(kind, Reason) else Reason.RANK_KILLED
            alert = replace(RESTARTING, kind=kind, reason=reason, checkpoint_step=1, seconds=1)
            for resolved in {False, alert.is_resolvable}:
                text = render_alert(replace(alert, resolved=resolved), language)
                assert "{" not in f"{text.headline}{text.lines}{text.command}"

    def test_every_alert_suggests_a_command(self) -> None:
        for alert in (RESTARTING, RECOVERED, FAILED, WAITING, UPLOADS_RECOVERED):
            text = render_alert(alert, "en")
            assert text.command is not None and text.command[1].startswith("kubectl ") and "-n team" in text.command[1]

    def test_specific_remedy_follows_the_translated_general_one(self) -> None:
        alert = replace(WAITING, remedy="Add a GPU.")
        general = Reason.UNSCHEDULABLE.entry.remedy
        assert general is not None
        assert render_alert(alert, "en").remedy == ("Remedy", "Add a GPU.")
        assert render_alert(alert, "zh").remedy == ("处理建议", f"{general.zh} Add a GPU.")
        assert render_alert(replace(alert, remedy=general.en), "zh").remedy == ("处理建议", general.zh)


class TestRedaction:
    URL = "https://user:pa55word@qyapi.example.com:8443/cgi-bin/hook/s3cr3tpath?key=0a1b2c3d-4e5f%2Bx&v=1#frag-ment"

    def test_only_the_host_is_left_unmasked(self) -> None:
        secrets = Secrets(self.URL, "SECk")
        quoted = (
            "key 0a1b2c3d-4e5f+x, 0a1b2c3d-4e5f%2Bx at qyapi.example.com/cgi-bin/hook/s3cr3tpath (SECk), no s3cr3tpath"
        )
        text = f"Cannot connect to {self.URL}: {quoted}"
        clean = redact(text, secrets)
        assert redact("Authorization: Basic dXNlcjpwYTU1d29yZA==", secrets) == "Authorization: Basic ***"
        for secret in ("0a1b2c3d", "s3cr3tpath", "pa55word", "SECk", "frag-ment"):
            assert secret not in clean
        assert "qyapi.example.com" in clean and "Cannot connect to" in clean
        assert "0a1b2c3d" not in repr(secrets) and "SECk" not in repr(secrets)
        assert "0a1b2c3d" not in repr(build_request(ReceiverType.DINGTALK, make_message(FAILED), secrets))

    @pytest.mark.parametrize(
        "encoded",
        [
            "Rb8tU+zq3Lw/K91x=",
            "Rb8tU%2bzq3Lw%2FK91x%3d",
            "Rb8tU%2Bzq3Lw/K91x%3D",
            "Rb8tU%252Bzq3Lw%252FK91x%253D",
            r"Rb8tU\u002bzq3Lw\/K91x\u003d",
            "Rb8tU&#43;zq3Lw&#x2F;K91x&#61;",
        ],
    )
    def test_encoded_secrets_are_masked(self, encoded: str) -> None:
        for written in ("Rb8tU%2bzq3Lw%2fK91x%3d", "Rb8tU+zq3Lw/K91x="):
            secrets = Secrets(f"https://chat.example/hook?token={written}")
            assert redact(f"Cannot POST /?token={encoded}.", secrets) == "Cannot POST /?***."

    def test_hostile_response_does_not_cause_backtracking(self) -> None:
        """Slow redaction would block the operator's event loop."""
        path = "/workflows/0a1b-2c3d.4e5f/triggers/manual/paths/invoke?sp=%2Ftriggers%2Fmanual%2Frun&sv=1.0&sig="
        secrets = Secrets(f"https://prod-1.logic.example{path}Rb8tU-zq3Lw_K91x.")
        began = time.monotonic()
        for hostile in (path + "REDACTED", path[:-5] * 40, "%25" * 1300, "\\" * 4000, "&#0" + "0" * 4000):
            redact(hostile, secrets)
        assert time.monotonic() - began < 5.0

    @pytest.mark.parametrize(
        "url", ["", "qyapi.example.com/x", "ftp://x/y", "https:///path", "https://a b/c", "https://[x", "https://h:x/p"]
    )
    def test_invalid_url_is_reported_without_quoting_it(self, url: str) -> None:
        error = validate_secrets(Secrets(url))
        assert error is not None and "Secret" in error and (not url or url not in error)

    def test_valid_urls_are_accepted(self) -> None:
        assert (
            validate_secrets(Secrets(self.URL)) is None and validate_secrets(Secrets("http://127.0.0.1:9093")) is None
        )


def test_known_error_is_explained_in_chinese() -> None:
    known = GPU_ACCESS_LOST
    rendered = render_alert(replace(RESTARTING, signature=known.name, remedy=known.remedy.en), "zh")
    assert f"{known.name}: {known.cause.zh}" in [text for _, text in rendered.lines]
    assert rendered.remedy is not None and rendered.remedy[1] == known.remedy.zh

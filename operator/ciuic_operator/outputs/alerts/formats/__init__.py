"""Request builders and response checks for each type of alert receiver."""

from collections.abc import Callable
from datetime import datetime
from typing import NamedTuple

from ciuic_operator.model.receivers import ReceiverType
from ciuic_operator.outputs.alerts.model import Message
from ciuic_operator.outputs.alerts.redaction import Secrets

from . import alertmanager, dingtalk, feishu, slack, webhook, wecom
from .http import DeliveryResult, Request, Response, check_http_status


class Format(NamedTuple):
    build_request: Callable[[Message, Secrets, datetime], Request]
    check_response: Callable[[Response], DeliveryResult]


FORMATS = {
    ReceiverType.WECOM: Format(wecom.build_request, wecom.check_response),
    ReceiverType.DINGTALK: Format(dingtalk.build_request, dingtalk.check_response),
    ReceiverType.FEISHU: Format(feishu.build_request, feishu.check_response),
    ReceiverType.SLACK: Format(slack.build_request, slack.check_response),
    ReceiverType.WEBHOOK: Format(webhook.build_request, check_http_status),
    ReceiverType.ALERTMANAGER: Format(alertmanager.build_request, check_http_status),
}

"""The operator's log as JSON."""

import json
import logging

import pytest

from paceline_operator import settings
from paceline_operator.observability import logs


def test_record_with_a_traceback_is_one_json_line() -> None:
    error = (ValueError, ValueError("cause"), None)
    record = logging.LogRecord("paceline.operator", logging.ERROR, "", 0, 'team/%s: "a"\nb', ("digits",), error)
    record.created = 0.5
    (line,) = logs.FORMATS["json"].format(record).splitlines()
    assert json.loads(line) == {
        "time": "1970-01-01T00:00:00.500+00:00",
        "level": "ERROR",
        "logger": "paceline.operator",
        "message": 'team/digits: "a"\nb',
        "exception": "ValueError: cause",
    }


def test_unknown_log_format_is_rejected() -> None:
    with pytest.raises(ValueError, match="PACELINE_OPERATOR_LOG_FORMAT is 'xml', and must be text or json"):
        settings.read({"PACELINE_OPERATOR_LOG_FORMAT": "xml"})

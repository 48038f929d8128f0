"""Render HTML pages from the templates in this folder, which share one stylesheet."""

import base64
import hashlib
from functools import cache
from typing import Any

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup

from paceline_core.reporting import palette

REPORT = "report.html"
ENDED = "page.html"
LIVE = "live.html"
COMPARISON = "comparison.html"


def render(page: str, /, lead: int = 0, story: object = None, **values: Any) -> str:
    """Render the template `page`, escaping the values. The story follows the first `lead` sections."""
    return (
        _templates()
        .get_template(page)
        .render(style=_text("style.css"), script=_text("live.js"), lead=lead, story=story, **values)
    )


@cache
def policy() -> str:
    """Return the pages' Content-Security-Policy, which allows only their own style, script and server."""
    style, script = (_source(_text(name)) for name in ("style.css", "live.js"))
    own = f"style-src {style}; script-src {script}; connect-src 'self'; img-src data:"
    return f"default-src 'none'; {own}; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"


@cache
def _templates() -> Environment:
    loader = PackageLoader("paceline.diagnosis.reports", "")
    return Environment(
        loader=loader, autoescape=lambda name: name is not None and name.endswith(".html"), undefined=StrictUndefined
    )


@cache
def _text(name: str) -> Markup:
    # This is safe, because the template is in this folder and gets no external input.
    return Markup(_templates().get_template(name).render(colours=palette.ALL))


def _source(text: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"

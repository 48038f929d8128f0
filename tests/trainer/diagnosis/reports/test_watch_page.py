"""The watch page's content and access control, and its rendering in a real browser."""

import itertools
import json
import re
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from paceline import cli
from paceline.cli import report_command
from paceline.diagnosis.reports import step_history
from paceline.diagnosis.reports.sources.run_folders import Run
from paceline.diagnosis.reports.step_history import StepHistory
from paceline.diagnosis.reports.story import run_story
from paceline.diagnosis.reports.watch_page import WatchPage
from paceline.diagnosis.telemetry import metrics
from paceline.diagnosis.telemetry.http_pages import Html, serve
from paceline.training.control import status
from paceline_core.diagnosis import reported
from paceline_core.diagnosis.attribution import Tally
from paceline_core.lifecycle.launch import ProcessSettings, Role
from paceline_core.spec import DistributedTraining, Level
from tests.observability import browser
from tests.support.runs import command, environment, manifest, write
from tests.support.trainer.messages import control_plane, reported_step

KEY = "a-path-that-nobody-guesses"
SMALLEST_TEXT = """Math.min(...[...document.querySelectorAll("svg text")].map(
    label => parseFloat(getComputedStyle(label).fontSize) * label.getScreenCTM().a))"""  # in a chart, pixels
CUT_OFF = """[...document.querySelectorAll("svg text")].filter(label => {
    const box = label.getBoundingClientRect(), card = label.closest("section").getBoundingClientRect();
    return box.width > 0 && (box.left < card.left || box.right > card.right)}).map(label => label.textContent)"""


def launched(folder: Path) -> ProcessSettings:
    spec = DistributedTraining.model_validate(manifest(["python", "train.py"])).spec
    return ProcessSettings(Role.SERVER, 0, "t", "0" * 32, spec, (), output=str(folder))


@pytest.fixture
def plane(tmp_path):
    plane = control_plane(launched(tmp_path))
    yield plane
    plane.statistics.close()


@pytest.fixture
def watched(tmp_path: Path, plane) -> WatchPage:
    """Return the watch page of a run whose folder has logs."""
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs/worker-1.log").write_text("a line\nand \x1b[31manother\n")
    (tmp_path / "endpoints.json").write_text(json.dumps({"watch": f"http://127.0.0.1:1/{KEY}/"}))
    return WatchPage(plane.launch, partial(status.current, plane), lambda: plane.history)


def get(address: tuple[str, int], path: str, host: str = "127.0.0.1") -> tuple[int, str]:
    with socket.create_connection(address, timeout=10) as connection:
        connection.sendall(f"GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
        answer = b""
        while part := connection.recv(1 << 16):
            answer += part
    return int(answer.split()[1]), answer.decode()


@pytest.fixture
def ask(watched: WatchPage) -> Iterator[Callable[..., tuple[int, str]]]:
    web = serve("127.0.0.1:0", metrics.of_server("t", 0, Level.DETAILED), watched.pages, watched.log)
    yield lambda *about: get(web.server_address[:2], *about)
    web.shutdown()
    web.server_close()


def test_logs_require_the_secret_path(ask: Callable[..., tuple[int, str]]) -> None:
    code, answer = ask("/")
    assert code == 200
    assert "log/worker-1" not in answer
    assert 'href="log/worker-1"' in ask(f"/{KEY}/")[1]
    assert ask(f"/{KEY}/log/worker-1")[1].endswith("\r\n\r\na line\nand ?[31manother")
    assert ask(f"/{KEY}/log/worker-0")[0] == 200, "it has not begun to write"
    others = (
        "/log/worker-1",
        "/x/log/worker-1",
        f"/{KEY}/log/worker-9",
        f"/{KEY}/log/../endpoints.json",
        f"/{KEY}/log/",
        f"/{KEY}",
    )
    assert [ask(path)[0] for path in others] == [404] * len(others)


@pytest.mark.parametrize(
    ("host", "code"),
    [
        ("127.0.0.1:80", 200),
        ("localhost:1", 200),
        ("[::1]:1", 200),
        ("digits-ps-0", 200),
        ("10.1.2.3", 200),
        ("example.org", 403),
        ("127.0.0.1.example.org:80", 403),
        ("localhost.example.org", 403),
        ("[", 403),
    ],
)
def test_foreign_host_header_is_refused(ask: Callable[..., tuple[int, str]], host: str, code: int) -> None:
    """Checking the Host header prevents DNS rebinding."""
    answers = [ask(path, host) for path in ("/", f"/{KEY}/", f"/{KEY}/log/worker-1")]
    assert [found for found, _ in answers] == [code] * 3
    assert all(("as localhost" in text) is (code == 403) for _, text in answers), "what to do"


def test_page_has_a_strict_content_security_policy(ask: Callable[..., tuple[int, str]]) -> None:
    answer = ask("/")[1]
    assert "default-src 'none'; style-src 'sha256-" in answer
    assert "unsafe" not in answer
    assert not re.search(r'(src|href)="(http|//)', answer)


def test_run_without_a_secret_path_serves_no_logs(tmp_path: Path, watched: WatchPage) -> None:
    for endpoints in ({}, {"watch": None}, {"watch": "http://127.0.0.1:1/"}, {"watch": "http://127.0.0.1:1//"}, []):
        (tmp_path / "endpoints.json").write_text(json.dumps(endpoints))
        again = WatchPage(launched(tmp_path), watched._status, watched._history)
        assert list(again.pages) == ["/"]
        assert again.log("/log/worker-1") is None


def test_step_reports_never_block_on_rendering() -> None:
    history, row = StepHistory(2), reported_step(loss=1.0)
    with history.drawn():
        telling = threading.Thread(
            target=lambda: [history.report(0, [row], {}) for _ in range(step_history.MAX_PENDING)], daemon=True
        )
        telling.start()
        telling.join(20)
        assert not telling.is_alive()
    assert history.losses().points("loss")


def test_step_history_is_bounded() -> None:
    history, row = StepHistory(1), reported_step(loss=1.0)
    for number in range(3 * step_history.MAX_PENDING):
        history.report(0, [row], {f"value-{number % 200}": [(number, 1.0)]})
        history.updated(number, Tally())
    assert len(history._pending) + len(history._steps) <= step_history.MAX_PENDING + 10
    curves = history.losses().reported
    assert len(curves) == reported.MAX_NAMES
    assert sum(map(len, curves.values())) <= reported.MAX_POINTS
    assert history.updates_a_second


def test_page_renders_extreme_values(watched: WatchPage, plane) -> None:
    for value in (1.0, 1.7e308, 5e-324, float("inf"), float("nan"), 0.0, -3.0):
        row = reported_step(phases={"forward": 0.1}, loss=value)
        plane.statistics.report(0, [row], {"best": [(1, 1.0), (2, value)], "worst": [(2, -value)]})
    page = watched.pages["/"]()
    assert isinstance(page, Html)
    assert "best" in page.text


def test_update_rate_drops_to_zero_when_stalled(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [1000.0]
    monkeypatch.setattr(step_history.time, "monotonic", lambda: now[0])
    history = StepHistory(2)
    for version in range(20):
        now[0] += 1
        history.updated(10 * version, Tally())
    assert history.updates_a_second == pytest.approx(10)
    now[0] += 9
    assert history.updates_a_second == pytest.approx(10)
    now[0] += 600
    assert history.updates_a_second == 0
    assert history.quiet_seconds == 609


def test_log_shows_only_the_last_progress_bar_state(tmp_path: Path, watched: WatchPage) -> None:
    (tmp_path / "logs/worker-0.log").write_text("epoch 1: 0%\repoch 1: 50%\repoch 1: 99%\r\nnext\n")
    assert watched.log(f"/{KEY}/log/worker-0") == b"epoch 1: 99%\nnext"


SCRIPT = """
import time, torch, paceline
from paceline.examples import digits
torch.manual_seed(0)
model, (data, _) = digits.network(), digits.data()
model, optimizer = paceline.distribute(model, torch.optim.Adam(model.parameters(), lr=0.001))
step = 0
for epoch in range(1000):
    for a, b in paceline.shard(torch.utils.data.DataLoader(data, batch_size=16)):
        optimizer.zero_grad()
        if paceline.rank() == 2 and step == 400: print("from now on it is slow", flush=True)
        scores = model(a)
        time.sleep(0.03 + 0.06 * (paceline.rank() == 2 and step >= 400))
        loss = torch.nn.functional.cross_entropy(scores, b)
        loss.backward()
        optimizer.step()
        step += 1
        paceline.report(loss=loss, accuracy=(scores.argmax(1) == b).float().mean())
"""


@contextmanager
def a_run(where: Path, mode: str, *arguments: str, script: str = SCRIPT) -> Iterator[str]:
    """Run a training until the context exits, and yield its watch address."""
    training = manifest(["python", "train.py"], mode, workers=3, checkpoint={"everySeconds": 5})
    whole = command(write(where, script, training), where / "run", *arguments)
    with (where / "out").open("w+") as out:
        running = subprocess.Popen(whole, cwd=where, env=environment(), stdout=out, stderr=subprocess.STDOUT)
        try:
            yield _wait_for_match(where / "out", r"^watch +(\S+)$")
        finally:
            running.terminate()
            running.wait(60)


def _wait_for_match(file: Path, pattern: str) -> str:
    until = time.monotonic() + 60
    while time.monotonic() < until:
        if found := re.search(pattern, file.read_text(), re.M):
            return found[1]
        time.sleep(0.1)
    raise AssertionError(file.read_text())


@pytest.mark.slow
@pytest.mark.cluster
@browser.NEEDED
@pytest.mark.parametrize("mode", ["Synchronous", "Asynchronous", "AllReduce"])
def test_browser_shows_slow_and_lost_workers(tmp_path: Path, mode: str) -> None:
    from playwright.sync_api import expect, sync_playwright

    with a_run(tmp_path, mode, "--kill", "worker-1@3s+2s") as address, sync_playwright() as playwright:
        chromium = playwright.chromium.launch(executable_path=browser.BROWSER)
        page, console_messages = chromium.new_page(viewport={"width": 1440, "height": 900}), list[str]()
        page.on("console", lambda message: console_messages.append(message.text))
        _wait_for_match(tmp_path / "out", r"(step \d+)")
        page.goto(address)
        worker = page.locator("#Workers-table tr", has_text="worker-1")
        expect(worker).to_have_class("bad", timeout=30_000)
        expect(worker).to_have_class("good", timeout=60_000)
        before = page.locator("dl.tiles").inner_text()
        slow = tmp_path / "run/logs/worker-2.log"
        _wait_for_match(slow, "(from now on it is slow)")
        expect(page.locator(".headline")).to_contain_text(
            re.compile("worker-2 (makes the others wait|is slow)"), timeout=20_000
        )
        assert page.locator("dl.tiles").inner_text() != before, "updates and the loss move"
        page.click("#log-worker-2")
        expect(page.locator("pre#log")).to_contain_text("from now on it is slow")
        assert console_messages == [], "the browser complains of nothing"
        check_rendering(chromium, address, tmp_path / f"page-{mode}")
        assert cli.main(["report", str(tmp_path / "run")]) == 0
        check_rendering(chromium, (tmp_path / "run/report.html").as_uri(), tmp_path / f"report-{mode}")
        chromium.close()


ENDING = """
import os, time, torch, paceline
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.01))
for step, rows in paceline.steps(paceline.shard(torch.utils.data.DataLoader(torch.randn(60, 4))), 100_000):
    optimizer.zero_grad()
    model(rows).square().mean().backward()
    time.sleep(0.03)
    optimizer.step()
    paceline.report(**{"<b>eval_loss</b>": 1.5})
    if os.path.exists("fail"):
        raise paceline.UsageError("it was asked to")
    if os.path.exists("end") and str(step) == open("end").read():
        break
"""


@pytest.mark.slow
@pytest.mark.cluster
@browser.NEEDED
@pytest.mark.parametrize(("file", "phase"), [("end", "Succeeded"), ("fail", "Failed")])
def test_browser_follows_an_incident_and_shows_the_end(tmp_path: Path, file: str, phase: str) -> None:
    from playwright.sync_api import expect, sync_playwright

    run = a_run(tmp_path, "AllReduce", "--kill", "worker-1@4s+4s", script=ENDING)
    with run as address, sync_playwright() as playwright:
        chromium = playwright.chromium.launch(executable_path=browser.BROWSER)
        page = chromium.new_page(viewport={"width": 390, "height": 800}, color_scheme="dark")
        _wait_for_match(tmp_path / "out", r"(step \d+)")
        page.goto(address)
        expect(page.locator("#incident-1 .words").last).to_contain_text(re.compile(r"\d s"), timeout=60_000)
        assert page.locator("section h2").all_inner_texts()[:3] == ["Workers", "Gradient latency", "What happened"]
        page.keyboard.press("Tab")
        assert page.evaluate("document.activeElement.id") == "Workers-table"
        for cell in ("#Workers-table td:nth-child(2)", "#Workers-table td:nth-child(3)", "#incident-1 .cause"):
            box = page.locator(cell).first.bounding_box()
            assert box["x"] + box["width"] <= 390, "it is seen without scrolling sideways"
        expect(page.locator("#Workers-table td:nth-child(2)").first).to_contain_text("ms")
        check_rendering(chromium, address, tmp_path / "page")

        page.locator("h1").dblclick(position={"x": 10, "y": 10})
        expect(page.locator("#paused")).to_be_in_viewport()
        (tmp_path / file).write_text(str(Run(tmp_path / "run").snapshot().status.version + 200))
        expect(page.locator(".headline")).to_contain_text(f"{phase} after", timeout=60_000)
        expect(page.locator("#paused")).to_be_hidden()
        expect(page.locator("#away")).to_be_hidden()
        page.screenshot(path=tmp_path / "end.png", full_page=True)
        chromium.close()

    finished = Run(tmp_path / "run")
    story = run_story.read(finished.folder, "test", finished.result())
    assert story.costs[0].seconds > 4
    assert story.costs[0].incident.time == pytest.approx(story.costs[0].since, abs=2)
    assert story.goodput.lost["restart"] == pytest.approx(story.lost_seconds, abs=1.5)
    steps = report_command.facts_of(finished.snapshot(), finished.result(), finished.training(), finished, story).steps
    assert max(each.wall for each in steps.workers.values()) < steps.seconds - story.costs[0].seconds + 1
    assert max(each.lag for each in steps.workers.values()) < story.costs[0].seconds / 2


def check_rendering(chromium: Any, address: str, pictures: Path) -> None:
    """Check legibility and Axe's accessibility rules at phone and desktop widths, in light and dark mode."""
    from axe_playwright_python.sync_playwright import Axe

    for width, scheme in itertools.product((390, 1440), ("light", "dark")):
        context = chromium.new_context(viewport={"width": width, "height": 900}, color_scheme=scheme, bypass_csp=True)
        page = context.new_page()
        page.goto(address)
        page.screenshot(path=f"{pictures}-{width}-{scheme}.png", full_page=True)
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        assert page.evaluate(SMALLEST_TEXT) > 9
        assert page.evaluate(CUT_OFF) == [], "each chart is seen whole"
        found = Axe().run(page).response["violations"]
        assert [
            (violation["id"], violation["nodes"][0]["html"])
            for violation in found
            if violation["impact"] in ("serious", "critical")
        ] == []
        context.close()


def test_page_refreshes_without_javascript(ask: Callable[..., tuple[int, str]]) -> None:
    assert '<noscript><meta http-equiv="refresh"' in ask("/")[1]

"""Take the screenshots of the live page and the report in docs/images, from a short training with a slow worker.

Run it with `make screenshots-pages` on an idle machine: other load changes which worker is slow, and by how much.
"""

import json
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import yaml
from playwright.sync_api import Browser, Page, ViewportSize, sync_playwright

from tests.observability.browser import BROWSER

IMAGES = Path(__file__).with_name("images")
EXAMPLES = Path(__file__).parents[1] / "manifests/examples"
SCRIPT = Path(__file__).parents[1] / "trainer/paceline/examples/digits.py"
PACELINE = (sys.executable, "-m", "paceline.cli")
DESKTOP = ViewportSize(width=1200, height=900)
EPOCHS = 30  # 660 steps, so that the training still runs while its live page is captured.
LIVE_UPDATES = 300
TIMEOUT_SECONDS = 600


@contextmanager
def training(example: str, run: Path) -> Iterator[str]:
    """Run an example with a slow worker-2 and yield its live page's address. Then wait for it, and write its report."""
    shutil.copy(SCRIPT, run.with_name("train.py"))  # The pages would show the full path of a script elsewhere.
    words = ["python", "train.py", "--epochs", str(EPOCHS)]
    document = yaml.safe_load((EXAMPLES / f"{example}.yaml").read_text())
    document["spec"]["workers"]["template"]["spec"]["containers"][0]["command"] = words
    file = run.with_suffix(".yaml")
    file.write_text(yaml.safe_dump(document, sort_keys=False))
    command = [*PACELINE, "run", file.name, "--run-dir", run.name, "--slow", "worker-2=80ms"]
    with subprocess.Popen(command, cwd=run.parent) as process:
        try:
            yield live_address(process, run)
            if process.wait(TIMEOUT_SECONDS):
                raise SystemExit(f"{example} failed; see its output above")
        finally:
            process.terminate()
    subprocess.run([*PACELINE, "report", run.name], cwd=run.parent, check=True)


def live_address(process: "subprocess.Popen[bytes]", run: Path) -> str:
    """Wait until the run has published the address of its live page, and return it."""
    while process.poll() is None:
        try:
            return str(json.loads((run / "endpoints.json").read_text())["watch"])
        except (FileNotFoundError, ValueError):
            time.sleep(0.2)
    raise SystemExit("the training ended before it served its live page; see its output above")


def open_page(browser: Browser, address: str) -> Page:
    """Open an address in a new tab."""
    page = browser.new_page(viewport=DESKTOP)
    page.set_default_timeout(TIMEOUT_SECONDS * 1000)
    page.goto(address)
    return page


def capture_live_page(browser: Browser, address: str) -> None:
    """Capture the live page, once it has curves and names the straggler."""
    page = open_page(browser, address)
    updates = page.locator(".tiles div", has=page.get_by_text("updates", exact=True)).locator("dd")
    while int(updates.inner_text().replace(",", "")) < LIVE_UPDATES:
        time.sleep(0.5)
    headline = " ".join(page.locator(".headline").inner_text().split())
    if "worker-2 makes the others wait" not in headline:
        raise SystemExit(f"the live page says {headline!r} instead of naming worker-2: try again on an idle machine")
    capture_top(page, 3, "live-page.png")


def capture_top(page: Page, sections: int, name: str) -> None:
    """Capture a page down to the end of its first few sections, and close it."""
    last_section = page.locator("section").nth(sections - 1).bounding_box()
    assert last_section is not None
    height = last_section["y"] + last_section["height"] + 12
    clip = {"x": 0, "y": 0, "width": DESKTOP["width"], "height": height}
    page.screenshot(path=IMAGES / name, full_page=True, clip=clip)
    page.close()


def main() -> None:
    """Write the two images."""
    if BROWSER is None:
        raise SystemExit("Chromium is not installed: install Debian's package `chromium`")
    with tempfile.TemporaryDirectory() as folder, sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=BROWSER)
        run = Path(folder, "synchronous")
        with training("digits", run) as address:
            capture_live_page(browser, address)
        capture_top(open_page(browser, (run / "report.html").as_uri()), 5, "report-synchronous.png")


if __name__ == "__main__":
    main()
